"""`zbroker consume`: writes topics' records to standard output.

Records that arrive together are written with one call, and at once. A group's offsets are committed up to what was
written: each poll tells the consumer that the records of the poll before are done. A CSV export with an end writes,
and commits, only at that end.

The output is a function from records to bytes, which the options wrap in further functions, for example to decode
values or to warn once. `ConsumeLoop` polls and writes. A table has to know all its columns first. So a CSV *export*,
which is `--csv` with an end and without `--field`, keeps its rows back until the end, as `--parquet` does.
"""

from __future__ import annotations

import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from zbroker.base.extras import missing_extra
from zbroker.base.log_limits import LogLimiter, Trouble
from zbroker.cli import terminal
from zbroker.cli.help import epilog
from zbroker.cli.parsing import (
    GroupName,
    LocalPath,
    ParsedText,
    TopicName,
    WholeNumber,
    check_exclusive,
    check_offset,
    check_output_file,
    check_separator,
    choose_partitions,
    client_options,
    open_admin,
    partition_option,
    separator_option,
)
from zbroker.cli.terminal import log_to_stderr, on_terminal, print_error, print_info
from zbroker.cli.unreadable_records import UnreadableRecords
from zbroker.errors import MemberFenced, RequestTimedOut, TopicChanged, ZBrokerError
from zbroker.formats.message_parts import FRAMES, USE_EXPORT, OmittedParts
from zbroker.formats.times import Start, now_ms, parse_past_time, parse_start

if TYPE_CHECKING:
    from zbroker.client.admin.admin import Admin
    from zbroker.client.consumer.consumer import Consumer
    from zbroker.client.records import PartitionDescription, Record
    from zbroker.formats.csv_export import CsvExport
    from zbroker.formats.csv_output import CsvWriter
    from zbroker.formats.record_format import FormatRecords
    from zbroker.formats.record_table import SchemaOf
    from zbroker.protocol.messages import Isolation, TopicSchema

POLL_TIMEOUT_S = 1.0
"""Longest wait for records. After it, the loop checks whether its output is still read and a server still answers."""

LAST_POLL_TIMEOUT_S = 0.2
"""After it, `--last` looks whether only an open transaction is left."""

POLL_MAX_RECORDS = 5000

COMMIT_TIMEOUT_S = 3.0
"""Time for the last commit after a signal."""

MEMBER_CHECK_S = 0.25

DISTANCE_FACTOR = 8
"""How many times further back `--last` reads if it has not found enough records."""

_EARLY_ENDS = (KeyboardInterrupt, ZBrokerError, click.ClickException)
"""After these, an export still writes the rows that it has."""

TopicPartition = tuple[str, int]
Schemas = dict[str, "TopicSchema | None"]


def _read_start(text: str) -> Start:
    if text[:1] == "-" and text[1:].isdecimal():
        raise ValueError(
            f"found {text!r}, expected a unit, such as -{text[1:]}m; the last {text[1:]} records are --last {text[1:]}"
        )
    return parse_start(text, now_ms())


@click.command(
    epilog=epilog(
        "zbroker consume sales",
        "zbroker consume sales --last 10",
        "zbroker consume sales --from -1h --until-end --json",
        "zbroker consume sales --from 2024-05-31T08:00 --until 2024-05-31T09:00",
        "zbroker consume sales --from earliest --until-end --csv > sales.csv",
        "zbroker consume ovens --decode",
        "zbroker consume sales --group invoices",
        "zbroker consume 'sensors.*' --format '%t %v\\n'",
        r"zbroker consume sales clicks --from earliest --format '%t %p %o %T %k %v %h\n'",
    )
)
@click.argument("topics", metavar="TOPIC…", type=TopicName(patterns=True), nargs=-1, required=True)
@click.option(
    "--from",
    "start",
    metavar="WHERE",
    type=ParsedText(_read_start),
    help="Where to start: earliest, latest, an offset in every partition, a time such as 2024-05-31T12:00, or how long "
    "ago, such as -1h.  [default: earliest with --group, otherwise latest]",
)
@click.option(
    "--last",
    metavar="N",
    type=WholeNumber(0),
    help="Start with the last N records of all partitions together, in the order of their timestamps.",
)
@click.option(
    "--until",
    metavar="TIME",
    type=ParsedText(lambda text: parse_past_time(text, now_ms())),
    help="Write only records before this time, such as 2024-05-31T12:00 or -1h, and stop.",
)
@partition_option
@click.option(
    "--group",
    metavar="GROUP",
    type=GroupName(),
    help="Read as a member of this consumer group, from its committed offsets.",
)
@click.option("--max", "max_records", metavar="N", type=WholeNumber(1), help="Stop after N records.")
@click.option("--until-end", is_flag=True, help="Stop at the end that the topic has now.")
@click.option(
    "--skip-unreadable", is_flag=True, help="Skip damaged or malformed records with a warning, and exit with 1 if any."
)
@click.option(
    "--isolation",
    type=click.Choice(["committed", "uncommitted"]),
    default="committed",
    help="uncommitted: also write the records of open and aborted transactions.  [default: committed]",
)
@separator_option("Write the key and SEP before each value.")
@click.option("--null", is_flag=True, help="End each record with a NUL byte, not with a newline.")
@click.option("--decode", is_flag=True, help="Write Protobuf and MessagePack values as JSON. Tables always do.")
@click.option("--json", "as_json", is_flag=True, help="Write records as JSON objects, one per line.")
@click.option("--arrival", is_flag=True, help="Add to --json when the node got each record, in ms since the epoch.")
@click.option(
    "--format",
    "form",
    metavar="FORMAT",
    help="Write each record in this format: %t topic, %p partition, %o offset, %T timestamp, %k key, %v value, "
    r"%h headers, %% percent. Escapes: \t \n \0 \xNN.",
)
@click.option("--csv", "as_csv", is_flag=True, help="Write a table, with a column for each field of the JSON values.")
@click.option(
    "--parquet",
    metavar="FILE",
    type=LocalPath(dir_okay=False, readable=False),
    help="Write that table to a Parquet file, when the command ends.",
)
@click.option("--field", "fields", metavar="NAME", multiple=True, help="A field that gets a column.  [default: all]")
@click.option(
    "--flatten", is_flag=True, help="Give each field of a nested object its own column, such as oven.celsius."
)
@client_options
def consume(
    topics: tuple[str, ...],
    start: Start | None,
    last: int | None,
    until: int | None,
    partition: int | None,
    group: str | None,
    max_records: int | None,
    until_end: bool,
    skip_unreadable: bool,
    isolation: Isolation,
    separator: bytes | None,
    null: bool,
    decode: bool,
    as_json: bool,
    arrival: bool,
    form: str | None,
    as_csv: bool,
    parquet: Path | None,
    fields: tuple[str, ...],
    flatten: bool,
    servers: str,
    timeout: float,
) -> None:
    """Write a topic's records to standard output.

    Each line is the value of a record. On a terminal, control characters are escaped. TOPIC can be a pattern, such as
    'sensors.*', which also matches topics that are created later.

    The command runs until Ctrl-C or SIGTERM, and survives restarts of nodes. With --until-end, --until or --max it ends
    earlier.

    With --group, it commits the offsets of the records that it has written, and --from only applies to partitions
    without a committed offset. If a signal interrupts a write, the group reads those records again. Records that are
    written to a pipe count as read, even if the next program fails before it has read them. With --until-end or
    --until, it leaves unread partitions only to members that still send heartbeats.

    With --csv and --parquet, a row contains the record's key, time (in UTC), partition and offset, and then a column
    for each field of its value. The parts of a ZeroMQ message after the second are in the column _frames of --parquet,
    and among the headers of --json. A window's result that was corrected has only its newest version in --parquet, and
    in --csv with --until-end or --until and without --group. So that every field gets a column, --csv with --until-end,
    --until or --max writes its rows when the command ends, unless --field names the columns.
    """
    for other in ({"key_separator": separator}, {"null": null}):
        check_exclusive(json=as_json, format=form is not None, csv=as_csv, parquet=parquet, **other)
    check_exclusive(parquet=parquet, group=group)  # it would commit records that are not in the file yet
    if arrival and not as_json:
        raise click.UsageError("--arrival needs --json")
    if fields and not (as_csv or parquet):
        raise click.UsageError("--field needs --csv or --parquet")
    if flatten and not (as_csv or parquet):
        raise click.UsageError("--flatten needs --csv or --parquet")
    if (as_csv or parquet) and (until_end or until is not None) and (start, last, group) == (None, None, None):
        raise click.UsageError("the table would be empty, since reading starts at the end; add --from earliest")
    check_exclusive(group=group, partition=partition is not None)
    for name, value in (("group", group), ("from", start), ("until", until)):
        check_exclusive(last=last is not None, **{name: value is not None})
    check_separator(separator, null)
    terminal.check_output()
    topics = tuple(dict.fromkeys(topics))
    lines = _choose_format(separator, null, as_json, form, arrival)
    reads_fields = bool(decode or as_csv or parquet)
    log_to_stderr()
    with open_admin(servers, timeout) as admin:  # this also checks that a server answers and has the topics
        partitions = _find_partitions(admin, topics, start, partition)
        if group is None and (isinstance(start, tuple) or (start == "earliest" and until is not None)):
            _warn_of_expiry(admin, partitions, start, until)
        schemas = _find_schemas(admin, partitions) if reads_fields else {}
        output: AbstractContextManager[FormatRecords]
        has_end = until_end or until is not None
        export = None
        if parquet:
            output = _to_parquet(parquet, fields, _may_be_several(topics), flatten, schemas)
        elif as_csv:
            writer = _csv_writer(fields, _may_be_several(topics), flatten, schemas.get)
            if (has_end or max_records) and not fields:
                from zbroker.formats.csv_export import CsvExport

                export = CsvExport(writer)
            output = _to_csv(writer, export)
        else:
            output = nullcontext(_decoding(lines, schemas.get) if decode else lines)
        if (parquet or as_csv) and not (fields and all(name.startswith("_") for name in fields)):
            output = _warning_of_foreign_values(output, schemas)
        if parquet or (as_csv and has_end and group is None):  # a group commits only what has been written
            output = _newest_versions_only(output, _has_table(admin, {name for name, _ in partitions}))
    if has_end and (cause := _why_empty(start, until, has_position=group is not None, has_topics=bool(partitions))):
        print_error(f"the output is empty, because {cause}", kind="warning")
    with UnreadableRecords(group, skips=skip_unreadable) as unreadable, output as format_records:
        loop = ConsumeLoop(
            format_records,
            max_records,
            check_servers=lambda: _check_servers(servers, timeout),
            idle_timeout=timeout,
            has_end=has_end,
            topics=topics,
            unreadable=unreadable,
            schemas=schemas if reads_fields else None,
            export=export,
        )
        begin: Any = start
        if last is not None:
            starts = {one: part.start_offset or 0 for one, part in partitions.items()}
            records, begin = read_last(servers, starts, last, timeout, isolation, unreadable, waits=has_end)
            loop.write(records)
            if has_end or loop.remaining == 0:
                return
        from zbroker.client.consumer.consumer import BrowsingConsumer

        open_consumer = partial(
            BrowsingConsumer,
            servers,
            *(topics if partition is None else dict.fromkeys(topic for topic, _ in partitions)),
            group=group,
            start=begin,
            partitions=None if partition is None else list(partitions),
            until_end=until_end,
            until=None if until is None else ("time", until),
            isolation=isolation,
        )
        if group is not None and export is not None:
            open_consumer = partial(open_consumer, auto_commit=False, on_revoked=export.drop, on_lost=export.drop)
        read: set[TopicPartition] = set()
        while True:
            with open_consumer() as consumer:
                loop.run(consumer, commit=group is not None)
                if group is None or loop.remaining == 0 or not consumer.ended:
                    return
                read.update(consumer.assignment())
            if read.issuperset(partitions):
                return
            with open_admin(servers, timeout) as admin:
                if not _has_abandoned_partitions(admin, group, {name for name, _ in partitions}, read, until):
                    return
            print_info(f"a member has left the group {group!r} with unread partitions; this command reads them")


def _has_abandoned_partitions(
    admin: Admin, group: str, topics: set[str], read: set[TopicPartition], until: int | None
) -> bool:
    """Returns whether there are unread partitions that no member has. Waits while their member may be dead."""
    from zbroker.client.other_members import REPORT_AFTER_S, are_abandoned, ends_of_others

    began = time.monotonic()
    ends = ends_of_others(admin, topics, read, until)
    if not ends:
        return False
    silence = Trouble(grace=REPORT_AFTER_S)
    while (answer := are_abandoned(admin, group, ends, time.monotonic() - began)) is None:
        if silence.note(time.monotonic(), since=began):
            print_error("a member of the group has unread partitions and is silent; waiting", kind="warning")
        time.sleep(MEMBER_CHECK_S)
    return answer


def _why_empty(start: Start | None, until: int | None, *, has_position: bool, has_topics: bool) -> str:
    """Returns why a command with an end can write nothing, whatever the topics contain. Empty if it can."""
    if not has_topics:
        return "no topic matches; see `zbroker topic list`"
    if has_position or until is None:
        return ""
    if start in (None, "latest"):
        return "reading starts at the end; add --from earliest"
    if isinstance(start, tuple) and start[1] > until:
        return "--from is later than --until; swap them"
    return ""


def _choose_format(
    separator: bytes | None, null: bool, as_json: bool, form: str | None, arrival: bool = False
) -> FormatRecords:
    from zbroker.formats import record_format

    if as_json:
        return record_format.as_json_lines(terminal=on_terminal(), with_arrival=arrival)
    if form is None:
        lines = record_format.as_lines(separator, b"\0" if null else b"\n", terminal=on_terminal())
        return _warning_of_parts(lines, "this output")
    try:
        formatted = record_format.with_format(form, terminal=on_terminal())
    except ValueError as problem:
        raise click.BadParameter(str(problem), param_hint="'--format'") from None
    has_headers = "%h" in form.replace("%%", "")
    return formatted if has_headers else _warning_of_parts(formatted, "this format")


def _warning_of_parts(format_records: FormatRecords, output: str, advice: str = USE_EXPORT) -> FormatRecords:
    """Returns a format that also warns, once, that it leaves out the further parts of messages."""
    omitted = OmittedParts(partial(print_error, kind="warning"), output, advice)

    def checked(records: Iterable[Record]) -> bytes:
        listed = list(records)
        omitted.check(listed)
        return format_records(listed)

    return checked


@contextmanager
def _warning_of_foreign_values(
    output: AbstractContextManager[FormatRecords], schemas: Schemas
) -> Iterator[FormatRecords]:
    """Yields a table's format, which also warns if a topic's first values are in a format that hides their fields."""
    from zbroker.shared.schemas.foreign_values import ADVICE, format_of

    samples = LogLimiter()

    def checked(records: Iterable[Record]) -> bytes:
        listed = list(records)
        topics = {record.topic for record in listed if record.value}
        for topic in filter(samples.admits, sorted(topics)):
            if found := format_of((one.value for one in listed if one.topic == topic), schemas.get(topic)):
                print_error(f"topic {topic}: {ADVICE[found]}", kind="warning")
        return format_records(listed)

    with output as format_records:
        yield checked


def _decoding(format_records: FormatRecords, schema_of: SchemaOf) -> FormatRecords:
    """Returns a format that gets values as JSON. It warns of each topic's first value that is no Protobuf message."""
    from msgspec.structs import replace

    from zbroker.formats.values import readable, why_no_message

    warnings = LogLimiter()

    def decoded(record: Record) -> Record:
        if record.value is None:
            return record
        schema = schema_of(record.topic)
        value = readable(record.value, schema)
        may_warn = value is record.value and not warnings.is_repeat(record.topic)
        if may_warn and (cause := why_no_message(value, schema)) and warnings.admits(record.topic):
            place = f"topic {record.topic}, partition {record.partition}, offset {record.offset}"
            print_error(f"{place}: {cause}; such values are written as they are stored", kind="warning")
        return replace(record, value=value)

    return lambda records: format_records(list(map(decoded, records)))


def _find_schemas(admin: Admin, partitions: Iterable[TopicPartition]) -> Schemas:
    """Returns the schemas with which the command starts."""
    from zbroker.client.admin.partition_history import find_topic

    return {name: find_topic(admin, name).schema for name in dict.fromkeys(name for name, _ in partitions)}


def _may_be_several(topics: Sequence[str]) -> bool:
    from zbroker.client.topic_patterns import is_pattern

    return len(topics) > 1 or is_pattern(topics[0])


def _csv_writer(fields: Sequence[str], with_topic: bool, flatten: bool, schema_of: SchemaOf) -> CsvWriter:
    from zbroker.formats.csv_output import CsvWriter

    warn = partial(print_error, kind="warning")
    if not fields and terminal.output_file_size():
        warn("the file is not empty, and gets another header, perhaps with other columns; fix the columns with --field")
    return CsvWriter(
        fields,
        warn,
        with_topic=with_topic,
        mark=terminal.is_output_a_new_file(),
        terminal=on_terminal(),
        flatten=flatten,
        schema_of=schema_of,
    )


@contextmanager
def _to_csv(writer: CsvWriter, export: CsvExport | None) -> Iterator[FormatRecords]:
    from zbroker.formats.csv_export import TooManyFields

    if export is None:
        yield _warning_of_parts(writer, "CSV")
    else:
        with closing(export):
            try:
                yield _warning_of_parts(export, "CSV")
            except TooManyFields as problem:
                raise click.ClickException(str(problem)) from None
            except _EARLY_ENDS:
                _write_export(export)
                raise
            _write_export(export)
    terminal.write(writer.header(), [])  # if there was no record


def _write_export(export: CsvExport) -> dict[TopicPartition, int]:
    """Writes the rows that an export has kept. Returns the offsets behind their records."""
    ends = dict(export.ends)
    with closing(export.release()) as parts:
        for part in parts:
            terminal.write(part, [])
    return ends


@contextmanager
def _to_parquet(
    path: Path, fields: Sequence[str], with_topic: bool, flatten: bool, schemas: Schemas
) -> Iterator[FormatRecords]:
    try:
        from zbroker.formats.parquet_output import ParquetWriter, TooManyColumns
    except ImportError:
        raise click.ClickException(missing_extra("--parquet", "arrow")) from None
    check_output_file("--parquet", path)
    with closing(
        ParquetWriter(path.resolve(), fields, with_topic=with_topic, flatten=flatten, schema_of=schemas.get)
    ) as writer:
        for schema in schemas.values():
            writer.declare(schema)

        def finish() -> None:
            writer.finish()
            for name in writer.empty_fields:
                print_error(f"no record has a value in the field {name!r}", kind="warning")

        try:
            yield writer if writer.takes_parts else _warning_of_parts(writer, "this file", f"add --field {FRAMES}")
        except TooManyColumns as problem:
            raise click.ClickException(str(problem)) from None
        except KeyboardInterrupt:  # the usual end without --until-end
            finish()
            raise
        finish()


def _has_table(admin: Admin, topics: set[str]) -> bool:
    """Returns whether any topic ends with records of a table."""
    from zbroker.client.admin.last_records import last_records
    from zbroker.formats.row_versions import has_table_rows, may_change_table

    return has_table_rows(record for topic in sorted(topics) for record in last_records(admin, topic, may_change_table))


@contextmanager
def _newest_versions_only(table: AbstractContextManager[FormatRecords], has_table: bool) -> Iterator[FormatRecords]:
    """Yields a table's format that leaves out the replaced versions of rows."""
    from zbroker.formats.row_versions import HeldRecords

    with table as format_records, closing(HeldRecords(has_table=has_table)) as held:

        def finish() -> None:
            for records in held.release():
                terminal.write(format_records(records), [])

        try:
            yield lambda records: format_records(held.add(list(records)))
        except KeyboardInterrupt:
            finish()
            raise
        finish()


def _find_partitions(
    admin: Admin, topics: tuple[str, ...], start: Start | None, partition: int | None
) -> dict[TopicPartition, PartitionDescription]:
    """The partitions to read. A pattern may match no topic yet.

    Raises:
        UnknownTopic, UnknownPartition: a topic or the partition does not exist.
        OffsetOutOfRange: a partition does not have the offset at which to start.
    """
    from zbroker.client.topic_patterns import is_pattern, matches

    patterns = [topic for topic in topics if is_pattern(topic)]
    names = [topic for topic in topics if not is_pattern(topic)]
    if patterns:
        names += [topic.name for topic in admin.topics() if matches(patterns, topic.name)]
    found = {}
    for name in dict.fromkeys(names):
        for part in choose_partitions(admin.describe_topic(name), partition):
            found[name, part.partition] = part
            if isinstance(start, int):
                check_offset(name, part, start, "start with --from earliest or --from latest")
    return found


def _warn_of_expiry(
    admin: Admin, partitions: Mapping[TopicPartition, PartitionDescription], start: Start, until: int | None
) -> None:
    """Warns of each partition in which records of the period have expired."""
    from zbroker.client.admin.admin import run_operation
    from zbroker.client.admin.partition_history import find_topic
    from zbroker.client.expiry import find_expiry_note
    from zbroker.client.periods import Period

    period = Period.between(start, ("time", until))
    topic_of = cache(partial(find_topic, admin))
    shortened = [place for place, part in partitions.items() if part.start_offset]
    unknown = [place for place, part in partitions.items() if part.start_offset is None]
    try:
        for name, number in shortened + unknown:
            if note := run_operation(admin, partial(find_expiry_note, topic_of(name), number, period)):
                print_error(note, kind="warning")
    except ZBrokerError as error:  # the consumer outlasts an outage
        print_error(f"it is not known whether the start of the period has expired: {error}", kind="warning")


def _check_servers(servers: str, timeout: float) -> None:
    """Raises if no server answers."""
    with open_admin(servers, timeout) as admin:
        admin.topics()


# The loop -----------------------------------------------------------------------------------------


class ConsumeLoop:
    """Writes records until there are enough, or no more, or nobody reads them.

    Args:
        max_records: how many records to write at most. None for no limit.
        check_servers: raises if no server answers.
        idle_timeout: seconds without a record after which a loop that has an end calls `check_servers`.
        has_end: whether the consumer ends by itself. Otherwise it waits for servers as long as they are away.
        topics: what a message on a terminal says that the loop waits for.
        schemas: those that the format reads, by topic. The loop keeps them as new as its consumer's.
        export: what keeps the format's rows back. The loop writes them before it commits.
    """

    def __init__(
        self,
        format_records: FormatRecords,
        max_records: int | None,
        *,
        check_servers: Callable[[], None],
        idle_timeout: float,
        has_end: bool,
        topics: Sequence[str],
        unreadable: UnreadableRecords | None = None,
        schemas: Schemas | None = None,
        export: CsvExport | None = None,
    ) -> None:
        self._export = export
        self._schemas = schemas
        self._unreadable = unreadable or UnreadableRecords()
        self.remaining = max_records
        self._format = format_records
        self._check_servers = check_servers
        self._idle_timeout = idle_timeout
        self._has_end = has_end
        self._waiting = f"waiting for new records of {', '.join(topics)}; press Ctrl-C to stop"
        """Said once, when no record comes. Empty if that is not to be said any more."""
        if has_end or not (on_terminal() and sys.stderr.isatty()):
            self._waiting = ""
        self._last_write: tuple[Sequence[Record], int, list[int]] = ((), 0, [])
        """The last records, their size in bytes, and the sizes of the parts that are written."""

    def write(self, records: Sequence[Record]) -> None:
        """Writes records, but not more than remain."""
        if self.remaining is not None:
            records = records[: self.remaining]
            self.remaining -= len(records)
        data = self._format(records)
        sizes: list[int] = []
        self._last_write = (records, len(data), sizes)
        terminal.write(data, sizes)

    def run(self, consumer: Consumer, *, commit: bool) -> None:
        """Writes what a consumer gets.

        Args:
            commit: whether to commit the offsets of all records that are written.
        """
        try:
            if commit and self._export is not None:
                self._run_export(consumer, self._export)
            else:
                self._run(consumer)
        except KeyboardInterrupt:
            # The signal may have come within a poll, and nobody has seen the records of that poll.
            records, size, sizes = self._last_write
            if commit and records and sum(sizes) == size and self._export is None:
                _commit_at_exit(consumer, {(one.topic, one.partition): one.offset + 1 for one in records})
            if self._has_end:
                print_error("the command was stopped before the end, so its output may lack records", kind="warning")
            raise
        if commit:
            consumer.commit()  # closing the consumer would not commit the last records

    def _run_export(self, consumer: Consumer, export: CsvExport) -> None:
        try:
            self._run(consumer)
        except _EARLY_ENDS:
            if ends := _write_export(export):
                _commit_at_exit(consumer, ends)
            raise
        _write_export(export)

    def _run(self, consumer: Consumer) -> None:
        quiet_since = time.monotonic()
        while self.remaining is None or self.remaining > 0:
            records = self._poll(consumer)
            if records:
                self._update_schemas(consumer, records)
                self.write(records)
                quiet_since = time.monotonic()
                continue
            # The consumer commits these records itself now. Their offsets could undo its commit past a gap.
            self._last_write = ((), 0, [])
            if consumer.ended or terminal.is_reader_gone():
                return
            if self._waiting:
                print_info(self._waiting)
                self._waiting = ""
            if self._has_end and time.monotonic() - quiet_since >= self._idle_timeout:
                self._check_servers()
                quiet_since = time.monotonic()

    def _update_schemas(self, consumer: Consumer, records: Sequence[Record]) -> None:
        from zbroker.client.consumer.consumer import schema_lookup

        if self._schemas is not None:
            schema_of = schema_lookup(consumer)
            self._schemas.update((topic, schema_of(topic)) for topic in {record.topic for record in records})

    def _poll(self, consumer: Consumer) -> list[Record]:
        limit = POLL_MAX_RECORDS if self.remaining is None else min(self.remaining, POLL_MAX_RECORDS)
        try:
            return self._unreadable.poll(consumer, POLL_TIMEOUT_S, limit)
        except MemberFenced as error:
            if error.details.get("reason") == "replaced":
                raise
            # The process was stopped with Ctrl-Z, the machine slept, or the next program in the pipe was slow.
            print_error(
                "the group has removed this member, which was silent for too long; it joins again, and the group may "
                "read some records twice",
                kind="warning",
            )
            return []
        except TopicChanged as error:
            topic = error.details["topic"]
            cause = "restored from a backup" if error.details.get("restored") else "deleted and created again"
            changed = f"topic {topic} was {cause}"
            if self._has_end:  # the end that was asked for is gone with the old topic
                raise click.ClickException(f"{changed} while it was read; run the command again") from error
            partition = error.details["partition"]
            print_error(f"{changed}; reading its partition {partition} from the start", kind="warning")
            return []


def _commit_at_exit(consumer: Consumer, offsets: dict[TopicPartition, int]) -> None:
    try:
        consumer.commit(offsets, timeout=COMMIT_TIMEOUT_S)
    except ZBrokerError as error:
        print_error(
            f"the group will read the last records again, since their offsets were not committed: {error}",
            kind="warning",
        )


# The last records ---------------------------------------------------------------------------------


def read_last(
    servers: str,
    starts: Mapping[TopicPartition, int],
    count: int,
    timeout: float,
    isolation: Isolation,
    unreadable: UnreadableRecords,
    *,
    waits: bool,
) -> tuple[list[Record], dict[TopicPartition, int]]:
    """The last `count` records of all partitions together, and the offset behind the last one in each partition.

    Compaction and transactions leave offsets without a record. Then it reads further back.

    Args:
        starts: the partitions with their log start offsets.
        waits: whether to wait for the transactions that are open, rather than end before them.

    Raises:
        RequestTimedOut: no record came for `timeout` seconds.
    """
    from zbroker.client.consumer.consumer import Consumer

    last: dict[TopicPartition, deque[Record]] = {}
    ends: dict[TopicPartition, int] = {}
    distance, partitions = count, list(starts)
    while partitions:
        last.update((one, deque(maxlen=count)) for one in partitions)
        topics = dict.fromkeys(topic for topic, _ in partitions)
        with Consumer(
            servers, *topics, start=("last", distance), partitions=partitions, until_end=True, isolation=isolation
        ) as consumer:
            for record in _read_to_end(consumer, len(partitions), servers, timeout, unreadable, waits=waits):
                last[record.topic, record.partition].append(record)
            ends.update(consumer.position())
        partitions = [one for one in partitions if len(last[one]) < count and ends[one] - distance > starts[one]]
        distance *= DISTANCE_FACTOR
    return merge_last(last.values(), count), ends


def _read_to_end(
    consumer: Consumer, partitions: int, servers: str, timeout: float, unreadable: UnreadableRecords, *, waits: bool
) -> Iterator[Record]:
    silent, poll_timeout = 0, min(timeout, LAST_POLL_TIMEOUT_S)
    positions: dict[TopicPartition, int] = {}
    while not consumer.ended:
        records = unreadable.poll(consumer, poll_timeout, POLL_MAX_RECORDS)
        yield from records
        lags = consumer.lag()
        is_held_back = len(lags) == partitions and not any(lags.values())
        if is_held_back and not waits:
            return
        before, positions = positions, consumer.position()  # erased records move them too
        # Not by the clock: the process may only have been stopped.
        silent = 0 if records or positions != before else silent + 1
        if silent * poll_timeout >= 2 * timeout and not consumer.ended:
            if not is_held_back:
                raise RequestTimedOut(f"no record came within {2 * timeout:g} s")
            _check_servers(servers, timeout)
            silent = 0


def merge_last(partitions: Iterable[Iterable[Record]], count: int) -> list[Record]:
    """The last `count` records in the order of their timestamps. The order within a partition stays the same."""
    from zbroker.client.last_records import rank_last

    return [record for _, record in rank_last(partitions, count)]
