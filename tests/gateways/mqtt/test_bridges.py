"""Mosquitto's default bridge, which marks itself in its protocol level, gets no echoes and keeps retain flags."""

from __future__ import annotations

import pytest
from support.bridges import Mosquitto
from support.mqtt_devices import connected, publish, subscribe
from support.patience import PATIENCE

from zbroker.testing.nodes import running_node, wait_for

BRIDGE_31, BRIDGE_311 = 131, 132


def seen(client):
    return [(one.topic, one.payload, one.retain) for one in client.messages()]


@pytest.mark.parametrize("level", [BRIDGE_31, BRIDGE_311])
def test_a_bridge_gets_the_messages_of_others_with_their_retain_flags(rig, level):
    bridge, device = rig.connect("hall", version=level), rig.connect("device", version=4)
    assert [client.subscribe("site/#") for client in (bridge, device)] == [1, 1]
    bridge.publish("site/own", "1", retain=True)
    device.publish("site/state", "2", retain=True)
    device.publish("site/command", "3")
    assert seen(bridge) == [("site/state", b"2", True), ("site/command", b"3", False)]
    assert [retain for _, _, retain in seen(device)] == [False] * 3


@pytest.mark.parametrize("fails_over", [False, True])
def test_a_bridge_that_returns_does_not_get_its_own_retained_messages(rig, fails_over):
    bridge = rig.connect("hall", version=BRIDGE_311, clean=False)
    bridge.subscribe("site/#")
    bridge.publish("site/own", "1", retain=True)
    rig.connect("device").publish("site/state", "2", 0, retain=True)
    bridge.drop()
    rig.run(11)
    if fails_over:
        rig.restart()
    bridge = rig.connect("hall", version=BRIDGE_311, clean=False)
    bridge.subscribe("site/#")
    assert seen(bridge) == [("site/state", b"2", True)]


def test_a_bridge_may_share_a_subscription(rig):
    bridge = rig.connect("hall", version=BRIDGE_311)
    bridge.subscribe("$share/halls/site/#")
    rig.connect("device").publish("site/state", "1", retain=True)
    assert seen(bridge) == [("site/state", b"1", True)]


def test_mqtt_5_has_no_such_level(rig):
    rig.connect("hall", version=133, reason=1)


@pytest.mark.tools
@pytest.mark.keyless("the bridge has no login")
def test_mosquitto_links_a_hall_with_its_default_settings(tmp_path):
    with running_node(tmp_path, key="", mqtt={}) as node:
        node.start_mqtt(PATIENCE)
        lines = "allow_anonymous true", "connection cluster", f"address {node.mqtt}", "topic site/# both 1"
        central = []
        with connected(node.mqtt, received=central) as centre:
            subscribe(centre, "site/hall/#")
            centre.publish("site/ready", "yes", 1, retain=True).wait_for_publish(PATIENCE)
            with Mosquitto(tmp_path, *lines) as hall:
                local = hall.subscribe("site/#")
                wait_for(lambda: local, PATIENCE, "the bridge's subscription")
                hall.publish("site/hall/lamp", ["TOGGLE"])
                wait_for(lambda: central, PATIENCE, "the hall's message")
                centre.publish("site/state", "on", 1, retain=True)
                publish(centre, [("site/last", "")])
                wait_for(lambda: ("site/last", b"") in local, PATIENCE, "the last message")
                later = hall.subscribe("site/state")
                assert wait_for(lambda: later, PATIENCE, "the retained message") == [("site/state", b"on")]
        assert [topic for topic, _ in local] == ["site/ready", "site/hall/lamp", "site/state", "site/last"]
        assert "protocol level" not in node.said()
