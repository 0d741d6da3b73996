"""Decides which rows of a view's archive are void, because an erasure of the view's input has deleted their rows.

The view marks such keys in its topic (`ERASED_HEADER`), and then has that topic compacted. Each key's newest record has
the mark, so the log shows all void keys, even if the archive has never seen their tombstones.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from zbroker.client.lineage import NO_END
from zbroker.client.periods import ALWAYS
from zbroker.client.records import Record
from zbroker.data.archive.erased_rows import ErasedRows, Hit
from zbroker.data.archive.files import DataFile, Generation
from zbroker.data.archive.folders import TopicFiles
from zbroker.formats.row_versions import void_below
from zbroker.protocol.copies import is_views_compaction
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
    """The void rows of one partition's files. They are finished like an erasure, under the id of a compaction.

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

    def may_have(self, file: DataFile) -> bool:
        return bool(self.keys) and super().may_have(file)

    def find_hits(self, file: DataFile) -> list[Hit]:
        if not self.may_have(file):
            return []
        [(reach, _)] = self._reaching(file)
        last_void: dict[bytes, int] = {}
        ends: dict[bytes, int] = defaultdict(lambda: NO_END)
        for rows in self._read(file):
            for text, offset in zip(rows["_key"].to_pylist(), rows["_offset"].to_pylist(), strict=True):
                key = (text or "").encode()
                if key not in self.keys:
                    continue
                # The log has gone on elsewhere since such a file, so its offsets say nothing, and its rows are older.
                if offset < self.keys[key] or reach.end == NO_END:
                    last_void[key] = offset
                else:
                    ends[key] = min(offset, ends[key])
        # Each hit costs a pass over the file, so keys share an end where that lies between their void and kept rows.
        by_end: dict[int, set[str | bytes]] = defaultdict(set)
        end = -1
        for key in sorted(last_void, key=ends.__getitem__):
            end = end if last_void[key] < end else ends[key]
            by_end[end] |= {key, key.decode()}
        return [Hit(reach.mark, end, ALWAYS, frozenset(keys)) for end, keys in by_end.items()]
