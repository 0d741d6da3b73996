"""What a command says and asks, the standard streams, and the signals that end a command.

Standard streams may be closed, on a full disk, or a pipe that nobody reads. If standard output cannot be written, the
command ends, and its error names the stream. If standard error cannot be written, the command goes on without it.

Ctrl-C, SIGTERM and SIGHUP all end a command in the same way: what it wrote is committed, what it read is sent, and a
group member leaves its group. The exit status is 128 plus the signal's number, as in shells. Nodes have their own
signal handlers (`zbroker.node`).
"""

from __future__ import annotations

import contextlib
import io
import os
import signal
import stat
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import click

from zbroker.base.service_reports import NAME_VARIABLE
from zbroker.base.signals import handling_signals, not_handled
from zbroker.base.system.readiness import wait_until_ready
from zbroker.base.system.signals import STOP_SIGNALS, signal_main_thread
from zbroker.base.system.terminal import is_broken_pipe, is_pipe_unread, is_terminal, needs_own_writer, output_encoding
from zbroker.base.text import NULL_DEVICE, escape_text
from zbroker.cli.errors import error_sentence
from zbroker.cli.formatting import Row, align_table, rich_table
from zbroker.errors import ZBrokerError
from zbroker.formats.escapes import escape_json

if TYPE_CHECKING:
    from zbroker.client.records import GroupSummary, QueueDescription, TopicDescription, TransactionDescription
    from zbroker.data.views.states import ViewSummary
    from zbroker.streams.admin import AppSummary

T = TypeVar("T")
Named = TypeVar(
    "Named",
    "TopicDescription",
    "GroupSummary",
    "QueueDescription",
    "AppSummary",
    "TransactionDescription",
    "ViewSummary",
)

ShowProgress = Callable[[str, int, int | None], None]
"""Updates a progress bar: its text, how much is done, and of how much, if that is known."""

STDOUT = "standard output"
AFRESH_BY_HAND = "Never add --afresh to this service: stop the service, and do that run once by hand"

REPEAT_DELAY_S = 0.1
"""Seconds after which a signal that Python has swallowed is sent again."""


# Output -------------------------------------------------------------------------------------------


def print_error(message: str, kind: str = "error") -> None:
    """Writes an error or a warning as one line to standard error."""
    if "--afresh" in message and os.environ.get(NAME_VARIABLE):  # its owner would add the option to the service
        message = f"{message.rstrip('.')}. {AFRESH_BY_HAND}"
    print_stderr(f"zbroker: {kind}: {escape_text(message)}")


def print_info(message: str) -> None:
    """Writes to standard error, as one line, what the command did."""
    print_stderr(f"zbroker: {escape_text(message)}")


def print_line(line: str, **style: Any) -> None:
    """Writes one line to standard output; on a terminal in a `style` of `click.style`."""
    click.echo(click.style(escape_text(line), **style) if style else escape_text(line))


def print_stderr(text: str) -> None:
    """Writes one or more lines to standard error, if that can be written."""
    with contextlib.suppress(OSError, ValueError):
        sys.stderr.write("".join(f"{escape_text(line)}\n" for line in text.split("\n")))
        sys.stderr.flush()


def log_to_stderr() -> None:
    """Writes the client's warnings in the same form as the command's own."""
    import logging

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            print_error(record.getMessage(), kind=record.levelname.lower())

    logging.getLogger("zbroker").handlers[:] = [Handler(logging.WARNING)]


def stop_client_log() -> None:
    """Drops what the client logs from now on."""
    import logging

    logging.getLogger("zbroker").handlers[:] = [logging.NullHandler()]


def on_terminal() -> bool:
    """Whether standard output is a terminal."""
    return is_terminal(sys.stdout)


def is_output_a_new_file() -> bool:
    """Returns whether standard output is an empty file."""
    return output_file_size() == 0


def output_file_size() -> int | None:
    """Returns the size of standard output, or None if it is no regular file."""
    try:
        status = os.fstat(sys.stdout.fileno())
    except (OSError, ValueError):
        return None
    return status.st_size if stat.S_ISREG(status.st_mode) else None


def print_json(value: Any) -> None:
    """Writes a value as JSON to standard output: indented on a terminal, on one line in a pipe."""
    import msgspec

    text = escape_json(msgspec.json.encode(value))
    if on_terminal():
        text = msgspec.json.format(text, indent=2)
    click.echo(text)  # as bytes, since JSON is UTF-8 in any locale


def print_json_line(value: Any) -> None:
    """Writes a value as JSON on one line of standard output, also on a terminal."""
    import msgspec

    click.echo(escape_json(msgspec.json.encode(value)))


def print_list(
    found: Sequence[Named],
    as_json: bool,
    columns: Row,
    row: Callable[[Named], Row],
    *,
    numbers: Sequence[str],
    empty: str,
) -> None:
    """Writes topics, groups, queues or apps: a table on a terminal, and only the names, one per line, in a pipe.

    Args:
        empty: what to say on a terminal if there are none.
    """
    if as_json:
        print_json(found)
    elif not on_terminal():
        for one in found:
            print_line(one.name)
    elif not found:
        print_info(empty)
    else:
        print_table(columns, [row(one) for one in found], numbers=numbers)


def print_table(columns: Row, rows: Sequence[Row], *, numbers: Sequence[str] = ()) -> None:
    """Writes a table to standard output. The columns in `numbers` are aligned to the right."""
    if on_terminal():
        from rich.console import Console

        # Wide enough for every table: names and paths are never cut or wrapped.
        Console(width=100_000, height=1).print(rich_table(columns, rows, numbers), soft_wrap=True)
        return
    for line in align_table(columns, rows, numbers):
        click.echo(line)


@contextlib.contextmanager
def progress_bar(*, hidden: bool = False) -> Iterator[ShowProgress]:
    """Shows a bar on standard error while the block runs, if that is a terminal."""
    if hidden or not sys.stderr.isatty():
        yield lambda _text, _done, _total: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (BarColumn(), TextColumn("{task.description}", markup=False), TimeRemainingColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task("", total=None)

        def show(text: str, done: int, total: int | None) -> None:
            if done < bar.tasks[0].completed:  # a second pass; Rich shows no remaining time once a bar was full
                bar.reset(task)
            bar.update(task, description=escape_text(text), completed=done, total=total)

        yield show


def watch(look: Callable[[], T], pause: float) -> Iterator[T | None]:
    """Yields what `look` finds, every `pause` seconds. If no server answers, it says so and yields None."""
    while True:
        time.sleep(pause)
        try:
            found = look()
        except ZBrokerError as error:
            print_error(error_sentence(error), kind="warning")
            yield None
        else:
            yield found


# Standard streams ---------------------------------------------------------------------------------


class ReaderGone(Exception):
    """Standard output is a pipe that nobody reads any more."""


def open_missing_streams() -> None:
    """Opens the standard streams that the shell has closed. Call it before any other file or socket is opened.

    Otherwise a socket could get the descriptor of a closed stream, and would be sent what was meant for the stream.
    """
    closed = []
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            closed.append(number)
            # The system gives the lowest free descriptor, which is this number.
            os.open(os.devnull, os.O_RDONLY if number == 0 else os.O_WRONLY)
    if sys.stderr is None:
        sys.stderr = open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115
    elif sys.stderr is sys.__stderr__ and isinstance(sys.stderr, io.TextIOWrapper):
        sys.stderr.reconfigure(encoding=output_encoding(sys.stderr), errors=sys.stderr.errors)
    # A test, or a program that calls this one, may have replaced standard output: then it stays.
    if sys.stdout is None or sys.stdout is sys.__stdout__:
        _replace_stdout(closed=1 in closed)


def check_output() -> None:
    """Raises if standard output is closed. For commands that only write records, and would be of no use."""
    raw = getattr(getattr(sys.stdout, "buffer", None), "raw", None)
    if isinstance(raw, _ClosedOutput):
        raise _closed_error()


def is_reader_gone(*, wait: bool = False) -> bool:
    """Whether standard output is a pipe that nobody reads any more; `wait` for that, where it can be told."""
    try:
        return is_pipe_unread(sys.stdout.fileno(), wait=wait)
    except (OSError, ValueError):
        return False


def write(data: bytes, sizes: list[int]) -> None:
    """Writes all of `data` to standard output.

    Args:
        sizes: gets the size of each part as it is written. Its sum is exact even if a signal interrupts the call.
    """
    out = sys.stdout.buffer
    out.flush()
    raw = getattr(out, "raw", None)
    if not isinstance(raw, _Output):
        out.write(data)
        out.flush()
        sizes.append(len(data))
        return
    rest = memoryview(data)
    while rest:
        raw.put(rest, sizes)
        rest = memoryview(data)[sum(sizes) :]


def discard_output() -> None:
    """Drops what is still buffered for standard output, so that the interpreter does not write it when it ends."""
    _Output.discarded = True


def silence_broken_stderr() -> None:
    """Sends standard error to /dev/null if it cannot be written. To be called when the process ends.

    The interpreter then writes what is still buffered. If that failed, the exit status would be 120.
    """
    try:
        sys.stderr.flush()
    except (OSError, ValueError):
        with contextlib.suppress(OSError, ValueError):
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stderr.fileno())


def _replace_stdout(*, closed: bool) -> None:
    """Makes errors of standard output name the stream."""
    given = sys.stdout
    if given is not None and needs_own_writer(given):
        given.reconfigure(errors="backslashreplace")  # type: ignore[union-attr]
        return
    kind = _ClosedOutput if closed or given is None else _Output
    sys.stdout = io.TextIOWrapper(
        io.BufferedWriter(kind(1, "w", closefd=False)),
        encoding=output_encoding(given),
        errors="backslashreplace",
        newline="\n",  # as records end, on every system
        line_buffering=getattr(given, "line_buffering", False),
        write_through=getattr(given, "write_through", False),
    )


class _Output(io.FileIO):
    """Standard output, whose errors name it."""

    discarded = False

    def write(self, data: Any, /) -> int:
        sizes: list[int] = []
        self.put(data, sizes)
        return sizes[0]

    def put(self, data: Any, sizes: list[int]) -> None:
        """Writes as much as can be written now, at least one byte, and appends its size to `sizes`."""
        if self.discarded:
            sizes.append(len(data))
            return
        try:
            while True:
                try:
                    # A signal handler may raise after any call, so one call both writes and notes the size.
                    sizes.extend(map(os.write, (self.fileno(),), (data,)))
                    return
                except BlockingIOError:  # another program has made the shared terminal or pipe non-blocking
                    wait_until_ready([], [self])
        except OSError as error:
            if is_broken_pipe(error):
                raise ReaderGone from None
            error.filename = STDOUT
            raise


class _ClosedOutput(_Output):
    """Standard output that the shell has closed."""

    def put(self, data: Any, sizes: list[int]) -> None:
        if not self.discarded:
            raise _closed_error()
        sizes.append(len(data))


def _closed_error() -> click.ClickException:
    return click.ClickException(f"{STDOUT} is closed; redirect it to a file, or to {NULL_DEVICE} if you do not need it")


# Signals ------------------------------------------------------------------------------------------


class Interrupted(Exception):
    """Ctrl-C or another signal ended a command that has something to say about it."""


class Terminated(KeyboardInterrupt):
    """A signal other than Ctrl-C asks the process to end. Code that handles Ctrl-C handles it as well."""

    def __init__(self, number: int) -> None:
        super().__init__(signal.Signals(number).name)
        self.number = number


@contextlib.contextmanager
def signals_as_interrupts() -> Iterator[None]:
    """Makes SIGTERM and SIGHUP end the block as Ctrl-C does. A signal that is ignored, as under `nohup`, stays so."""
    if threading.current_thread() is not threading.main_thread():
        yield  # the hook for swallowed signals is not for this thread either
        return
    stopped = False

    def stop(number: int) -> None:
        nonlocal stopped
        if stopped:
            return  # when a terminal closes, both the system and the shell send SIGHUP
        stopped = True
        raise Terminated(number)

    def on_swallowed(what: sys.UnraisableHookArgs) -> None:
        """Sends a signal again that arrived where Python lets no exception out, such as in a destructor."""
        nonlocal stopped
        if not isinstance(what.exc_value, KeyboardInterrupt):
            before(what)
            return
        stopped = False
        number = getattr(what.exc_value, "number", signal.SIGINT)
        over = threading.Event()  # until this function has returned, Python would swallow the signal again

        def repeat() -> None:
            over.wait()
            time.sleep(REPEAT_DELAY_S)
            signal_main_thread(number)

        threading.Thread(target=repeat, daemon=True).start()
        over.set()

    before, sys.unraisablehook = sys.unraisablehook, on_swallowed
    try:
        with handling_signals(not_handled(number for number in STOP_SIGNALS if number != signal.SIGINT), stop):
            yield
    finally:
        sys.unraisablehook = before


def signal_status(error: BaseException | None) -> int | None:
    """The exit status if a signal caused the error, directly or further down; otherwise None."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        if isinstance(error, KeyboardInterrupt):
            return 128 + (error.number if isinstance(error, Terminated) else signal.SIGINT)
        seen.add(id(error))
        error = error.__cause__ or error.__context__
    return None


# Questions ----------------------------------------------------------------------------------------


def confirm(question: Callable[[], str], *, yes: bool = False, unnamed_loss: str = "") -> None:
    """Asks before something that cannot be undone. A script is not asked: the command then does what it says.

    Args:
        question: makes the question. It is only called if the question is asked.
        yes: the answer was already given as an option.
        unnamed_loss: what the command destroys although its words do not show that. A script then needs `--yes`.

    Raises:
        click.ClickException: the answer was no, or is missing.
    """
    if unnamed_loss and not yes and not can_ask():
        raise click.ClickException(f"nothing was changed; to {unnamed_loss}, add --yes")
    if yes or not can_ask():
        return
    try:
        confirmed = click.confirm(f"zbroker: {escape_text(question())}", err=True)
    except click.Abort as abort:
        if signal_status(abort) is not None:
            raise
        print_stderr("")  # standard input has ended: this ends the question's line
        confirmed = False
    if not confirmed:
        raise click.ClickException("nothing was changed")


def can_ask() -> bool:
    """Whether a person can answer: standard input and standard error are terminals."""
    return sys.stdin is not None and is_terminal(sys.stdin) and is_terminal(sys.stderr)
