"""Each limit gives a clear refusal, and loses no acknowledged message."""

from __future__ import annotations

import pytest
from gateways.mqtt import packets
from gateways.mqtt.packets import DISCONNECT, PUBLISH, Will

from zbroker.gateways.mqtt.limits import reserve_of
from zbroker.gateways.mqtt.process.main import limits_within
from zbroker.shared.mqtt.report import METRICS


def test_connack_announces_the_limits_and_the_report_has_the_metrics(rig):
    properties = rig.connect("a").connack.properties
    assert (properties[packets.RECEIVE_MAXIMUM], properties[packets.ALIAS_MAXIMUM]) == (100, 10)
    assert 4 * 2**20 - 200 < properties[packets.PACKET_MAXIMUM] < 4 * 2**20
    report = rig.servers["n1"].server.report()
    assert (report.is_serving, report.is_active) == (True, True)
    assert set(METRICS) - set(report.counts) == {"up", "serving", "active", "cpu_seconds_total"}


def test_a_full_server_refuses_new_clients_but_not_one_that_returns(new_rig):
    rig = new_rig(connections=2)
    rig.connect("a")
    rig.connect("b")
    rig.connect("c", reason=0x97)
    rig.connect("c", version=4, reason=3)
    rig.connect("a")
    assert "limit of 2 clients; raise the node's `ulimit -n`" in rig.log


@pytest.mark.parametrize(("descriptors", "connections"), [(1024, 305), (524_288, 10_000)])
def test_the_connections_fit_into_the_file_descriptors(descriptors, connections):
    limits = limits_within(descriptors)
    assert limits.connections == connections
    assert 2 * (limits.connections + reserve_of(limits.connections) + limits.spare_connections) < descriptors


def test_a_message_beyond_its_topics_max_batch_ends_its_connection(new_rig):
    rig = new_rig(routes={"small": "small"})
    rig.cluster.alter_topic("small", max_batch="1KiB")
    rig.run(0.3)
    for data in (packets.publish("small", "x" * 1000), b"\x32" + packets.varint(5 << 20)):
        client = rig.connect(f"c{len(data)}")
        client.publish("other", "x" * 1000)
        client.send(data)
        assert client.expect(DISCONNECT).reason == 0x95
    assert rig.log.count("(max_batch)") == 2
    rig.connect("w", will=Will("small", "x" * 1000), reason=0x95)


@pytest.mark.parametrize("limits", [{"uncommitted_messages": 5}, {"uncommitted_bytes": 5000}])
def test_the_server_stops_reading_while_too_much_is_uncommitted(new_rig, limits):
    rig = new_rig(**limits)
    client = rig.connect("a")
    rig.cluster.held.add("mqtt")
    client.send(*(packets.publish("a", "x" * 1000, 1, number) for number in range(1, 301)))
    assert rig.servers["n1"].server.active.parts.log.size < 6000
    assert not client.socket.other.is_reading
    rig.cluster.release()
    rig.run(1)
    assert [packet.packet_id for packet in client.take()] == list(range(1, 301))


@pytest.mark.parametrize(("properties", "window"), [({packets.RECEIVE_MAXIMUM: 3}, 3), ({}, 1000)])
def test_deliveries_wait_for_the_window(rig, properties, window):
    client = rig.connect("a", properties=properties)
    client.subscribe("a")
    values = [b"%d" % number for number in range(window + 5)]
    rig.cluster.produce("mqtt", [(b"a", value, ()) for value in values])
    rig.run()
    assert len(client.received) == window
    assert client.payloads() == values


def test_a_client_that_does_not_read_misses_only_qos_0(new_rig):
    rig = new_rig(unsent_bytes=10_000)
    slow, quick = rig.connect("slow"), rig.connect("quick")
    slow.subscribe("#")
    quick.subscribe("#")
    slow.socket.set_reading(False)
    rows = [(b"zero", b"x" * 1000, (("mqtt.qos", b"0"),)), (b"one", b"x" * 1000, ())] * 200
    rig.cluster.produce("mqtt", rows)
    rig.run()
    assert len(slow.socket._incoming) < 90_000
    slow.socket.set_reading(True)
    topics = [message.topic for message in slow.messages()]
    assert (topics.count("one"), len(quick.messages())) == (200, 400)
    assert rig.counts("dropped_messages_total") == {"slow_client": 200 - topics.count("zero")}


def test_an_empty_buffer_takes_any_one_message(new_rig):
    rig = new_rig(unsent_bytes=1000)
    client = rig.connect("a")
    client.subscribe("a", 0)
    client.socket.set_reading(False)
    rig.produce("a", b"x" * 300_000)
    rig.run(1)
    client.socket.set_reading(True)
    rig.run()
    assert len(client.expect(PUBLISH).payload) == 300_000
    assert not client.is_closed


@pytest.mark.slow
def test_a_client_that_asks_and_never_reads_is_disconnected(new_rig):
    rig = new_rig(unsent_bytes=1000)
    client = rig.connect("a")
    client.socket.set_reading(False)
    client.send(packets.PINGREQ * 35_000)
    rig.run(0.5)
    assert "it does not read the answers" in rig.log


def test_saved_sessions_are_limited_and_clean_ones_are_not(new_rig):
    rig = new_rig(saved_sessions=2)
    rig.connect("a", persistent=True)
    rig.connect("b", will=Will("w"))
    rig.connect("c", persistent=True, reason=0x97)
    rig.connect("c", will=Will("w"), reason=0x97)
    rig.connect("c")
    assert rig.connect("a", persistent=True).connack.is_present
    assert "limit of 2 saved sessions; `zbroker cluster status` shows who holds most" in rig.log


def test_subscriptions_are_limited_in_number_depth_and_size(new_rig):
    rig = new_rig(subscriptions=3)
    rig.cluster.alter_topic("_mqtt", max_batch="16KiB")
    rig.run(0.3)
    client = rig.connect("a", persistent=True)
    filters = ["/" * 200, "x" * 5000, "a", "b", "c", "d", "a"]
    assert [client.subscribe(name) for name in filters] == [0x97, 0x97, 1, 1, 1, 0x97, 1]
    assert rig.connect("old", version=4).subscribe("d") == 0x80
    assert "has 3 subscriptions" in rig.log


@pytest.mark.parametrize("limits", [{"retained_messages": 2}, {"retained_bytes": 200}])
def test_a_message_that_cannot_be_retained_is_stored_and_delivered(new_rig, limits):
    rig = new_rig(**limits)
    client = rig.connect("a")
    client.subscribe("#")
    for topic, value in (("a", "1"), ("b", "1"), ("c", "too many" * 3), ("a", "2")):
        client.publish(topic, value * 10, retain=True)
    assert len(client.messages()) == len(rig.values()) == 4
    client.subscribe("#")
    assert [(one.topic, one.payload[:1]) for one in client.messages()] == [("a", b"2"), ("b", b"1")]
    assert "'c' is stored and delivered, but not retained" in rig.log


def test_retained_messages_never_make_a_session_too_large_to_save(rig):
    rig.cluster.alter_topic("_mqtt", max_batch="16KiB")
    rig.run(0.3)
    for number, size in enumerate([7000] * 4 + [9000]):
        rig.produce(f"t{number}", b"x" * size, {"mqtt.retain": b"1"})
    client = rig.connect("a", persistent=True)
    client.subscribe("#")
    rig.run(11)
    assert [message.topic for message in client.messages()] == ["t0", "t1", "t2", "t3"]
    assert "half the max_batch of the topic _mqtt" in rig.log
