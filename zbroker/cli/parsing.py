"""What commands share to read a command line: options, kinds of arguments, and checks of them."""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

import click

from zbroker.base.local_paths import remote_path_problem
from zbroker.base.text import CONTROL
from zbroker.base.units import UnitError, parse_duration, parse_servers
from zbroker.cli.new_cluster import advising_restore_first
from zbroker.errors import InvalidTopic, OffsetOutOfRange, no_partition
from zbroker.formats.escapes import unescape
from zbroker.formats.times import Start, check_certain, now_ms, parse_start, parse_time
from zbroker.formats.zones import parse_zone

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

    from zbroker.client.admin.admin import Admin
    from zbroker.client.records import PartitionDescription, TopicDescription

    ParamType = click.ParamType[Any]
else:
    ParamType = click.ParamType

F = TypeVar("F", bound=Callable[..., Any])
R = TypeVar("R")

DEFAULT_SERVERS = "localhost:5550"

COMPLETION_TIMEOUT = 0.7
"""Seconds that completing a name may take, since the shell waits for it."""

_SECONDS = re.compile(r"[0-9]+(?:\.[0-9]+)?", re.ASCII)


# Texts --------------------------------------------------------------------------------------------


def parse_seconds(text: str) -> float:
    """How long to wait, in seconds: `10`, `2.5`, or a duration such as `500ms` or `1m`.

    >>> parse_seconds("10"), parse_seconds("2.5"), parse_seconds("500ms")
    (10.0, 2.5, 0.5)

    Raises:
        ValueError: the text is no duration, or the duration is 0.
    """
    try:
        seconds = float(text) if _SECONDS.fullmatch(text) else parse_duration(text) / 1000
    except UnitError:
        raise ValueError(f"found {text!r}, expected seconds, such as 10, or 500ms or 1m") from None
    if not 0 < seconds <= 1e9:
        raise ValueError(f"found {text!r}, expected more than 0, such as 10 or 500ms")
    return seconds


# Kinds of arguments -------------------------------------------------------------------------------


class ParsedText(ParamType):
    """An argument that a function reads. Its `ValueError` says what is wrong with the text."""

    name = "text"

    def __init__(self, read: Callable[[str], Any]) -> None:
        self._read = read

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if not isinstance(value, str):
            return value
        try:
            return self._read(value)
        except ValueError as problem:
            self.fail(str(problem), param, ctx)


def read_time(option: str, text: str | None, time_zone: str | None, *, deletes: bool = False) -> int | None:
    """Returns a time in ms. A time without a zone is in `--time-zone`. If it `deletes`, it has to be certain."""
    try:
        zone = parse_zone(time_zone or "local")
    except ValueError as problem:
        raise click.BadParameter(str(problem), param_hint="'--time-zone'") from None
    if text is None or (option, text) == ("--from", "earliest"):
        return None
    try:
        if deletes:
            check_certain(text, zone)
        return parse_time(text, now_ms(), zone)
    except ValueError as problem:
        raise click.BadParameter(str(problem), param_hint=f"'{option}'") from None


def _read_record_key(text: str) -> bytes:
    if not text:
        raise ValueError("found nothing, expected a key such as room1")
    return os.fsencode(text)


def _read_certain_start(text: str) -> Start:
    check_certain(text)
    return parse_start(text, now_ms())


RECORD_KEY = ParsedText(_read_record_key)
START = ParsedText(lambda text: parse_start(text, now_ms()))
CERTAIN_START = ParsedText(_read_certain_start)
"""For a command that deletes the records before it."""
SECONDS = ParsedText(parse_seconds)


class WholeNumber(click.IntRange):
    """A whole number within bounds."""

    name = "number"

    def __init__(self, low: int, high: int | None = None) -> None:
        super().__init__(low, high)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return super().convert(value, param, ctx)
        except click.BadParameter:
            bounds = f"of at least {self.min}" if self.max is None else f"from {self.min} to {self.max}"
            self.fail(f"found {value!r}, expected a whole number {bounds}", param, ctx)

    def _describe_range(self) -> str:
        if self.max is None:
            return f"at least {self.min}" if self.min else ""
        return f"{self.min} to {self.max}"


class LocalPath(click.Path):
    """A path that a command writes to, or a backup's. A URL or `host:path` is refused."""

    def __init__(self, **checks: Any) -> None:
        super().__init__(path_type=Path, **checks)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if problem := remote_path_problem(value):
            self.fail(problem, param, ctx)
        if remote_path_problem(Path(value)):  # `Path` drops the ./ that marks a name with a colon as local
            value = os.path.abspath(value)
        return super().convert(value, param, ctx)


class TopicName(ParamType):
    """A topic's name. A shell can complete it.

    Args:
        new: the topic is to be created, so names that are reserved for the system are refused.
        patterns: the name may be a pattern, such as `sensors.*`.
    """

    name = "topic"

    def __init__(self, *, new: bool = False, patterns: bool = False) -> None:
        self._new = new
        self._patterns = patterns

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        from zbroker.shared.topics import check_name

        system = not self._new and value.startswith("__")
        try:
            name = value.replace("*", "") or "x" if self._patterns else value
            check_name(name.lstrip("_") or "_" if system else name)
        except InvalidTopic as problem:
            self.fail(str(problem), param, ctx)
        return value

    def shell_complete(self, ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        return [] if self._new else _complete(ctx, incomplete, lambda admin: [topic.name for topic in admin.topics()])


class GroupName(ParamType):
    """A consumer group's name. A shell can complete it."""

    name = "group"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if not 1 <= len(value) <= 255 or any(ord(letter) < 32 or letter == "\x7f" for letter in value):
            self.fail(f"found {value!r}, expected 1 to 255 characters, none of them control characters", param, ctx)
        return value

    def shell_complete(self, ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        return _complete(ctx, incomplete, lambda admin: [group.name for group in admin.groups()])


class QueueName(GroupName):
    """A queue's name. A shell can complete it."""

    name = "queue"

    def shell_complete(self, ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        return _complete(ctx, incomplete, lambda admin: [queue.name for queue in admin.queues()])


class TransactionalId(GroupName):
    """A transactional id. A shell can complete those of unfinished transactions."""

    name = "id"

    def shell_complete(self, ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        return _complete(ctx, incomplete, lambda admin: [one.name for one in admin.transactions()])


class NodeName(ParamType):
    """A node's name, or with `many` a tuple of names separated by commas. A shell can complete the last name."""

    def __init__(self, *, many: bool = False) -> None:
        self.name = "nodes" if many else "node"
        self._many = many

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if not isinstance(value, str):
            return value
        names = [name.strip() for name in value.split(",")] if self._many else [value]
        for number, name in enumerate(names):
            if not name:
                expected = "names of nodes, such as node1,node2" if self._many else "a node's name"
                self.fail(f"found {value!r}, expected {expected}", param, ctx)
            if name in names[:number]:
                self.fail(f"found {value!r}, which has {name} twice", param, ctx)
        return tuple(names) if self._many else value

    def shell_complete(self, ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        before, comma, last = incomplete.rpartition(",") if self._many else ("", "", incomplete)
        given = before.split(",")
        return _complete(
            ctx,
            last,
            lambda admin: [node.name for node in admin.cluster().nodes if node.name not in given],
            prefix=before + comma,
        )


def _complete(
    ctx: click.Context, incomplete: str, names: Callable[[Admin], Iterable[str]], *, prefix: str = ""
) -> list[CompletionItem]:
    """Names from a running server that complete what was typed. If no server answers, there are none, and no error.

    Args:
        prefix: what was typed before the incomplete name.
    """
    from click.shell_completion import CompletionItem

    servers = ctx.params.get("servers") or os.environ.get("ZBROKER_SERVERS") or DEFAULT_SERVERS
    try:
        with open_admin(_servers_of_key(ctx, servers), COMPLETION_TIMEOUT) as admin:
            found = [name for name in names(admin) if name.startswith(incomplete) and not CONTROL.search(name)]
            return [CompletionItem(prefix + name) for name in found]
    except Exception:
        return []


# Options ------------------------------------------------------------------------------------------


def _use_key(ctx: click.Context, _param: click.Parameter, file: str | None) -> None:
    """Names the key file in the environment, where all clients of this process and its children look for it."""
    if file and ctx.info_name == "produce" and not (os.path.exists(file) or file.endswith(".key")):
        raise click.UsageError(
            "--key takes a key file, and there is no such file; to give all records one key, use --record-key. "
            "For a key from each record, use --key-field or --key-separator"
        )
    if file is not None:
        before = os.environ.get("ZBROKER_KEY", "")
        ctx.call_on_close(lambda: os.environ.update(ZBROKER_KEY=before))
        os.environ["ZBROKER_KEY"] = file


def _servers_of_key(ctx: click.Context, servers: str) -> str:
    """The key file's nodes take the place of the default."""
    if os.environ.get("ZBROKER_KEY") and ctx.get_parameter_source("servers") is click.core.ParameterSource.DEFAULT:
        from zbroker.shared.security.keys import find_key

        key = find_key(None)
        return (key.servers if key else "") or servers
    return servers


key_option = click.option(
    "--key",
    metavar="FILE",
    callback=_use_key,
    expose_value=False,
    is_eager=True,
    help="Your key file, if the cluster has keys. It also lists the servers.  [env var: ZBROKER_KEY]",
)
_servers = click.option(
    "--servers",
    metavar="HOST:PORT[,…]",
    type=ParsedText(lambda text: ",".join(map(str, parse_servers(text)))),
    default=DEFAULT_SERVERS,
    # Completion reads the key file only if it asks a server: that loads ZeroMQ.
    callback=lambda ctx, _, servers: servers if ctx.resilient_parsing else _servers_of_key(ctx, servers),
    envvar="ZBROKER_SERVERS",
    show_envvar=True,
    show_default=True,
    help="Nodes to connect to. One that is up is enough.",
)
_timeout = click.option(
    "--timeout",
    metavar="SECONDS",
    type=SECONDS,
    default="10",
    show_default=True,
    help="How long to wait for an answer.",
)


def client_options(command: F) -> F:
    """Adds `--servers`, `--key` and `--timeout`, which every command that asks a server has."""

    @functools.wraps(command)
    def run(**arguments: Any) -> Any:
        with advising_restore_first(arguments["servers"]):
            return command(**arguments)

    return _servers(key_option(_timeout(cast(F, run))))


def with_admin(command: Callable[..., R]) -> Callable[..., R]:
    """Adds `--servers` and `--timeout`, and gives the command an `Admin` for them as its first argument."""

    @functools.wraps(command)
    def run(*, servers: str, timeout: float, **arguments: Any) -> R:
        with open_admin(servers, timeout) as admin:
            return command(admin, **arguments)

    return client_options(run)


def connection_options() -> dict[str, str]:
    """Returns `--servers` and `--key` as far as they were typed, for advice that has to reach the same cluster."""
    ctx = click.get_current_context()
    values = {"servers": ctx.params["servers"], "key": os.environ.get("ZBROKER_KEY", "")}
    typed = click.core.ParameterSource.COMMANDLINE
    return {name: value for name, value in values.items() if ctx.get_parameter_source(name) is typed}


def open_admin(servers: str, timeout: float) -> Admin:
    """An admin client. It is imported only now, since it loads the socket library."""
    from zbroker.client.admin.admin import Admin

    return Admin(servers, timeout=timeout)


json_option = click.option("--json", "as_json", is_flag=True, help="Write JSON.")
yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
wait_for_cluster_option = click.option(
    "--wait-for-cluster", is_flag=True, help="If the cluster is not ready at the start, wait for it instead of failing."
)
partition_option = click.option("--partition", type=WholeNumber(0), help="Only this partition.")
watch_option = click.option(
    "--watch",
    metavar="[SECONDS]",
    is_flag=False,
    flag_value="2",
    type=SECONDS,
    help="Show it again every 2 seconds, or every SECONDS, until Ctrl-C.",
)


def separator_option(doc: str) -> Callable[[F], F]:
    r"""Adds `--key-separator`, which knows the escapes `\t \n \0 \xNN`."""
    return click.option(
        "--key-separator",
        "separator",
        metavar="SEP",
        type=ParsedText(_read_separator),
        help=rf"{doc} Escapes: \t \n \0 \xNN.",
    )


def _read_separator(text: str) -> bytes:
    separator = unescape(text)
    if not separator:
        raise ValueError(r"found nothing, expected at least one character, such as = or \t")
    return separator


# Checks -------------------------------------------------------------------------------------------


def check_output_file(option: str, path: Path) -> None:
    """Refuses a path to which a finished file cannot be renamed. The rename would replace a pipe or a device."""
    if str(path) == "-" or not path.parent.is_dir() or (path.exists() and not path.is_file()):
        raise click.BadParameter(
            f"found {str(path)!r}, expected a file in a folder that exists", param_hint=f"'{option}'"
        )


def check_separator(separator: bytes | None, null: bool) -> None:
    """Refuses a separator that contains the byte that ends a record: no record could contain it."""
    terminator = b"\0" if null else b"\n"
    if separator is not None and terminator in separator:
        name = "a NUL byte" if null else "a newline"
        other = "" if null else "; with --null, records can contain newlines"
        raise click.UsageError(f"--key-separator contains {name}, which ends a record{other}")


def check_exclusive(**given: Any) -> None:
    """Refuses two options that exclude each other. Each argument is an option's name with its value."""
    names = [f"--{name.replace('_', '-')}" for name, value in given.items() if value]
    if len(names) > 1:
        raise click.UsageError(f"{names[0]} and {names[1]} cannot be used together")


def choose_partitions(found: TopicDescription, partition: int | None) -> Sequence[PartitionDescription]:
    """The partition with that number, or all partitions for None.

    Raises:
        UnknownPartition: the topic has no partition of that number.
    """
    if partition is None:
        return found.partitions
    chosen = [part for part in found.partitions if part.partition == partition]
    if not chosen:
        raise no_partition(found.name, len(found.partitions), partition)
    return chosen


def check_offset(topic: str, part: PartitionDescription, offset: int, advice: str) -> None:
    """Raises `OffsetOutOfRange` if the partition does not have the offset. Passes if its leader did not say."""
    start, end = part.start_offset, part.high_watermark
    if start is None or end is None or start <= offset <= end:
        return
    there = f"is empty, and its next record gets offset {end}" if start == end else f"has offsets {start} to {end - 1}"
    raise OffsetOutOfRange(
        f"there is no offset {offset}: partition {part.partition} of topic {topic!r} {there}; {advice}",
        start=start,
        end=end,
    )
