"""Sends the rows of a CSV or JSON Lines input for `zbroker produce`, and checks them first where that is possible.

A bad row in the middle would leave half of the input in the topic. So a file is read at least twice: all rows are
checked before the first is sent. A pipe can be read only once, and may never end. If it ends within `PIPE_WAIT_S` and
`PIPE_CHECKED` bytes, it is kept in memory and checked like a file. Otherwise its rows are sent as they arrive.

With `--once`, the text passes through the `OnceSender`, which compares it with what earlier runs have loaded.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, BinaryIO

from zbroker.base.system.terminal import wait_for_input
from zbroker.cli.loading.standard_input import InputStopped, is_file
from zbroker.formats.csv_input import CsvReader
from zbroker.formats.file_text import read_text
from zbroker.formats.growing import TEXT_ENDS, loaded_encoding
from zbroker.formats.json_input import JsonLinesReader
from zbroker.formats.record_format import InputRecord
from zbroker.formats.row_times import TimeReader
from zbroker.formats.rows import BadInput, ReadOptions, Rows
from zbroker.formats.values import encode
from zbroker.protocol.messages import TopicSchema

if TYPE_CHECKING:
    from zbroker.cli.loading.file_once import OnceSender
    from zbroker.cli.loading.record_sender import RecordSender

READ_SIZE = 1 << 18
PIPE_CHECKED = 4 << 20
"""The most bytes of a pipe that is checked like a file."""
PIPE_WAIT_S = 1.0
"""How long a pipe's first bytes wait for its end, before the pipe is streamed."""

Advance = Callable[[int, int], None]
"""Shows progress: so many more bytes, and so many more records."""


def load(
    source: BinaryIO,
    sender: RecordSender,
    options: ReadOptions,
    advance: Advance,
    checked: Callable[[int], None],
    *,
    is_csv: bool,
    once: OnceSender | None = None,
) -> None:
    """Sends the whole input.

    Args:
        checked: is called with how many bytes are checked.
        once: the sender again, if it leaves out the loaded rows.

    Raises:
        BadInput: the input cannot be read on, or has a bad row that is not to be skipped.
    """
    if once:
        loaded = once.loaded
        options = replace(
            options, may_grow=not once.is_finished, column_types=loaded.column_types, loaded_lines=loaded.last_line
        )
    reader = (
        CsvReader(options, sender.limit, sender.note) if is_csv else JsonLinesReader(options, sender.limit, sender.note)
    )
    if once and isinstance(reader, CsvReader):
        once.column_types = reader.column_types
    file = _File(source) if is_file(source) else None
    first, is_checked = (b"", True) if file else _start_of_pipe(source)
    encoding = options.encoding
    if once and not encoding:
        encoding = loaded_encoding(file.read() if file else filter(None, [first]), once.loaded.size, once.loaded.crc)
    decode = partial(read_text, encoding=encoding, note=sender.note, loaded_lines=options.loaded_lines)

    def texts(chunks: Iterable[bytes], *, commits: bool) -> Iterable[str]:
        if once is None:
            return decode(chunks)
        return once.follow(chunks, decode, "\n", ends=TEXT_ENDS, encoding=encoding, commits=commits)

    def check(read_all: Callable[[], Iterable[bytes]]) -> None:
        def one_pass() -> None:
            _check(reader, texts(read_all(), commits=False), sender, options.loaded_lines)

        check_with_times(one_pass, reader.times, sender)
        if once and once.erased:
            once.check_correction(reader.read(texts(read_all(), commits=False), is_checked=True))
            reader.times.restart()

    chunks: Iterable[bytes]
    if file:
        check(partial(file.read, checked))
        chunks = file.read()
    else:
        if is_checked:
            check(lambda: filter(None, [first]))
        chunks = chain(filter(None, [first]), () if is_checked else _chunks(source))
    is_empty = True
    for rows in reader.read(texts(_counted(chunks, advance), commits=True), is_checked=is_checked):
        send_rows(rows, sender, options.schema)
        sender.count_done()
        advance(0, len(rows.values))
        is_empty = is_empty and not (rows.values or rows.problems)
    if once and reader.unfinished_line:
        once.note_unfinished(f"the row in line {reader.unfinished_line} has no end")
    if is_empty:
        sender.note("the input has no rows")


def check_with_times(one_pass: Callable[[], None], times: TimeReader, sender: RecordSender) -> None:
    """Checks an input, and checks it again if later rows have decided how earlier dates are read."""
    times.restart(postpones=True)
    one_pass()
    times.restart()
    if times.needs_second_check and not sender.skips:
        one_pass()
        times.restart()


def refuse_problems(problems: dict[int, str], sender: RecordSender, loaded_lines: int) -> None:
    """Raises `BadInput` for the first bad row that is neither loaded nor to be skipped."""
    new = [(line, problem) for line, problem in problems.items() if line > loaded_lines]
    if new and not sender.skips:
        raise BadInput(*min(new))


def _check(reader: CsvReader | JsonLinesReader, texts: Iterable[str], sender: RecordSender, loaded_lines: int) -> None:
    """Reads the whole input. Raises at a bad row that is neither loaded nor to be skipped."""
    for problems in reader.check(texts):
        refuse_problems(problems, sender, loaded_lines)
    if isinstance(reader, CsvReader) and not sender.skips:
        reader.refuse_misfits(loaded_lines)


def send_rows(rows: Rows, sender: RecordSender, schema: TopicSchema | None) -> None:
    """Sends the good rows and rejects the bad ones, in the order of their lines."""
    for part in chain.from_iterable(_encoded(run, schema) for run in rows.split()):
        if rows.headers:
            for at, line in enumerate(part.lines):
                key = part.keys[at] if part.keys else None
                timestamp = part.times[at] if part.times else None
                sender.send(line, InputRecord(key, part.values[at], rows.headers.get(line, ()), timestamp))
        elif part.values:
            sender.send_many(part.lines, part.values, part.keys, part.times)
        for line, problem in part.problems.items():
            sender.reject(line, problem)


def _encoded(rows: Rows, schema: TopicSchema | None) -> Iterator[Rows]:
    """Yields a part from `Rows.split` in the topic's encoding, and separately each row that has no such encoding."""
    if schema is None or schema.encoding == "json" or rows.problems:
        yield rows
        return
    values = list(rows.values)
    problems = {}
    for at, text in enumerate(rows.values):
        try:
            values[at] = encode(text, schema)
        except ValueError as error:
            problems[at] = str(error)
    yield from Rows(range(len(values)), values, rows.keys, rows.times, problems).by_line(rows.lines)


class _File:
    """A file that is read several times. Each pass ends where the first did, since an instrument may still write."""

    def __init__(self, source: BinaryIO) -> None:
        self._source = source
        self._start = source.tell()
        self._size: int | None = None

    def read(self, progress: Callable[[int], None] | None = None) -> Iterator[bytes]:
        """Yields the chunks of one pass."""
        self._source.seek(self._start)
        yield from _chunks(self._source, progress, self._size)
        self._size = self._source.tell() - self._start


def _chunks(
    source: BinaryIO, progress: Callable[[int], None] | None = None, size: int | None = None
) -> Iterator[bytes]:
    read: Callable[[int], bytes] = getattr(source, "read1", source.read)
    done = 0
    while chunk := read(READ_SIZE if size is None else min(READ_SIZE, size - done)):
        done += len(chunk)
        if progress:
            progress(done)
        yield chunk


def _counted(chunks: Iterable[bytes], advance: Advance) -> Iterator[bytes]:
    for chunk in chunks:
        advance(len(chunk), 0)
        yield chunk


def _start_of_pipe(source: BinaryIO) -> tuple[bytes, bool]:
    """Returns what a pipe gives within `PIPE_WAIT_S` of its first bytes, and whether that is the whole input."""
    found = bytearray()
    deadline = 0.0
    with suppress(InputStopped):  # the next read raises it again, after these bytes are sent
        for chunk in _chunks(source):
            found += chunk
            deadline = deadline or time.monotonic() + PIPE_WAIT_S
            time_left = max(0.0, deadline - time.monotonic())
            if len(found) >= PIPE_CHECKED or not wait_for_input(source.fileno(), time_left):
                break
        else:
            return bytes(found), True
    return bytes(found), False
