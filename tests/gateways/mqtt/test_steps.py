"""Large answers: retained messages are listed in steps, and QoS 0 waits behind a large message."""

from __future__ import annotations

import pytest
from gateways.mqtt import packets
from gateways.mqtt.packets import PUBLISH, SUBACK
from gateways.mqtt.test_fairness import growth_by_turn, parts_of

from zbroker.gateways.mqtt.sessions.retained import Retained

QOS_0 = (("mqtt.qos", b"0"),)
RETAINED = (("mqtt.retain", b"1"), *QOS_0)
TOPICS = [f"t/{number:04}" for number in range(3500)]


def retain(rig, topics, value=b"old"):
    rig.cluster.produce("mqtt", [(topic.encode(), value, RETAINED) for topic in topics])
    rig.run()


def paused_subscriber(rig, **options):
    """Returns a client that has subscribed to everything, and does not read for now."""
    client = rig.connect("s", **options)
    client.socket.set_reading(False)
    client.send(packets.subscribe({"#": 1}))
    return client


def read(client):
    client.socket.set_reading(True)
    client._rig.run(0.5)
    return client.messages()


# Retained messages ---


@pytest.mark.slow
def test_all_listings_together_send_a_few_hundred_messages_in_a_turn(rig, monkeypatch):
    retain(rig, TOPICS)
    clients = [rig.connect() for _ in range(3)]
    growths = growth_by_turn(rig, monkeypatch, lambda: parts_of(rig).events.delivered)
    for client in clients:
        client.socket.write(packets.subscribe({"t/#": 0}))
    assert [[one.topic for one in client.messages()] for client in clients] == [TOPICS] * 3
    assert max(growths) <= 500


@pytest.mark.slow
def test_a_search_that_finds_little_takes_steps_too(rig, monkeypatch):
    retain(rig, [*TOPICS, "u/last"])
    works = []
    find = Retained.find

    def counted(*arguments):
        result = find(*arguments)
        works.append(result[-1])
        return result

    monkeypatch.setattr(Retained, "find", counted)
    growths = growth_by_turn(rig, monkeypatch, lambda: sum(works))
    client = rig.connect()
    client.subscribe("+/last")
    assert [one.topic for one in client.messages()] == ["u/last"]
    assert max(growths) < len(TOPICS) < sum(growths)


@pytest.mark.slow
def test_a_listing_shows_the_values_of_its_beginning_and_changes_follow_it(new_rig):
    rig = new_rig(unsent_bytes=1000)
    retain(rig, TOPICS, b"old" * 30)
    client = paused_subscriber(rig)
    for value in (b"new", b"newer"):
        retain(rig, [TOPICS[-1], "t/added"], value)
    found = [(one.topic, one.payload[:5], one.retain) for one in read(client)]
    changes = [(topic, value, False) for value in (b"new", b"newer") for topic in (TOPICS[-1], "t/added")]
    assert found == [(topic, b"oldol", True) for topic in TOPICS] + changes


@pytest.mark.slow
def test_a_listing_goes_on_after_a_reconnection_with_the_newest_values(new_rig):
    rig = new_rig(unsent_bytes=1000)
    retain(rig, TOPICS, b"old" * 30)
    client = paused_subscriber(rig, persistent=True)
    retain(rig, TOPICS[-1:], b"new")
    client.drop()
    found = rig.connect("s", persistent=True).messages()
    assert [one.topic for one in found] == TOPICS[-len(found) :]
    assert found[-1].payload == b"new"


@pytest.mark.parametrize("fault", ["cut", "freeze"])
def test_a_deposed_server_gives_out_no_retained_message(new_rig, fault):
    rig = new_rig(2)
    retain(rig, ["valve"])
    client = rig.connect("s")
    rig.cluster.cut_off.add("n1")
    if fault == "freeze":
        rig.servers["n1"].freeze()
    rig.run_until(lambda: rig.servers["n2"].is_active)
    rig.connect("p", node="n2").publish("valve", "new", retain=True)
    client.send(packets.subscribe({"valve": 0}))
    rig.servers["n1"].thaw()
    rig.run(1)
    rig.cluster.release()
    rig.run()
    assert ([one.kind for one in client.take()], client.is_closed) == ([SUBACK], True)


def test_retained_messages_wait_while_the_cluster_is_silent_and_then_come(rig):
    retain(rig, ["valve"])
    client = rig.connect("s")
    rig.cluster.stall()
    rig.run(4)
    client.subscribe("valve")
    assert client.take() == []
    rig.cluster.release()
    rig.run(2)
    assert client.expect(PUBLISH).payload == b"old"


# QoS 0 behind a full link ---


@pytest.mark.slow
@pytest.mark.parametrize(("large", "small"), [(1, 100), (3, 3000)])
def test_small_messages_with_qos_0_wait_behind_large_ones(rig, large, small):
    client = paused_subscriber(rig)
    rows = [(b"list", b"x" * 1_500_000, QOS_0)] * large + [(topic.encode(), b"ON", QOS_0) for topic in TOPICS[:small]]
    rig.cluster.produce("mqtt", [*rows, (b"last", b"", ())])
    rig.run()
    assert [one.topic for one in read(client)] == ["list"] * large + TOPICS[:small] + ["last"]
    assert rig.counts("dropped_messages_total") == {}


@pytest.mark.slow
def test_a_client_that_stays_too_slow_lags_by_a_few_large_messages_at_most(new_rig):
    rig = new_rig(unsent_bytes=16_000, backlog=5)
    client = paused_subscriber(rig)
    for _ in range(2):
        client.socket.set_reading(False)
        rig.cluster.produce("mqtt", [(b"frame", b"x" * 100_000, QOS_0)] * 20 + [(b"alarm", b"", ())])
        rig.run()
        assert [one.topic for one in read(client)] == ["frame"] * 17 + ["alarm"]
    assert rig.counts("dropped_messages_total") == {"slow_client": 6}


def test_waiting_messages_with_qos_0_end_with_their_connection(new_rig):
    rig = new_rig(unsent_bytes=16_000)
    client = paused_subscriber(rig, persistent=True)
    rig.cluster.produce("mqtt", [(b"frame", b"x" * 100_000, QOS_0)] * 3 + [(b"alarm", b"", ())])
    rig.run()
    client.drop()
    assert len(parts_of(rig).presence.sessions[b"session/anonymous/s"].backlog.refs) == 1
    assert [one.topic for one in rig.connect("s", persistent=True).messages()] == ["alarm"]
