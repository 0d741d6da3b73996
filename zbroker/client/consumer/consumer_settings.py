"""Checks a consumer's arguments, and converts them to `ConsumerSettings` and `GroupSettings`.

A wrong argument raises `InvalidRequest`. The module reads the clock for two purposes: to turn a `timedelta` into a
time, and to notice a time that was given in seconds instead of milliseconds. Otherwise it is pure.
"""

from __future__ import annotations

import datetime
from collections.abc import Iterable, Mapping
from time import time_ns
from typing import Any, Literal, get_args

import msgspec

from zbroker.base.units import to_milliseconds
from zbroker.client.base_client import require
from zbroker.client.python_values import from_numpy, from_pandas
from zbroker.client.records import TopicPartition
from zbroker.errors import InvalidRequest
from zbroker.protocol import timestamps
from zbroker.protocol.messages import Isolation

TimeOption = datetime.datetime | datetime.timedelta | tuple[str, int]
StartOption = Literal["earliest", "latest"] | int | TimeOption
StartPosition = Literal["earliest", "latest"] | int | tuple[Literal["time", "last"], int]
"""A `StartOption` after parsing: an offset, or a description of the offset for which the leader is asked."""
OffsetResetPolicy = Literal["raise", "earliest", "latest"]
MissedDeletionsPolicy = Literal["raise", "warn", "ignore"]
Assignor = Literal["sticky", "range"]


class ConsumerSettings(msgspec.Struct, frozen=True):
    """What is read, and how; times are seconds."""

    topics: tuple[str, ...]
    partitions: frozenset[TopicPartition] | None
    start: StartPosition
    starts: dict[TopicPartition, StartPosition]
    on_out_of_range: OffsetResetPolicy | None
    """None: the application has not said."""
    fetch_bytes: int
    buffer_bytes: int
    request_timeout: float
    until_end: bool
    until: int | None = None
    """With `until_end`: the end of the period, ms since the epoch."""
    grouped: bool = False
    """Whether a group decides which partitions are read."""
    isolation: Isolation = "committed"
    whole_period: bool = False
    """Whether exactly the period is read. Otherwise reading stops at the first record that is not before `until`."""
    on_missed_deletions: MissedDeletionsPolicy = "raise"


class GroupSettings(msgspec.Struct, frozen=True):
    """What a member tells its coordinator; times are seconds."""

    group: str
    topics: tuple[str, ...]
    instance: str | None = None
    assignor: Assignor = "sticky"
    rack: str | None = None
    session_timeout: float = 10.0
    max_poll_interval: float = 300.0
    auto_commit: bool = True
    commit_interval: float = 1.0
    client_id: str = ""


def parse_topics(topics: tuple[Any, ...]) -> tuple[str, ...]:
    """Topics and patterns, each once."""
    require(bool(topics), "a consumer reads at least one topic: Consumer(servers, topic, …)")
    for topic in topics:
        require(
            isinstance(topic, str) and 0 < len(topic) <= 249,
            f"a topic is a name, or a pattern such as sensors.*, not {topic!r}",
        )
    return tuple(dict.fromkeys(topics))


def check_choice(name: str, given: Any, choices: Any) -> None:
    """Refuses what is none of a `Literal`'s values."""
    *others, last = get_args(choices)
    require(given in (*others, last), f"{name} is {', '.join(others)} or {last}, not {given!r}")


def check_names(**names: Any) -> None:
    """Raises `InvalidRequest` for a name that a coordinator would refuse. None is allowed."""
    for name, text in names.items():
        require(
            text is None or (isinstance(text, str) and 0 < len(text) <= 255),
            f"{name} is a name of 1 to 255 characters, not {text!r}",
        )


def check_bytes(**sizes: Any) -> None:
    """Raises `InvalidRequest` unless each size is a positive integer."""
    for name, size in sizes.items():
        require(isinstance(size, int) and size > 0, f"{name} is 1 or more, not {size!r}")


def check_seconds(**times: Any) -> None:
    """Raises `InvalidRequest` unless each time is a positive number."""
    for name, seconds in times.items():
        require(isinstance(seconds, int | float) and seconds > 0, f"{name} is more than 0 seconds, not {seconds!r}")


def default_start(group: str | None) -> Literal["earliest", "latest"]:
    """Returns where a reader begins that names no start. A group is owed the records that were waiting for it."""
    return "earliest" if group else "latest"


def parse_starts(
    start: StartOption | Mapping[tuple[str, int], StartOption],
) -> tuple[StartPosition, dict[TopicPartition, StartPosition]]:
    """Where partitions begin: the default, and the exceptions by partition.

    A program that names partitions has usually read these before. The others are new, and begin at their first record.
    """
    if not isinstance(start, Mapping):
        return parse_start(start), {}
    for tp in start:
        require(
            isinstance(tp, tuple) and len(tp) == 2 and isinstance(tp[0], str)
            and isinstance(tp[1], int),
            f"a start dict is by (topic, partition), not {tp!r}",
        )  # fmt: skip
    return "earliest", {TopicPartition(*tp): parse_start(one) for tp, one in start.items()}


def parse_start(start: Any) -> StartPosition:
    """One start option as the consumer's parts take it."""
    require(start is None or from_pandas(start) is not None, f"found {start!r}, expected a time or an offset")
    start = tuple(map(_plain_number, start)) if isinstance(start, tuple) else _plain_number(start)
    if start in ("earliest", "latest"):
        return start  # type: ignore[no-any-return]
    if isinstance(start, int) and not isinstance(start, bool) and start >= 0:
        return start
    if isinstance(start, datetime.datetime):
        return ("time", max(0, to_milliseconds(from_pandas(start))))  # pandas itself takes a naive time for UTC
    if isinstance(start, datetime.timedelta):
        moment = datetime.datetime.now(datetime.UTC) - abs(start)
        return ("time", max(0, to_milliseconds(moment)))
    if isinstance(start, tuple) and len(start) == 2 and isinstance(start[1], int):
        if start[0] == "time":
            return ("time", check_time(start[1]))
        if start[0] == "last" and start[1] >= 0:
            return ("last", start[1])
    raise InvalidRequest(
        'a start is "earliest", "latest", ("last", N), an offset from 0 on, a datetime, a timedelta or '
        f'("time", milliseconds), not {start!r}'
    )


def _plain_number(value: Any) -> Any:
    """Converts NumPy's integers, but not its times, whose zone is not known."""
    plain = from_numpy(value)
    return plain if isinstance(plain, int) else value


def counts_from_end(start: StartPosition) -> bool:
    """Returns whether a start depends on where the log ends: the latest record, or the last N."""
    return start == "latest" or (isinstance(start, tuple) and start[0] == "last")


def parse_until(until: Any) -> int | None:
    """The time at which to end, in ms since the epoch."""
    if until is None:
        return None
    if isinstance(until, datetime.datetime | datetime.timedelta) or (
        isinstance(until, tuple) and until[:1] == ("time",)
    ):
        moment = parse_start(until)
        if isinstance(moment, tuple):
            return moment[1]
    raise InvalidRequest(f'until is a datetime, a timedelta (that long ago) or ("time", milliseconds), not {until!r}')


def check_time(time: int) -> int:
    """A time that records are looked for by, in ms since the epoch; nothing is before the epoch."""
    timestamps.check_timestamp(time, time_ns() // 1_000_000)
    return max(0, time)


def parse_partitions(
    partitions: Iterable[int | tuple[str, int]] | None, topics: tuple[str, ...]
) -> frozenset[TopicPartition] | None:
    """The partitions that are read; None for all (`InvalidRequest` says what is wrong)."""
    if partitions is None:
        return None
    chosen = []
    for given in partitions:
        one: Any = given
        if isinstance(one, int) and not isinstance(one, bool):
            require(len(topics) == 1, "with several topics, partitions are (topic, number) pairs")
            one = (topics[0], one)
        require(
            isinstance(one, tuple) and len(one) == 2 and one[0] in topics
            and isinstance(one[1], int) and one[1] >= 0,
            f"a partition is a number from 0 on, or a (topic, number) pair of a topic that is read, not {one!r}",
        )  # fmt: skip
        chosen.append(TopicPartition(one[0], one[1]))
    require(bool(chosen), "partitions is empty; leave it out to read all")
    return frozenset(chosen)
