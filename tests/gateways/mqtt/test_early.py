"""Messages that a client sends before its CONNACK do not overtake those from its time offline."""

from __future__ import annotations

import pytest
from gateways.mqtt import packets
from gateways.mqtt.packets import CONNACK, PUBACK, SESSION_EXPIRY, Will

from zbroker.gateways.mqtt.sessions.early import HELD_MAX, WAIT_MAX_S
from zbroker.gateways.mqtt.wire.properties import Property


def readings(*ids, qos=1, **options):
    return b"".join(packets.publish("t", str(one), qos, one, **options) for one in ids)


def stored(rig):
    return [int(value) for value in rig.values()]


def connect_slowly(rig, *early, **options):
    """Returns a client that has sent packets while it waited for its CONNACK."""
    rig.servers["n1"].freeze()
    client = rig.open()
    client.send(packets.connect("press", **options), *early)
    rig.run(0.5)
    rig.servers["n1"].thaw()
    rig.run_until(lambda: client.received)
    client.expect(CONNACK)
    rig.run()
    return client


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("node", ["n2", "n3"])
def test_readings_keep_their_order_over_a_fail_over(new_rig, node, qos):
    rig = new_rig(3)
    rig.servers["n1"].kill()
    rig.run()
    press = rig.open(node)
    press.send(packets.connect("press", clean=False, properties={SESSION_EXPIRY: 60}))
    press.send(readings(4, 5, qos=qos, retain=True))
    rig.run_until(lambda: press.received)
    press.expect(CONNACK)
    press.send(readings(6, 1, 2, 3, 7, qos=qos, retain=True))
    assert stored(rig) == [ack.packet_id for ack in press.take()] == [1, 2, 3, 4, 5, 6, 7]
    panel = rig.connect(node=node)
    panel.subscribe("t")
    assert panel.payloads() == [b"7"]


@pytest.mark.parametrize("older", [[65534, 65535, 1, 2], range(1, 102), range(1, 350)], ids=["wrap", "limit", "many"])
def test_all_older_messages_pass(rig, older):
    press = connect_slowly(rig, readings(older[-1] + 1))
    press.send(readings(*older))
    rig.run(0.5)
    assert stored(rig) == [*older, older[-1] + 1]


def test_the_wait_lasts_while_older_messages_trickle_in(rig):
    press = connect_slowly(rig, readings(8, qos=0), readings(9))
    for byte in readings(1, 3):
        rig.run(WAIT_MAX_S / 2)
        press.send(bytes([byte]))
    rig.run(2 * WAIT_MAX_S)
    assert stored(rig) == [1, 3, 8, 9]


def test_without_older_messages_the_wait_ends_and_holds_up_nobody_else(rig):
    press = connect_slowly(rig, readings(5), keep_alive=1)
    rig.connect("other").publish("t", "0")
    rig.run(WAIT_MAX_S)
    assert (stored(rig), press.expect(PUBACK).packet_id) == ([0, 5], 5)


@pytest.mark.slow
def test_after_a_quick_login_the_wait_is_short(rig):
    rig.open().send(packets.connect("press"), readings(5))
    assert stored(rig) == [5]


@pytest.mark.parametrize(
    ("early", "expected"),
    [
        (readings(1, 2), [1, 2]),
        (readings(5, qos=0), [5]),
        (readings(1, qos=0) + readings(2), [1, 2]),
        (readings(5, dup=True), [5]),
        (readings(9, 3), [9, 3]),
        (readings(5) + packets.disconnect(), [5]),
        (readings(5) + readings(6, properties={Property.TOPIC_ALIAS: 1}), [5, 6]),
        (readings(5) + packets.publish("#"), [5]),
        (readings(5) + packets.publish("t", "6".ljust(HELD_MAX), 1, 6), [5, 6]),
    ],
    ids=["first", "qos 0", "mixed", "repeated", "unordered", "disconnect", "alias", "malformed", "large"],
)
def test_other_clients_that_publish_early_do_not_wait(rig, early, expected):
    connect_slowly(rig, early)
    assert stored(rig) == expected


@pytest.mark.parametrize("is_taken_over", [False, True])
def test_early_messages_outlast_their_connection(rig, is_taken_over):
    press = connect_slowly(rig, readings(5), readings(6, qos=0), will=Will("t", b"7"))
    if is_taken_over:
        rig.connect("press")
    else:
        press.drop()
    assert stored(rig) == [5, 6, 7]
