"""A connection that has waited in a hanging node, while its client has connected again, changes nothing newer."""

from __future__ import annotations

import socket
import sys
import time

import pytest
from gateways.mqtt import packets
from gateways.mqtt.packets import CONNACK, SESSION_EXPIRY, Will

from zbroker.base.tcp_progress import seconds_since_sending
from zbroker.base.units import Address
from zbroker.gateways.mqtt.gate import lines
from zbroker.gateways.mqtt.sessions import history
from zbroker.gateways.mqtt.sessions.wills import GRACE_MIN_S

PERSISTENT = {"clean": False, "properties": {SESSION_EXPIRY: 3600}}


@pytest.fixture
def rig(new_rig):
    """Three servers, of which the standby n2 hangs."""
    rig = new_rig(3)
    rig.servers["n2"].freeze()
    return rig


def send_in_vain(rig, *data, hangs_up=True, client_id="press", **options):
    """Has the press connect to the hanging node, send packets without an answer, and give up after two seconds."""
    client = rig.open("n2")
    client.send(packets.connect(client_id, **options), *data)
    if hangs_up:
        client.drop()
    rig.run(2)
    return client


def state(topic, payload, qos=0):
    return packets.publish(topic, payload, qos, retain=True)


def thaw(rig):
    rig.servers["n2"].thaw()
    rig.run(1)


def retained(rig):
    client = rig.connect(node="n3")
    client.subscribe("#")
    return {one.topic: one.payload for one in client.messages()}


@pytest.mark.parametrize("hang_s", [0, 30], ids=["short", "long"])
@pytest.mark.parametrize("hangs_up", [True, False], ids=["closed", "left open"])
def test_a_stale_connection_takes_over_nothing_and_stores_only_qos_0(rig, hangs_up, hang_s):
    data = [state("count", "1", 2), packets.publish("a", "one", 1, 2), packets.publish("a", "zero", 0)]
    old = send_in_vain(rig, *data, packets.subscribe({"#": 0}), hangs_up=hangs_up, will=Will("will"), **PERSISTENT)
    press = rig.connect("press", node="n3", persistent=True)
    for count in "12":
        press.publish("count", count, 2, retain=True)
    rig.run(hang_s)
    thaw(rig)
    rig.run(GRACE_MIN_S + 2)
    assert rig.values() == [b"1", b"2", b"zero"]
    assert (press.is_closed, press.take(), old.take(), old.is_closed) == (False, [], [], not hangs_up)
    assert rig.servers["n1"].server.active.parts.presence.admission.connected.total == 1
    assert retained(rig) == {"count": b"2"}
    assert rig.counts("dropped_messages_total") == {"stale": 2}
    assert "has connected again while its connection from 10.0.1.1 waited" in rig.log


@pytest.mark.parametrize("case", ["clean", "persistent", "fail-over"])
def test_a_connection_is_stale_although_the_later_connection_has_ended(rig, case):
    send_in_vain(rig, packets.publish("a", "old", 2), packets.disconnect())
    rig.connect("press", persistent=case != "clean").disconnect()
    if case == "fail-over":
        rig.servers["n1"].kill()
        rig.run_until(lambda: rig.servers["n3"].is_active)
    thaw(rig)
    rig.run(2)
    assert (rig.values(), "of the old connection" in rig.log) == ([], True)
    assert rig.connect("press", node="n3", persistent=True).connack.is_present == (case != "clean")


def test_messages_with_qos_0_replace_only_older_retained_values(rig):
    other = rig.connect("other")
    for topic in ("older", "cleared", "kept"):
        other.publish(topic, "before", retain=True)
    topics = ("older", "newer", "cleared", "unset", "twice")
    send_in_vain(rig, *(state(topic, "stale") for topic in topics), state("twice", "second"), state("kept", ""))
    press = rig.connect("press")
    for topic, payload in (("newer", "new"), ("cleared", ""), ("kept", "new")):
        press.publish(topic, payload, retain=True)
    rig.run(25)
    thaw(rig)
    expected = {"older": b"stale", "newer": b"new", "unset": b"stale", "twice": b"second", "kept": b"new"}
    assert retained(rig) == expected
    assert [27_000 < int(headers["mqtt.late"]) < 29_000 for _, _, headers in rig.records()[6:]] == [True] * 7
    rig.servers["n1"].kill()
    assert retained(rig) == expected


@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.parametrize("newer", ["close", ""], ids=["set", "cleared"])
@pytest.mark.parametrize(("client_id", "last"), [("", packets.disconnect()), ("auto-1", b"")], ids=["ended", "killed"])
def test_a_scripts_closed_connection_loses_only_its_overtaken_retained_message(rig, client_id, last, newer, qos):
    rig.connect().publish("lamp", "off", retain=True)
    others = [packets.publish("lamp", "on", 1, 2, retain=True), packets.publish("valve", "plain", 1, 3)]
    send_in_vain(rig, state("valve", "open", qos), *others, last, client_id=client_id)
    rig.connect(node="n3").publish("valve", newer, retain=True)
    thaw(rig)
    assert rig.values()[2:] == ([b"on", b"plain"] if qos else [b"open", b"on", b"plain"])
    assert retained(rig) == {"lamp": b"on"} | ({"valve": b"close"} if newer else {})
    assert rig.counts("dropped_messages_total") == ({"stale": 1} if qos else {})


@pytest.mark.parametrize(("arrivals", "stored"), [("123", b"112233"), ("213", b"2233"), ("321", b"33")])
def test_a_late_connection_overtakes_only_connections_that_were_made_before_it(rig, arrivals, stored):
    scripts = {}
    for value in "123":
        scripts[value] = rig.open()
        rig.run(2)
    for value in arrivals:
        scripts[value].send(packets.connect(""), *[state("count", value, 1)] * 2)
        scripts[value].drop()
    assert (retained(rig), b"".join(rig.values())) == ({"count": b"3"}, stored)


def test_the_alias_of_a_dropped_message_counts(rig):
    alias = {"properties": {packets.ALIAS: 1}}
    commands = [packets.publish(topic, "open", retain=True, **alias) for topic in ("valve", "")]
    send_in_vain(rig, *commands, packets.publish("", "plain", **alias), client_id="")
    rig.connect().publish("valve", "close", retain=True)
    thaw(rig)
    assert [record[:2] for record in rig.records()] == [(b"valve", b"close"), (b"valve", b"plain")]


@pytest.mark.parametrize("hangs_up", [False, True], ids=["still waits", "its end follows"])
def test_an_overtaken_message_is_acknowledged_and_retained_only_if_its_client_still_waits(rig, hangs_up):
    script = rig.open()
    rig.run(2)
    rig.connect().publish("valve", "close", retain=True)
    script.send(packets.connect(""), state("valve", "open", 1))
    if hangs_up:
        script.drop()
    rig.run(1)
    assert [one.kind for one in script.take()] == ([] if hangs_up else [CONNACK, packets.PUBACK])
    assert retained(rig) == {"valve": b"close" if hangs_up else b"open"}


def test_a_newer_retained_value_counts_before_its_commit(rig):
    send_in_vain(rig, state("count", "old"))
    press = rig.connect("press")
    rig.cluster.held.add("mqtt")
    press.send(state("count", "new"))
    thaw(rig)
    rig.cluster.release()
    assert (retained(rig), rig.values()) == ({"count": b"new"}, [b"new", b"old"])


@pytest.mark.parametrize("options", [{}, PERSISTENT], ids=["clean", "persistent"])
@pytest.mark.parametrize("is_stale", [False, True])
def test_a_device_that_publishes_and_hangs_up_loses_nothing(new_rig, is_stale, options):
    rig = new_rig(3, uncommitted_messages=5)
    rig.servers["n2"].freeze()
    rig.connect("press").disconnect()
    for number in range(3):
        send_in_vain(rig, *[state("count", str(number))] * 20, packets.disconnect(), **options)
    if is_stale:
        rig.connect("press")
    thaw(rig)
    assert sorted(rig.values()) == [b"0"] * 20 + [b"1"] * 20 + [b"2"] * 20


def test_a_take_over_stores_unread_messages_only_within_the_limit_for_all_clients(new_rig):
    rig = new_rig(uncommitted_messages=1, uncommitted_bytes=3000)
    rig.cluster.held.add("mqtt")
    rig.connect("press").send(*[packets.publish("a", "x" * 1000, 0)] * 10)
    rig.connect("press")
    rig.cluster.release()
    rig.run()
    assert len(rig.values()) == 3


def test_a_take_over_stores_unread_messages_although_another_client_has_filled_that_limit(new_rig):
    rig = new_rig(uncommitted_messages=10, uncommitted_bytes=100_000)
    rig.cluster.held.add("mqtt")
    flooder, press = rig.connect("flooder", host="10.0.1.66"), rig.connect("press")
    flooder.send(*[packets.publish("b", "x" * 11_050, 0)] * 9)
    press.send(*[packets.publish("a", "1", 0)] * 20)
    rig.connect("press")
    rig.cluster.release()
    rig.run()
    assert rig.values().count(b"1") == 20


def test_the_later_of_two_stale_connections_sets_the_retained_value(rig):
    for value in "123":
        send_in_vain(rig, state("count", value))
    rig.connect("press")
    thaw(rig)
    assert (retained(rig), len(rig.values())) == ({"count": b"3"}, 3)


def test_a_connection_that_was_made_after_the_sessions_last_is_not_stale_however_long_it_waits(rig):
    rig.run(2)
    earlier = rig.connect("press")
    earlier.publish("count", "1", retain=True)
    send_in_vain(rig, state("count", "2", 1), packets.disconnect())
    rig.run(20)
    thaw(rig)
    assert (retained(rig), earlier.is_closed) == ({"count": b"2"}, True)


def test_connections_that_overtake_each_other_by_a_moment_are_not_stale(rig):
    first = rig.open("n3")
    rig.run(0.3)
    rig.connect("press").disconnect()
    first.send(packets.connect("press"), packets.publish("a", "quick"))
    for _ in range(5):
        rig.open("n2").send(packets.connect("sensor"), packets.publish("a", "waited"), packets.disconnect())
    rig.run(2)
    thaw(rig)
    assert "old connection" not in rig.log
    assert rig.values() == [b"quick"] + [b"waited"] * 5


@pytest.mark.parametrize("is_connected", [False, True])
def test_a_client_that_still_waits_for_its_connack_is_served_unless_it_is_connected(rig, is_connected):
    waiting = send_in_vain(rig, hangs_up=False)
    later = rig.connect("press")
    if not is_connected:
        later.disconnect()
    thaw(rig)
    rig.run(2)
    assert [one.kind for one in waiting.take()] == ([] if is_connected else [CONNACK])
    assert (waiting.is_closed, later.is_closed) == (is_connected, not is_connected)


def test_a_time_from_a_clock_that_was_ahead_makes_no_connection_stale(rig):
    rig.connect("press", persistent=True).disconnect()
    rig.servers["n1"].server.active.parts.presence.sessions[b"session/anonymous/press"].connected_at += 3_600_000
    send_in_vain(rig, packets.publish("a", "new"), packets.disconnect())
    thaw(rig)
    assert rig.values() == [b"new"]


def test_a_full_server_reads_no_stale_connection(new_rig):
    rig = new_rig(3, connections=1)
    rig.servers["n2"].freeze()
    send_in_vain(rig, packets.publish("a", "old", 0))
    press = rig.connect("press")
    thaw(rig)
    assert (rig.values(), press.is_closed, "limit of 1 clients" in rig.log) == ([], False, True)


def test_only_the_latest_times_are_kept(monkeypatch):
    monkeypatch.setattr(history, "ENTRIES_MAX", 2)
    times = history.Times()
    for number in range(1, 6):
        times.note(b"%d" % number, number)
    assert [times.of(b"%d" % number) for number in range(1, 6)] == [0, 0, 3, 4, 5]


def test_a_standbys_line_has_the_form_of_0_28():
    client = Address("fe80::7%eth0", 50123)
    line = lines.proxy_line(client, Address("fe80::1%eth0", 1883), 4.2)
    assert line == b"PROXY TCP6 fe80::7%eth0 fe80::1%eth0+4200 50123 1883\r\n"
    assert lines.read_line(line) == (client, 1883, len(line), 4.2)
    assert lines.read_line(line.replace(b"+4200", b"")) is None


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells a connection's age")
def test_the_kernel_tells_how_long_a_closed_connection_has_waited():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        began = time.monotonic()
        with socket.create_connection(listener.getsockname()) as client:
            time.sleep(0.1)  # plays the hanging server
            client.sendall(b"late")
        with listener.accept()[0] as accepted:
            assert 0.08 < seconds_since_sending(accepted) < time.monotonic() - began + 0.02
