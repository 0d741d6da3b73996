"""Messages that their user may not publish."""

import pytest
from gateways.mqtt import packets
from gateways.mqtt.harness import user
from gateways.mqtt.packets import Will

from zbroker.core.metadata.health.node_checks import NodeFacts, mqtt_forbidden
from zbroker.gateways.mqtt.store.forbidden import PATIENCE_S
from zbroker.shared.topics import FORBIDDEN_TOPIC

OVEN = user("oven", publish=("plant/oven/#",))


@pytest.fixture
def rig(new_rig):
    return new_rig(users=[OVEN, user("app", subscribe=("#",))])


def findings(rig):
    return list(mqtt_forbidden(NodeFacts(node="n1", mqtt_denials=rig.servers["n1"].server.report().denials)))


@pytest.mark.parametrize(("version", "reason", "kept"), [(5, 0x87, [b"gone"]), (4, 0, [b"1", b"2", b"gone"])])
def test_what_is_acknowledged_is_kept_and_reaches_no_subscriber(rig, version, reason, kept):
    app = rig.connect("b", user="app")
    app.subscribe("#")
    client = rig.connect("a", user="oven", version=version, will=Will("valves/1", b"gone"))
    client.publish("valves/1", "0", 0)
    assert [client.publish("valves/1", str(qos), qos, retain=True).reason for qos in (1, 2)] == [reason, reason]
    client.publish("plant/oven/temp", "200")
    client.drop()
    rig.run(1)
    assert (rig.values(), app.payloads(), rig.values(FORBIDDEN_TOPIC)) == ([b"200"], [b"200"], kept)
    assert dict(rig.cluster.records(FORBIDDEN_TOPIC)[0].headers)["mqtt.user"] == b"oven"
    assert rig.cluster.topics[FORBIDDEN_TOPIC].settings["retention_size"] == "256MiB"
    assert rig.log.count("zbroker user allow oven --publish valves/1") == 1
    assert rig.counts("dropped_messages_total") == {"forbidden": 4}
    rig.restart()
    late = rig.connect("c", user="app")
    late.subscribe("#")
    assert late.payloads() == []


def test_a_finding_names_the_user_and_the_topic_until_the_user_has_the_right(rig):
    rig.connect("a", user="oven", version=4).publish("valves/1", "open", 0)
    (finding,) = findings(rig)
    assert "user oven has sent 1 forbidden MQTT message, most recently to 'valves/1'" in finding.sentence
    assert finding.command == "zbroker user allow oven --publish valves/1"
    rig.cluster.set_user(user("oven", publish=("#",)))
    rig.run_until(lambda: not findings(rig))


def test_a_message_that_cannot_be_kept_is_not_acknowledged(rig):
    rig.cluster.held.add(FORBIDDEN_TOPIC)
    client = rig.connect("a", user="oven", version=4)
    client.send(packets.publish("valves/1", b"open", 1, version=4))
    rig.run_until(lambda: client.is_closed, PATIENCE_S + 2)
    assert client.take() == []
    rig.cluster.release()
    assert rig.connect("a", user="oven", version=4).publish("valves/1", "again").kind == packets.PUBACK
    assert rig.values(FORBIDDEN_TOPIC)[-1] == b"again"


def test_a_repetition_with_qos_2_is_kept_once(rig):
    client = rig.connect("a", user="oven", version=4)
    for _ in range(2):
        client.send(packets.publish("valves/1", b"open", 2, version=4))
    rig.run(1)
    assert ([one.kind for one in client.take()], rig.values(FORBIDDEN_TOPIC)) == ([packets.PUBREC] * 2, [b"open"])


def test_the_topic_is_created_again_without_an_outage(rig):
    client = rig.connect("a", user="oven", version=4)
    client.publish("valves/1", "first")
    rig.cluster.delete_topic(FORBIDDEN_TOPIC)
    client.send(packets.publish("valves/1", b"second", 1, version=4))
    rig.run(2)
    assert ([one.kind for one in client.take()], rig.values(FORBIDDEN_TOPIC)) == ([packets.PUBACK], [b"second"])
