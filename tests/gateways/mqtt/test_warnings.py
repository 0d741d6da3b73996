"""A plant's ordinary events cause no warning of the MQTT server. A trouble that lasts does."""

from __future__ import annotations

import pytest
from gateways.mqtt import packets

from zbroker.errors import NotReady
from zbroker.gateways.mqtt.events import LINES_MAX, PERIOD_S
from zbroker.gateways.mqtt.store.requests import WARN_AFTER_S


def connect_oven(rig, node="n1"):
    return rig.connect("oven", node=node, persistent=True, keep_alive=2, will=packets.Will("status/oven"))


def fail_writes(rig, seconds):
    def refuse(*_):
        raise NotReady("the partition has no leader")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rig.cluster, "_produce", refuse)
        rig.connect("scale").send(packets.publish("weight", "1", 1, 1))
        rig.run(seconds)


def refuse_many_devices(rig):
    rig.cluster.stall()
    rig.servers["n1"].kill()
    rig.start(wait=False)
    for number in range(LINES_MAX + 5):
        rig.open(host=f"10.0.2.{number}").socket.write(packets.connect(f"device{number}"))
    rig.run(6)
    rig.cluster.release()


def reboot(rig, _oven):
    rig.servers["n1"].kill(silently=True)
    rig.run(5)
    rig.start()


def devices_come_before_the_cluster(rig, _oven):
    refuse_many_devices(rig)
    rig.run(PERIOD_S)


def rolling_restart(rig, _oven):
    for node in list(rig.servers):
        rig.restart(node, in_order=True)


def slow_election(rig, _oven):
    fail_writes(rig, 5)


def short_gap_of_a_node(rig, _oven, seconds=5):
    rig.cluster.cut_off.add("n1")
    rig.run(seconds)
    rig.cluster.release()


def long_gap_of_a_node(rig, oven):
    short_gap_of_a_node(rig, oven, 12)


def gap_of_a_node_during_a_write(rig, oven):
    rig.cluster.cut_off.add("n1")
    oven.send(packets.publish("heat", "1", 1, 1))
    short_gap_of_a_node(rig, oven)


def hanging_standby(rig, _oven):
    rig.servers["n2"].freeze()
    rig.open("n2").send(packets.connect("oven"), packets.publish("heat", "1", 1, 1))
    rig.run(3)
    connect_oven(rig)
    rig.servers["n2"].thaw()


def gaps_of_a_device(rig, oven):
    for seconds in (1, 5):
        oven.socket.close(silently=True)
        rig.run(seconds)
        oven = connect_oven(rig)


def device_switched_off(rig, oven):
    oven.socket.close(silently=True)
    rig.run(5)
    rig.produce("commands/oven", b"on")
    assert rig.records()[0][0] == b"status/oven"


def device_switched_off_while_it_connects(rig, _oven):
    rig.open().socket.close(silently=True)
    rig.run(11)


ORDINARY_EVENTS = {
    reboot: "is active now; saved sessions: 1",
    devices_come_before_the_cluster: "more lines of the kind refused",
    rolling_restart: "is active now; saved sessions: 1",
    slow_election: "waits for the cluster",
    short_gap_of_a_node: "its session with the cluster has ended",
    long_gap_of_a_node: "has not reached the cluster",
    gap_of_a_node_during_a_write: "has written with epoch",
    hanging_standby: "has connected again",
    gaps_of_a_device: "",
    device_switched_off: "",
    device_switched_off_while_it_connects: "has not logged in",
}
"""Each with what the log still says about it."""


@pytest.mark.parametrize("event", ORDINARY_EVENTS)
def test_an_ordinary_event_causes_no_warning(new_rig, event):
    rig = new_rig(2)
    oven = connect_oven(rig)
    oven.subscribe("commands/oven")
    event(rig, oven)
    rig.run(4)
    assert rig.warnings == []
    assert ORDINARY_EVENTS[event] in rig.log
    (active,) = [node for node, process in rig.servers.items() if process.is_active]
    assert connect_oven(rig, active).connack.is_present


def test_the_only_server_blames_no_other_server_after_it_was_frozen(new_rig):
    rig = new_rig(1)
    rig.servers["n1"].freeze()
    rig.run(5)
    rig.servers["n1"].thaw()
    rig.run(4)
    assert "starts again: its session with the cluster has ended" in rig.log
    assert "another server" not in rig.log


def test_writes_that_keep_failing_cause_a_warning(rig):
    fail_writes(rig, WARN_AFTER_S + 1)
    assert rig.warnings == ["the MQTT server waits for the cluster: the partition has no leader"]


def test_ordinary_lines_do_not_crowd_out_a_warning(rig):
    refuse_many_devices(rig)
    rig.run(1)
    rig.open().send(b"nonsense")
    assert rig.warnings == ["refused an MQTT client at 10.0.1.1: its first packet is not CONNECT"]
