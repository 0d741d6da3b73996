"""What `topic delete` and `topic alter` warn of. A warning that cannot be worked out never keeps them from acting."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from zbroker.base.text import format_count
from zbroker.base.units import format_duration
from zbroker.cli.formatting import format_size
from zbroker.client.admin.admin import Admin
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.records import ClusterOverview, GroupDescription, TopicDescription
from zbroker.data.views import rules
from zbroker.data.views.definition import newest_note
from zbroker.errors import InvalidRequest, ZBrokerError
from zbroker.operations.console.apps import reading_apps
from zbroker.operations.console.client import CLIENT_ID, ConsoleClient
from zbroker.operations.console.dependents import dependents_of
from zbroker.operations.console.flow_reader import FlowReader
from zbroker.operations.console.views import ClusterView, RateMeter
from zbroker.protocol import messages
from zbroker.protocol.view_notes import is_view_note
from zbroker.shared.security.keys import find_key
from zbroker.shared.topics import TopicSettings, parse_settings

RETENTION_SETTINGS = ("retention", "retention_size", "cleanup")


# Deleting ---


def deletion_warnings(admin: Admin, servers: str, timeout: float, names: Sequence[str]) -> Iterator[str]:
    """Yields what depends on some topics, as the console shows it, and what their archives still lack."""
    try:
        flow = asyncio.run(_read_flow(servers, timeout))
        overview = admin.overview(groups=True)
    except ZBrokerError as error:
        yield f"the writers and readers of {', '.join(names)} are not known: {error}"
        return
    for name in names:
        found = dependents_of(name, flow["parts"], flow["arrows"])
        for label, parts in (
            (f"topic {name} is written by", found.writers),
            (f"topic {name} is read by", found.readers),
            (f"these depend on the readers of {name}", found.indirect),
        ):
            if parts:
                yield f"{label}: {', '.join(f'{part.kind} {part.name}' for part in parts)}"
        yield from _unarchived(overview, name)
    if flow["only_own"]:
        yield "this key sees only the readers on which it has a right"
    if flow["readers_missing"] or flow["apps_missing"]:
        yield "a node does not answer, so further programs may depend on what is deleted"


async def _read_flow(servers: str, timeout: float) -> dict[str, Any]:
    meter = RateMeter()
    client = ConsoleClient(servers.split(","), timeout, find_key(None), CLIENT_ID)
    async with client, reading_apps(client) as apps:
        with contextlib.closing(FlowReader(client, apps, ClusterView(meter), meter.ends)) as reader:
            await reader.look(with_readers=True)
            await reader.wait_for_details(timeout)
    return reader.describe()


def _unarchived(overview: ClusterOverview, name: str) -> Iterator[str]:
    """Yields the lag of archiving bridges, and of groups without members, which may be stopped bridges."""
    is_unknown = overview.groups_missing
    for group in overview.groups:
        is_of_a_load = group.name.startswith("once:")  # `produce --once` keeps its position there, and reads nothing
        is_of_a_view = any(is_view_note(one.note) for one in group.offsets)
        if is_of_a_load or is_of_a_view or any(" to parquet:" not in member.client for member in group.members):
            continue
        lags = [one.lag for one in group.offsets if one.topic == name and (one.offset is not None or one.lag)]
        is_unknown |= None in lags
        if lag := sum(filter(None, lags)):
            condition = "" if group.members else "if it belongs to an archive, "
            yield (
                f"the group {group.name!r} has yet to read up to {format_count(lag, 'record')} of {name}; {condition}"
                "they are not archived, unless you have just run the bridge with --until-end"
            )
    if is_unknown:
        yield f"the lag of some groups is not known, so an archive may still lack records of {name}"


# A shorter retention ---


class RetentionWarnings(NamedTuple):
    """Sentences on the records that new settings delete, or may delete, and on the views that they stop."""

    records: list[str]
    views: list[str]


def retention_warnings(servers: str, timeout: float, name: str, changes: Mapping[str, Any]) -> RetentionWarnings:
    """Returns what some new settings delete of a topic, and which views they stop. Call it before the change."""
    records, views = warnings = RetentionWarnings([], [])
    if changes.keys().isdisjoint(RETENTION_SETTINGS):
        return warnings
    try:
        with BatchClient(servers, timeout) as client:
            topic = next((one for one in client.topics() if one.name == name), None)
            if topic is None:
                return warnings
            after = {**topic.settings, **changes}
            age, size = (_lower(*pair) for pair in zip(_limits(topic.settings), _limits(after), strict=True))
            if age is None and size is None:
                return warnings
            overview = client.overview(groups=True)
            for measured in (one for one in overview.topics if one.name == name):
                records += _deleted_by_size(measured, size) if size is not None else ()
                records += _deleted_by_age(client, measured, age) if age is not None else ()
            views += stopped_views(overview.groups, topic, after)
            if overview.groups_missing:
                views.append(f"a node does not answer, so further views of {name} may stop")
    except ZBrokerError as error:
        records.append(f"the change may delete records of {name}, and stop its views; which is not known: {error}")
    return warnings


def _limits(settings: Mapping[str, Any]) -> tuple[int | None, int | None]:
    """Returns the age and the size from which records are deleted. None means no limit."""
    parsed = TopicSettings(**parse_settings({name: settings[name] for name in RETENTION_SETTINGS}))  # type: ignore[arg-type]
    return (parsed.retention, parsed.retention_size) if parsed.deletes else (None, None)


def _lower(before: int | None, after: int | None) -> int | None:
    """Returns the new limit if it is lower than the old limit."""
    return after if after is not None and (before is None or after < before) else None


def _deleted_by_age(client: BatchClient, topic: TopicDescription, age_ms: int) -> Iterator[str]:
    age = format_duration(age_ms)
    if any(part.high_watermark is None for part in topic.partitions):
        yield f"the records of {topic.name} that are older than {age} are deleted for good"
        return
    old = total = 0
    for part in topic.partitions:
        start = part.start_offset or 0
        if kept := (part.high_watermark or 0) - start:
            total += kept
            old += max(0, client.past_end(topic.name, part.partition, age_ms / 1000).offset - start)
    if old:
        yield f"retention={age} deletes about {old:,} of the {format_count(total, 'record')} of {topic.name} for good"


def _deleted_by_size(topic: TopicDescription, limit: int) -> Iterator[str]:
    if any(part.size is None for part in topic.partitions):
        yield f"the oldest records of {topic.name} are deleted for good where a partition exceeds {format_size(limit)}"
        return
    sizes = [part.size or 0 for part in topic.partitions]
    if excess := sum(max(0, size - limit) for size in sizes):
        yield f"up to {format_size(excess)} of the {format_size(sum(sizes))} of {topic.name} are deleted for good"


def stopped_views(
    groups: Sequence[GroupDescription], topic: TopicDescription, after: Mapping[str, Any]
) -> Iterator[str]:
    """Yields a sentence for each view that can follow a topic now, and not with its new settings."""
    old, new = (
        rules.source_of(messages.Topic(name=topic.name, settings=dict(settings)), is_archived=False)
        for settings in (topic.settings, after)
    )
    for group in groups:
        note = newest_note(one.note for one in group.offsets)
        if note is None or group.name == topic.name or all(one.topic != topic.name for one in group.offsets):
            continue
        try:
            rules.check_expiry(note.definition, old)
        except InvalidRequest:  # it has stopped already, or has an archive, which the cluster does not store
            continue
        try:
            rules.check_expiry(note.definition, new)
        except InvalidRequest as error:
            yield f"the view {group.name} stops, unless it has an archive of {topic.name}: {error}"
