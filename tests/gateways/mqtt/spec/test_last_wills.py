"""When a will is published, and as what."""

from __future__ import annotations

from gateways.mqtt import packets
from gateways.mqtt.packets import NO_LOCAL, SESSION_EXPIRY, USER, WILL_DELAY, Will
from gateways.mqtt.spec.rules import rules

LONGER_THAN_A_GRACE = 31


@rules("3.1.2-8", v5="3.1.2-7")
def test_each_end_but_a_normal_disconnect_publishes_the_will(connect, listen):
    watcher = listen()
    connect(will=Will("dropped")).drop()
    connect(will=Will("faulty")).send(b"\0\0")
    connect("a", will=Will("taken over"))
    assert [message.topic for message in watcher.messages()] == ["dropped", "faulty"]
    connect("a")
    assert [message.topic for message in watcher.messages()] == ["taken over"]


@rules("3.1.2-10 3.14.4-3", v4="3.1.2-12")
def test_a_will_is_gone_once_it_is_published_or_withdrawn(rig, connect):
    connect("a", will=Will("a", "once"), persistent=True).drop()
    connect("b", will=Will("b", "never"), persistent=True).disconnect()
    for client_id in "ab":
        connect(client_id, persistent=True).drop()
    rig.restart()
    rig.run(LONGER_THAN_A_GRACE)
    assert rig.values() == [b"once"]


@rules(v4="3.1.2-9 3.1.2-14 3.1.2-16..17", v5="3.1.2-12 3.1.2-14..15")
def test_a_will_has_its_qos_and_is_retained_only_on_request(connect, listen):
    watcher = listen()
    for qos in (0, 1, 2):
        connect(will=Will(f"qos {qos}", b"\0\xff", qos, retain=qos == 1)).drop()
    assert [(one.qos, one.payload) for one in watcher.messages()] == [(qos, b"\0\xff") for qos in (0, 1, 2)]
    assert [(one.topic, one.retain) for one in listen().messages()] == [("qos 1", True)]


@rules(v5="3.1.2-8")
def test_a_delayed_will_comes_after_its_delay_or_at_its_sessions_end(rig, connect):
    delay = {WILL_DELAY: 2}
    connect(will=Will("w", "no session", properties=delay)).drop()
    connect(will=Will("w", "delay", properties=delay), persistent=True).disconnect(0x04)
    connect(will=Will("w", "short session", properties=delay), properties={SESSION_EXPIRY: 1}).drop()
    connect("a", will=Will("w", "clean start", properties=delay), persistent=True).drop()
    connect("a")
    rig.run(1.3)
    assert rig.values() == [b"no session", b"clean start", b"short session"]
    rig.run(1)
    assert rig.values()[3:] == [b"delay"]


@rules(v5="3.1.3-9")
def test_a_return_within_the_delay_cancels_the_will(rig, connect):
    will = Will("w", properties={WILL_DELAY: 2})
    connect("a", will=will, persistent=True).drop()
    rig.run(1.5)
    connect("a", will=will, persistent=True)
    connect("a", persistent=True)
    rig.run(3)
    assert rig.values() == []


@rules(v5="3.1.3-10")
def test_a_will_keeps_the_order_of_its_user_properties_through_a_fail_over(rig, connect, listen):
    pairs = [("z", "1"), ("a", "2"), ("z", "0")]
    connect(will=Will("w", properties={USER: pairs}))
    rig.restart()
    watcher = listen()
    rig.run(LONGER_THAN_A_GRACE)
    assert watcher.expect(packets.PUBLISH).properties == {USER: pairs}


@rules(v5="3.8.3-3")
def test_no_local_also_keeps_a_session_from_its_own_will(connect, listen):
    listen("w", 1 | NO_LOCAL, "a", will=Will("w"), persistent=True).drop()
    assert connect("a", persistent=True).messages() == []
