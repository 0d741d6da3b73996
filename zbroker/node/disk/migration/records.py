"""Converts the first release's records of the metadata log and of `__groups`, and its snapshots, to today's fields.

This is a step in the migration of a data folder that zbroker's first release wrote. Each node migrates by itself.

Every function depends on its input alone, so that replicas which were equal are equal afterwards. The first release
measured ages by the wall clock. They are run times now, and all become 0: nothing expires earlier than it would have.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from msgspec import msgpack

from zbroker.core.groups import records as group_records
from zbroker.protocol.batch import DECODE_ERRORS, decode_records, encode_batch, read_header, stamp

Recode = Callable[[bytes | None, bytes], bytes]
"""Takes a record's key and value, and returns the new value."""
Names = Mapping[str, str | None]
"""Today's names of fields by their old ones; None for a field that is gone."""

_LOG_END: Names = {"end": "log_end", "tail": None}
_METADATA_KINDS: dict[str, tuple[str, Names]] = {
    "cluster_formed": ("cluster_created", {}),
    "leader_appointed": ("leader_changed", {"disk": "needed_disk"}),
    "recovery_began": ("unclean_recovery_started", {}),
    "log_reported": ("log_end_reported", _LOG_END),
    "leader_recovered": ("unclean_leader_elected", {}),
    "voter_replacing": ("voter_replacement_changed", {}),
    "producer_ids_granted": ("producer_ids_allocated", {}),
}
_STATE: Names = {"replacing": "replacing_voter", "deletions": "deletion_requests"}
_PARTITION: Names = {
    "disk": "needed_disk",
    "last": "last_known_isr",
    "recovering": "in_unclean_recovery",
    "reports": "log_ends",
    "end": None,
}
_GROUP_KINDS: dict[str, Names] = {
    group_records.GROUP: {},
    group_records.MEMBER: {
        "topics": "subscribed_topics",
        "instance": "instance_id",
        "client": "client_id",
        "release_timeout": "rebalance_timeout",
    },
    group_records.OFFSET: {
        "epoch": "leader_epoch",
        "note": "metadata",
        "time": "commit_time",
        "number": "commit_number",
    },
}


def _renamed(fields: Mapping[str, Any], names: Names) -> dict[str, Any]:
    return {new: value for old, value in fields.items() if (new := names.get(old, old)) is not None}


class Metadata:
    """Recodes the metadata, and learns the names of the topics on the way.

    Attributes:
        topic_names: by topic id.
    """

    def __init__(self) -> None:
        self.topic_names: dict[str, str] = {}

    def record(self, _key: bytes | None, value: bytes) -> bytes:
        """A record of the metadata log."""
        fields = msgpack.decode(value)
        kind, names = _METADATA_KINDS.get(fields["kind"], (fields["kind"], {}))
        if kind == "topic_created":
            self.topic_names[fields["topic_id"]] = fields["name"]
        return msgpack.encode(_renamed(fields, names) | {"kind": kind})

    def snapshot(self, body: bytes) -> bytes:
        """The body of a snapshot's file."""
        snapshot = msgpack.decode(body)
        state = _renamed(snapshot["state"], _STATE)
        state.update(removed_voters=[], disk_tokens={}, run_time=0)
        for topic in state["topics"]:
            self.topic_names[topic["topic_id"]] = topic["name"]
            topic["partitions"] = [_renamed(partition, _PARTITION) for partition in topic["partitions"]]
            for partition in topic["partitions"]:
                partition["log_ends"] = {node: _renamed(end, _LOG_END) for node, end in partition["log_ends"].items()}
        return msgpack.encode(snapshot | {"state": state})


def group_record(key: bytes | None, value: bytes) -> bytes:
    """A record of `__groups`. The value of any other record stays as it is."""
    try:
        kind = msgpack.decode(key or b"", type=_GroupKey).kind
        fields = _renamed(msgpack.decode(value, type=dict[str, Any]), _GROUP_KINDS[kind])
    except (KeyError, *DECODE_ERRORS):
        return value
    if fields.get("empty_since") is not None:
        fields["empty_since"] = 0
    return msgpack.encode(fields)


class _GroupKey(msgspec.Struct, array_like=True):
    """The beginning of every key in `__groups`."""

    kind: str
    group: str


def recode_batch(batch: bytes, recode: Recode) -> bytes:
    """A batch of today's layout with its values recoded; the same bytes if none changes.

    Raises:
        InvalidRecord, UnsupportedAttribute: its records cannot be decoded.
    """
    header = read_header(batch)
    if header.is_control:
        return batch
    old = decode_records(batch, 0, header)
    new = [row if row is None or row[2] is None else (row[0], row[1], recode(row[1], row[2]), row[3]) for row in old]
    if new == old:
        return batch
    recoded = encode_batch(
        new,
        base_timestamp=header.base_timestamp,
        max_timestamp=header.max_timestamp,
        producer_id=header.producer_id,
        producer_epoch=header.producer_epoch,
        base_sequence=header.base_sequence,
    )
    stamp(
        recoded,
        base_offset=header.base_offset,
        append_time=header.append_time,
        run_time=0,
        leader_epoch=header.leader_epoch,
        stamp_attributes=header.stamp_attributes,
    )
    return bytes(recoded)


def producer_snapshot(body: bytes) -> bytes:
    """The body of a producer snapshot, whose batches have a run time behind their append time now."""
    offset, _, producers = msgpack.decode(body)
    return msgpack.encode(
        (offset, 0, {producer: [[*each[:5], 0, *each[5:]] for each in kept] for producer, kept in producers.items()})
    )
