"""Works out what is lost if some topics are deleted, and which programs depend on them.

`topic delete` and the console's dialog both show this before the user confirms. It reads the graph of the page "Flow"
once (`flow`), whose *parts* are the topics and the programs that write or read them. To the affected parts it adds the
final rows of views, the jobs of queues, and the records that an archive has not read yet.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import msgspec

from zbroker.base.text import format_count
from zbroker.errors import ZBrokerError
from zbroker.operations.consequences.jobs import lost_jobs
from zbroker.operations.consequences.settings import count_records
from zbroker.operations.console.apps import reading_apps
from zbroker.operations.console.client import ConsoleClient
from zbroker.operations.console.dependents import dependents_of
from zbroker.operations.console.flow import Part
from zbroker.operations.console.flow_facts import Facts
from zbroker.operations.console.flow_reader import FlowReader
from zbroker.operations.console.views import ClusterView, RateMeter
from zbroker.protocol.view_notes import is_view_note
from zbroker.shared.lag import LOAD_PREFIX


class Notice(msgspec.Struct, frozen=True):
    """A sentence. It ends with a list of parts, if it has any, which a page shows as links."""

    text: str
    parts: Sequence[Part] = ()

    def __str__(self) -> str:
        listed = ", ".join(f"{part.kind} {part.name}" for part in self.parts)
        return f"{self.text}: {listed}" if listed else self.text


class Deletion(msgspec.Struct, frozen=True):
    """The consequences of deleting some topics.

    Attributes:
        content: names the topics with the numbers of their records.
        final_views: those of the topics that have a view's final rows.
    """

    content: str
    notices: list[Notice]
    final_views: Sequence[str] = ()


async def consequences_of_deletion(client: ConsoleClient, names: Sequence[str]) -> Deletion:
    """Returns what deleting some topics does. What cannot be worked out is a notice too, and no error."""
    meter = RateMeter()
    final_views: list[str] = []
    try:
        final_views = await client.final_views(names)
        async with reading_apps(client) as apps:
            with contextlib.closing(FlowReader(client, apps, ClusterView(meter), meter.ends)) as reader:
                await reader.look(with_readers=True)
                await reader.wait_for_details(client.timeout)
    except ZBrokerError as error:
        unknown = Notice(f"the writers and readers of {', '.join(names)} are not known: {error}")
        return Deletion(_describe_content(Facts(), names), [unknown], final_views)
    flow = reader.describe()
    notices = [Notice(f"the final rows of the view {name} cannot be computed again") for name in final_views]
    for name in names:
        found = dependents_of(name, flow["parts"], flow["arrows"])
        lists = {
            f"topic {name} is written by": found.writers,
            f"topic {name} is read by": found.readers,
            f"these depend on the readers of {name}": found.indirect,
        }
        notices += [Notice(text, parts) for text, parts in lists.items() if parts]
        notices += map(Notice, lost_jobs(reader.facts.queues, name))
        notices += map(Notice, _unarchived(reader.facts, name, is_unknown=reader.groups_missing))
    if flow["only_own"]:
        notices.append(Notice("this key sees only the readers on which it has a right"))
    if flow["readers_missing"] or flow["apps_missing"]:
        notices.append(Notice("a node does not answer, so further programs may depend on what is deleted"))
    return Deletion(_describe_content(reader.facts, names), notices, final_views)


def _describe_content(facts: Facts, names: Sequence[str]) -> str:
    records = {}
    for topic in facts.topics:
        if (count := count_records(topic)) is not None:
            records[topic.name] = f"{'up to ' if count and topic.has_gaps else ''}{format_count(count, 'record')}"
    return ", ".join(f"topic {name} with {records.get(name, 'all its records')}" for name in names)


def _unarchived(facts: Facts, name: str, *, is_unknown: bool) -> Iterator[str]:
    """Yields the lag of archiving bridges, and of groups without members, which may be stopped bridges."""
    for group in facts.groups:
        is_of_a_load = group.name.startswith(LOAD_PREFIX)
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
