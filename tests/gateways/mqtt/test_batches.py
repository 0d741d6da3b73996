"""The pause between batches spares the disk of a quiet plant, and limits no device that waits for each PUBACK."""

from __future__ import annotations

import random
from functools import partial
from itertools import product
from math import inf

import pytest
from gateways.mqtt import memory_cluster, packets
from gateways.mqtt.harness import Client

from zbroker.gateways.mqtt.store.pauses import OMITTED_MAX, PAUSE_S, TRIAL_PAUSES, Pauses
from zbroker.gateways.mqtt.store.writer import Writer
from zbroker.protocol import messages
from zbroker.testing.simulator.timeline import MS, SECOND

PAGE_BYTES = 4096


@pytest.fixture(autouse=True)
def commits_take_2_ms(monkeypatch):
    monkeypatch.setattr(memory_cluster, "ANSWER_US", MS)


class Device(Client):
    """Reports some values at a time, each after the PUBACK of the last."""

    def __init__(self, rig, name):
        super().__init__(rig, rig.servers["n1"].address, 4, "10.0.1.1")
        self.name = name
        self.left = 0
        self.socket.write(packets.connect(name, version=4))

    def report(self, values, qos=1):
        self.left = values - 1
        self._packet_id += 1
        self.socket.write(packets.publish(self.name, bytes(100), qos, self._packet_id, version=4))

    def on_data(self, data):
        super().on_data(data)
        if self.left:
            self.report(self.left)


def new_devices(rig, count):
    devices = [Device(rig, f"device{number}") for number in range(count)]
    rig.run()
    return devices


def bytes_written(rig, count, period_ms, spread_ms, values, qos):
    """Runs a plant for 2 s. Returns the bytes of the pages that a flush after each batch would write."""
    rng = random.Random(0)
    rounds = range(0, 2 * SECOND, period_ms * MS)
    for device in new_devices(rig, count):
        phase = rng.randrange(spread_ms * MS)
        for start in rounds:
            rig.timeline.after(start + phase + rng.randrange(MS), lambda device=device: device.report(values, qos))
    rig.run(2.5)
    assert len(rig.values()) == count * len(rounds) * values
    return page_bytes(rig)


def page_bytes(rig):
    return sum(PAGE_BYTES + len(batch.chunk) for batch in rig.cluster.logs["mqtt"][0].batches)


QUIET_PLANTS = {
    "a value a second": (200, 1000, 1000, 1, 1),
    "all at the full second": (200, 1000, 20, 1, 1),
    "thirty values in a row": (10, 1000, 1000, 30, 1),
    "five values in a row": (10, 500, 500, 5, 1),
    "50 Hz": (5, 20, 20, 1, 1),
    "80 Hz": (3, 12, 12, 1, 1),
    "100 Hz": (3, 10, 10, 1, 1),
    "250 Hz without waiting": (1, 4, 4, 1, 1),
    "250 Hz with QoS 0": (1, 4, 4, 1, 0),
}


@pytest.mark.slow
@pytest.mark.parametrize("plant", QUIET_PLANTS)
def test_a_quiet_plant_writes_as_little_as_if_no_pause_were_skipped(new_rig, monkeypatch, plant):
    written = bytes_written(new_rig(), *QUIET_PLANTS[plant])
    monkeypatch.setattr(Writer, "skip_pause", lambda _writer: None)
    monkeypatch.setattr(Pauses, "may_omit", False)
    rig = new_rig()
    assert written <= 1.1 * bytes_written(rig, *QUIET_PLANTS[plant])
    assert len(rig.cluster.logs["mqtt"][0].batches) <= 250


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "values", "unawaited"), [(5, 5, 0), (8, 5, 0), (4, 9, 0), (20, 2, 0), (1, 5, 8), (1, 5, 50)]
)
def test_devices_that_meet_by_chance_write_little_more_than_with_every_pause(
    new_rig, monkeypatch, count, values, unawaited
):
    """Every ten seconds, another device sends `unawaited` values, each just after the commit of the last."""

    def written():
        rig, rng = new_rig(), random.Random(0)
        hasty, *devices = new_devices(rig, count + 1)
        for second, device in product(range(40), devices):
            rig.timeline.after(second * SECOND + rng.randrange(900 * MS), partial(device.report, values))
        for second, number in product(range(0, 40, 10), range(unawaited)):
            rig.timeline.after(second * SECOND + number * 4 * MS, partial(hasty.report, 1, 0))
        rig.run(41)
        assert len(rig.values()) == 40 * count * values + 4 * unawaited
        return page_bytes(rig)

    with_omissions = written()
    monkeypatch.setattr(Pauses, "may_omit", False)
    assert with_omissions <= 1.1 * written()


def reports_without_a_pause(rig, device):
    """Has a device report five values. Returns whether they have waited only for their commits."""
    rig.run(0.1)
    device.take()
    device.report(5)
    rig.run(0.0125)
    return len(device.take()) == 5


def test_pauses_that_save_nothing_are_left_out_until_the_next_trial(rig):
    (device,) = new_devices(rig, 1)
    trial = [False] * (TRIAL_PAUSES // 4)
    expected = trial + [True] * (OMITTED_MAX // 4) + trial + [True]
    assert [reports_without_a_pause(rig, device) for _ in expected] == expected


def test_a_shared_batch_brings_the_pauses_back(rig):
    device, *others = new_devices(rig, 4)
    assert any(reports_without_a_pause(rig, device) for _ in range(10))
    for other in others:
        other.report(1)
    assert not reports_without_a_pause(rig, device)


def waiting_device(rig):
    (device,) = new_devices(rig, 1)
    device.report(inf)
    rig.run(0.5)
    device.take()
    return device


def test_a_waiting_device_waits_only_for_its_commits(rig):
    device = waiting_device(rig)
    rig.cluster.requests.clear()
    rig.run(0.24)
    assert len(device.take()) == 100  # 2 ms for the commit, and 0.4 ms on the network
    assert not [one for one in rig.cluster.requests if isinstance(one, messages.Fetch) and one.topic == "mqtt"]


def test_records_of_others_are_delivered_beside_a_waiting_device_and_after_it(rig):
    lamp = rig.connect("lamp")
    lamp.subscribe("lamp")
    device = waiting_device(rig)
    rig.produce("lamp", b"on")
    assert lamp.payloads() == [b"on"]
    device.left = 0
    rig.run()
    rig.produce("lamp", b"off")
    assert lamp.payloads() == [b"off"]


@pytest.mark.parametrize(("seconds", "is_paced"), [(0.05, False), (0.5, True)])
def test_the_pause_returns_after_a_rest_but_not_after_a_short_delay(rig, monkeypatch, seconds, is_paced):
    monkeypatch.setattr(Pauses, "may_omit", False)  # leaves only the connection's credit
    device = waiting_device(rig)
    device.left = 0
    rig.run(seconds)
    device.take()
    device.report(inf)
    rig.run(10 * PAUSE_S)
    assert len(device.take()) == (10 if is_paced else 41)
