"""Erased records leave retained messages and sessions, and later messages stay."""

from __future__ import annotations

import pytest
from gateways.mqtt import packets
from msgspec.structs import replace

from zbroker.gateways.mqtt import snapshot
from zbroker.protocol.messages import CompactTopic, Fetch

RETAIN = {"mqtt.retain": b"1"}


def retained(rig):
    client = rig.connect()
    client.subscribe("#")
    rig.run(0.5)
    found = client.payloads()
    client.disconnect()
    return found


def compactions(rig):
    return [request for request in rig.cluster.requests if isinstance(request, CompactTopic)]


def table_bytes(rig):
    return b"".join(key + value for key, value in rig.cluster.table().items())


@pytest.fixture
def farm(new_rig):
    """Has saved a retained message for each of two customers."""
    rig = new_rig(routes={"farm/#": "readings"})
    for name in "jones", "smith":
        rig.produce(f"farm/{name}", name.encode(), RETAIN, topic="readings")
    rig.restart(in_order=True)
    return rig


@pytest.mark.parametrize("case", ["running", "killed at once", "down", "restored", "expired", "no longer routed"])
def test_an_erased_retained_message_leaves_memory_and_the_table(farm, case):
    if case == "expired":
        farm.cluster.logs["readings"][0].start = farm.cluster.logs["readings"][0].end
    if case == "no longer routed":
        farm.routes = {}
        farm.restart(in_order=True)
        farm.restart(in_order=True)
    if case in ("down", "restored"):
        farm.servers["n1"].kill()
    farm.cluster.erase("readings", [b"farm/smith"])
    if case == "restored":
        farm.cluster.restore()
    if case in ("killed at once", "down", "restored"):
        farm.restart()
    assert retained(farm) == [b"jones"]
    farm.run(1)
    assert b"smith" not in table_bytes(farm)
    (compaction,) = compactions(farm)
    (tombstone,) = (one for one in farm.cluster.records("_mqtt") if one.key == b"retained/farm/smith" and not one.value)
    assert compaction.name == "_mqtt"
    assert compaction.ends[0][0] > tombstone.offset
    farm.restart()
    assert (retained(farm), len(compactions(farm)), farm.warnings) == ([b"jones"], 1, [])


def test_a_subscription_waits_for_metadata_that_were_announced_before_it(farm):
    client = farm.connect()
    farm.timeline.after(0, lambda: farm.cluster.erase("readings", [b"farm/smith"]))
    client.subscribe("#")
    farm.run(0.5)
    assert client.payloads() == [b"jones"]


@pytest.mark.parametrize("is_down", [False, True])
def test_a_later_message_of_the_key_and_the_period_stays(farm, is_down):
    if is_down:
        farm.servers["n1"].kill()
    farm.cluster.erase("readings", [b"farm/smith"], since=0)
    farm.produce("farm/smith", b"later", RETAIN, topic="readings")
    farm.run(1)
    farm.restart()
    assert retained(farm) == [b"jones", b"later"]


def test_another_topic_or_period_removes_nothing(farm):
    farm.cluster.erase("mqtt", [b"farm/smith"])
    farm.cluster.erase("readings", until=1000)
    assert retained(farm) == [b"jones", b"smith"]


def test_a_message_that_was_saved_without_its_offset_is_older_than_any_erasure(farm):
    farm.servers["n1"].kill()
    saved = snapshot.decode(farm.cluster.table()[b"retained/farm/smith"], snapshot.SavedMessage)
    assert saved.place == "readings/0"
    farm.produce("retained/farm/smith", snapshot.encode(replace(saved, place="", offset=-1)), topic="_mqtt")
    farm.start()
    assert retained(farm) == [b"jones", b"smith"]
    farm.cluster.erase("readings", [b"farm/smith"])
    assert retained(farm) == [b"jones"]


def test_a_log_that_has_lost_its_end_neither_hides_an_old_message_nor_erases_a_new_one(farm):
    log = farm.cluster.logs["readings"][0]
    farm.servers["n1"].kill()
    farm.cluster.erase("readings", [b"farm/jones"])
    log.truncate(0)
    farm.start()
    farm.produce("farm/jones", b"new", RETAIN, topic="readings")
    farm.restart(in_order=True)
    assert retained(farm) == [b"new", b"smith"]
    farm.servers["n1"].kill()
    farm.cluster.erase("readings", [b"farm/smith"])
    farm.start()
    assert retained(farm) == [b"new"]


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("restarts", [False, True])
def test_an_unacknowledged_retained_message_is_not_repeated(rig, qos, restarts):
    rig.produce("smith", b"secret", RETAIN | {"mqtt.qos": b"%d" % qos})
    panel = rig.connect("panel", persistent=True)
    panel.subscribe("#", qos)
    assert panel.expect(packets.PUBLISH).payload == b"secret"
    panel.drop()
    rig.run(2)
    rig.cluster.erase("mqtt", [b"smith"])
    rig.run(1)
    assert b"secret" not in table_bytes(rig)
    if restarts:
        rig.restart()
    panel = rig.connect("panel", persistent=True)
    rig.produce("jones", b"next")
    assert (panel.payloads(), rig.warnings) == ([b"next"], [])


@pytest.mark.parametrize("backlog", [2, 1000])
@pytest.mark.parametrize("restarts", [False, True])
def test_waiting_messages_are_left_out_without_a_warning(new_rig, backlog, restarts):
    rig = new_rig(backlog=backlog)
    panel = rig.connect("panel", persistent=True)
    panel.subscribe("#")
    rig.produce("smith", b"in flight")
    panel.drop()
    for key in "smith", "jones", "smith", "smith":
        rig.produce(key, key.encode())
    if restarts:
        rig.restart(in_order=True)  # its position is behind a record that will be erased
        rig.servers["n1"].kill()
    rig.cluster.erase("mqtt", [b"smith"])
    if restarts:
        rig.start()
    panel = rig.connect("panel", persistent=True)
    rig.produce("smith", b"later")
    assert (panel.payloads(), rig.warnings) == ([b"jones", b"later"], [])
    assert not any(rig.counts("dropped_messages_total").values())


def test_a_slow_client_does_not_get_messages_that_were_loaded_for_it(rig):
    panel = rig.connect("panel", properties={packets.RECEIVE_MAXIMUM: 1})
    panel.subscribe("#")
    for key in "first", "smith", "jones":
        rig.produce(key, key.encode())
    first = panel.expect(packets.PUBLISH)
    rig.cluster.erase("mqtt", [b"smith"])
    rig.run(0.5)
    panel.send(packets.ack(packets.PUBACK, first.packet_id))
    rig.run(0.5)
    assert (panel.payloads(), rig.warnings) == ([b"jones"], [])
    last_fetch = [one for one in rig.cluster.requests if isinstance(one, Fetch) and one.topic == "mqtt"][-1]
    assert last_fetch.erasure == rig.cluster.topics["mqtt"].erasures[-1].id
