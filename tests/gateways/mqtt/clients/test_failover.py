"""Other people's clients publish and subscribe while the active node of three is killed, and miss nothing.

All clients of a test share one cluster and one kill. Each publishes numbered lines, and must get those of all.
"""

from __future__ import annotations

import contextlib
import re
import subprocess
import time

import psutil
import pytest
from gateways.mqtt.clients import programs
from support.javascript import install_packages
from support.metrics import metrics_of
from support.patience import PATIENCE

from zbroker import Consumer
from zbroker.gateways.mqtt.gate.gate import HOLD_S
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import ClusterProcesses, wait_for

pytestmark = [pytest.mark.tools, pytest.mark.keyless("its cluster has a key of its own")]

LINE = re.compile(r"(acked )?reading,from=(\w+) n=(\d+)i")
"""A line is in InfluxDB's format, which Telegraf passes on."""
TRAFFIC = re.compile(r"reading,from=|\[debug:print\]")
PERIOD = 0.05
STARTING_PERIOD = 0.5
"""MQTT.js subscribes only after it has sent the lines that came during its start."""


class Client:
    """A client's running processes."""

    def __init__(self, stack, program, login):
        self.name = login.name
        self._drops_lines = program is programs.node_red
        self._output = login.folder / "output"
        login.folder.mkdir()
        output = stack.enter_context(self._output.open("ab"))
        self._processes = []
        for command in program(login):
            words = list(map(str, command))
            process = subprocess.Popen(words, 0, stdin=subprocess.PIPE, stdout=output, stderr=output, cwd=login.folder)
            self._processes.append(stack.enter_context(process))
            stack.callback(process.kill)

    def give(self, number):
        self.check_running()
        self._processes[0].stdin.write(f"reading,from={self.name} n={number}i\n".encode())

    def check_running(self):
        ended = [process.args[0] for process in self._processes if process.poll() is not None]
        assert not ended, f"{ended} ended. {self.log()}"

    def log(self):
        lines = [line for line in self._output.read_text().splitlines() if line and not TRAFFIC.search(line)]
        return "\n".join([f"{self.name} said:", *lines[-15:]])

    def received(self):
        return {(name, int(number)) for acked, name, number in LINE.findall(self._output.read_text()) if not acked}

    def owed(self, given):
        """Returns the lines that must arrive. Most clients repeat a line until it is acknowledged, so all must."""
        if self._drops_lines:
            acknowledged = {int(number) for acked, _, number in LINE.findall(self._output.read_text()) if acked}
            given = acknowledged.intersection(given)
        return {(self.name, number) for number in given}


class Traffic:
    """Gives all clients the same numbers to publish, while it waits for something."""

    def __init__(self, clients):
        self.clients = clients
        self.next_number = 0
        self.period = STARTING_PERIOD
        self._due = 0.0

    def _give_if_due(self):
        if time.monotonic() >= self._due:
            for client in self.clients:
                client.give(self.next_number)
            self.next_number += 1
            self._due = time.monotonic() + self.period

    def until(self, condition, what):
        def step():
            self._give_if_due()
            return condition()

        try:
            return wait_for(step, PATIENCE, what)
        except TimeoutError as error:
            pytest.fail("\n".join([str(error), *(client.log() for client in self.clients)]))

    def until_all_hear_all(self, lines):
        """Goes on until each client has got a line of each that is at least so many lines ahead.

        Each line renews the time-out. After an outage, MQTT.js sends its hundreds of stored lines one at a time, and
        each line waits for two commits.
        """
        least = self.next_number + lines
        while (heard := self._heard_by_all()) < least:
            self.until(lambda: self._heard_by_all() > heard, f"all clients to hear each other after line {heard}")

    def _heard_by_all(self):
        """Returns the latest number that went from the slowest sender to the slowest receiver; -1 before the first."""
        return min(
            max((number for name, number in received if name == sender.name), default=-1)
            for received in map(Client.received, self.clients)
            for sender in self.clients
        )


def active_among(nodes):
    return next((node for node in nodes if metrics_of(node).get("zbroker_mqtt_active")), None)


def kill_machine(node):
    """Kills a node and its MQTT server. Neither gets the time to notice the other's end."""
    node.freeze()
    for server in psutil.Process(node.pid).children():
        server.kill()
    node.kill()


def stored(cluster, key):
    with Consumer(cluster.servers, "readings", start="earliest", until_end=True, key=key) as consumer:
        lines = [LINE.match(record.value.decode()) for record in consumer]
    return {(line[2], int(line[3])) for line in lines}


def kill_the_active_node(traffic, active, standbys):
    kill_machine(active)
    traffic.until(lambda: active_among(standbys), "a standby to take over")
    active.spawn()


def lose_the_majority(traffic, active, standbys):
    """Leaves only the last node, for so long that it gives up on the connections that wait for a server."""
    for node in (active, standbys[0]):
        kill_machine(node)
    end = time.monotonic() + 3 * HOLD_S
    traffic.until(lambda: time.monotonic() > end, "the outage to end")
    for node in (active, standbys[0]):
        node.spawn()


def go_through(fault, folder, nodes_by_program, **settings):
    """Runs each program with the addresses of its nodes, of which node 0 is active at first."""
    key = folder / "cluster.key"
    cluster_key(key).write()
    with contextlib.ExitStack() as stack:
        cluster = ClusterProcesses(folder, key=key, http=True, mqtt=settings, mqtt_routes={"plant/#": "readings"})
        stack.enter_context(cluster).start_mqtt(PATIENCE).wait_until_healed(PATIENCE)
        active = wait_for(lambda: active_among(cluster.nodes.values()), PATIENCE, "an active server")
        standbys = [node for node in cluster.nodes.values() if node is not active]
        clients = []
        for program, numbers in nodes_by_program.items():
            name = program.__name__
            cluster.admin.add_user(name, None, publish=f"plant/{name}", subscribe="plant/#")
            addresses = [[active, *standbys][number].mqtt for number in numbers]
            login = programs.Login(name, cluster.admin.set_password(name), addresses, folder / name)
            clients.append(Client(stack, program, login))
        traffic = Traffic(clients)
        traffic.until_all_hear_all(lines=0)
        first = traffic.next_number  # all subscriptions are in place from here on
        traffic.period = PERIOD
        traffic.until_all_hear_all(lines=10)

        fault(traffic, active, standbys)
        traffic.until_all_hear_all(lines=10)

        owed = set().union(*(client.owed(range(first, traffic.next_number)) for client in clients))
        with contextlib.suppress(TimeoutError):  # the assertions say what is missing
            wait_for(lambda: all(owed <= client.received() for client in clients), PATIENCE)
        assert {name for name, _ in owed} == {client.name for client in clients}
        assert owed - stored(cluster, key) == set()
        for client in clients:
            client.check_running()
            assert owed - client.received() == set(), client.log()


def test_mosquitto_s_clients_and_paho(tmp_path):
    go_through(kill_the_active_node, tmp_path, {programs.mosquitto: [1], programs.paho3: [2], programs.paho5: [1]})


@pytest.mark.long
@pytest.mark.timeout(600)  # npm may have to install MQTT.js
def test_mqtt_js_in_chromium(tmp_path):
    install_packages(programs.HERE)
    with programs.served_page() as (origin, page):
        go_through(kill_the_active_node, tmp_path, {page: [0, 1, 2], programs.paho5: [1]}, websocket_origins=[origin])


@pytest.mark.long
@pytest.mark.timeout(600)  # npm may have to install Node-RED
def test_mqtt_js_node_red_and_telegraf(tmp_path):
    install_packages(programs.HERE)
    install_packages(programs.NODE_RED)
    nodes_by_program = {programs.mqttjs: [0, 1, 2], programs.node_red: [0], programs.telegraf: [0, 1, 2]}
    go_through(kill_the_active_node, tmp_path, nodes_by_program)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_clients_that_give_up_at_a_refusal_return_after_an_outage(tmp_path):
    """mosquitto_sub exits after one CONNACK that refuses it, and MQTT.js stops reconnecting."""
    install_packages(programs.HERE)
    go_through(lose_the_majority, tmp_path, {programs.mosquitto: [2], programs.mqttjs: [2]})
