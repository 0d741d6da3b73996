"""A will is published for a device that has gone, and never because of a fault of the cluster."""

from __future__ import annotations

import pytest
from gateways.mqtt import packets
from gateways.mqtt.harness import DEVICE_HOST, Client
from gateways.mqtt.packets import DISCONNECT, SESSION_EXPIRY, WILL_DELAY, Will

from zbroker.base.units import Address

WILL = Will("status/oven")
GRACE = 30


def published_between(rig, earliest, latest):
    """Returns whether the will comes within some seconds from now, and not before."""
    rig.run(earliest)
    before = rig.values()
    rig.run(latest - earliest)
    return (before, rig.values()) == ([], [b"gone"])


def test_a_will_is_a_message_with_its_options(rig):
    rig.connect("oven", will=Will("w", "gone", 2, True, {packets.USER: [("k", "v")], WILL_DELAY: 9})).drop()
    assert rig.records() == [(b"w", b"gone", {"mqtt.qos": b"2", "mqtt.retain": b"1", "k": b"v"})]


def test_only_a_normal_disconnect_withdraws_a_will(rig):
    rig.connect("a", will=Will("normal")).disconnect()
    rig.connect("b", will=Will("asked for")).disconnect(0x04)
    rig.connect("c", will=Will("malformed")).send(b"\xe1\0")
    rig.connect("d", will=Will("taken over"))
    rig.connect("d")
    assert [key for key, _, _ in rig.records()] == [b"asked for", b"malformed", b"taken over"]


def test_silence_ends_a_connection_after_one_and_a_half_keep_alives(rig):
    client = rig.connect("oven", will=WILL, keep_alive=4)
    rig.run(5)
    client.send(packets.PINGREQ)
    assert published_between(rig, 5.9, 6.7)
    assert client.expect(DISCONNECT).reason == 0x8D


@pytest.mark.parametrize(("expiry", "seconds"), [(100, 5), (3, 3)])
def test_a_will_waits_for_its_delay_or_the_sessions_end(rig, expiry, seconds):
    rig.connect("oven", will=Will("w", properties={WILL_DELAY: 5}), properties={SESSION_EXPIRY: expiry}).drop()
    assert published_between(rig, seconds - 0.2, seconds + 0.4)


@pytest.mark.parametrize(("clean", "wills"), [(False, []), (True, [b"gone"])])
def test_a_return_during_the_delay_cancels_the_will_if_the_session_goes_on(rig, clean, wills):
    rig.connect("oven", will=Will("w", properties={WILL_DELAY: 5}), persistent=True).drop()
    rig.connect("oven", clean=clean)
    rig.run(6)
    assert rig.values() == wills


@pytest.mark.parametrize(("keep_alive", "grace"), [(10, GRACE), (40, 60)])
@pytest.mark.parametrize("in_order", [False, True])
def test_after_a_fail_over_only_the_will_of_a_device_that_stays_away_is_published(rig, keep_alive, grace, in_order):
    rig.connect("oven", will=WILL, keep_alive=keep_alive)
    rig.connect("same id", will=Will("a", "false"))
    rig.connect("old id", will=Will("b", "false"))
    rig.restart(in_order=in_order)
    rig.connect("same id")
    rig.connect("new id", will=Will("b", "false"))
    assert published_between(rig, grace - 1, grace + 1)
    rig.run(1.1)
    assert [key for key in rig.cluster.table() if key.startswith(b"session/")] == [b"session/anonymous/new id"]


def test_a_disconnect_is_saved_at_once(rig):
    rig.connect("oven", will=WILL).disconnect()
    rig.restart()
    rig.run(GRACE + 1)
    assert rig.values() == []


def test_a_will_stays_in_the_snapshot_until_its_record_is_committed(rig):
    client = rig.connect("oven", will=WILL)
    rig.cluster.held.add("mqtt")
    client.drop()
    rig.run(2)
    rig.servers["n1"].kill()
    rig.cluster.held.clear()
    rig.start()
    assert published_between(rig, GRACE - 1, GRACE + 1)


def test_a_relayed_devices_will_is_published_while_its_standby_lives(new_rig):
    rig = new_rig(2)
    rig.connect("oven", node="n2", will=WILL).drop()
    assert published_between(rig, 0, 0.6)


@pytest.mark.parametrize(("stays_s", "is_published"), [(0, False), (5, True)])
def test_a_device_that_gives_up_just_as_its_late_connack_comes_gets_the_grace(new_rig, stays_s, is_published):
    rig = new_rig(2)
    rig.servers["n1"].kill()
    rig.run()
    oven = rig.open("n2")
    oven.send(packets.connect("oven", will=WILL))
    rig.run_until(lambda: oven.received)
    rig.run(stays_s)
    oven.drop()
    rig.run(1)
    assert bool(rig.values()) == is_published


def test_a_standby_with_many_ports_is_the_witness_for_each_of_them(new_rig):
    rig = new_rig(2, settings={"further_listen": (Address("0.0.0.0", 9001), Address("0.0.0.0", 9002))})
    address = Address(rig.servers["n2"].host, 9002)
    rig.lan.listeners[address] = rig.servers["n2"]
    page = Client(rig, address, 5, DEVICE_HOST)
    page.send(packets.connect("oven", will=WILL))
    page.drop()
    assert published_between(rig, 0, 0.6)


@pytest.mark.parametrize("fault", ["kill", "stop", "freeze", "cut"])
def test_a_fault_of_the_standby_gives_the_grace(new_rig, fault):
    rig = new_rig(2)
    client = rig.connect("oven", node="n2", will=WILL, keep_alive=2)
    standby = rig.servers["n2"]
    if fault in ("kill", "stop"):
        standby.kill() if fault == "kill" else standby.server.stop()
        rig.run(0.2)
        rig.start("n2")
    else:
        standby.freeze() if fault == "freeze" else rig.lan.cuts.add(frozenset((standby.host, rig.servers["n1"].host)))
        rig.run(2)
        client.drop()
        rig.lan.cuts.clear()
        standby.thaw()
    assert published_between(rig, GRACE - 2, GRACE + 1)


def test_a_device_that_is_back_under_a_new_id_before_its_relay_times_out_has_no_will(new_rig):
    rig = new_rig(2)
    rig.connect("oven-1", node="n2", will=WILL, keep_alive=4)
    rig.servers["n2"].kill(silently=True)
    rig.run(1)
    rig.connect("oven-2", will=WILL)
    rig.run(GRACE + 10)
    assert rig.values() == []


def test_a_connection_that_ends_during_a_stall_gets_the_grace_from_the_next_commit(rig):
    client, other = rig.connect("oven", will=WILL), rig.connect("other", persistent=True)
    rig.cluster.held.add("_mqtt")
    other.send(packets.subscribe({"a": 1}))
    rig.run(2)
    client.drop()
    rig.run(GRACE + 5)
    rig.cluster.release()
    assert published_between(rig, GRACE - 1, GRACE + 1)


def test_a_frozen_server_does_not_take_its_own_silence_for_that_of_its_clients(rig):
    patient, impatient = rig.connect("a", will=Will("a", "false"), keep_alive=1), rig.connect("oven", will=WILL)
    patient.send(packets.PINGREQ)
    rig.servers["n1"].freeze()
    rig.run(2)
    impatient.drop()
    rig.servers["n1"].thaw()
    rig.run(0.1)
    assert not patient.is_closed
    patient.disconnect()
    assert published_between(rig, GRACE - 1, GRACE + 1)


def test_keep_alive_pauses_while_a_client_is_not_read_and_its_buffered_disconnect_counts(new_rig):
    rig = new_rig(uncommitted_messages=2)
    client = rig.connect("oven", will=WILL, keep_alive=1)
    rig.cluster.held.add("mqtt")
    client.send(*[packets.publish("a", "x", 0)] * 3, packets.disconnect())
    rig.run(5)
    assert not client.is_closed
    rig.servers["n1"].server.stop()
    rig.run(2)
    rig.cluster.release()
    rig.start()
    rig.run(GRACE + 1)
    assert b"gone" not in rig.values()


def test_a_connect_that_its_client_has_given_up_takes_no_session(new_rig):
    rig = new_rig(2)
    rig.servers["n2"].freeze()
    stale = rig.open("n2")
    stale.send(packets.connect("oven", will=WILL))
    stale.drop()
    client = rig.connect("oven", will=WILL)
    rig.servers["n2"].thaw()
    rig.run(GRACE + 1)
    assert (client.is_closed, rig.values()) == (False, [])


def test_an_idle_server_notices_a_stall_by_its_heartbeats(rig):
    rig.connect("oven", will=WILL, keep_alive=2)
    rig.cluster.stall()
    rig.run(4)
    rig.cluster.release()
    assert published_between(rig, GRACE - 1, GRACE + 1)
