"""Finds the rows that the archive of a view's topic has to lose, after records of the view's input were erased.

The archive has every version that the view's rows ever had, and those may show erased data. The erasure itself belongs
to the input topic, and names other keys than the view's. So when the view deletes a row because of an erasure, it marks
the tombstone with `ERASED_HEADER`. All records of that key up to the tombstone are then *void*. Later records of the
key repeat the mark, with the offset below which the key is void. At last the view has its topic compacted, which is the
signal for the archiving bridge to look for marks.

For example, a key has versions at the offsets 3 and 7, a marked tombstone at 12, and a corrected version at 15. The
files lose 3, 7 and 12, and keep 15.

No mark is missed. Each key's newest record has the mark, and the bridge's group holds a tombstone in the log until a
file has it. So the log and the files together show all void keys.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property

from msgspec.structs import replace

from zbroker.client.lineage import NO_END, Lineage
from zbroker.client.periods import ALWAYS
from zbroker.client.records import Record
from zbroker.data.archive.continuation import generations_of
from zbroker.data.archive.coverage import lost_by_topic
from zbroker.data.archive.erased_rows import ErasedRows, Hit
from zbroker.data.archive.files import DataFile, Generation
from zbroker.data.archive.folders import TopicFiles
from zbroker.data.archive.store import ArchiveError, Unreadable
from zbroker.formats.row_versions import ERASED_HEADER, void_below
from zbroker.protocol.copies import is_views_compaction
from zbroker.protocol.erasures import erasure_mark
from zbroker.protocol.messages import Erasure, Topic


def last_compaction(topic: Topic) -> Erasure | None:
    """Returns the compaction with which a view has followed its last erasure; None for any other topic."""
    return next(filter(is_views_compaction, reversed(topic.erasures)), None)


def find_void_keys(pieces: Iterable[Sequence[Record]]) -> dict[bytes, int]:
    """Returns, by key, the offset below which a log's records are void."""
    found: dict[bytes, int] = {}
    for records in pieces:
        for record in records:
            if record.key is not None and (below := void_below(record)):
                found[record.key] = max(below, found.get(record.key, 0))
    return found


class VoidRows(ErasedRows):
    """The void rows of one partition's files.

    The bridge removes them as it does erased rows, and stores that it has finished under the id of the compaction.

    Attributes:
        keys: from `find_void_keys`. Only an unfinished compaction needs them.
    """

    def __init__(
        self, folder: TopicFiles, topic: Topic, compaction: Erasure, files: Sequence[DataFile],
        present: Generation | None,
    ) -> None:  # fmt: skip
        super().__init__(folder, replace(topic, erasures=(replace(compaction, since=0),)), files, present)
        self.marks = ()  # a footer lists only erasures that select records
        self.keys: Mapping[bytes, int] = {}
        self._mark = erasure_mark(compaction.id)
        self._is_incomplete = False
        """Whether a file that may have marks could not be read."""
        if not self.unfinished:
            return
        partition = files[0].partition
        self._lost = lost_by_topic(generations_of(folder, files, Lineage(topic, partition)), present)
        finished = folder.finished_erasures(partition)
        earlier = {erasure_mark(one.id) for one in topic.erasures if is_views_compaction(one)} & finished.keys()
        # Only the last compaction's mark is kept. A long list of finished marks would be taken to stand for the topic's
        # own older erasures. See `count_implied`.
        self.outdated = sorted(earlier - {self._mark})
        searched = max((finished[mark] for mark in earlier), default=0)
        self._unsearched = [one for one in files if one.number > searched and one.generation not in self._lost]

    @cached_property
    def _void(self) -> dict[bytes, int]:
        """`keys`, with those whose tombstones have left the log since the files got them."""
        found = dict(self.keys)
        for file in self._unsearched:
            try:
                for key, below in self._marks_in(file):
                    found[key] = max(below, found.get(key, 0))
            except (ArchiveError, Unreadable, FileNotFoundError):  # it holds up no other file
                self._is_incomplete = True
        return found

    def _marks_in(self, file: DataFile) -> Iterator[tuple[bytes, int]]:
        """Yields the key of each marked tombstone in a file, and the offset behind it."""
        with self._folder.reading(file.name) as source:
            for group in range(source.num_row_groups):
                rows = source.read_row_group(group, ["_key", "_offset", "_headers", "_tombstone"], use_threads=False)
                for row in rows.filter(rows["_tombstone"]).to_pylist():
                    if {"name": ERASED_HEADER, "value": b""} in (row["_headers"] or ()):
                        yield (row["_key"] or "").encode(), row["_offset"] + 1

    def may_have(self, file: DataFile) -> bool:  # noqa: ARG002
        return bool(self.unfinished) and (bool(self._void) or self._is_incomplete)

    def find_hits(self, file: DataFile) -> list[Hit]:
        if not self.may_have(file):
            return []
        shared_end = self._lost.get(file.generation, NO_END)
        last_void: dict[bytes, int] = {}
        ends: dict[bytes, int] = defaultdict(lambda: NO_END)
        for rows in self._read(file):
            for text, offset in zip(rows["_key"].to_pylist(), rows["_offset"].to_pylist(), strict=True):
                key = (text or "").encode()
                if (below := self._void.get(key)) is None:
                    continue
                # If the log had gone on elsewhere before the key was marked, all rows of this file are older.
                if offset < below or below > shared_end:
                    last_void[key] = offset
                else:
                    ends[key] = min(offset, ends[key])
        # Each hit costs a pass over the file, so keys share an end where that lies between their void and kept rows.
        by_end: dict[int, set[str | bytes]] = defaultdict(set)
        end = -1
        for key in sorted(last_void, key=ends.__getitem__):
            end = end if last_void[key] < end else ends[key]
            by_end[end] |= {key, key.decode()}
        return [Hit(self._mark, end, ALWAYS, frozenset(keys)) for end, keys in by_end.items()]
