"""The plant: its nodes, all of its parts, what stands outside, and the check of each part's outcome."""

from __future__ import annotations

import contextlib
import itertools
import json
import math
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict

import pytest
import zmq
from plant import bridges, clients, mqtt_server, notify, outbox, plain_port, sql_port, view, web  # noqa: F401  (the parts)
from plant.outcomes import GOES_ON, Event, Round
from plant.part import KEYS, PARTS, PROGRAMS, ZBROKER, Message, Reader, Writer
from support.bridges import Mosquitto
from support.patience import PATIENCE
from support.slow_link import SlowLink

from zbroker import Admin, Producer
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import ClusterProcesses, NodeProcess

PACE_S = 0.1
PROBE_INTERVAL_S = 0.5
CHOSEN = os.environ.get("PLANT_PARTS", "").split()
"""The names of the parts to run, for whoever works on one of them. All run by default."""
ROUND_SIZE = 2 * KEYS


class Plant(contextlib.ExitStack):
    """Nothing runs until `open`. Leaving the `with` block ends everything.

    Attributes:
        variables: the environment of the nodes and parts that start from now on.
        code: the folder with the zbroker that these processes run; None for today's.
        partitions: how many a reader's topic has.
        kafka_session_s: the session timeout of Kafka's consumer, which repeats messages if its session ends. When a
            node returns, the whole plant competes for the cores, and a heartbeat can take over 10 s.
        kafka_commit_s: how often Kafka's consumer commits. Its requests are served one at a time, as in Kafka, so
            commits that take longer than this interval pile up before its heartbeats.
    """

    def __init__(self, folder, database, nodes=3, kinds=PARTS):
        super().__init__()
        self.folder = folder
        self.database = database
        self.key = folder / "cluster.key"
        cluster_key(self.key).write()
        cluster_key(folder / "centre.key").write()
        kinds = [kind for kind in kinds if kind.name in CHOSEN or not CHOSEN]
        routes = {f"{kind.name}/#": kind.name for kind in kinds if issubclass(kind, mqtt_server.MqttDevice)}
        self.cluster = ClusterProcesses(
            folder, nodes, session_timeout="5s", key=self.key, kafka={}, plain=True, mqtt={} if routes else None,
            mqtt_routes=routes,
        )  # fmt: skip
        self.nodes = list(self.cluster.nodes.values())
        self.servers = self.cluster.servers
        self.gateways = ",".join(node.kafka for node in self.nodes)
        self.centre = NodeProcess(folder / "centre", key=folder / "centre.key")
        self.mosquitto = Mosquitto(folder)
        self.parts = [kind(self) for kind in kinds]
        self.writers = [part for part in self.parts if isinstance(part, Writer)]
        self.readers = [part for part in self.parts if isinstance(part, Reader)]
        self.partitions = 2
        self.kafka_session_s = 30
        self.kafka_commit_s = 1
        self.variables = {}
        self.run_code_in(None)
        self._admin = None
        self._producer = None
        self._deliveries = []
        self._numbers = itertools.count()
        self._fed = {part: [] for part in self.parts}
        """For each part: the round and the numbers of each call of `feed`."""

    def open(self):
        """Starts everything, and has every part deal with the round `BEFORE`."""
        self.context = self.enter_context(zmq.Context())
        self.enter_context(self.mosquitto)
        self.callback(self.centre.kill)
        self.callback(self.cluster.close)
        self.callback(self._close_admin)
        self.centre.spawn()
        self.start_nodes()
        self.centre.wait_until_serving(PATIENCE)
        for part in self.parts:
            part.create_topic()
            part.set_up()
            self.admin.add_user(part.name, part.key, **part.rights())
        self.callback(self.kill_parts)
        self.start_parts()
        self.probe()
        self.run(Round.BEFORE)

    # Machines ---

    def run_code_in(self, folder):
        """Has processes that start from now on use the zbroker in a folder. None is today's."""
        self.code = folder
        paths = [PROGRAMS / "machine"] if folder is None else [PROGRAMS / "machine", folder]
        self.variables |= {"PYTHONPATH": os.pathsep.join(map(str, paths)), "PYTHONSAFEPATH": "1"}

    def slow_down_links(self, bits_a_second):
        """Gives each part a slow link of its own to the clusters. Returns the links by part. Call it before `open`."""
        ports = [node.port + offset for node in (*self.nodes, self.centre) for offset in (0, 1)]
        ports += [int(address.split(":")[1]) for node in self.nodes for address in (node.plain, node.mqtt) if address]
        links = {part: self.enter_context(SlowLink(None, bits_a_second / 8)) for part in self.parts}
        for part, link in links.items():
            routes = {f"tcp://127.0.0.1:{port}": f"tcp://127.0.0.1:{link.to(port)}" for port in ports}
            part.variables["PLANT_ROUTES"] = json.dumps(routes)
            if isinstance(part, clients.KafkaClient):
                self._advertise_gateways_behind(link)
        return links

    def _advertise_gateways_behind(self, link):
        for node in self.nodes:
            config = json.loads(node.config.read_text())
            config["kafka"]["advertised"] = f"127.0.0.1:{link.to(int(node.kafka.split(':')[1]))}"
            node.config.write_text(json.dumps(config))

    def spawn(self, node):
        with pytest.MonkeyPatch.context() as patch:
            for name, value in self.variables.items():
                patch.setenv(name, value)
            node.spawn()

    def start_nodes(self):
        """Starts the nodes that do not run, and waits until the cluster is whole."""
        for node in self.nodes:
            if not node.running:
                self.spawn(node)
        self.cluster.start(PATIENCE).wait_until_healed(PATIENCE)

    def kill_nodes(self):
        """Kills all nodes at one moment, so that none leaves the in-sync replicas."""
        for node in self.nodes:
            node.freeze()
        self.cluster.close()
        self._close_admin()

    def start_parts(self):
        for part in self.parts:
            part.start()

    def signal_parts(self, number):
        for part in self.parts:
            part.send_signal(number)

    def stop_parts(self):
        self.signal_parts(signal.SIGTERM)
        statuses = {part.name: part.wait() for part in self.parts}
        assert set(statuses.values()) <= {0, 128 + signal.SIGTERM}, statuses

    def kill_parts(self):
        for part in self.parts:
            part.kill()

    # The operator ---

    @property
    def admin(self):
        if self._admin is None:
            self._admin = Admin(self.servers, PATIENCE, key=self.key)
        return self._admin

    def _close_admin(self):
        if self._admin is not None:
            self._admin.close()
            self._admin = None

    def zbroker(self, *words, at=None):
        """Runs a command as the administrator of the plant, or of a node's cluster. Returns what it says."""
        target = at or self
        variables = os.environ | {"ZBROKER_SERVERS": target.servers, "ZBROKER_KEY": str(target.key)}
        command = [sys.executable, *ZBROKER, *map(str, words)]
        done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=PATIENCE)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    # Messages ---

    def send(self, topic, value, key, partition, timestamp=None):
        """For a part's `feed`."""
        self._deliveries.append(self._producer.send(topic, value, key, partition, timestamp=timestamp))

    def _give(self, parts, messages):
        with Producer(self.servers, key=self.key) as self._producer:
            for part in parts:
                part.feed(messages)
            while self._deliveries:
                self._deliveries.pop().result()

    def feed(self, round_, parts=None, *, count=ROUND_SIZE, size=0):
        """Gives messages to some parts or to all. It returns when those of the readers are in their topics."""
        parts = self.parts if parts is None else parts
        messages = [Message(next(self._numbers), os.urandom(size // 2).hex()) for _ in range(count)]
        self._give(parts, messages)
        for part in parts:
            self._fed[part].append((round_, [message.number for message in messages]))

    def run(self, round_, **options):
        """Feeds all parts, and waits until they have dealt with these messages."""
        self.feed(round_, **options)

        def is_done(part):
            _, numbers = self._fed[part][-1]
            return set(numbers) <= set(part.results()) and part.is_settled()

        self.wait_for_each(is_done, f"the round {round_.name}")

    def probe(self):
        """Feeds each part until new messages of every key arrive. No check counts these messages."""
        first = next(self._numbers)
        feed_at = 0.0

        def carries(part):
            return len({number % KEYS for number in part.results() if number > first}) == KEYS

        def feed_again(waiting):
            nonlocal feed_at
            if time.monotonic() >= feed_at:
                self._give(waiting, [Message(next(self._numbers)) for _ in range(KEYS)])
                feed_at = time.monotonic() + PROBE_INTERVAL_S

        self.wait_for_each(carries, "new messages", meanwhile=feed_again)

    def wait_for_each(self, condition, what, parts=None, *, meanwhile=None):
        """Waits until a condition has held for each part. It fails at once if a part has ended without that."""
        waiting = self.parts if parts is None else parts
        deadline = time.monotonic() + PATIENCE
        while True:
            ended = [part for part in waiting if not part.is_running]
            waiting = [part for part in waiting if not condition(part)]
            if not waiting:
                return
            if failed := [part for part in ended if part in waiting]:
                pytest.fail(f"parts have ended while the test waited for {what}:\n{self.logs(failed)}", pytrace=False)
            if time.monotonic() > deadline:
                pytest.fail(f"waited {PATIENCE} s for {what} of:\n{self.logs(waiting)}", pytrace=False)
            if meanwhile is not None:
                meanwhile(waiting)
            time.sleep(PACE_S)

    @staticmethod
    def logs(parts):
        return "\n".join(f"--- {part.name}\n{part.said[-3000:]}" for part in parts)

    # Outcomes ---

    def wait_for_stops(self, event):
        """Returns the parts that are expected to stop, once they have."""
        stopping = [part for part in self.parts if part.outcome(event).remedy]
        self.wait_for_each(lambda part: not part.is_running, "the end", stopping)
        return stopping

    def recover(self, event):
        """Helps the parts that are expected to stop, and waits until all parts carry messages again."""
        for part in self.wait_for_stops(event):
            outcome = part.outcome(event)
            assert part.wait() == 1, self.logs([part])
            assert re.search(outcome.says, part.said), self.logs([part])
            outcome.remedy(part)
            part.start()
        self.probe()

    def check(self, event):
        """Runs the round `AFTER`, and holds every part to its outcome."""
        self.run(Round.AFTER)
        wrong = {part: faults for part in self.parts if (faults := list(self._faults(part, event)))}
        if wrong:
            lines = [f"{part.name}: {fault}" for part, faults in wrong.items() for fault in faults]
            pytest.fail("\n".join([*lines, self.logs(wrong)]), pytrace=False)
        for node in self.nodes:
            assert "Traceback" not in node.log.read_text()

    def _faults(self, part, event):
        outcome = part.outcome(event)
        results = part.results()
        counts = Counter(results)
        for round_, numbers in self._fed[part]:
            least, most = outcome.bounds(round_, part.promise)
            if part.may_repeat and most:
                most = math.inf
            found = [counts[number] for number in numbers]
            if not least <= min(found) <= max(found) <= most:
                yield f"the messages of {round_.name} arrived {found} times, expected {least} to {most}"
            if part.keeps_order and not is_in_order(numbers, results):
                yield f"the messages of {round_.name} are out of order: {results}"
        if not part.is_running:
            yield "it has ended"
        if not re.search(outcome.says, part.said):
            yield f"it has not said {outcome.says!r}"
        for alarm in false_alarms(outcome, part.said):
            yield f"it has said {alarm!r}"


def is_in_order(numbers, results):
    """Returns whether the numbers of each key first arrived in ascending order."""
    by_key = defaultdict(list)
    for number in dict.fromkeys(results):
        if number in numbers:
            by_key[number % KEYS].append(number)
    return all(arrived == sorted(arrived) for arrived in by_key.values())


def false_alarms(outcome, said):
    """Returns the lines of a part that should have nothing to report, if any part reports trouble in those words."""
    if outcome.says:
        return [line for line in said.splitlines() if line.startswith("Traceback")]
    reports = {kind.outcome(event).says for kind in PARTS for event in Event} - {GOES_ON.says}
    alarm = re.compile("|".join(["Traceback", "zbroker: error", *sorted(reports)]))
    lines = [line for line in said.splitlines() if alarm.search(line)]
    return [line for line in lines if not (outcome.may_say and re.search(outcome.may_say, line))]
