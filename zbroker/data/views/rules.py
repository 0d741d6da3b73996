"""Refuses the views whose rows would be wrong sooner or later, with a message that says what to change. Pure.

The main danger is retention. A view that sums all of a topic looks right for weeks, and then its totals shrink as
records expire. So an input that expires needs `--each`, which keeps the rows of past periods, or a moving `--from`,
which asks only for recent records. In both cases the retention has to be long enough. This module also checks that a
view's options fit together, that its topic's settings keep the rows, and that views do not read each other in a circle.
"""

from __future__ import annotations

import graphlib
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from zbroker.base.text import command_line
from zbroker.base.units import format_duration, parse_duration
from zbroker.data.views.definition import Definition, Each
from zbroker.errors import InvalidRequest
from zbroker.protocol import messages
from zbroker.shared.topics import DAY, HOUR

LONGEST_MS: dict[Each, int] = {"hour": HOUR, "day": DAY + HOUR, "week": 7 * DAY + HOUR, "month": 31 * DAY + HOUR}
"""A period's length, with the hour that the end of summer time adds."""
MARGIN_PERIODS_MAX = 10_000
"""Each record costs a run for each period within its margins, so a view with more would never be up to date."""


class Source(NamedTuple):
    """A topic that a view reads.

    Attributes:
        retention: in ms; None if records do not expire by age.
        expires: whether records are deleted by age or by size, and no archive keeps them.
    """

    name: str
    is_compacted: bool
    retention: int | None
    expires: bool


def source_of(topic: messages.Topic, *, is_archived: bool) -> Source:
    """Returns what the rules need to know of a topic."""
    settings = topic.settings
    is_compacted = settings["cleanup"] != "delete"
    if is_archived or settings["cleanup"] == "compact":
        return Source(topic.name, is_compacted, None, expires=False)
    retention = None if settings["retention"] == "forever" else parse_duration(str(settings["retention"]))
    expires = retention is not None or settings["retention_size"] != "unlimited"
    return Source(topic.name, is_compacted, retention, expires)


def is_whole(definition: Definition, source: Source) -> bool:
    """Returns whether each run sees all of a topic, whatever its period and `--from`."""
    return source.is_compacted or source.name in definition.whole


def lifetimes(definition: Definition, sources: Sequence[Source]) -> list[int]:
    """Returns the ages at which records of some topics expire or pass `--from`."""
    retentions = [source.retention for source in sources if source.retention is not None]
    return [*retentions, _reach(definition)] if definition.has_moving_start else retentions


def check_options(definition: Definition) -> None:
    """Raises `InvalidRequest` if a view's options do not fit together."""
    if definition.each is None:
        if definition.margin:
            raise InvalidRequest("--margin widens the periods of --each; add --each, or drop --margin")
        return
    if not definition.names_a_zone:
        raise InvalidRequest(
            "--each needs a --time-zone, such as Europe/Berlin or UTC, so that the periods are the same on each machine"
        )
    if "_timestamp" not in definition.sql.casefold():
        raise InvalidRequest(
            "--each splits the records by _timestamp, which the SQL does not read; group by _timestamp, or drop "
            "--each. To make a field the timestamp, load files with `zbroker produce --time-field`, or copy the topic "
            "with a stream app: app.stream(TOPIC, time=FIELD).to(NEW_TOPIC)"
        )
    if definition.margin > MARGIN_PERIODS_MAX * LONGEST_MS[definition.each]:
        raise InvalidRequest(
            f"--margin covers more than {MARGIN_PERIODS_MAX:,} {definition.each}s, and each record would have them all "
            "computed; for rows that depend on all records, drop --each, or compute them in a second view"
        )
    if definition.has_moving_start and _reach(definition) <= _needed(definition):
        raise InvalidRequest(f"--from {definition.start} does not cover {_describe_need(definition)}; reach further")


def check_sources(name: str, definition: Definition, sources: Sequence[Source]) -> None:
    """Raises `InvalidRequest` if a view cannot follow these topics for good."""
    names = [source.name for source in sources]
    if not names:
        raise InvalidRequest("the SQL reads no topic, so there is nothing to follow; use `zbroker query`")
    if name in names:
        raise InvalidRequest(f"the view {name} would read its own rows; name a new topic for them")
    for topic in definition.whole:
        if topic not in names:
            raise InvalidRequest(f"--whole names {topic}, and the SQL reads only {', '.join(names)}")
    if definition.each and all(is_whole(definition, source) for source in sources):
        raise InvalidRequest("--each has nothing to split, since each input is compacted or --whole; drop --each")
    for source in sources:
        check_expiry(definition, source)


def check_expiry(definition: Definition, source: Source) -> None:
    """Raises `InvalidRequest` if a topic deletes records that a view needs."""
    if not source.expires:
        return
    topic = source.name
    settings = ["cleanup=compact"] if source.is_compacted else ["retention=forever", "retention_size=unlimited"]
    keep = f"keep all records with `{command_line('topic alter', topic, set=settings)}` or with --archive"
    if is_whole(definition, source):
        raise InvalidRequest(f"the view reads all of {topic}, whose records expire, so totals would shrink; {keep}")
    if not definition.each and not definition.has_moving_start:
        start = "a --from such as -1h" if source.retention is None else f"--from -{format_duration(source.retention)}"
        raise InvalidRequest(
            f"the records of {topic} expire, so totals would shrink; add --each to keep each period's rows, or "
            f"{start} for the recent records only, or {keep}. If each record replaces its key's earlier "
            "record, as a database's rows do, set cleanup=compact instead"
        )
    if source.retention is None:
        return
    kept = f"{topic} keeps its records for {format_duration(source.retention)}"
    if definition.each and source.retention <= _needed(definition):
        raise InvalidRequest(
            f"{kept}, which does not cover {_describe_need(definition)}; choose a shorter --each and sum its rows in "
            f"a second view, or raise the retention, or {keep}"
        )
    if definition.has_moving_start and source.retention < _reach(definition):
        raise InvalidRequest(
            f"{kept}, which does not cover --from {definition.start}; choose a shorter --from, or raise the "
            f"retention, or {keep}"
        )


def _reach(definition: Definition) -> int:
    return parse_duration(definition.start[1:])


def _needed(definition: Definition) -> int:
    """Returns for how long a period needs its first record: until its later margin has ended."""
    assert definition.each is not None
    return LONGEST_MS[definition.each] + 2 * definition.margin


def _describe_need(definition: Definition) -> str:
    margins = f" and two margins of {format_duration(definition.margin)}" if definition.margin else ""
    return f"a whole {definition.each}{margins}"


def check_output(topic: messages.Topic, definition: Definition) -> None:
    """Raises `InvalidRequest` if a topic's settings would lose a view's rows or their times."""
    wanted = {"cleanup": "compact"} | ({"timestamp": "create"} if definition.each else {})
    if wrong := [f"{name}={value}" for name, value in wanted.items() if topic.settings[name] != value]:
        raise InvalidRequest(
            f"a view's topic needs {' and '.join(wrong)}; name a new topic, or if {topic.name} is meant for this "
            f"view, run `{command_line('topic alter', topic.name, set=wrong)}`"
        )


def in_order(inputs: Mapping[str, Collection[str]]) -> list[str]:
    """Returns views so that each follows the views that it reads. Raises `InvalidRequest` for a circle."""
    sorter: graphlib.TopologicalSorter[str] = graphlib.TopologicalSorter()
    for name, read in inputs.items():
        sorter.add(name, *sorted(other for other in read if other in inputs and other != name))
    try:
        return list(sorter.static_order())
    except graphlib.CycleError as error:
        circle = " and ".join(sorted(set(error.args[1])))
        raise InvalidRequest(f"the views {circle} read each other's rows, so they would never settle") from None
