"""Clients in C++, Go and Node share a topic, a counter, a lock and a queue with Python, while nodes and cables fail."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import sys
import threading
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor, wait
from itertools import combinations, pairwise

import pytest
from gateways.plain.languages import copy_examples, signal_with_children
from gateways.plain.relaying import RELAYS, LossyLinks, Relay, prepare_relays
from gateways.plain.workload import COUNTER, LEASE_S, QUEUE, TABLE, TOPIC, History, LibraryClient, PlainClient
from support.patience import PATIENCE
from support.tools import missing

from zbroker import KeyValueTable
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.lan import Lan, LanCluster, why_not
from zbroker.testing.nodes import wait_for

pytestmark = [pytest.mark.processes, pytest.mark.tools, pytest.mark.long, pytest.mark.timeout(1200)]

NODES = ("node1", "node2", "node3")
PLAIN_PORT = 5595
LOCAL_PORT = f"127.0.0.1:{PLAIN_PORT}"
PAUSES_S = {"write": 0.5, "count": 0.5, "lock": 1, "work": 0}
STEPS_A_FAULT = 3
LOST_REPLIES_MIN = 15
"""For each language."""


class Plant(contextlib.ExitStack):
    """Three nodes with keys, and a machine with all clients. Go has no CURVE, so that machine has a local port."""

    def __init__(self, folder, lan, examples):
        super().__init__()
        self.folder = folder
        self.lan = lan
        self.examples = examples
        self.key = folder / "device.key"
        self.cluster = LanCluster(folder, lan, NODES)
        self.history = History()
        self.links = {}
        self._steps = Counter()
        self._clients = {}
        self._stopped = {role: threading.Event() for role in PAUSES_S}

    def open(self):
        ports = {name: f"{self.lan.addresses[name]}:{PLAIN_PORT}" for name in NODES}
        for name, node in self.cluster.nodes.items():
            node.config.write_text(json.dumps(json.loads(node.config.read_text()) | {"plain": ports[name]}))
        self.enter_context(self.cluster).wait_until_healed(PATIENCE)
        admin = self.cluster.admin
        admin.create_topic(TOPIC, partitions=3)
        admin.create_topic(TABLE, partitions=1, cleanup="compact")
        admin.declare_queue(QUEUE, TOPIC, lease=f"{LEASE_S}s", attempts=100)
        admin.add_user("device", self.key, read=[TOPIC, TABLE], write=[TOPIC, TABLE], group=QUEUE)
        self._start_local_port()
        for language, relay in RELAYS.items():
            self.links[language] = self.enter_context(LossyLinks(ports.values() if relay.has_curve else [LOCAL_PORT]))

    # Clients ---

    def relay(self, language, role):
        log = self.folder / f"{language}-{role}.log"
        relay = Relay(language, self.examples, self.key, self.links[language].addresses, log)
        self.callback(relay.close)
        return relay

    def start_clients(self):
        relays = {(language, role): self.relay(language, role) for language in RELAYS for role in PAUSES_S}
        clients = {(name, role): PlainClient(name, self.history, relay) for (name, role), relay in relays.items()}
        library = LibraryClient("library", self.history, self.cluster.servers, self.key)
        clients |= {("library", role): library for role in PAUSES_S}
        pool = self.enter_context(ThreadPoolExecutor(len(clients)))
        for end in (*(relay.kill for relay in relays.values()), *(event.set for event in self._stopped.values())):
            self.callback(end)
        self._clients = {(name, role): pool.submit(self._run, name, role, one) for (name, role), one in clients.items()}

    def _run(self, name, role, client):
        with contextlib.closing(getattr(client, role)()) as steps:
            for _ in steps:
                self._steps[name, role] += 1
                if self._stopped[role].wait(PAUSES_S[role]):
                    return

    def wait_for(self, condition, what):
        """Waits for a condition, and raises at once what any client raises."""

        def holds():
            for client in self._clients.values():
                if client.done():
                    client.result()
            return condition()

        wait_for(holds, PATIENCE, what)

    def wait_for_steps(self):
        goals = {client: self._steps[client] + STEPS_A_FAULT for client in self._clients}
        for client, goal in goals.items():
            self.wait_for(lambda client=client, goal=goal: self._steps[client] >= goal, f"steps of {client}")

    def stop(self, *roles):
        for role in roles:
            self._stopped[role].set()
        clients = [client for (_, role), client in self._clients.items() if role in roles]
        self.wait_for(lambda: not wait(clients, 0).not_done, f"the end of {roles}")
        for client in clients:
            client.result()

    # Faults. Every client must make progress during each. ---

    def _start_local_port(self):
        options = ["--listen", LOCAL_PORT, "--servers", self.cluster.servers, "--key", self.key]
        self._local_port = self.enter_context(subprocess.Popen([sys.executable, "-m", "zbroker", "plain", *options]))
        self.callback(self._local_port.kill)

    def kill_local_port(self):
        self._local_port.kill()
        self._local_port.wait()
        self._start_local_port()
        self.wait_for_steps()

    def kill(self, name):
        signal_with_children(self.cluster.nodes[name].pid, signal.SIGKILL)
        self.wait_for_steps()
        self.cluster.restart(name, PATIENCE)
        self.cluster.wait_until_healed(PATIENCE)

    def freeze(self, name):
        signal_with_children(self.cluster.nodes[name].pid, signal.SIGSTOP)
        try:
            self.wait_for_steps()
        finally:
            signal_with_children(self.cluster.nodes[name].pid, signal.SIGCONT)
        self.cluster.wait_until_healed(PATIENCE)

    def unplug(self, name):
        self.lan.unplug(name)
        self.wait_for_steps()
        self.lan.plug(name)
        self.cluster.wait_until_healed(PATIENCE)

    # Results ---

    def has_open_jobs(self):
        queue = self.cluster.admin.describe_queue(QUEUE)
        return queue.waiting or queue.delayed or queue.leased or queue.incomplete

    def read_range(self, language):
        relay = self.relay(language, "read")
        (cursor,), values = relay.ask("consume", TOPIC, "until=latest"), []
        while cursor:
            cursor, *records = relay.ask("fetch", cursor)
            values += records[2::3]
        return values


@pytest.fixture
def plant(tmp_path, monkeypatch):
    if reason := why_not():
        (missing if "iproute2" in reason else pytest.skip)(reason)  # a right cannot be installed
    examples = copy_examples(tmp_path / "examples")
    prepare_relays(examples)
    cluster_key(tmp_path / "cluster.key").write()
    monkeypatch.setenv("ZBROKER_TEST_KEY", str(tmp_path / "cluster.key"))
    with Lan([*NODES, "clients"]) as lan, lan.inside("clients"), Plant(tmp_path, lan, examples) as plant:
        plant.open()
        yield plant


def by_writer(values):
    """Sorts values by their writer, and keeps each writer's order."""
    return sorted(values, key=lambda value: value.partition(" ")[0])


def shared_turns(turns):
    """Returns the pairs of turns that overlap, or whose fencing numbers do not grow."""
    turns = sorted(turn for turn in turns if turn.begin < turn.end)
    return [
        (one, two) for one, two in pairwise(turns) if two.begin < one.end or two.fencing_number <= one.fencing_number
    ]


def repeated_runs(runs):
    """Returns all pairs of runs of the same job."""
    by_job = defaultdict(list)
    for run in runs:
        by_job[run.job].append(run)
    return [pair for same in by_job.values() for pair in combinations(same, 2)]


def is_after_lease(one, other):
    """Returns whether either run began after the other's lease. A job may reach its first worker last."""
    return one.began >= other.renewed + LEASE_S or other.began >= one.renewed + LEASE_S


def test_records_counter_lock_and_jobs_stay_right(plant):
    cluster, history = plant.cluster, plant.history
    plant.start_clients()
    plant.wait_for_steps()
    plant.kill(cluster.leader_of(TABLE))
    plant.freeze(cluster.leader_of(TABLE))
    plant.kill(cluster.admin.describe_queue(QUEUE).coordinator)
    plant.unplug(cluster.admin.describe_queue(QUEUE).coordinator)
    plant.kill_local_port()
    for language, links in plant.links.items():
        plant.wait_for(lambda links=links: links.lost >= LOST_REPLIES_MIN, f"lost replies in {language}")
    plant.wait_for(lambda: repeated_runs(history.runs), "a job that runs twice")
    plant.stop("write", "count", "lock")
    plant.wait_for(lambda: not plant.has_open_jobs(), "the last job")
    plant.stop("work")

    for language in RELAYS:
        assert by_writer(plant.read_range(language)) == by_writer(history.written), language
    with KeyValueTable(cluster.servers, TABLE, key=plant.key) as table:
        assert sorted(history.counted) == list(range(1, int(table.get(COUNTER).value) + 1))
    assert shared_turns(history.turns) == []
    assert {run.job for run in history.runs if run.is_finished} == set(history.written)
    assert [pair for pair in repeated_runs(history.runs) if not is_after_lease(*pair)] == []
    assert {run.client for run in history.runs} == {*RELAYS, "library"}
    for node in cluster.nodes.values():
        assert "Traceback" not in node.log.read_text()
