"""A client says once that it is cut off, reminds seldom, and says when it is over. In simulated time."""

import asyncio
import contextlib
import errno
import itertools
import os
import socket
from functools import partial
from unittest.mock import Mock

import pytest
import zmq
from client.sim_clients import SimConsumer, SimProducer
from client.sim_cluster import SimCluster
from support.patience import PATIENCE

from zbroker import KeyValueTable, RequestTimedOut, UnknownTopic
from zbroker.base.units import Address
from zbroker.client.lasting_warning import REMIND_S, LastingWarning
from zbroker.client.logger import log
from zbroker.client.network import sockets
from zbroker.streams.task.task_manager import TaskManager


def warnings(caplog, level="WARNING"):
    assert log.flush(PATIENCE)
    lines = [record.getMessage() for record in caplog.records if record.levelname == level]
    caplog.clear()
    return lines


def start_producer(world):
    SimProducer(world, delivery_timeout=3600).keep_sending(5)


@pytest.mark.slow
@pytest.mark.parametrize("state", ["dark", "down"])
@pytest.mark.parametrize("start", [start_producer, SimConsumer])
def test_ten_minutes_without_a_network_give_one_warning_and_one_at_the_end(start, state, caplog):
    world = SimCluster(1)
    start(world)
    world.run_for(10)
    warnings(caplog)
    for node in world.nodes.values():
        node.state = state
    world.run_for(600)
    for node in world.nodes.values():
        node.state = "up"
    world.run_for(60)
    began, ended = warnings(caplog)
    assert began.startswith("no server answers (")
    assert ended == "a server answers again, after 10m"


@pytest.mark.parametrize("start", [start_producer, SimConsumer])
def test_a_gap_is_logged_soon_and_with_its_length_although_each_node_fails_at_its_own_time(start, caplog):
    world = SimCluster(1)
    start(world)
    world.run_for(10)
    warnings(caplog)
    (client,) = world.clients

    def fail_to_connect(node, pause):
        if node.state == "dark":
            client.lost(node.address, "nobody answers")
            world.at(pause, lambda: fail_to_connect(node, pause))

    for node, pause in zip(world.nodes.values(), (1.3, 1.7, 1.9), strict=True):
        node.state = "dark"
        world.at(10 + pause, partial(fail_to_connect, node, pause))
    caplog.set_level("INFO", "zbroker.client")
    world.run_for(16)
    (began,) = warnings(caplog, "INFO")
    assert began.startswith("no server answers (")
    world.run_for(52)
    for node in world.nodes.values():
        node.state = "up"
    world.run_for(30)
    lasting, ended = warnings(caplog)
    assert lasting.startswith("no server answers (")
    assert 68 <= int(ended.removeprefix("a server answers again, after ").removesuffix("s")) <= 72


@pytest.mark.parametrize(("state", "count"), [("dark", 3), ("down", 3), ("dark", 1)])
@pytest.mark.parametrize("start", [start_producer, SimConsumer])
def test_gaps_in_the_wifi_and_restarts_give_no_warning(start, state, count, caplog):
    world = SimCluster(1)
    start(world)
    world.run_for(10)
    warnings(caplog)
    leader_first = sorted(world.nodes, key=lambda name: name != world.leaders[0].leader)
    for present, seconds in 2 * [(state, 40), ("up", 20)]:
        for name in leader_first[:count]:
            world.nodes[name].state = present
        world.run_for(seconds)
    assert warnings(caplog) == []


@pytest.mark.slow
def test_a_partition_is_blamed_only_while_other_nodes_answer(caplog):
    world = SimCluster(1)
    start_producer(world)
    world.run_for(10)
    warnings(caplog)
    leader = world.nodes[world.leaders[0].leader]
    leader.state = "dark"
    world.run_for(300)
    leader.state = "up"
    world.run_for(30)
    began, ended = warnings(caplog)
    assert began.startswith(f"t/0 takes no records now: {leader.address}")
    assert ended == "t/0 takes records again, after 5m"


def test_a_lasting_trouble_gets_reminders_and_a_flapping_one_gets_few_warnings(caplog):
    warnings(caplog)
    lasting = LastingWarning()
    flapping = LastingWarning()
    for now in range(int(2.5 * REMIND_S)):
        lasting.note("away", now)
    assert warnings(caplog) == 3 * ["away"]
    for now in range(60):
        flapping.note("away", now)
        flapping.end("back", now + 1)
    assert warnings(caplog) == 2 * ["away", "back, after 1s"]


def test_a_missing_network_is_not_called_a_refused_connection(monkeypatch):
    server = sockets.ServerSockets(Address("127.0.0.1", 1))
    server.addresses = ["127.0.0.1"]
    assert sockets._why_not_connected(server, 0) == "the connection was refused"
    server.addresses = ["192.0.2.1"]
    monkeypatch.setattr(socket.socket, "connect", Mock())
    assert sockets._why_not_connected(server, 0) == "the machine cannot be reached, or refuses the connection"
    monkeypatch.setattr(socket.socket, "connect", Mock(side_effect=OSError(errno.ENETUNREACH, "unreachable")))
    assert sockets._why_not_connected(server, 0) == "this machine has no network that leads there"


def test_a_broken_pipe_in_the_handshake_is_not_blamed_on_the_server(monkeypatch):
    client = sockets.ClientSockets(Mock(), "test", Mock())
    monkeypatch.setattr(client, "_drop_connection", dropped := Mock())
    event = sockets.EVENT_STRUCT.pack(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL, errno.EPIPE)
    monitor = Mock(**{"recv_multipart.side_effect": [[event], zmq.Again]})
    client._read_monitor(monitor, sockets.ServerSockets(Address("127.0.0.1", 1)), 0.0)
    client.close(0)
    assert dropped.call_args.args[1] == "the handshake was not finished"


@pytest.mark.parametrize(
    ("error", "seconds", "count"), [(RequestTimedOut, 50, 0), (RequestTimedOut, 70, 1), (UnknownTopic, 1, 1)]
)
def test_a_tables_watch_warns_only_of_an_outage_that_lasts(error, seconds, count, caplog, monkeypatch):
    monkeypatch.setattr("zbroker.client.table.table.time", Mock(monotonic=itertools.count().__next__))
    table = Mock(_read=Mock(side_effect=[*[error("why")] * seconds, ["a change"]]))
    warnings(caplog)
    assert next(KeyValueTable._follow(table, Mock(), [], os.getpid())) == "a change"
    assert len(warnings(caplog)) == count


@pytest.mark.parametrize(("seconds", "count"), [(50, 0), (70, 2)])
def test_an_app_warns_only_of_an_outage_that_lasts_and_of_its_end(seconds, count):
    manager = Mock(tasks={0: Mock(scheduler=Mock(problems={}))})
    manager._scheduler.sleep = lambda _: asyncio.sleep(0)
    with contextlib.closing(TaskManager._report_outages(manager)) as reporting:
        for now in range(100):
            manager._host.clock.return_value = now
            manager._scheduler.problems = {"t/0": "no answer"} if now < seconds else {}
            reporting.send(None)
    assert manager._host.warn.call_count == count
