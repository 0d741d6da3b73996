"""`zbroker log`: shows and verifies the segments in data folders, and compares the replicas of several nodes.

These commands read the files directly, so they also work when no node starts. After a crash, a log's newest batches may
be only in the node's journal. The commands show each log as that journal completes it.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from functools import partial
from itertools import combinations
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from zbroker.base.text import escape_text, join_names
from zbroker.cli.errors import CommandGroup
from zbroker.cli.formatting import format_count, format_seconds, format_size, format_timestamp
from zbroker.cli.help import epilog
from zbroker.cli.parsing import json_option
from zbroker.cli.terminal import on_terminal, print_error, print_json, print_line
from zbroker.errors import DataDamaged, ZBrokerError
from zbroker.formats.escapes import escape_json
from zbroker.protocol.restored_writers import has_restored_writer, writer_of

if TYPE_CHECKING:
    from zbroker.core.log.comparison import Comparison
    from zbroker.core.log.segment import DamagedRange
    from zbroker.core.log.verifier import ScannedBatch, VerificationReport
    from zbroker.formats.record_json import OutputRecord
    from zbroker.node.disk.log_folders import LogFolder

METADATA_FILES = frozenset({"vote-state", "cluster-id", "disk-tokens", "snapshot", "incoming-snapshot"})
"""Files beside the metadata log's own."""


_warn = partial(print_error, kind="warning")


@click.group(cls=CommandGroup, epilog=epilog("zbroker log verify data/node1"))
def log() -> None:
    """Show and verify logs on disk, without a node."""


# Show ---------------------------------------------------------------------------------------------


@log.command(epilog=epilog("zbroker log show data/node1", "zbroker log show data/node1 --records --json"))
@click.argument("path", type=click.Path(path_type=Path))
@click.option("--records", is_flag=True, help="Show the records of each batch, too.")
@json_option
def show(path: Path, records: bool, as_json: bool) -> None:
    """Show every batch, one per line.

    PATH is a .log or .pack file, or the folder of a partition, of a topic, of a node or of its journal. While the node
    runs, the last batch may be incomplete. A transaction's batches are shown with its outcome, and their records only
    if it is committed.
    """
    from zbroker.node.disk.log_folders import completed_by_journals, find_journaled_logs, find_logs

    journaled = find_journaled_logs(path, _warn)
    with completed_by_journals(find_logs(path, may_be_none=bool(journaled)), _warn) as folders:
        _show_logs(folders + journaled, records=records, as_json=as_json)


def _show_logs(folders: list[LogFolder], *, records: bool, as_json: bool) -> None:
    from zbroker.core.log.verifier import ScannedBatch, StoredMarkers, scan_segment

    for folder in folders:
        files = folder.files
        markers = StoredMarkers(files, folder.folder)
        for segment in folder.segments():
            stored = folder.stored_path(segment)
            if not as_json:
                print_line(f"{folder.title}  {folder.root / stored}", bold=True)
            for found in scan_segment(files, segment):
                outcome = ""
                if isinstance(found, ScannedBatch) and found.header.is_transactional and not found.header.is_marker:
                    outcome = markers.outcome_of(found.header)
                rows = _read_records(folder, found, outcome) if records else None
                if as_json:
                    click.echo(_batch_json(folder, stored, found, rows, outcome))
                    continue
                click.echo(_batch_line(found) + (f"  transaction {outcome}" if outcome else ""))
                if isinstance(rows, str):
                    print_line(f"    {rows}")
                else:
                    for row in rows or ():
                        click.echo(_record_line(row))


def _batch_line(found: ScannedBatch | DamagedRange) -> str:
    from zbroker.core.log.segment import DamagedRange
    from zbroker.protocol.markers import read_marker

    if isinstance(found, DamagedRange):
        following = "the end" if found.next_offset is None else f"offset {found.next_offset}"
        offsets = f"from offset {found.first_offset} to before {following}"
        return click.style(f"  damaged: bytes {found.position} to {found.until}, {offsets}", fg="red")
    header = found.header
    first, last = header.base_offset, header.next_offset - 1
    times = [format_timestamp(time) for time in (header.base_timestamp, header.max_timestamp)]
    parts = [
        f"  offset {first}" if first == last else f"  offsets {first}-{last}",
        f"epoch {header.leader_epoch}",
        f"appended {format_timestamp(header.append_time)}",
        f"run time {format_seconds(header.run_time / 1000)}",
        *([] if header.is_marker else [f"records of {' to '.join(dict.fromkeys(times))}"]),
        f"{_codec_name(header.compression)} {header.size} B",
        f"at {found.position}",
    ]
    if header.is_marker:
        marker = read_marker(header)
        parts.append(f"producer {header.producer_id} epoch {header.producer_epoch}")
        parts.append(f"{'commit' if marker.commit else 'abort'} marker from offset {marker.first_offset}")
    elif header.producer_id >= 0:
        parts.append(f"producer {header.producer_id} epoch {header.producer_epoch} sequence {header.base_sequence}")
    elif has_restored_writer(header):
        parts.append(f"restored from producer {writer_of(header)}")
    if header.is_control and not header.is_marker:
        parts.append("control")
    if not found.payload_intact:
        parts.append(click.style("damaged payload", fg="red"))
    return "  ".join(parts)


def _codec_name(number: int) -> str:
    from zbroker.protocol.compression import CODECS

    return CODECS[number] if number < len(CODECS) else f"codec {number}"


def _batch_json(
    folder: LogFolder,
    segment: str,
    found: ScannedBatch | DamagedRange,
    rows: list[OutputRecord] | str | None,
    outcome: str,
) -> str:
    import msgspec

    from zbroker.core.log.segment import DamagedRange
    from zbroker.protocol.markers import read_marker

    line: dict[str, Any] = {"log": folder.title, "segment": str(folder.root / segment)}
    if isinstance(found, DamagedRange):
        line["damage"] = found
    else:
        line |= _header_facts(found)
        line["compression"] = _codec_name(found.header.compression)
        if found.header.is_marker:
            line["marker"] = "commit" if read_marker(found.header).commit else "abort"
        elif outcome:
            line["transaction"] = outcome
        if rows is not None:
            line["records"] = None if isinstance(rows, str) else rows
    text = msgspec.json.encode(line)
    return (escape_json(text) if on_terminal() else text).decode()


def _header_facts(batch: ScannedBatch) -> dict[str, Any]:
    import msgspec

    header = msgspec.structs.asdict(batch.header)
    del header["magic"]
    return {"position": batch.position, "payload_intact": batch.payload_intact, **header}


def _read_records(folder: LogFolder, found: ScannedBatch | DamagedRange, outcome: str) -> list[OutputRecord] | str:
    """A batch's records as `consume --json` writes them, or a sentence that says why they cannot be read."""
    from zbroker.client.records import Record
    from zbroker.core.log.segment import DamagedRange
    from zbroker.core.log.set_aside import first_missing_offset
    from zbroker.formats.record_json import record_to_json
    from zbroker.protocol.batch import decode_records
    from zbroker.protocol.markers import plain_header

    if isinstance(found, DamagedRange) or found.header.is_marker:
        return []
    if found.header.next_offset <= first_missing_offset(folder.folder):
        return "its records are not shown, because they have stayed in the log"
    if outcome not in ("", "committed"):
        return "its records are not shown, because they are not committed"
    header = plain_header(found.header)
    try:
        rows = decode_records(found.data, 0, header)
    except ZBrokerError as error:
        return str(error)
    return [
        record_to_json(Record(folder.topic, folder.partition, offset, header.timestamp_of(row[0]), *row[1:]))
        for offset, row in enumerate(rows, header.base_offset)
        if row is not None
    ]


def _record_line(row: OutputRecord) -> str:
    import msgspec

    facts: dict[str, Any] = {"key": row.key, "value": row.value}
    if row.headers:
        facts["headers"] = row.headers
    text = escape_json(msgspec.json.encode(facts)).decode()
    return f"    {row.offset}  {format_timestamp(row.timestamp)}  {text}"


# Verify -------------------------------------------------------------------------------------------


@log.command(
    epilog=epilog(
        "zbroker log verify data/node1",
        "zbroker log verify data/node1 --json",
        "zbroker log verify node1/data node2/data node3/data",
    )
)
@click.argument("paths", metavar="PATH…", nargs=-1, required=True, type=click.Path(path_type=Path))
@json_option
def verify(paths: tuple[Path, ...], as_json: bool) -> None:
    """Check every batch, and report any damage.

    PATH is a .log or .pack file, or the folder of a partition, of a topic or of a node. If you give several, the
    command also compares the replicas of each partition byte for byte, over the offsets that both have.

    The exit status is 1 if a log is damaged, or if replicas differ. Stop the nodes first: a batch that is being written
    looks damaged. If a node did not stop gracefully, replicas may differ in records that were not committed.
    """
    from zbroker.node.disk.log_folders import completed_by_journals, find_logs

    with contextlib.ExitStack() as stack:
        logs = [(path, stack.enter_context(completed_by_journals(find_logs(path), _warn))) for path in paths]
        found = [VerifiedLog(path, folder, _verify(folder)) for path, folders in logs for folder in folders]
        _report(paths, found, as_json=as_json)


def _report(paths: tuple[Path, ...], found: list[VerifiedLog], *, as_json: bool) -> None:
    pairs = compare_replicas(found) if len(paths) > 1 else []
    if as_json:
        reports = [one.report for one in found]
        print_json(reports if len(paths) == 1 else {"logs": reports, "comparisons": [_pair_json(one) for one in pairs]})
    else:
        for one in found:
            for line in _report_lines(one.folder, one.report, with_root=len(paths) > 1):
                click.echo(line)
        for pair in pairs:
            for line in _pair_lines(pair):
                click.echo(line)
    _raise_problems(found, pairs)


class VerifiedLog(NamedTuple):
    """A log, the argument that it was found by, and what is wrong with it."""

    path: Path
    folder: LogFolder
    report: VerificationReport


def _verify(folder: LogFolder) -> VerificationReport:
    """The report on a partition, or on a single segment if that is all that was named."""
    from zbroker.core.log.verifier import verify_folder
    from zbroker.core.metadata.bootstrap import FOLDER as METADATA
    from zbroker.node.disk.log_folders import read_snapshot

    report = verify_folder(folder.files, folder.folder)
    if folder.folder == METADATA and (folder.root / "node.json").is_file():
        report.others = [name for name in report.others if name not in METADATA_FILES]
        try:
            read_snapshot(folder)
        except ZBrokerError as error:
            report.problems.append(str(error))
    if folder.segment is not None:
        segment = folder.stored_path(folder.segment)
        report.segments = [one for one in report.segments if one.path == segment]
        report.problems = [problem for problem in report.problems if segment in problem]
        report.others = []
        for one in report.segments:
            report.start_offset, report.end_offset = one.base, one.end
    return report


def _report_lines(folder: LogFolder, report: VerificationReport, *, with_root: bool) -> Iterator[str]:
    state = click.style("ok", fg="green") if report.intact else click.style("damaged", fg="red", bold=True)
    batches = sum(segment.batches for segment in report.segments)
    size = sum(segment.size for segment in report.segments)
    stored = sum(segment.packed_size or segment.size for segment in report.segments)
    packed = "" if stored == size else f" packed into {format_size(stored)}"
    offsets = (
        f"offsets {report.start_offset} to {report.end_offset - 1}"
        if report.end_offset > report.start_offset
        else f"empty at offset {report.end_offset}"
    )
    where = escape_text(f"{folder.title} in {folder.root}" if with_root else folder.title)
    closed = "" if report.clean or folder.segment or not report.segments else ", not closed in order"
    yield (
        f"{where}: {state}: {offsets} in {format_count(batches, 'batch')}, "
        f"{format_count(len(report.segments), 'segment')}, {format_size(size)}{packed}{closed}"
    )
    for problem in report.problems:
        yield escape_text(f"  {problem}")
    if report.others:
        yield escape_text(f"  other files, which were not checked: {', '.join(report.others)}")


def _raise_problems(found: list[VerifiedLog], pairs: list[ReplicaPair]) -> None:
    """Raises `DataDamaged` if a log is damaged or replicas differ."""
    damaged = [one.folder.title for one in found if one.report.problems]
    if damaged:
        raise DataDamaged(
            f"found problems in {len(damaged)} of {format_count(len(found), 'log')}: {join_names(damaged)}; "
            "start the node, which cuts off torn writes and logs what is lost, and see docs/guides/damaged-records.md"
        )
    different = [pair.title for pair in pairs if pair.result.difference is not None]
    if different:
        raise DataDamaged(
            f"replicas differ: {join_names(different)}; start the nodes together, so that they agree on what is "
            "committed, stop them gracefully, and verify again"
        )


# Replicas -----------------------------------------------------------------------------------------


class ReplicaPair(NamedTuple):
    """Two replicas of a partition, and how they compare."""

    title: str
    paths: tuple[Path, Path]
    result: Comparison


def compare_replicas(found: list[VerifiedLog]) -> list[ReplicaPair]:
    """Compares every two replicas of a partition that were found by different arguments.

    Replicas have the same path below their arguments. If each argument has only one log, these are replicas of one
    partition, whatever their folders are called.
    """
    from zbroker.core.log.comparison import LogCopy, compare_copies

    single = len({one.path for one in found}) == len(found)
    partitions: dict[str, list[VerifiedLog]] = {}
    for one in found:
        folder = one.folder.root / one.folder.folder
        name = "" if single else os.path.relpath(folder, one.path)
        partitions.setdefault(name, []).append(one)
    pairs = []
    for replicas in partitions.values():
        title = min((one.folder.title for one in replicas), key=len)
        copies = [
            LogCopy(one.folder.files, one.folder.segments(), one.report.start_offset, one.report.end_offset)
            for one in replicas
        ]
        for (left, ours), (right, theirs) in combinations(zip(replicas, copies, strict=True), 2):
            pairs.append(ReplicaPair(title, (left.path, right.path), compare_copies(ours, theirs)))
    return pairs


def _pair_lines(pair: ReplicaPair) -> Iterator[str]:
    found, title = pair.result, escape_text(pair.title)
    left, right = (escape_text(str(path)) for path in pair.paths)
    between = f"{left} and {right}"
    if found.first >= found.next:
        yield f"{title}: no offsets in common: {between}"
        return
    offsets = f"offsets {found.first} to {found.next - 1}"
    batches = format_count(found.batches, "batch")
    difference = found.difference
    if difference is None:
        yield f"{title}: {click.style('equal', fg='green')}: {offsets} in {batches}: {between}"
        return
    different = click.style("different", fg="red", bold=True)
    fields = f" in {', '.join(difference.fields)}" if difference.fields else ""
    yield (
        f"{title}: {different} at offset {difference.offset}{fields}, "
        f"of {offsets}, {batches} before it equal: {between}"
    )
    for path, batch in ((left, difference.left), (right, difference.right)):
        yield f"  {path}: {'no batch there' if batch is None else _batch_line(batch).strip()}"


def _pair_json(pair: ReplicaPair) -> dict[str, Any]:
    import msgspec

    found = pair.result.difference
    difference = None
    if found is not None:
        difference = {
            "offset": found.offset,
            "fields": found.fields,
            "left": None if found.left is None else _header_facts(found.left),
            "right": None if found.right is None else _header_facts(found.right),
        }
    left, right = map(str, pair.paths)
    facts = {**msgspec.structs.asdict(pair.result), "difference": difference}
    return {"log": pair.title, "left": left, "right": right, **facts}
