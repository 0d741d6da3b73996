"""Checks a reader's stored position against a partition, and decides where reading goes on. Pure, given a `History`.

A bridge, for example, stores how far it has read outside the cluster. An offset and a topic's id are not enough for
that. A restore changes the id and keeps the records, and an old disk image keeps the id and gives the offsets to other
records. The reader would then repeat or skip records silently. So a position names the topic in which its record was
first written (see `lineage`). It also has a *fingerprint* of that record, a digest and a timestamp, which is compared
with the record that the partition has there now.

Say that a reader has positions behind offsets 9, 8 and 7, and the partition now has other records at 9 and 8, but the
same at 7. Reading then goes on at 8, and the result says that records were lost. If no position matches, the place
where the two histories part may be unknown.

Compaction may have removed the record. Then the position is taken for wrong if the offsets that were read now have a
record that is newer than all records that were read.
"""

from __future__ import annotations

import enum
import hashlib
import itertools
from collections.abc import Callable, Iterable, Sequence
from typing import Literal, NamedTuple, Protocol, TypeVar

import msgspec

from zbroker.client.lineage import NO_END, Lineage
from zbroker.client.records import Record
from zbroker.protocol.batch import BatchHeader
from zbroker.protocol.markers import is_blank
from zbroker.protocol.timestamps import LIKELY_SECONDS

MATCHES_WITHOUT_TIME = 16
"""How many records in a row have to match if their timestamps are not known. Values such as "on" repeat."""

Absence = Literal["deleted", "unreadable", "erased", "empty", "unwritten"]
"""Why an offset has no record: it is before the log's start, damaged, erased, unused, or not before the end."""

_Found = TypeVar("_Found")


class Position(msgspec.Struct, frozen=True):
    """The place behind a record of a partition.

    Attributes:
        topic_id: the topic in which the record was first written.
        offset: the offset after the record's.
        digest: of the record's key and value; empty if only the offset was kept.
        timestamp: the record's; None if it is not known.
        newest: the highest timestamp of the records from the offset `since` up to this position; None if not known.
    """

    topic_id: str
    offset: int
    digest: str = ""
    timestamp: int | None = None
    newest: int | None = None
    since: int = 0

    def follows(self, record: Record) -> bool:
        """Returns whether a record has this position's fingerprint."""
        # Producers refuse times that look like seconds, so the copy of such a record has another time.
        is_same_time = self.timestamp in (None, record.timestamp) or record.timestamp in LIKELY_SECONDS
        return is_same_time and self.digest == digest_of(record)


def digest_of(record: Record) -> str:
    """Returns the digest of a record's key and value. Positions store it, so it can never change."""
    return hashlib.blake2b(msgspec.msgpack.encode((record.key, record.value)), digest_size=8).hexdigest()


class History(Protocol):
    """What a partition has now."""

    lineage: Lineage
    start: int
    compacts: bool

    def record_at(self, offset: int) -> Record | Absence:
        """Returns the record at an offset, or why there is none."""

    def first_newer(self, timestamp: int) -> int:
        """Returns the offset of the first record with a higher timestamp, or else the end."""


class Verdict(enum.Enum):
    """What has become of the record before a position."""

    SAME = enum.auto()
    UNCHECKED = enum.auto()
    """The offset exists, and the position has no fingerprint, or the record is unreadable or erased."""
    DELETED = enum.auto()
    COMPACTED = enum.auto()
    NOT_RESTORED = enum.auto()
    """It was written after the backup that the topic was restored from."""
    DIFFERENT = enum.auto()
    """The partition has lost it, and may have given its offset to another record."""


class Resumption(NamedTuple):
    """Where reading goes on.

    Attributes:
        offset: the first offset that the reader lacks; None if that cannot be known.
        last: the newest position. `lost`: why the partition lacks records before it; None if it lacks none.
    """

    offset: int | None
    last: Position
    lost: Verdict | None = None


def position_after(run: Sequence[Record], topic_id: str, before: Position | None) -> Position:
    """Returns the position behind records that were first written in one topic."""
    newest = max(record.timestamp for record in run)
    since = run[0].offset
    if before is not None and before.newest is not None and before.offset <= since:
        newest = max(newest, before.newest)
        since = before.since
    last = run[-1]
    return Position(topic_id, last.offset + 1, digest_of(last), last.timestamp, newest, since)


def furthest(stored: dict[str, Position], lineage: Lineage) -> Position:
    """Returns the position that has come furthest in the partition; of equal positions, that of the newest topic."""
    return max(reversed(stored.values()), key=lambda one: min(one.offset, lineage.shared_ends[one.topic_id]))


def verify(position: Position, history: History) -> Verdict:
    """Compares a position with the partition. Its topic must be in the partition's lineage."""
    if position.offset > history.lineage.shared_ends[position.topic_id]:
        return Verdict.NOT_RESTORED
    found = history.record_at(position.offset - 1)
    return judge(found, position.follows if position.digest else None, compacts=history.compacts)


def absence_in(headers: Iterable[BatchHeader], offset: int) -> Absence:
    """Returns why fetched batches have no record at an offset.

    The batch tells an erasure, since the erasure's own ends mean nothing after a restore.
    """
    for header in headers:
        if header.base_offset <= offset < header.next_offset:
            return "empty" if header.is_control or header.is_compacted or is_blank(header) else "erased"
    return "empty"


def judge(found: _Found | Absence, matches: Callable[[_Found], bool] | None, *, compacts: bool) -> Verdict:
    """Returns what has become of the last record that a reader has read. All readers decide this here.

    Args:
        found: what the partition has at that record's offset now.
        matches: compares it with the reader's fingerprint; None if the reader has no fingerprint.
        compacts: whether compaction may have removed the record.
    """
    if found == "unwritten":
        return Verdict.DIFFERENT
    if found == "deleted":
        return Verdict.DELETED
    if found in ("unreadable", "erased") or matches is None:
        return Verdict.UNCHECKED
    if found == "empty":  # in a topic that is not compacted, a committed record never leaves a gap
        return Verdict.COMPACTED if compacts else Verdict.DIFFERENT
    return Verdict.SAME if matches(found) else Verdict.DIFFERENT


def find_resumption(positions: Iterable[Position], history: History) -> Resumption | None:
    """Returns where a reader goes on, or None if it has no position.

    Args:
        positions: behind the reader's last record. A reader that still has its records adds those behind each record
            before, the newest first. They are taken only as far as needed, and show where two histories part.
    """
    # The original of a restored topic may run on, so that its positions lie between those of the restored topic.
    at_backup: Resumption | None = None
    backup_end = -1
    remaining = iter(positions)
    for position in remaining:
        shared_end = history.lineage.shared_ends[position.topic_id]
        if position.offset <= shared_end:
            if position.offset <= backup_end:
                break
            return _compare(itertools.chain([position], remaining), history)
        if at_backup is None:
            at_backup = Resumption(shared_end, position, Verdict.NOT_RESTORED)
            backup_end = shared_end
    return at_backup


def _compare(positions: Iterable[Position], history: History) -> Resumption | None:
    last: Position | None = None
    oldest: Position | None = None
    lost: Verdict | None = None
    matches: list[Position] = []
    for position in positions:
        last = last or position
        if matches and position.offset >= matches[-1].offset:  # it is from before an earlier loss
            break
        oldest = position
        verdict = verify(position, history)
        if verdict is Verdict.DIFFERENT:
            lost = verdict
            matches.clear()
        elif verdict in (Verdict.SAME, Verdict.UNCHECKED):
            matches.append(position)
            if position.timestamp is not None or len(matches) >= MATCHES_WITHOUT_TIME:
                break
        elif matches:
            break
        elif verdict is Verdict.NOT_RESTORED:
            return Resumption(history.lineage.shared_ends[position.topic_id], last, verdict)
        elif verdict is Verdict.DELETED:
            return Resumption(min(last.offset, history.start), last, lost)
    if last is None or oldest is None:
        return None
    if matches:
        return Resumption(matches[0].offset, last, lost)
    if lost is None and not _has_newer_record_before(last, history):
        return Resumption(last.offset, last)
    if lost is not None and oldest.offset - 1 <= history.start:  # even the partition's first record is another
        return Resumption(history.start, last, lost)
    return Resumption(None, last, Verdict.DIFFERENT)


def is_omitted_by_restore(position: Position, history: History) -> bool:
    """Returns whether a restore has left the offset before a position empty, and nothing shows a rewritten log."""
    is_in_backup = position.offset <= history.lineage.shared_ends[position.topic_id] < NO_END
    is_empty = is_in_backup and history.record_at(position.offset - 1) == "empty"
    return is_empty and not _has_newer_record_before(position, history)


def _has_newer_record_before(position: Position, history: History) -> bool:
    return position.newest is not None and position.since <= history.first_newer(position.newest) < position.offset
