"""Decides which rows of an archive's files are erased. Queries and replays hide them, and the bridge removes them.

An erasure takes effect at once, but rewriting the files takes time, and the bridge may be stopped. So every reader of
the files asks here. A `Hit` describes the rows that one erasure removes from one file.

An erasure reaches all that a query showed of the topic when the erasure was made: the rows below its end offset, and
all rows that the log had lost by then. For example, generation 1 has the offsets 0 to 999. The topic is restored to
offset 800, and later a key is erased with the end 850. That reaches the key's rows below 850 in generation 2, and all
its rows in generation 1, also those from 850 to 999.

A *mark* is a short hash of an erasure's id. Marks are stored in two places:

- A file's footer lists the erasures that have been applied to the file. Such an erasure never reaches the file again,
  since an unclean election may have given offsets below its end to later records.
- When the bridge has *finished* an erasure in a partition, it stores the mark with the number of the last file. Nobody
  searches the files up to that number again.

Both places keep only the latest `MARKS_KEPT` marks, which stand for all earlier erasures. They keep all marks for as
long as the cluster may go back to version 0.28, which needs them (`marks_of`).
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import cache, cached_property, partial
from itertools import islice
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from zbroker.client.lineage import NO_END, Lineage
from zbroker.client.periods import Period
from zbroker.data.archive.continuation import generations_of
from zbroker.data.archive.coverage import lost_by_topic
from zbroker.data.archive.files import DataFile, Generation
from zbroker.data.archive.folders import TopicFiles
from zbroker.protocol.erasures import Rule, erasure_mark, topics_before
from zbroker.protocol.messages import Erasure, Topic

_ESCAPE = re.compile(rb"\\x([89a-f][0-9a-f])")
_KEY_COLUMNS = ("_key", "_raw_key")
MARKS_KEPT = 100
"""How many marks are stored, so that footers do not grow with the number of erasures."""
_MARKS_TRUSTED = MARKS_KEPT // 2
"""A full list of marks stands for the erasures that lie before so many of its marks in the topic's list. It is only
half, because a restored topic may lack some of the listed erasures, or have others between them."""


class Hit(NamedTuple):
    """The rows of one file that one erasure removes.

    Attributes:
        end: they lie below this offset.
        keys: their keys as bytes, or as text for the rows that lack the bytes. None: any key.
        bounds: if only some offsets are erased: where they begin, end, begin again, and so on.
    """

    mark: str
    end: int
    period: Period
    keys: frozenset[str | bytes] | None
    bounds: tuple[int, ...] = ()

    def mask(self, rows: pa.Table) -> pa.ChunkedArray:
        """Returns which rows are erased."""
        times = rows["_timestamp"].cast(pa.int64())
        in_period = pc.and_(pc.greater_equal(times, self.period.since), pc.less(times, self.period.until))
        found = pc.and_(in_period, pc.less(rows["_offset"], self.end))
        if self.bounds:
            is_reached = [bisect_right(self.bounds, offset) % 2 == 1 for offset in rows["_offset"].to_pylist()]
            found = pc.and_(found, pa.chunked_array([is_reached], pa.bool_()))
        if self.keys is None:
            return found
        texts, raw = _key_columns(rows)
        by_text = pc.is_in(texts, pa.array([key for key in self.keys if isinstance(key, str)], pa.string()))
        by_bytes = pc.is_in(raw, pa.array([key for key in self.keys if isinstance(key, bytes)], pa.binary()))
        return pc.and_(found, pc.if_else(raw.is_null(), by_text, by_bytes))


class _Pending(NamedTuple):
    """An erasure that some of a partition's files may still need.

    Attributes:
        finished: the files up to this number are known to have none of its rows.
        ends: by generation, the offset below which it reaches rows.
    """

    mark: str
    rule: Rule
    finished: int
    ends: dict[int, int]


class ErasedRows:
    """Finds the erased rows in one partition's files. A file is opened only when it is asked about.

    Args:
        present: the generation of the log's records behind the files; None if the log has not answered.

    Attributes:
        marks: from `marks_of`.
        unfinished: those of them that no bridge has finished in this partition.
        outdated: the finished marks that are not needed once these are finished.
    """

    def __init__(self, folder: TopicFiles, topic: Topic, files: Sequence[DataFile], present: Generation | None) -> None:
        self.marks = marks_of(topic)
        self.unfinished: list[str] = []
        self._folder = folder
        self.outdated: list[str] = []
        self._erasures = topic.erasures
        self._mark_of = cache(erasure_mark)
        self._pending: list[_Pending] = []
        self._older: Sequence[Erasure] = ()
        """The erasures before those of `_pending`. They count as finished, because later marks stand for them."""
        self._hits: dict[DataFile, list[Hit]] = {}
        if not (self.marks and files):
            return
        partition = files[0].partition
        lineage = Lineage(topic, partition)
        generations = generations_of(folder, files, lineage)
        last = generations[-1]
        if present is None and partition < len(topic.partitions) and last.topic_id in lineage.shared_ends:
            is_behind_backup = last.end > lineage.shared_ends[last.topic_id]
            present = Generation(last.number + is_behind_backup, last.end, last.end, lineage.shared_ends)
        lost = lost_by_topic(generations, present)
        finished = folder.finished_erasures(partition)

        def pending(erasure: Erasure, unlisted: int) -> _Pending:
            mark = erasure_mark(erasure.id)
            ends = ends_by_generation(erasure, partition, generations, lost, list(lineage.shared_ends)[:-1])
            return _Pending(mark, Rule(erasure, partition), finished.get(mark, unlisted), ends)

        count = count_implied(topic.erasures, finished)
        self._pending = [pending(one, 0) for one in topic.erasures[count:] if not one.is_compaction]
        self._older = topic.erasures[:count]
        self._older_finished = max(one.finished for one in self._pending)  # each pass searches for all erasures
        self._make_older = partial(pending, unlisted=self._older_finished)
        self.unfinished = [mark for mark in self.marks if mark not in finished]
        self.outdated = sorted(finished.keys() - self.marks) if len(self.marks) == MARKS_KEPT else []

    @cached_property
    def _older_pending(self) -> list[_Pending]:
        return [self._make_older(one) for one in self._older if not one.is_compaction]

    def hits(self, file: DataFile) -> list[Hit]:
        """Returns the erased rows that a file had when it was first asked about."""
        if file not in self._hits:
            self._hits[file] = self.find_hits(file)
        return self._hits[file]

    def may_have(self, file: DataFile) -> bool:
        """Returns whether a file has to be opened to find its erased rows."""
        return any(self._reaching(file))

    def find_hits(self, file: DataFile) -> list[Hit]:
        """Returns the erased rows that a file has now."""
        if not self.may_have(file):
            return []
        times = self._folder.claimed_times(file) or self._folder.times_of(file)
        reaching = [one for one in self._reaching(file) if one[0].period.overlaps(times.start, times.stop - 1)]
        applied = set(self._folder.footer(file).erasures if reaching else ())
        if reaching := [(hit, rule) for hit, rule in reaching if hit.mark not in applied]:
            later = {one.id for one in self._erasures[count_implied(self._erasures, applied, self._mark_of) :]}
            reaching = [(hit, rule) for hit, rule in reaching if rule.id in later]
        found: dict[str, Hit] = {}
        for rows in self._read(file) if reaching else ():
            for hit, rule in reaching:
                selected = rows.filter(hit._replace(keys=None).mask(rows))
                if hit.keys is None and len(selected):
                    found[hit.mark] = hit
                elif hit.keys is not None and (keys := _erased_keys(selected, rule)):
                    found[hit.mark] = hit._replace(keys=keys.union(found.get(hit.mark, hit).keys or ()))
        return list(found.values())

    def _reaching(self, file: DataFile) -> Iterator[tuple[Hit, Rule]]:
        pending = self._pending
        # A bridge that was far behind may have added a file since.
        if self._older and file.number > self._older_finished and file.first < pending[0].ends.get(file.generation, 0):
            pending = self._older_pending + pending
        for mark, rule, finished, ends in pending:
            if file.number > finished and file.first < (end := ends.get(file.generation, 0)):
                erasure = rule.erasure
                period = Period.between(("time", erasure.since), ("time", erasure.until))
                yield Hit(mark, end, period, frozenset() if erasure.keys else None, rule.bounds), rule

    def _read(self, file: DataFile) -> Iterator[pa.Table]:
        with self._folder.reading(file.name) as source:
            names = [name for name in ("_offset", "_timestamp", *_KEY_COLUMNS) if name in source.schema_arrow.names]
            for group in range(source.num_row_groups):
                yield source.read_row_group(group, names, use_threads=False)


def marks_of(topic: Topic) -> tuple[str, ...]:
    """Returns `Footer.erasures` for a file that has no erased row."""
    newest_first = (erasure for erasure in reversed(topic.erasures) if not erasure.is_compaction)
    kept = list(islice(newest_first, MARKS_KEPT))
    if all(erasure.name is None for erasure in kept):  # the cluster may still go back to 0.28, which needs all marks
        kept += newest_first
    return tuple(erasure_mark(erasure.id) for erasure in reversed(kept))


def count_implied(
    erasures: Sequence[Erasure], marks: Collection[str], mark_of: Callable[[str], str] = erasure_mark
) -> int:
    """Returns how many of a topic's oldest erasures count as applied, given a stored list of marks.

    A list that is not full has dropped no mark, and so implies nothing.
    """
    if len(marks) < MARKS_KEPT:
        return 0
    places = (place for place in reversed(range(len(erasures))) if mark_of(erasures[place].id) in marks)
    return next(islice(places, _MARKS_TRUSTED - 1, None), 0)


def ends_by_generation(
    erasure: Erasure,
    partition: int,
    generations: Sequence[Generation],
    lost: dict[int, int],
    ancestor_ids: Sequence[str] = (),
) -> dict[int, int]:
    """Returns, by generation, the offset below which an erasure reaches rows.

    Args:
        lost: from `lost_by_topic`.
        ancestor_ids: of the topic, the oldest first. The files may have no record of the topic that had the erasure.
    """
    if (made_in := erasure.made_in) is None:
        end = Rule(erasure, partition).end
        # If the log went on elsewhere before it had passed the end, all rows behind that point are older.
        return {one.number: end if end < lost.get(one.number, NO_END) else NO_END for one in generations}
    end = made_in.end_offsets[partition] if partition < len(made_in.end_offsets) else 0
    found = [_ends_in(generations, made_in.topic_id, end)]
    found += [_ends_in(generations, one, NO_END) for one in (made_in.came_after, *topics_before(erasure, ancestor_ids))]
    return {number: max(ends.get(number, 0) for ends in found) for number in set().union(*found)}


def _ends_in(generations: Sequence[Generation], topic_id: str, end: int) -> dict[int, int]:
    """Returns, by generation, the offset below which its rows are from before an offset of a topic."""
    sharing = {one.number: one.shared_ends[topic_id] for one in generations if topic_id in one.shared_ends}
    earlier = {one.number: NO_END for one in generations if one.number < min(sharing, default=0)}
    return earlier | {number: min(end, shared_end) for number, shared_end in sharing.items()}


def without_hits(rows: pa.Table, hits: Iterable[Hit]) -> pa.Table:
    """Returns those of a file's rows that are not erased."""
    for hit in hits:
        rows = rows.filter(pc.invert(hit.mask(rows)))
    return rows


def _key_columns(rows: pa.Table) -> tuple[pa.ChunkedArray, pa.ChunkedArray]:
    """Returns the keys as text, and as bytes. With `--no-raw`, a row has the bytes only if the text is ambiguous."""
    has_bytes = "_raw_key" in rows.column_names
    return rows["_key"], rows["_raw_key"] if has_bytes else pa.chunked_array([pa.nulls(len(rows), pa.binary())])


def _erased_keys(rows: pa.Table, rule: Rule) -> frozenset[str | bytes]:
    distinct = pa.table(list(_key_columns(rows)), _KEY_COLUMNS).group_by(_KEY_COLUMNS, use_threads=False).aggregate([])
    pairs = zip(*(distinct[name].to_pylist() for name in _KEY_COLUMNS), strict=True)
    keys = (text if key is None else key for text, key in pairs if text is not None)
    return frozenset(key for key in keys if rule.has_key(_bytes_of(key)))


def _bytes_of(key: str | bytes) -> bytes:
    return key if isinstance(key, bytes) else _ESCAPE.sub(lambda found: bytes.fromhex(found[1].decode()), key.encode())
