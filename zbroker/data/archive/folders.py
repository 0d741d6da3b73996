"""Reads and writes a topic's folder in an archive, so that several bridges never store a record twice.

An archive may lie on a network share or in S3, where there are no locks, and an old bridge may still run beside a new
one. So all coordination is by small files that can be written only once. `TopicFiles` only reads, and `TopicArchive`
also writes.

    ROOT/TOPIC/*.parquet                      all that readers need
    ROOT/__zbroker/archive                    marks the root, so that a share that is not mounted is noticed
    ROOT/__zbroker/topics/TOPIC/columns/N     version N of the topic's layout
    ROOT/__zbroker/topics/TOPIC/claims/P-N    the draft that is file N of partition P, and its times
    ROOT/__zbroker/topics/TOPIC/drafts/       files on their way
    ROOT/__zbroker/topics/TOPIC/lost/P-N-END  the offsets between file N of partition P and END were never archived
    ROOT/__zbroker/topics/TOPIC/purged/P-G-N  generation G of partition P ended with file N, and its end was removed
    ROOT/__zbroker/topics/TOPIC/restored/ID   purged files showed that the topic with this id was restored
    ROOT/__zbroker/topics/TOPIC/erased/P-N-MARK  the files of partition P up to number N have no row of that erasure

TOPIC is the topic's name, except where `topic_folders` changes it.

A file is added in three steps: its draft is written and flushed, its number is claimed by a conditional write, and the
draft is renamed. Of all bridges that continue the same file, one wins the claim, however long another was frozen.
Whoever finds a claim without its file does the last step. So a number is only claimed when all earlier files exist.
Afterwards a file changes only when its erased rows are removed, by the rename of another draft.

For example, two bridges have both read up to file 7 of partition 0, and each writes a draft. Both try to write
`claims/0-8`, and only the first succeeds. The other deletes its draft, and has to go on after file 8. If the winner
dies before its rename, the next bridge finds the claim and renames the draft (`settle`).

A *claim* here is such a small file. To *purge* is to remove the files of a deleted topic. An erasure's *mark* is a
short text that stands for its id in file names. A layout is also stored in the topic's folder, as a *columns file*: a
Parquet file without rows.
"""

from __future__ import annotations

import contextlib
import itertools
import re
import secrets
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq

from zbroker.base.extras import missing_extra
from zbroker.data.archive import files
from zbroker.data.archive.columns import ColumnType, Layout
from zbroker.data.archive.file_writer import write_file
from zbroker.data.archive.files import DataFile, Footer
from zbroker.data.archive.locations import is_s3
from zbroker.data.archive.seal import ALL_TIMES, Damaged, SealedFile, SealedReader
from zbroker.data.archive.store import ArchiveError, FolderStore, Store, Unreadable
from zbroker.data.archive.topic_folders import OWN_FOLDER, OWN_TOPICS, archived_folders, find_folder, topic_of

MARKER = f"{OWN_FOLDER}/archive"
VERIFY_BYTES = 4 << 20
"""How much of a file is read at a time to verify it, which bounds the memory."""

T = TypeVar("T")

_PURGE_MARK = re.compile(r"(\d+)-(\d+)-(\d+)", re.ASCII)
_ERASURE_MARK = re.compile(r"(\d+)-(\d+)-([0-9a-f]+)", re.ASCII)
_REWRITTEN = "was rewritten while it was read"
_DAMAGE = re.compile(r"CRC checksum|deserialize thrift|decompression failed|Corrupt ")
"""pyarrow raises a plain `OSError` for these, as it does for a store that fails."""


class Claim(msgspec.Struct, frozen=True):
    """Says which draft becomes a partition's next file.

    Attributes:
        times: the file's lowest timestamp, and its highest plus 1. None before version 0.29.
    """

    draft: str
    name: str
    times: tuple[int, int] | None = None


def open_store(location: str) -> Store:
    """Returns the store of a location that `check_location` has passed."""
    if not is_s3(location):
        return FolderStore(location)
    try:
        from zbroker.data.archive.s3_store import S3Store
    except ImportError:
        raise ArchiveError(missing_extra("S3", "s3")) from None
    return S3Store(location)


def is_archive(store: Store) -> bool:
    """Returns whether a store is the root of an archive. Raises `ArchiveError` if the archive has a later format."""
    marker = store.get(MARKER)
    if marker is not None:
        files.decode(marker, dict, f"the archive {store.location}")
    return marker is not None


def check_archive(store: Store) -> None:
    """Raises `ArchiveError` unless a store is the root of an archive."""
    try:
        is_found = is_archive(store)
    except PermissionError:
        if not isinstance(store, FolderStore):
            raise
        raise ArchiveError(
            f"this account may not read the archive {store.location}; its owner can give that folder to one of your "
            "groups, with the mode 750"
        ) from None
    if not is_found:
        raise ArchiveError(
            f"{store.location} holds no archive; name the folder that the bridge writes, or mount the share"
        )


def create_archive(store: Store) -> None:
    """Marks a store as the root of an archive."""
    store.make_folder("")
    store.make_folder(OWN_FOLDER)
    store.set_once(MARKER, files.encode({}))


def check_conditional_writes(store: Store) -> None:
    """Raises `ArchiveError` if a store lets a second write win, as some S3 servers do."""
    path = f"{OWN_FOLDER}/probe"
    store.set_once(path, b"first")
    second = secrets.token_hex(8).encode()
    if store.set_once(path, second) == second:
        raise ArchiveError(
            f"{store.location} ignores conditional writes (If-None-Match), so two bridges could store a record twice; "
            "use another server, or a folder"
        )


def is_rewritten(error: BaseException) -> bool:
    """Returns whether a read has failed only because a bridge has removed erased rows from the file meanwhile."""
    return _REWRITTEN in str(error)


def archived_topics(store: Store) -> list[str]:
    """Returns the topics that have a folder in an archive."""
    return sorted(set(map(topic_of, archived_folders(store))))


class TopicFiles:
    """Reads a topic's folder.

    Args:
        folder: relative to the store; empty if the store is that folder.
    """

    def __init__(self, store: Store, folder: str) -> None:
        self.store = store
        self._folder = folder

    @property
    def folder(self) -> str:
        """The folder's path in the store."""
        return self._folder

    def path(self, name: str) -> str:
        """Returns a file's path in the store."""
        return f"{self.folder}/{name}".lstrip("/")

    def partitions(self) -> dict[int, list[DataFile]]:
        """Returns each partition's files by number. While files are being added, none before the last is missing."""
        first = self._list()
        if all(len(found) == found[-1].number for found in first.values()):
            return first
        # A listing that overlaps with two renames may show only the second. The next listing shows both.
        second = self._list()
        kept = {
            partition: [file for file in second.get(partition, ()) if file.number <= found[-1].number]
            for partition, found in first.items()
        }
        return {partition: found for partition, found in kept.items() if found}

    def _list(self) -> dict[int, list[DataFile]]:
        found = filter(None, map(files.parse_name, self.store.names(self.folder)))
        partitions = defaultdict(list)
        for file in sorted(found, key=lambda file: (file.partition, file.number)):
            partitions[file.partition].append(file)
        return dict(partitions)

    def footer(self, file: DataFile) -> Footer:
        """Returns what a file says about itself."""
        return self._read_footer(file.name, Footer)

    def known_end(self, last: DataFile) -> int:
        """Returns the offset that the generation of a partition's last file is known to have reached."""
        return last.end

    def purged(self, _partition: int, /) -> dict[int, int]:
        """Returns, by generation, the number of the last file that was removed as a deleted topic's."""
        return {}

    def finished_erasures(self, _partition: int, /) -> dict[str, int]:
        """Returns, by an erasure's mark, the number up to which no file has its rows."""
        return {}

    def check_no_overlap(self, found: Sequence[DataFile]) -> None:
        """Raises `ArchiveError` if two of a partition's files have the same records.

        That happens if a file is restored from a copy after a bridge has archived its records again.
        """
        for before, after in itertools.pairwise(found):
            names_overlap = before.generation == after.generation and after.first < before.end
            # A name may also cover offsets without records, which a restored topic uses again.
            if names_overlap and after.first < self.footer(before).positions[-1].offset:
                raise ArchiveError(
                    f"{self.describe(before.name)} and {after.name} have the same records from offset {after.first} "
                    "on; remove the file that was restored from a copy"
                )

    def may_have(self, file: DataFile, period: range) -> bool:
        """Returns whether a file may have a timestamp of a period."""
        times = self.times_of(file)
        return times.start < period.stop and period.start < times.stop

    def times_of(self, file: DataFile) -> range:
        """Returns a range that has all of a file's timestamps."""
        try:
            with self._opening(file.name) as source:
                return SealedReader(source.read_at, source.size()).times
        except Unreadable:  # such a file must not fail the readers of other periods
            if (times := self.claimed_times(file)) is None:
                raise
            return times

    def claimed_times(self, _file: DataFile, /) -> range | None:
        """Returns a range that has all of a file's timestamps, if that is known without opening the file."""
        return None

    def verify(self, name: str) -> None:
        """Reads a whole file. Raises `ArchiveError` if a part of it does not match its checksum."""
        with self._opening(name) as source:
            _verify(source.file, source.read_at)

    @contextlib.contextmanager
    def reading(self, name: str) -> Iterator[pq.ParquetFile]:
        """Opens a file. The block raises `ArchiveError` if the file is damaged."""
        with self._opening(name) as source:
            checked = SealedFile(source.read_at, source.size())
            yield pq.ParquetFile(checked, page_checksum_verification=True, pre_buffer=False)

    @contextlib.contextmanager
    def _opening(self, name: str) -> Iterator[_OpenFile]:
        with contextlib.closing(_OpenFile(self, name)) as source:
            try:
                yield source
            except (Damaged, pa.ArrowInvalid, OSError) as error:
                if isinstance(error, OSError) and not _DAMAGE.search(str(error)):
                    raise
                raise self.damage_error(name, error) from None

    def damage_error(self, name: str, cause: Exception) -> ArchiveError:
        """Returns the error for a read that has met wrong bytes."""
        # The advice to remove a file must never be given for a sound one.
        with contextlib.suppress(Damaged, pa.ArrowInvalid, OSError), self.store.open(self.path(name)) as source:
            _verify(source)
            return self.rewritten_error(name)
        return ArchiveError(f"{self.describe(name)} is damaged ({cause}); restore or remove it")

    def rewritten_error(self, name: str) -> ArchiveError:
        """Returns the error for a read of a file from which a bridge has removed erased rows meanwhile."""
        return ArchiveError(f"{self.describe(name)} {_REWRITTEN}; run the query again")

    def describe(self, name: str) -> str:
        """Returns a file's path for people."""
        return f"{self.store.location.rstrip('/')}/{self.path(name)}"

    def _read_footer(self, name: str, kind: type[T]) -> T:
        return files.decode(self._stored_footer(name), kind, self.describe(name))

    def _stored_footer(self, name: str) -> bytes:
        with self.reading(name) as file:
            return bytes((file.metadata.metadata or {}).get(files.FOOTER_KEY, b""))


class _OpenFile:
    """A file whose failures are `Unreadable`, unless it is missing. A bucket's own errors do not name the object."""

    def __init__(self, folder: TopicFiles, name: str) -> None:
        self._path = folder.describe(name)
        with self._naming_file():
            self.file = folder.store.open(folder.path(name))

    def size(self) -> int:
        return int(self.file.size())

    def read_at(self, size: int, start: int) -> Any:
        with self._naming_file():
            return self.file.read_at(size, start)

    def close(self) -> None:
        self.file.close()

    @contextlib.contextmanager
    def _naming_file(self) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError:
            raise
        except OSError as error:
            raise Unreadable(f"{self._path} cannot be read ({error})") from None


def _verify(source: Any, read_at: Callable[[int, int], bytes] | None = None) -> None:
    reader = SealedReader(read_at or source.read_at, source.size())
    if reader.is_sealed:
        for start in range(0, reader.data_size, VERIFY_BYTES):
            reader.read(start, VERIFY_BYTES)
    else:
        file = pq.ParquetFile(source, page_checksum_verification=True)
        for group in range(file.num_row_groups):
            file.read_row_group(group, use_threads=False)


class TopicArchive(TopicFiles):
    """Adds files to a topic's folder. It keeps nothing between two calls that the store does not have."""

    def __init__(self, store: Store, topic: str) -> None:
        super().__init__(store, topic)
        self._topic = topic
        self._is_found = False

    @property
    def folder(self) -> str:
        """The topic's folder. Until it exists, another topic may take its name."""
        if not self._is_found:
            self._folder, self._is_found = find_folder(self.store, self._topic)
        return self._folder

    @property
    def _own(self) -> str:
        return f"{OWN_TOPICS}/{self.folder}"

    def make_folders(self) -> None:
        """Creates the topic's folders."""
        self.store.make_folder(self.folder)
        self._is_found = True
        for name in ("columns", "claims", "drafts"):
            self.store.make_folder(f"{self._own}/{name}")

    def settle(self, partition: int, listed: list[DataFile]) -> tuple[list[DataFile], int]:
        """Finishes the files that are claimed. Returns all of a partition's files, and the next file's number.

        A claim has neither draft nor file if somebody has deleted the file. Its records are then archived again.
        """
        found = list(listed)
        number = found[-1].number + 1 if found else 1
        for claim in self._claims_from(partition, number):
            if self._finish(claim) and (file := files.parse_name(claim.name)):
                found.append(file)
            number += 1
        return found, number

    def known_end(self, last: DataFile) -> int:
        """Returns the end of a partition's last file, or of the deleted files and lost records that followed it."""
        if self.purged(last.partition).get(last.generation, 0) >= last.number:
            return last.end
        claimed = [files.parse_name(claim.name) for claim in self._claims_from(last.partition, last.number + 1)]
        ends = [file.end for file in (last, *claimed) if file and file.generation == last.generation]
        marks = [name.rpartition("-") for name in self.store.names(f"{self._own}/lost")]
        ends += [int(end) for file, _, end in marks if file == f"{last.partition}-{last.number}" and end.isdecimal()]
        return max(ends)

    def claimed_times(self, file: DataFile, /) -> range | None:
        with contextlib.suppress(ArchiveError, OSError):  # the file's seal has the times too
            claim = next(self._claims_from(file.partition, file.number), None)
            if claim is not None and claim.name == file.name and claim.times is not None:
                return range(*claim.times)
        return None

    def mark_lost(self, last: DataFile, end: int) -> None:
        """Stores that records followed a partition's last file. No claim is used: another bridge may have read them."""
        self.store.make_folder(f"{self._own}/lost")
        self.store.set_once(f"{self._own}/lost/{last.partition}-{last.number}-{end}", files.encode({}))

    def purged(self, partition: int, /) -> dict[int, int]:
        marks = filter(None, map(_PURGE_MARK.fullmatch, self.store.names(f"{self._own}/purged")))
        return dict(sorted((int(mark[2]), int(mark[3])) for mark in marks if int(mark[1]) == partition))

    def purge(self, found: Sequence[DataFile]) -> None:
        """Removes the last files of some generations, so that nobody reports their records as missing.

        The marks come first and the newest files go first, so an interrupted call leaves no gap either.
        """
        self.store.make_folder(f"{self._own}/purged")
        self.store.make_folder(f"{self._own}/restored")
        ordered = sorted(found, key=lambda file: (file.partition, file.number))
        for last in {(file.partition, file.generation): file for file in ordered}.values():
            marks = [f"restored/{topic_id}" for topic_id in self.footer(last).generations[-1].ancestors]
            marks.append(f"purged/{last.partition}-{last.generation}-{last.number}")
            for mark in marks:
                self.store.set_once(f"{self._own}/{mark}", files.encode({}))
        for file in reversed(ordered):
            self.store.delete(self.path(file.name))

    def finished_erasures(self, partition: int, /) -> dict[str, int]:
        marks = filter(None, map(_ERASURE_MARK.fullmatch, self.store.names(f"{self._own}/erased")))
        return dict(sorted((mark[3], int(mark[2])) for mark in marks if int(mark[1]) == partition))

    def finish_erasure(self, last: DataFile, mark: str) -> None:
        """Stores that a partition's files up to one have no row of an erasure, so that nobody searches them again."""
        self.store.make_folder(f"{self._own}/erased")
        self.store.set_once(f"{self._own}/erased/{last.partition}-{last.number}-{mark}", files.encode({}))

    def forget_erasures(self, partition: int, marks: Collection[str]) -> None:
        """Removes the marks of some finished erasures."""
        for mark in filter(None, map(_ERASURE_MARK.fullmatch, self.store.names(f"{self._own}/erased"))):
            if int(mark[1]) == partition and mark[3] in marks:
                self.store.unset(f"{self._own}/erased/{mark[0]}")

    def replace_file(self, file: DataFile, footer: bytes, write: Callable[[Any], None]) -> bool:
        """Gives a file other content, unless its footer differs from `footer` by now.

        Returns False if another bridge was faster.
        """
        draft = self._draft_path(self._write_draft(f"{file.partition}-{file.number}", write))
        try:
            with self.store.open(draft) as written:  # the file may be the only copy
                _verify(written)
            if self._stored_footer(file.name) != footer:
                return False
            self.store.move(draft, self.path(file.name))
        except (Damaged, pa.ArrowInvalid) as error:
            raise OSError(f"a new file reads back with other bytes ({error})") from None
        except OSError:
            if self.store.exists(draft):
                raise
            return False
        finally:
            with contextlib.suppress(OSError):
                self.store.delete(draft)
        return True

    def delete_unclaimed_drafts(self, partition: int) -> None:
        """Deletes a partition's drafts, unless a claim still needs them. A bridge that loses one tries again."""
        for draft in self.store.names(f"{self._own}/drafts"):
            first, _, rest = draft.partition("-")
            number = rest.partition("-")[0]
            if first == str(partition) and number.isdecimal():
                claim = next(self._claims_from(partition, int(number)), None)
                if claim is None or claim.draft != draft or self.store.exists(self.path(claim.name)):
                    self.store.delete(self._draft_path(draft))

    def restored_ids(self) -> set[str]:
        """Returns the ancestors of purged topics. No remaining file may show that these were restored."""
        return set(self.store.names(f"{self._own}/restored"))

    def add_columns(
        self, types: Mapping[str, ColumnType], *, raw: bool = False, arrival: bool = False, has_rows: bool = False
    ) -> Layout:
        """Gives fields columns unless they have columns, and returns the layout."""
        layout = self.newest_layout() or Layout(self._topic)
        if layout.topic != self._topic and layout.topic.casefold() == self._topic.casefold():
            raise ArchiveError(
                f"{self.store.location} cannot tell {self._topic!r} from {layout.topic!r}; give each its own archive"
            )
        while (extended := layout.extended(types, raw=raw, arrival=arrival, has_rows=has_rows)) is not layout:
            path = f"{self._own}/columns/{extended.version}"
            stored = self.store.set_once(path, files.encode(extended, extended.format))
            layout = files.decode(stored, Layout, path)
        return layout

    def add_file(self, file: DataFile, layout: Layout, write: Callable[[Any], None], times: range = ALL_TIMES) -> bool:
        """Adds a partition's next file, whose timestamps lie in `times`. Returns False if another bridge was faster."""
        self._add_columns_file(layout)
        draft = self._write_draft(f"{file.partition}-{file.number}", write)
        claim = files.encode(Claim(draft, file.name, (times.start, times.stop)))
        # After an error, the draft has to stay: the claim may have been stored.
        if self.store.set_once(self._claim_path(file.partition, file.number), claim) != claim:
            self.store.delete(self._draft_path(draft))
            return False
        if not self._finish(Claim(draft, file.name)):
            raise OSError(f"{self.describe(file.name)} has vanished while it was written")
        self._delete_drafts(file)
        return True

    def newest_layout(self) -> Layout | None:
        """Returns the layout that covers all files which were listed before; None if the topic has no layout.

        The archive has each layout twice, and either may be missing: a copy of the archive can have an older state of
        `__zbroker` than of the topic's folder, and whoever deletes files by their age also deletes a columns file.
        """
        versions = [int(name) for name in self.store.names(f"{self._own}/columns") if name.isdecimal()]
        version = max(versions, default=0)
        path = f"{self._own}/columns/{version}"
        stored = self.store.get(path)
        name = min(filter(files.is_columns_name, self.store.names(self.folder)), default=None)
        if name is not None and (stored is None or name < files.columns_name(version)):
            return self._read_footer(name, Layout)
        return None if stored is None else files.decode(stored, Layout, f"{self.store.location}/{path}")

    def _add_columns_file(self, layout: Layout) -> None:
        path = self.path(files.columns_name(layout.version))
        if not self.store.exists(path):
            footer = files.encode(layout, layout.format)
            write = partial(write_file, schema=layout.schema(raw=layout.raw), footer=footer, groups=[])
            draft = self._write_draft("columns", write)
            self.store.move(self._draft_path(draft), path)

    def _write_draft(self, prefix: str, write: Callable[[Any], None]) -> str:
        draft = f"{prefix}-{secrets.token_hex(8)}.draft"
        try:
            with self.store.writing(self._draft_path(draft)) as file:
                write(file)
        except Exception:
            with contextlib.suppress(OSError):
                self.store.delete(self._draft_path(draft))
            raise
        return draft

    def _finish(self, claim: Claim) -> bool:
        """Renames a claimed draft, unless that is done. Returns whether its file exists."""
        draft = self._draft_path(claim.draft)
        path = self.path(claim.name)
        if self.store.exists(path):
            return True
        try:
            self.store.move(draft, path)
        except OSError:
            if self.store.exists(draft):
                raise
        return self.store.exists(path)

    def _delete_drafts(self, file: DataFile) -> None:
        """Deletes what killed bridges have left of a partition's files up to this file."""
        for draft in self.store.names(f"{self._own}/drafts"):
            partition, _, rest = draft.partition("-")
            number = rest.partition("-")[0]
            if partition == str(file.partition) and number.isdecimal() and int(number) <= file.number:
                self.store.delete(self._draft_path(draft))

    def _claims_from(self, partition: int, first: int) -> Iterator[Claim]:
        for number in itertools.count(first):
            path = self._claim_path(partition, number)
            stored = self.store.get(path)
            if stored is None:
                return
            yield files.decode(stored, Claim, f"{self.store.location}/{path}")

    def _claim_path(self, partition: int, number: int) -> str:
        return f"{self._own}/claims/{partition}-{number}"

    def _draft_path(self, draft: str) -> str:
        return f"{self._own}/drafts/{draft}"
