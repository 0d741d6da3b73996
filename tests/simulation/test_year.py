"""In a plant's simulated year, objects, files and the bytes written for each record are flat from the second month on.

The plant is small, and would take years to fill what zbroker keeps up to a fixed limit. So `LIMITS` lowers these limits
until the first weeks reach them. Whatever still grows after that has no limit.
"""

from __future__ import annotations

import pytest
from simulation.plant_year import MONTH, WEEK, Month, Plant

from zbroker.core.log.journal.journal import JournalSettings
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.core.metadata.raft.snapshot_manager import SnapshotSettings

LIMITS = {
    "zbroker.core.broker.client_activity.CLOSED_KEPT": 5,
    "zbroker.core.broker.client_activity.MISSES_MAX": 5,
    "zbroker.core.broker.client_activity.WRITES_MAX": 10,
    "zbroker.core.broker.partitions.watermark_history.GAP_FRACTION": 1,
    "zbroker.core.broker.partitions.watermark_history.NEW_MARKS_MIN": 2,
    "zbroker.client.consumer.fetch_merger.MAX_EPOCH_STARTS": 4,
    "zbroker.client.consumer.fetcher.GONE_TOPICS_KEPT": 30.0,  # the simulated seconds of a week's shifts
    "zbroker.client.producer.producer_loop.FORGOTTEN_MAX": 5,
    "zbroker.core.groups.coordinator.NEARLY_FULL": 0,
    "zbroker.core.groups.expiry.EXPIRED_MAX": 2,
    "zbroker.core.log.cut_off.TAILS_MAX": 1,
    "zbroker.core.log.producer_state.ProducerStates.ROLLBACK_MAX": 2,
    "zbroker.core.log.producer_state.ProducerStates.TRANSACTION_CHANGES_MAX": 8,
    "zbroker.core.log.reader.INDEXES_LOADED": 1,
    "zbroker.core.log.reader.POSITIONS_REMEMBERED": 2,
    "zbroker.core.metadata.events.EVENTS_MAX": 10,
    "zbroker.core.metadata.state.MAX_DELETION_REQUESTS": 10,
    "zbroker.core.transactions.coordinator.EPOCH_MAX": 10,
}
SNAPSHOTS = SnapshotSettings(max_bytes=8 << 10, segment_bytes=4 << 10)

EPOCHS = "node: LeaderEpochs.entries"
"""A log remembers each of its leaders, to compare itself with replicas and consumers that were away for any time."""
MARKS = ("node: WatermarkHistory._times", "node: WatermarkHistory._offsets")
"""Past high watermarks grow with the logarithm of the time."""
MARKS_A_LOG = 24
SLACK = MONTH // 2
"""By how much a count may vary by chance. One entry a day is twice as much in a month."""
WRITTEN_SLACK = 1.1


def growth(first: Month, later: Month) -> dict[str, tuple[int, int]]:
    """What is larger in every week of a month than in every week of an earlier month, with both counts."""
    found = {}
    for name in later.weeks[-1].keys() - {EPOCHS, *MARKS}:
        before = max(week[name] for week in first.weeks)
        after = min(week[name] for week in later.weeks)
        if after > before + SLACK:
            found[name] = (round(before), round(after))
    return found


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    "months",
    [pytest.param(3, marks=pytest.mark.slow, id="a quarter"), pytest.param(13, marks=pytest.mark.soak, id="a year")],
)
@pytest.mark.long
def test_a_plant_does_not_grow(months: int, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, limit in LIMITS.items():
        monkeypatch.setattr(name, limit)
    monkeypatch.setitem(MetadataQuorum.__init__.__kwdefaults__, "snapshots", SNAPSHOTS)
    plant = Plant(seed=1)
    plant.live_month()
    second = plant.live_month()
    for _ in range(months - 2):
        month = plant.live_month()
        assert not growth(second, month), f"by day {plant.day}"
        assert month.written / month.records <= WRITTEN_SLACK * second.written / second.records
        assert max(plant.journal_fills.values()) <= JournalSettings().size, "one journal for each start of a node"
        last = month.weeks[-1]
        assert last[EPOCHS] <= 3 * (plant.day // WEEK) * last["node: Log"], "a few epochs for each restart"
        assert all(last[name] <= MARKS_A_LOG * last["node: Log"] for name in MARKS)
