"""The metadata as bytes and back."""

from __future__ import annotations

import msgspec
import pytest

from zbroker.core.log import durable_file
from zbroker.core.metadata.raft import snapshot_file
from zbroker.core.metadata.records import (
    ClusterCreated,
    IsrChanged,
    LeaderChanged,
    MetadataRecord,
    NodeDrained,
    NodeFenced,
    NodeRegistered,
    ProducerIdsAllocated,
    ReplicasChanged,
    TopicAltered,
    TopicCreated,
    TopicDeleted,
    VoterReplacementChanged,
    VotersChanged,
)
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import DataDamaged, UnsupportedVersion
from zbroker.shared.topics import TopicSettings

RECORDS: list[MetadataRecord] = [
    ClusterCreated("c1", "lab", 1, {"a": "d1", "b": "d2"}),
    NodeRegistered("a", "d1", 3, "10.0.0.1", 5550, "shelf"),
    NodeRegistered("b", "d2", 1, "10.0.0.2", 5550),
    TopicCreated("t1", "Sales", TopicSettings(partitions=2), [["a", "b"], ["b", "a"]], "r1"),
    LeaderChanged("t1", 0, "a", 4, ["a", "b"], True),
    IsrChanged("t1", 0, ["a"]),
    TopicAltered("t1", TopicSettings(partitions=3, retention=None), [["a"]]),
    TopicCreated("t2", "gone", TopicSettings(), [["a"]], "r2"),
    TopicDeleted("t2", "r3"),
    NodeFenced("b", 1, "silent"),
    ReplicasChanged("t1", 0, ["a", "b"], ["b"]),
    LeaderChanged("t1", 1, None, 2, ["b"], needed_disk="d7"),
    NodeDrained("b", True),
    VotersChanged({"a": "d1"}),
    VoterReplacementChanged("b"),
    ProducerIdsAllocated("a", 1000, 1000),
]


def state() -> ClusterState:
    metadata = ClusterState()
    for record in RECORDS:
        metadata.apply(record)
    return metadata


def content(metadata: ClusterState) -> dict[str, object]:
    notes = ("records_applied", "changed_partitions", "nodes_changed", "_placements")
    return {name: value for name, value in vars(metadata).items() if name not in notes}


def test_everything_survives() -> None:
    metadata = state()
    data = snapshot_file.encode(metadata, 11, 7)
    again = snapshot_file.decode(data, "metadata/snapshot")
    assert (again.offset, again.epoch) == (11, 7)
    assert content(again.state) == content(metadata)
    assert list(again.state.topics) == list(metadata.topics), "in their order"


def test_a_copy_shares_nothing_that_changes() -> None:
    metadata = state()
    before = snapshot_file.encode(metadata, 0, 0)
    copy = metadata.copy()
    assert not copy.changed_partitions
    assert content(copy) == content(metadata)
    copy.apply(NodeRegistered("c", "d3", 1, "10.0.0.3", 5550))
    copy.apply(LeaderChanged("t1", 0, "b", 9, ["b"]))
    copy.apply(LeaderChanged("t1", 1, "b", 9, ["a", "b"]))
    copy.apply(IsrChanged("t1", 1, ["b"]))
    copy.apply(ReplicasChanged("t1", 0, ["a", "b", "c"], ["c"]))
    copy.apply(TopicAltered("t1", TopicSettings(partitions=4), [["a"]]))
    copy.apply(NodeDrained("c", True))
    copy.apply(VotersChanged({"a": "d1"}))
    copy.apply(VoterReplacementChanged("b"))
    copy.apply(NodeFenced("c", 1, "gone"))
    copy.apply(ProducerIdsAllocated("a", 2000, 1000))
    copy.apply(TopicDeleted("t1", "r9"))
    assert snapshot_file.encode(metadata, 0, 0) == before


@pytest.mark.parametrize("at", [0, 5, 20, -1])
def test_a_flipped_bit_is_found(at: int) -> None:
    data = bytearray(snapshot_file.encode(state(), 11, 7))
    data[at] ^= 4
    with pytest.raises(DataDamaged):
        snapshot_file.decode(bytes(data), "metadata/snapshot")


def test_a_part_is_no_snapshot() -> None:
    data = snapshot_file.encode(state(), 11, 7)
    for size in (0, 3, len(data) - 1):
        with pytest.raises(DataDamaged):
            snapshot_file.decode(data[:size], "metadata/snapshot")


@pytest.mark.parametrize(
    ("change", "said"),
    [({"feature_level": 99}, "feature level 99"), ({"unheard_of": 1}, "does not understand")],
)
def test_what_a_newer_version_wrote_is_refused(change: dict[str, object], said: str) -> None:
    body = durable_file.decode(snapshot_file.MAGIC, snapshot_file.encode(state(), 11, 7), "x")
    assert body is not None
    fields = msgspec.msgpack.decode(body)["state"] | change
    newer = snapshot_file.Snapshot(11, 7, msgspec.Raw(msgspec.msgpack.encode(fields)))
    data = durable_file.encode(snapshot_file.MAGIC, msgspec.msgpack.encode(newer))
    with pytest.raises(UnsupportedVersion, match=said):
        snapshot_file.decode(data, "metadata/snapshot")


def test_what_has_changed_is_noted() -> None:
    metadata = state()
    assert list(metadata.changed_partitions) == ["t1", "t2"]
    assert metadata.nodes_changed
    for record in RECORDS[4:7]:
        if isinstance(record, LeaderChanged):
            record = LeaderChanged("t1", 0, "a", 5, ["a"])
        metadata.changed_partitions.clear()
        metadata.apply(record)
        assert list(metadata.changed_partitions) == ["t1"], record
    metadata.nodes_changed = False
    metadata.apply(NodeFenced("a", 3, "gone"))
    assert metadata.nodes_changed
