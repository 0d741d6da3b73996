"""Seeded histories of a device: power cuts, lost replies, outages, fail-overs and added partitions."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from client.outbox.devices import Site
from support.seeds import seeds

from zbroker.client.outbox import upload
from zbroker.client.outbox.contents import Batch
from zbroker.protocol.messages import AlterTopic

STEPS = 120
KEYS = 8
TOO_LARGE = b"x" * 5000


def run_history(folder, seed):
    """Checks that each saved record arrives once and in order for its key. Returns how often each event happened."""
    rng = random.Random(seed)
    events = Counter()
    with Site(folder, seed, nodes=3, partitions=2, replicas=3, min_insync=2, max_batch="2KiB") as site:
        cluster = site.cluster
        device = None
        sent = 0
        for _ in range(STEPS):
            if device is None or device.stopped:
                device = site.start_device(batch_bytes=rng.choice([300, 20_000]), codec=rng.randrange(3))
                device.reply_loss = rng.choice([0, 0.1, 0.4])
            for _ in range(rng.choice([0, 1, 5, 40])):
                device.put(b"%d %s" % (sent, b"." * rng.randrange(300)), b"%d" % rng.randrange(KEYS))
                sent += 1
            (event,) = rng.choices(
                ["none", "cut", "cut at a commit", "offline", "online", "fail-over", "partition", "too large"],
                [10, 3, 3, 1, 3, 1, 0.7, 0.5],
            )
            events[event] += 1
            if event == "cut":
                cluster.run(rng.uniform(0.005, 0.012))  # while the newest records are on their way
                device.cut_power()
            elif event == "cut at a commit":
                device.store.cut = rng.choice(["before a commit", "after a commit"])
            elif event == "offline":
                cluster.isolate(device.name)
            elif event == "online":
                cluster.heal()
            elif event == "fail-over" and len(cluster.serving) == 3:
                machine = rng.choice(cluster.up)
                rng.choice([machine.kill, machine.lose_power, machine.freeze])()
            elif event == "partition":
                change = AlterTopic(name="t", settings={"partitions": 2 + events[event]}, request_id=f"{cluster.now}")
                site.admin.request(change, lambda _reply: None)
            elif event == "too large":
                device.put(TOO_LARGE, b"0")
            cluster.run(rng.choice([0.002, 0.02, 0.1, 0.6]))
        cluster.heal()
        device.cut_power()
        site.start_device().drain()
        cluster.run(5)
        stored = sorted(site.stored(), key=lambda row: row[0])  # a key may have moved to another partition
    values = [row[4] for row in stored]
    saved = {value for each in site.devices for value in each.saved} - {TOO_LARGE}
    assert len(values) == len(set(values)), "a record has arrived twice"
    assert saved <= set(values), "a saved record is lost"
    for key in {row[3] for row in stored}:
        arrived = [int(row[4].split()[0]) for row in stored if row[3] == key]
        assert arrived == sorted(arrived), f"key {key} is out of order"
    events["saved"] = len(saved)
    events["recognised"] = sum(each.duplicates for each in site.devices)
    events["lost replies"] = sum(each.lost_replies for each in site.devices)
    return events


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(30))
def test_each_saved_record_arrives_once_and_in_order_for_its_key(tmp_path, seed):
    events = run_history(tmp_path, seed)
    assert events["saved"] > 200
    assert events["recognised"] > 0, "no batch was repeated, so this history proves little"


@pytest.mark.slow
@pytest.mark.long
def test_the_histories_notice_a_batch_that_is_encoded_anew_after_a_restart(tmp_path, monkeypatch):
    def is_from_an_earlier_run(self, batch: Batch, _view):
        return batch.data[36:44] != self._context.encoder.producer_id.to_bytes(8, "little", signed=True)

    monkeypatch.setattr(upload.TopicUpload, "_is_outdated", is_from_an_earlier_run)
    with pytest.raises(AssertionError, match="arrived twice"):
        run_history(tmp_path, 0)
