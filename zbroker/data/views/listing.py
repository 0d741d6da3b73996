"""Lists an archive's files of one topic as of one moment, and the offsets that the log has to supply beside them.

A view or the SQL port with `--archive` sees a topic's whole history: the archived records, and the log's records that
the files lack. The local copy of the topic reads the archive's files in place, through this listing, and converts only
the others. The listing is made by the code of `zbroker query`, so both see the same records.

A listing does not follow the archive. For example, its files end at offset 1000, so the log supplies all records from
there on. When retention moves the log's start to 1200, `is_behind` becomes true, and `renewed` finds the files that the
bridge has written meanwhile.

An archive may be the only copy of its records, so its files are only ever read.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Mapping, Sequence

from zbroker.client.periods import ALWAYS, EARLIEST, LATEST, Period
from zbroker.data.archive.columns import Layout
from zbroker.data.archive.files import DataFile
from zbroker.data.archive.folders import TopicArchive
from zbroker.data.archive.gaps import describe_gaps
from zbroker.data.archive.locations import is_s3
from zbroker.data.archive.seal import Damaged
from zbroker.data.archive.store import ArchiveError
from zbroker.data.columns.union import Offsets, read_files, select_parts
from zbroker.data.queries.expressions import Expressions
from zbroker.data.queries.hidden_erasures import without_erased
from zbroker.data.queries.replaced_rows import have_removable_rows, newest_files_have
from zbroker.data.queries.scope import Scope
from zbroker.data.queries.session import explaining_errors, open_archive
from zbroker.data.queries.topic_table import Selection, TableLoader, load_tables
from zbroker.data.views.topic_copy import ARCHIVED_OFFSET, CopyContext, at_offsets
from zbroker.errors import NotReady
from zbroker.formats.row_versions import ROW_HEADER, UPDATE_HEADER
from zbroker.protocol import messages


class Listing:
    """The archived files of one topic.

    Args:
        on_progress: is called after each piece of long work.

    Attributes:
        table: what the files say about the topic.
        complete_from: the time from which neither the archive nor the log has lost a record.
        identity: is equal for two listings if the later one only has more of the log's records.
    """

    def __init__(self, context: CopyContext, location: str, on_progress: Callable[[], None]) -> None:
        name = context.topic.name
        self._context = context
        self._location = location
        self._on_progress = on_progress
        self._archive = archive = TopicArchive(open_archive(location), name)
        with explaining_errors():
            scope = Scope([], name, Expressions(context.cache.connection), is_fetched_now=True)
            loader = TableLoader(
                name, context.client, archive, Selection(), scope, context.cache.columns, lambda *_: on_progress(),
                reads_log=False,
            )  # fmt: skip
            [table] = load_tables(context.client, [loader])
        if not table.is_live:  # a part of a period must not replace its rows
            raise NotReady(f"the cluster does not answer for all partitions of {name}")
        gaps = [gap for gap in table.gaps if gap.reason != "open_transaction"]
        for text in (*table.notes, *describe_gaps(name, gaps)):
            context.warn(text)
        table.has_rows |= table.layout.has_rows or newest_files_have(archive, table.archived, ROW_HEADER)
        table.has_removable_rows |= table.has_rows and have_removable_rows(archive, table.archived)
        table.has_updates |= newest_files_have(archive, table.archived, UPDATE_HEADER)
        self.table = table
        self.complete_from = max(log.complete_from() for log in loader.logs.values())
        self._reads = {number: log.reads for number, log in loader.logs.items()}
        self._generations = {number: log.generation.number for number, log in loader.logs.items()}
        earlier = [file for file in table.archived if file.generation != self._generations.get(file.partition)]
        self.identity: object = (
            [(gap.partition, gap.generation, gap.offsets.start, gap.offsets.stop) for gap in gaps],
            {number: found for number, found in self._generations.items() if found > 1},
            [file.name for file in earlier],
        )
        self._times: dict[DataFile, range] = {}
        self._urls: dict[DataFile, tuple[str, object]] = {}
        """Each with what keeps it open."""

    @property
    def newest(self) -> int:
        """No archived record has a later timestamp."""
        return max((self._times_of(file).stop - 1 for file in self.table.archived), default=EARLIEST)

    @property
    def is_damaged(self) -> bool:
        """Whether a cached file is damaged. Such files stand in for archived files with an outdated schema."""
        return any(part.is_damaged for part in self.table.parts)

    def reads(self, number: int) -> list[tuple[range, int]]:
        """Returns a partition's offsets that the log supplies, each with their generation. The last have no end."""
        *holes, (behind, generation) = self._reads.get(number, [(range(0), 1)])
        return [*(hole for hole in holes if hole[0]), (range(behind.start, LATEST), generation)]

    def is_behind(self, ends: Mapping[int, messages.ListOffsetsReply]) -> bool:
        """Returns whether the log has deleted records that it was to supply. The archive may have them by now."""
        return any(one.log_start_offset > self.reads(number)[0][0].start for number, one in ends.items())

    def renewed(self, topic: messages.Topic) -> Listing:
        """Returns the present listing of the same archive."""
        return Listing(self._context._replace(topic=topic), self._location, self._on_progress)

    def find(self, period: Period, offsets: Offsets | None) -> list[DataFile]:
        """Returns the files that may have records of a period among some offsets."""
        files = [file for file in self.table.archived if offsets is None or self._has_any(file, offsets)]
        if period == ALWAYS:
            return files
        return [file for file in files if period.overlaps(self._times_of(file).start, self._times_of(file).stop - 1)]

    def select(self, layout: Layout, files: Sequence[DataFile], offsets: Offsets | None = None) -> str:
        """Returns the query for the records of some files among some offsets, with the columns of a layout."""
        copies = self.table.outdated.copies
        types = {one.name: one.type for one in layout.schema(raw=True)}
        rows = " union all ".join(
            select_parts([part for file in run for part in copies[file]], layout)
            if is_copied
            else f"select * from {read_files(map(self._url_of, run), types)}"
            for is_copied, run in itertools.groupby(files, copies.__contains__)
        )
        rows = without_erased(rows, self.table.erased, files)
        return rows if offsets is None else f"select * from ({rows}) where {at_offsets(offsets, self._generations)}"

    def _has_any(self, file: DataFile, offsets: Offsets) -> bool:
        wanted = offsets.get(file.partition if file.partition in self._generations else 0, range(0))
        if file.generation != self._generations.get(file.partition):
            return ARCHIVED_OFFSET in wanted
        return max(file.first, wanted.start) < min(file.end, wanted.stop)

    def _times_of(self, file: DataFile) -> range:
        if file not in self._times:
            self._times[file] = self._archive.times_of(file)
            self._on_progress()
        return self._times[file]

    def _url_of(self, file: DataFile) -> str:
        if file not in self._urls:
            files = self._context.cache.columns.files
            if is_s3(self._location):
                source = _InBucket(self._archive, file.name)
                self._urls[file] = files.show(f"{id(self)}/{file.name}", source), source
            else:
                self._urls[file] = files.add(self._archive, file.name), None
        return self._urls[file][0]


class _InBucket:
    """A file in S3, as `CheckedFiles` reads it. Its size is asked for once, and again if a read makes no sense."""

    def __init__(self, archive: TopicArchive, name: str) -> None:
        self._archive = archive
        self._name = name
        self._is_verified = False
        try:
            self._file = archive.store.open(archive.path(name))
            self.size: int = self._file.size()
        except OSError as error:
            raise self._unreadable(error) from None

    def read_at(self, size: int, start: int) -> bytes:
        return bytes(self._file.read_at(size, start))

    def failure(self, cause: Damaged | OSError) -> ArchiveError:
        if isinstance(cause, Damaged):
            return self._archive.damage_error(self._name, cause)
        return self._archive.rewritten_error(self._name) if self._has_other_size() else self._unreadable(cause)

    def check_unsealed(self, *, reads_data: bool) -> None:
        if self._has_other_size():  # pyarrow has padded a shorter reply, so the seal is not where it was looked for
            raise self._archive.rewritten_error(self._name)
        if reads_data and not self._is_verified:
            self._archive.verify(self._name)
            self._is_verified = True

    def _has_other_size(self) -> bool:
        with contextlib.suppress(OSError), self._archive.store.open(self._archive.path(self._name)) as present:
            return bool(present.size() != self.size)
        return False

    def _unreadable(self, cause: OSError) -> ArchiveError:
        return ArchiveError(f"{self._archive.describe(self._name)} cannot be read ({cause}); run the query again")
