"""Sends an open browser page everything that it shows, as one stream of server-sent events.

A `Feed` here is that stream, and not the feed of a view. It runs one coroutine for each *source* of data that the page
needs, such as the cluster's changes or a topic's records. If a source fails, the page gets a `problem`, and the other
sources go on. The failed source is tried again, unless the request itself is invalid. A refused key, or an answer from
another cluster, ends the whole stream. *Figures* are sizes, offsets and rates, which have to be polled.

========= ==============================================================================================
event     data
========= ==============================================================================================
cluster   nodes and topics: when a node pushes a change, and with new figures every few seconds
history   new events of the time line; with `first`, all of them
groups    the consumer groups, and the warnings before the one that is named is deleted
apps      the stream apps, or the one that is named
view      the definition and the progress of the view that is named
present   one page of that view's rows, and how many rows it has
flow      the parts that write, keep and read records, their arrows, and the boxes into which they fold
queues    the queues, or the one that is named
dead      that queue's dead jobs, whenever they change
services  the copies of all services, or of the one that is named
clients   users and their clients
choices   which fields can be plotted, and which are
plot      what has changed in the plot. Its numbers are not text
begin     the page drops its records or its plot. For a search, the event's id has the end of each partition
page      the search's records so far, and which offsets it has read
tail      new records. The event's id has the position in each partition
note      a sentence about offsets that cannot be read
alive     nothing. A page that hears no event for a while counts as offline
problem   the error of one `source` of these events, or null when it works again
========= ==============================================================================================

A page that comes back with an id as `Last-Event-ID` keeps its records, and its tail goes on from there.
The page itself notices erasures and expiry, from `cluster`, since it also shows records that no stream follows.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable, Iterable
from time import monotonic
from typing import Annotated, Any, Literal

import msgspec

from zbroker.errors import (
    ClusterMismatch,
    Forbidden,
    InvalidRequest,
    KeyRefused,
    OffsetOutOfRange,
    UnknownGroup,
    ZBrokerError,
)
from zbroker.gateways.reading.reading import TAIL_PARTITIONS_MAX, together
from zbroker.operations.consequences.groups import group_deletion_warnings
from zbroker.operations.console.apps import UnreadableApp, describe_view, reading_apps
from zbroker.operations.console.client import Clients, ConsoleClient
from zbroker.operations.console.dead_jobs import DeadJobs
from zbroker.operations.console.flow_reader import FlowReader
from zbroker.operations.console.plot import PlotQuery
from zbroker.operations.console.plot_reader import PlotReader
from zbroker.operations.console.present_rows import RowReader
from zbroker.operations.console.query import Query, parse_positions
from zbroker.operations.console.reading import TailReader, event_id, open_scans, read_page
from zbroker.operations.console.users import describe_clients
from zbroker.operations.console.views import ClusterView, GroupsView, RateMeter, edition_of, to_json
from zbroker.protocol.messages import Topic, User
from zbroker.streams.admin import AppDescription, app_names, rules_of_steps

RETRY_S = 1.0
FORBIDDEN_RETRY_S = 30.0
"""Each refusal is a line in the node's audit log."""
APPS_PAUSE_S = {"app": 2.0, "groups": 5.0, "mesh": 30.0, "topics": 60.0}
GROUPS_EVERY = {"groups": 2, "topics": 8}
"""The pages that show groups. Each asks for the groups with every nth poll of the figures."""
CLIENTS_PAUSE_S = QUEUES_PAUSE_S = 2.0
SERVICES_PAUSE_S = VIEW_PAUSE_S = 2.0
ALIVE_PAUSE_S = 3.0


class Subscription(msgspec.Struct, frozen=True):
    """What a page shows. `name` is its topic, app, view, group or queue, and `live` asks for the tail.

    Attributes:
        rows: which page of a view's rows, from 0.
    """

    page: Literal[
        "mesh", "flow", "topics", "topic", "app", "view", "groups", "queues", "services", "clients", "cluster"
    ]
    name: str = ""
    records: bool = False
    live: bool = False
    plot: bool = False
    rows: Annotated[int, msgspec.Meta(ge=0)] = 0


def problem_of(error: ZBrokerError) -> dict[str, Any]:
    """An error as pages get it."""
    return {"code": error.code, "message": str(error), "outcome_unknown": error.outcome_unknown}


def _app_data(app: AppDescription | UnreadableApp) -> dict[str, Any]:
    if isinstance(app, UnreadableApp):
        return {"name": app.name, "error": problem_of(app.error)}
    return msgspec.structs.asdict(app) | {"rules": list(rules_of_steps(app.tasks))}


def _beginning(topic: Topic, wanted: Iterable[int], led: Iterable[int]) -> dict[str, Any]:
    """Returns the data of the event `begin`."""
    edition = edition_of(len(topic.erasures), topic.erasing, topic.settings)
    return {"offline": sorted({*wanted} - {*led}), "topic_id": topic.topic_id, "edition": edition}


class Feed:
    """One page's stream."""

    def __init__(
        self,
        clients: Clients,
        client: ConsoleClient,
        meter: RateMeter,
        wanted: Subscription,
        write: Callable[[bytes], Awaitable[None]],
    ) -> None:
        self._clients, self._client, self._wanted, self._write = clients, client, wanted, write
        self._meter = meter
        self._view = ClusterView(meter)
        self._changed = asyncio.Condition()
        self._failing: set[str] = set()
        self._last_id = ""
        self._has_page = False

    async def run(self, query: Query | None, plot: PlotQuery | None, last_id: str) -> None:
        """Sends events until it is cancelled. Raises the errors after which its client is of no more use."""
        self._last_id, self._has_page = last_id, bool(last_id)
        sources: dict[str, Callable[[], Awaitable[None]]] = {"changes": self._changes, "figures": self._figures}
        sources["alive"] = self._alive
        if self._wanted.page in ("flow", "app", "view"):  # an app's page and a view's page show their part's mark
            sources["figures"] = self._flow
        if self._wanted.page == "app" or (self._wanted.page in APPS_PAUSE_S and not self._wanted.name):
            sources["apps"] = self._apps
        if self._wanted.page == "view":
            sources["view"] = self._one_view
            sources["present"] = self._present_rows
        if self._wanted.page == "clients":
            sources["clients"] = self._users_and_clients
        if self._wanted.page == "queues":
            sources["queues"] = self._one_queue if self._wanted.name else self._queues
        if self._wanted.page == "services":
            sources["services"] = self._services
        if query is not None:
            sources["records"] = lambda: self._records(query, plot)
        try:
            await together(itertools.starmap(self._keep_running, sources.items()))
        except ZBrokerError as error:
            await self._emit("problem", {"source": "figures", "error": problem_of(error)})
            raise

    async def _emit(self, name: str, data: Any, new_id: str = "") -> None:
        self._last_id = new_id or self._last_id
        head = f"event: {name}\nid: {new_id}\n" if new_id else f"event: {name}\n"
        await self._write(b"%bdata: %b\n\n" % (head.encode(), data if isinstance(data, bytes) else to_json(data)))

    async def _keep_running(self, source: str, run: Callable[[], Awaitable[None]]) -> None:
        while True:
            try:
                return await run()
            except (KeyRefused, ClusterMismatch):
                raise
            except ZBrokerError as error:
                self._failing.add(source)
                await self._emit("problem", {"source": source, "error": problem_of(error)})
                if isinstance(error, InvalidRequest):
                    return None
                await asyncio.sleep(FORBIDDEN_RETRY_S if isinstance(error, Forbidden) else RETRY_S)

    async def _works(self, source: str) -> None:
        if source in self._failing:
            self._failing.remove(source)
            await self._emit("problem", {"source": source, "error": None})

    async def _send_cluster(self) -> None:
        await self._emit("cluster", self._view.describe(self._wanted.name if self._wanted.page == "topic" else ""))
        async with self._changed:
            self._changed.notify_all()

    async def _alive(self) -> None:
        while True:
            await asyncio.sleep(ALIVE_PAUSE_S)
            await self._emit("alive", None)

    async def _changes(self) -> None:
        cluster_id = ""
        async for found in self._client.watch():
            self._view.on_change(found)
            self._clients.remember(found.cluster.nodes)
            await self._send_cluster()
            first, cluster_id = cluster_id != found.cluster.id, found.cluster.id
            if self._wanted.page == "mesh" and (first or found.events):
                await self._emit("history", {"first": first, "events": found.events})
            await self._works("changes")

    async def _figures(self) -> None:
        every, groups = GROUPS_EVERY.get(self._wanted.page), GroupsView()
        for look in itertools.count():
            with_groups, now = every is not None and look % every == 0, monotonic()
            found = await self._client.overview(groups=with_groups)
            self._view.on_figures(found, now)
            await self._send_cluster()
            if with_groups:
                apps = self._app_names()
                shown = await self._client.without_unknown_lags([one for one in found.groups if one.name not in apps])
                listed = groups.describe(shown, self._wanted.name, found.topics)
                named = [group for group in found.groups if group.name == self._wanted.name]
                warnings = [sentence for group in named for sentence in group_deletion_warnings(group)]
                await self._emit("groups", {"groups": listed, "missing": found.groups_missing, "warnings": warnings})
            await self._works("figures")
            await asyncio.sleep(self._view.pause + len(found.groups) / 20)

    async def _users_and_clients(self) -> None:
        may_list = True
        users: list[User] = []
        while True:
            has_keys, statuses = await self._client.client_lists()
            try:
                users = await self._client.user_list() if has_keys and may_list else []
            except Forbidden:  # each refusal is a line in the node's audit log
                may_list = False
            except ZBrokerError:  # it takes a controller, and the clients matter most when there is none
                pass
            found = describe_clients(statuses, users)
            await self._emit("clients", found | {"has_keys": has_keys, "only_own": not may_list})
            await self._works("clients")
            await asyncio.sleep(CLIENTS_PAUSE_S + len(found["clients"]) / 500)

    async def _services(self) -> None:
        name = self._wanted.name
        while True:
            copies = await (self._client.describe_service(name) if name else self._client.services())
            await self._emit("services", copies)
            await self._works("services")
            await asyncio.sleep(SERVICES_PAUSE_S)

    # Queues ---

    async def _queues(self) -> None:
        while True:
            await self._emit("queues", found := await self._client.queues())
            await self._works("queues")
            await asyncio.sleep(QUEUES_PAUSE_S + len(found) / 20)

    async def _one_queue(self) -> None:
        dead = DeadJobs(self._client, self._wanted.name, self._emit)
        while True:
            await self._emit("queues", [await self._client.describe_queue(self._wanted.name)])
            await self._works("queues")
            await dead.refresh()
            await asyncio.sleep(QUEUES_PAUSE_S)

    # Apps, views and the flow ---

    def _app_names(self) -> list[str]:
        return app_names(self._view.newest.topics) if self._view.newest else []

    async def _apps(self) -> None:
        async with reading_apps(self._client) as reader:
            async with self._changed:
                await self._changed.wait_for(lambda: self._view.newest)
            while True:
                names = [self._wanted.name] if self._wanted.page == "app" else self._app_names()
                await self._emit("apps", [_app_data(await reader.describe(name)) for name in names])
                await asyncio.sleep(APPS_PAUSE_S[self._wanted.page])

    async def _one_view(self) -> None:
        async with self._changed:
            await self._changed.wait_for(lambda: self._view.newest)
        while True:
            groups = []
            with contextlib.suppress(UnknownGroup):  # a new view has none while it waits for its first records
                groups = await self._client.without_unknown_lags([await self._client.describe_group(self._wanted.name)])
            await self._emit("view", describe_view(self._wanted.name, self._view.topics(), groups))
            await self._works("view")
            await asyncio.sleep(VIEW_PAUSE_S)

    async def _present_rows(self) -> None:
        async def emit(name: str, data: Any, new_id: str = "") -> None:
            await self._emit(name, data, new_id)
            await self._works("present")

        while True:
            topic = await self._client.find(self._wanted.name)
            with contextlib.suppress(_PartitionsChanged):
                reader = RowReader(self._client, topic, emit)
                await together([reader.run(self._wanted.rows), self._raise_when_changed(topic)])

    async def _flow(self) -> None:
        async def send() -> None:
            await self._emit("flow", reader.describe())
            await self._send_cluster()
            await self._works("figures")

        async with reading_apps(self._client) as apps:
            reader = FlowReader(self._client, apps, self._view, self._meter.ends)
            with contextlib.closing(reader):
                await reader.run(send)

    # Records ---

    async def _records(self, query: Query, plot: PlotQuery | None) -> None:
        """Reads a page or a plot, and follows its tail. Begins again when other partitions can be read."""
        while True:
            topic = await self._client.find(query.name)
            await self._works("records")
            try:
                read = self._read(topic, query) if plot is None else self._plot(topic, query, plot)
                await together([read, self._raise_when_changed(topic)])
            except _PartitionsChanged:
                self._has_page = False
            except OffsetOutOfRange:  # an unclean election has cut the log
                self._has_page = False
                raise

    async def _plot(self, topic: Topic, query: Query, plot: PlotQuery) -> None:
        wanted = query.partitions(len(topic.partitions))
        led = [number for number in wanted if topic.partitions[number].leader]
        await self._emit("begin", _beginning(topic, wanted, led))
        await PlotReader(self._client, topic, query, led, self._emit).run(plot)

    async def _read(self, topic: Topic, query: Query) -> None:
        wanted = query.partitions(len(topic.partitions))
        led = [number for number in wanted if topic.partitions[number].leader]
        topic_id, _, text = self._last_id.partition(".")
        positions, jobs = parse_positions(text), []

        async def search() -> None:
            await read_page(self._client, topic, query, scans, self._emit)
            self._has_page = True

        if not (self._has_page and topic_id == topic.topic_id and sorted(positions) == led):
            self._has_page = False
            scans = await open_scans(self._client, topic, query, led)
            positions = {scan.partition: scan.end for scan in scans}
            await self._emit("begin", _beginning(topic, wanted, led), event_id(topic, positions))
            jobs.append(search)
        if self._wanted.live and len(led) > TAIL_PARTITIONS_MAX:
            await self._emit("note", f"the live tail follows {TAIL_PARTITIONS_MAX} partitions at most; choose one")
        elif self._wanted.live:
            jobs.append(TailReader(self._client, topic, query, positions, self._emit).run)
        await together(job() for job in jobs)

    async def _raise_when_changed(self, topic: Topic) -> None:
        before = (topic.topic_id, [bool(part.leader) for part in topic.partitions])
        async with self._changed:
            while await self._changed.wait():
                assert self._view.newest is not None
                now = next((current for current in self._view.newest.topics if current.name == topic.name), None)
                if now is None or (now.id, [bool(part.leader) for part in now.partitions]) != before:
                    raise _PartitionsChanged


class _PartitionsChanged(Exception):
    """A topic was deleted or has grown, or one of its partitions has lost its last leader or has one again."""
