"""Implements `zbroker table`, which reads and writes a compacted topic as keys with values.

A key's *revision* is the offset of its newest record, and `--expected` makes a write conditional on it.

`table lock` runs a command while it holds a lock that is stored under a key. The lock expires unless it is renewed, and
another holder may then take it. So the command is killed when the lock is lost. The `Keeper` that starts the command is
always told the remaining time, and kills the command even if this process has been suspended.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import threading
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any

import click

from zbroker.base.signals import handling_signals, not_ignored
from zbroker.base.system.signals import HANG_UP, STOP_SIGNALS
from zbroker.cli import terminal
from zbroker.cli.errors import CommandGroup
from zbroker.cli.help import epilog
from zbroker.cli.parsing import SECONDS, TopicName, WholeNumber, check_exclusive, client_options, json_option
from zbroker.cli.programs import cannot_start, check_program

if TYPE_CHECKING:
    from zbroker.client.records import Record
    from zbroker.client.table.lock import TableLock
    from zbroker.client.table.table import KeyValueTable

LOCK_STATUS = 75
"""`EX_TEMPFAIL` of sysexits.h: the lock is held by another, or was lost."""
LOCK_CHECK_INTERVAL = 0.05
"""Seconds between two checks that the lock is still held.

A holder treats its lock as lost some time before the ttl ends. This interval is shorter than that margin.
"""

_key_argument = click.argument("name", metavar="KEY")
_prefix_argument = click.argument("prefix", default="")
_expected_option = click.option(
    "--expected", metavar="REVISION", type=WholeNumber(0), help="Only if the key is at this revision."
)


def _with_table(command: Callable[..., None]) -> Callable[..., None]:
    """Adds the argument TOPIC and the options of clients, and gives the command its table."""

    @functools.wraps(command)
    def run(*, topic: str, servers: str, timeout: float, **arguments: Any) -> None:
        from zbroker.client.table.table import KeyValueTable

        terminal.log_to_stderr()
        with KeyValueTable(servers, topic, request_timeout=timeout) as opened:
            command(opened, **arguments)

    return click.argument("topic", type=TopicName())(client_options(run))


def _get(opened: KeyValueTable, name: str) -> Record:
    record = opened.get(os.fsencode(name))
    if record is None:
        raise click.ClickException(f"key {name!r} has no value")
    return record


def _print(records: Iterable[Record], as_json: bool, separator: bytes | None) -> None:
    """Writes a line for each record. A deleted key stands alone, since `KEY=` is an empty value."""
    from zbroker.formats.record_format import as_json_lines, as_lines, with_format

    escaped = terminal.on_terminal()
    line = as_json_lines(terminal=escaped) if as_json else as_lines(separator, b"\n", terminal=escaped)
    deleted = line if as_json else with_format(r"%k\n", terminal=escaped)
    for record in records:
        terminal.write((deleted if record.value is None else line)([record]), [])


@click.group(
    cls=CommandGroup,
    epilog=epilog(
        "zbroker topic create config --partitions 1 --set cleanup=compact",
        "zbroker table put config oven.limit 220",
        "zbroker table get config oven.limit",
    ),
)
def table() -> None:
    """Read and write a compacted topic by key."""


@table.command(epilog=epilog("zbroker table get config oven.limit", "zbroker table get config oven.limit --json"))
@_with_table
@_key_argument
@json_option
def get(opened: KeyValueTable, name: str, as_json: bool) -> None:
    """Print a key's value.

    The exit status is 1 if the key has no value. With --json, `offset` is the key's revision.
    """
    _print([_get(opened, name)], as_json, None)


@table.command(
    epilog=epilog("zbroker table put config oven.limit 230 --expected 17", "zbroker table put config -- cellar.min -5")
)
@_with_table
@_key_argument
@click.argument("value")
@_expected_option
@click.option("--create", is_flag=True, help="Only if the key has no value.")
def put(opened: KeyValueTable, name: str, value: str, expected: int | None, create: bool) -> None:
    """Set a key's value, and print its new revision.

    The exit status is 1 if the condition of --expected or --create is not met. Put -- before a value that begins with a
    minus.
    """
    check_exclusive(expected=expected is not None, create=create)
    key, data = os.fsencode(name), os.fsencode(value)
    terminal.print_line(str(opened.create(key, data) if create else opened.put(key, data, expected=expected)))


@table.command(epilog=epilog("zbroker table delete config oven.limit"))
@_with_table
@_key_argument
@_expected_option
def delete(opened: KeyValueTable, name: str, expected: int | None) -> None:
    """Remove a key's value.

    The exit status is 1 if the key has no value, or is not at the --expected revision.
    """
    opened.delete(_get(opened, name).key, expected=expected)


@table.command("list", epilog=epilog("zbroker table list config oven."))
@_with_table
@_prefix_argument
@json_option
def list_(opened: KeyValueTable, prefix: str, as_json: bool) -> None:
    """Print KEY=VALUE for each key that begins with PREFIX."""
    _print(opened.records(os.fsencode(prefix)), as_json, b"=")


@table.command(epilog=epilog("zbroker table watch config oven. --json"))
@_with_table
@_prefix_argument
@json_option
@click.option("--ready-line", metavar="TEXT", help="Write this line between the current keys and the changes.")
def watch(opened: KeyValueTable, prefix: str, as_json: bool, ready_line: str | None) -> None:
    """Print the keys that begin with PREFIX, then each change.

    A line is KEY=VALUE, or KEY alone for a key that was deleted. Ctrl-C ends it.
    """
    terminal.check_output()
    records = opened.watch(os.fsencode(prefix), mark_ready=True)

    def end_with_reader() -> None:  # behind `| grep -m 1`, no further change may come whose write would fail
        if terminal.is_reader_gone(wait=True):
            opened.close()

    threading.Thread(target=end_with_reader, daemon=True).start()
    _print(iter(records.__next__, None), as_json, b"=")
    if ready_line is not None:
        terminal.write(os.fsencode(ready_line) + b"\n", [])
    _print((record for record in records if record is not None), as_json, b"=")


@table.command(
    epilog=epilog(
        "zbroker table lock config oven.lock -- ./bake.sh",
        "zbroker table lock config nightly.lock --ttl 1m --no-wait -- ./export.sh --all",
    )
)
@_with_table
@_key_argument
@click.argument("command", metavar="-- COMMAND [ARGUMENT]...", nargs=-1, required=True)
@click.option(
    "--ttl",
    metavar="SECONDS",
    type=SECONDS,
    default="30",
    show_default=True,
    help="How long the lock stays held after its holder dies.",
)
@click.option("--wait", metavar="SECONDS", type=SECONDS, help="Give up if the lock is not free after this long.")
@click.option("--no-wait", is_flag=True, help="Give up if the lock is not free now.")
@click.option("--holder", metavar="NAME", help="The name that others see.  [default: HOST:PID]")
def lock(
    opened: KeyValueTable,
    name: str,
    command: Sequence[str],
    ttl: float,
    wait: float | None,
    no_wait: bool,
    holder: str | None,
) -> None:
    """Run a command while holding a lock.

    The command runs without a shell, reads this standard input, and has ZBROKER_FENCING_NUMBER in its environment. Its
    exit status is passed on. The status is 75 if the lock was not free in time, or if it was lost. If the lock is lost,
    the command and its child processes are killed. Ctrl-C or SIGTERM is passed on to the command, and a second signal
    kills it.
    """
    from zbroker.client.base_client import REPORT_TIMEOUT
    from zbroker.client.logger import log
    from zbroker.errors import LeaseLost, WaitTimedOut

    check_exclusive(wait=wait is not None, no_wait=no_wait)
    check_program(command[0])
    try:
        with opened.lock(os.fsencode(name), ttl=ttl, timeout=0 if no_wait else wait, holder=holder) as held:
            status = _run_while_held(command, held)
    except WaitTimedOut as error:
        terminal.print_error(str(error))
        status = LOCK_STATUS
    except LeaseLost:
        log.flush(REPORT_TIMEOUT)  # the lock has logged why
        status = LOCK_STATUS
    click.get_current_context().exit(status)


def _run_while_held(command: Sequence[str], held: TableLock) -> int:
    """Runs a command until it ends or the lock is lost, and returns its exit status as a shell would."""
    from zbroker.base.system.children import Keeper

    environment = {**os.environ, "ZBROKER_FENCING_NUMBER": str(held.fencing_number)}
    received: list[int] = []
    is_stopping = False
    value = b"" if sys.__stdin__ is None else None  # if it was closed, another file may have its descriptor by now
    with handling_signals(not_ignored(STOP_SIGNALS), received.append), Keeper() as keeper:
        try:
            # Ctrl-Z stops the renewals, but not the command, so the keeper has to know when the lock ends.
            child = keeper.start(
                command, value=value, env=environment, kill_after=held.time_left, is_interruptible=True
            )
        except OSError as error:
            raise cannot_start(command[0], error) from None
        with contextlib.closing(child):
            while (status := child.wait(LOCK_CHECK_INTERVAL)) is None:
                child.kill_after(held.time_left)
                if not held.held:
                    child.kill()
                elif received:
                    number = received.pop(0)
                    if not is_stopping:
                        is_stopping = True
                        child.send_signal(number)
                    elif number != HANG_UP:  # a terminal that closes sends it twice
                        child.kill()
    return status if status >= 0 else 128 - status
