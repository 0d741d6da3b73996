"""Removes the erased rows from the Parquet files of one archived partition, a file at a time.

A file keeps its name and its positions, even without any row, so nobody takes its offsets for missing. Its new content
is written as a *draft*, read back, and then replaces the file in one step. Until then, readers hide its erased rows. A
*mark* in a file's footer names an erasure that the file has been cleaned of, and a *hit* describes rows that have to
go.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from zbroker.base.text import format_count
from zbroker.data.archive import files
from zbroker.data.archive.erased_rows import MARKS_KEPT, ErasedRows, Hit, without_hits
from zbroker.data.archive.file_writer import Spool
from zbroker.data.archive.files import DataFile
from zbroker.data.archive.folders import TopicArchive, is_archive, is_rewritten
from zbroker.data.archive.store import ArchiveError, Unreadable
from zbroker.data.bridge.endpoint import BridgeRun, Stopped


def erase_files(job: BridgeRun, archive: TopicArchive, found: Sequence[DataFile], erased: ErasedRows) -> Iterator[str]:
    """Yields after each file why it is left for a later run, if it is. Such a file holds up no other."""
    partition = found[0].partition
    suspects = list(filter(erased.may_have, found))
    removed = 0
    is_whole = True
    has_work = bool(erased.unfinished)
    failed_once: set[DataFile] = set()
    while True:
        # A slower bridge must not put back a file that it has read earlier. So the last pass changes nothing, and
        # follows the deletion of that bridge's draft.
        if has_work:
            archive.delete_unclaimed_drafts(partition)
        has_work = False
        for file in list(suspects):
            if job.stopping.is_set():
                raise Stopped
            problem = ""
            try:
                if hits := erased.find_hits(file):
                    has_work = True
                    removed += _rewrite(job, archive, file, hits, erased.marks)
            except FileNotFoundError:
                if file in archive.partitions().get(partition, ()) or not is_archive(archive.store):
                    raise
                suspects.remove(file)
            except (ArchiveError, Unreadable) as error:
                is_unreadable = isinstance(error, Unreadable)
                if is_unreadable and not is_archive(archive.store):
                    raise  # the whole store is away, and the bridge waits for it
                if is_rewritten(error) or (is_unreadable and file not in failed_once):
                    failed_once.add(file)
                    has_work = True
                    continue
                problem = f"erased records may stay, since {error}"
                job.warn_seldom(f"erasing {archive.describe(file.name)}", problem)
                suspects.remove(file)
                is_whole = False
            yield problem
        if not has_work:
            break
    for mark in erased.unfinished if is_whole else ():
        archive.finish_erasure(found[-1], mark)
    if is_whole and erased.outdated:
        archive.forget_erasures(partition, set(erased.outdated))
    if removed:
        job.say(f"removed {format_count(removed, 'erased record')} from {archive.describe('')} (partition {partition})")


def _rewrite(job: BridgeRun, archive: TopicArchive, file: DataFile, hits: list[Hit], marks: Sequence[str]) -> int:
    """Returns how many rows have gone; 0 if another bridge was faster."""
    kept = 0
    with contextlib.closing(Spool()) as spool:
        with archive.reading(file.name) as source:
            stored = (source.metadata.metadata or {}).get(files.FOOTER_KEY, b"")
            schema, count = source.schema_arrow, source.metadata.num_rows
            for group in range(source.num_row_groups):
                if job.stopping.is_set():
                    raise Stopped
                rows = without_hits(source.read_row_group(group, use_threads=False), hits)
                if len(rows):
                    spool.add(rows)
                kept += len(rows)
                job.note_call_progress()
        # As plain JSON, the footer keeps what a later version has added.
        footer = files.decode(stored, dict[str, Any], archive.describe(file.name))
        footer["erasures"] = list(dict.fromkeys([*footer.get("erasures", ()), *marks]))[-max(len(marks), MARKS_KEPT) :]
        write = partial(spool.write_to, schema=schema, footer=files.encode(footer), on_progress=job.note_call_progress)
        return count - kept if archive.replace_file(file, stored, write) else 0
