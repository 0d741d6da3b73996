"""Polls the cluster for the facts from which `flow` builds the graph of the console's page "Flow".

An open page must not burden the nodes, so it is meant to cost no more than the page "Topics". That page polls sizes and
offsets after each `ClusterView.pause`, the groups every eighth time, and the apps once a minute. This reader also needs
writers, queues and services. So it waits three such pauses between two polls, or *looks*, and asks for groups, queues
and services only with every third look.

The *details*, which are queues, apps, services and delays, can hang on a node that is away. They are read in a
background task, and the page is drawn with the last known details meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable
from time import monotonic, time
from typing import Any, NamedTuple

from msgspec.structs import replace

from zbroker.client.records import APP_NOTES
from zbroker.errors import ZBrokerError
from zbroker.operations.console.apps import AppReader, UnreadableApp
from zbroker.operations.console.client import ConsoleClient
from zbroker.operations.console.flow import Flow, pause_of
from zbroker.operations.console.flow_delays import Arrivals
from zbroker.operations.console.flow_facts import AppFacts, Facts, PipelineFacts
from zbroker.operations.console.folding import fold
from zbroker.operations.console.progress import EndHistory, WriterMeter
from zbroker.operations.console.views import ClusterView
from zbroker.streams.admin import AppDescription, app_names

PAUSES = 3
READERS_EVERY = 3
APPS_PAUSE_S = 60.0
FIRST_PAUSE_S = 1.5
"""A writer has no rate before the second look."""
DETAILS_WAIT_S = 0.5
"""Queues and apps that take longer are drawn with the next look."""


class _DescribedApp(NamedTuple):
    """`members` are the ids of the app's workers at the time `at`."""

    facts: AppFacts
    members: tuple[str, ...]
    at: float

    def is_current(self, members: tuple[str, ...], now: float) -> bool:
        """Returns whether the description still holds. A new worker ends a task's error only with its first commit."""
        return members == self.members and now < self.at + APPS_PAUSE_S and not (members and self.facts.error)


class FlowReader:
    """What one page knows of the flow. It has to be closed."""

    def __init__(self, client: ConsoleClient, apps: AppReader, view: ClusterView, ends: EndHistory) -> None:
        self._client = client
        self._apps = apps
        self._view = view
        self._ends = ends
        self._meter = WriterMeter()
        self._arrivals = Arrivals(client)
        self.facts = Facts()
        self._described: dict[str, _DescribedApp] = {}
        self._details: asyncio.Task[None] | None = None
        self._app_names: list[str] = []
        self._silent_nodes: list[str] = []
        self._only_own = self.groups_missing = self._queues_missing = False

    async def run(self, send: Callable[[], Awaitable[None]]) -> None:
        """Looks at the cluster until it is cancelled, and calls `send` whenever `describe` has news."""
        for look in itertools.count():
            await self.look(with_readers=look % READERS_EVERY == 0)
            await send()
            await asyncio.sleep(self._pause() if look else FIRST_PAUSE_S)

    def close(self) -> None:
        """Gives up the requests that are under way."""
        if self._details is not None:
            self._details.cancel()

    def _pause(self) -> float:
        facts = self.facts
        writes = sum(len(writer.writes) for writer in facts.writers)
        return PAUSES * self._view.pause + len(facts.groups) / 20 + len(facts.queues) / 4 + writes / 1000

    async def look(self, *, with_readers: bool) -> None:
        """Asks for the figures and the writers, and `with_readers` also for the groups and the details."""
        now = monotonic()
        found = await self._client.overview(groups=with_readers)
        self._view.on_figures(found, now)
        has_keys, statuses = await self._client.client_lists(with_writes=True)
        writers = self._meter.measure(statuses, monotonic())
        self.facts = replace(self.facts, topics=self._view.topics(), writers=writers, findings=found.cluster.findings)
        self._silent_nodes = sorted(node for node, status in statuses.items() if status is None)
        self._only_own = has_keys and found.cluster.can_lose is None  # only administrators are told that
        if not with_readers:
            return
        # Old lags must not be held against newer ends.
        before_pauses = {pause: self._ends.earlier(now, pause) for pause in map(pause_of, found.groups) if pause}
        groups = await self._client.without_unknown_lags(found.groups)
        self.facts = replace(
            self.facts, groups=groups, earlier_ends=self._ends.earlier(now), ends_before_pauses=before_pauses
        )
        self.groups_missing = found.groups_missing
        self._app_names = app_names(found.topics)  # with the groups, or a new app would seem to have no worker
        if self._details is not None and self._details.done():
            self._details.result()
        if self._details is None or self._details.done():
            self._details = asyncio.create_task(self._look_at_details())
        await asyncio.wait([self._details], timeout=DETAILS_WAIT_S)

    async def wait_for_details(self, seconds: float) -> None:
        """Waits for the queues and the apps that the last look has asked for."""
        if self._details is not None:
            await asyncio.wait([self._details], timeout=seconds)

    async def _look_at_details(self) -> None:
        """Asks for queues, apps, services and delays. It runs in a task, since these wait for a node that is away."""
        self._queues_missing = True
        try:
            queues = await self._client.queues()
            self._queues_missing = False
        except ZBrokerError:
            queues = [replace(queue, incomplete=True) for queue in self.facts.queues]
        self.facts = replace(self.facts, queues=queues)
        members = {group.name: tuple(one.id for one in group.members) for group in self.facts.groups}
        for name in self._app_names:
            known = self._described.get(name)
            present = members.get(name, ())
            if known is None or not known.is_current(present, monotonic()):
                facts = _facts_of(await self._apps.describe(name), known)
                self._described[name] = _DescribedApp(facts, present, monotonic())
        services = []
        if not self._only_own:
            with contextlib.suppress(ZBrokerError):  # the findings still name the long waits
                services = await self._client.services()
        self.facts = replace(self.facts, services=services)
        await self._arrivals.look(Flow(self.facts).overdue)

    def describe(self) -> dict[str, Any]:
        """Returns the data of the event `flow`."""
        # A key may see an app's group without the app's internal topics.
        grouped = [group.name for group in self.facts.groups if any(one.note in APP_NOTES for one in group.offsets)]
        apps = dict.fromkeys([*self._app_names, *grouped], AppFacts())
        apps |= {name: known.facts for name, known in self._described.items() if name in apps}
        is_whole = not (self._only_own or self._silent_nodes or self.groups_missing)
        waited_s = {position: time() - at for position, at in self._arrivals.times.items() if at is not None}
        flow = Flow(replace(self.facts, apps=apps, is_whole=is_whole, waited_s=waited_s))
        return {
            "parts": [*flow.parts.values()],
            "arrows": [*flow.arrows.values()],
            "boxes": fold(flow),
            "silent_nodes": self._silent_nodes,
            "only_own": self._only_own,
            "readers_missing": self.groups_missing or self._queues_missing,
            "apps_missing": any(name not in self._described for name in self._app_names),
        }


def _facts_of(app: AppDescription | UnreadableApp, known: _DescribedApp | None) -> AppFacts:
    """Returns what is drawn of an app. An app that cannot be read now keeps its arrows."""
    if isinstance(app, UnreadableApp):
        return known.facts._replace(error="") if known else AppFacts()
    pipelines = []
    for name in app.pipelines:
        tasks = [task for task in app.tasks if task.pipeline == name]
        inputs = sorted({topic for task in tasks for topic in task.inputs})
        outputs = sorted({topic for task in tasks for topic in task.outputs})
        pipelines.append(PipelineFacts(name, inputs, outputs))
    return AppFacts(pipelines, error=next((task.error for task in app.tasks if task.stopped), ""))
