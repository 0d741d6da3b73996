"""Holds a *login* of `zbroker web`: one user's clients of the cluster, and the caches that its requests share.

Each request reaches the cluster with its own user's key, so that the nodes check the rights. Nothing is shared between
users, so no cache can show one user what only another may read. A login has a client for reading, up to two producers,
the metadata, copies of tables, each key's last value, and *tails*: the newest records of the partitions that its event
streams follow.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from time import monotonic

from zbroker.base.units import Address
from zbroker.client.admin import operations
from zbroker.client.aio.producer import AsyncProducer
from zbroker.errors import ClientClosed, Forbidden, UnknownTopic, ZBrokerError, clone_error
from zbroker.gateways.reading.erased import newly_erased
from zbroker.gateways.reading.partitions import PositionReader
from zbroker.gateways.reading.reading import TAIL_PARTITIONS_MAX
from zbroker.gateways.reading.tables import CACHED_S
from zbroker.gateways.web import producer_ids
from zbroker.gateways.web.availability import Availability
from zbroker.gateways.web.client import WebClient
from zbroker.gateways.web.last_values import LastValues
from zbroker.gateways.web.problems import HttpError
from zbroker.gateways.web.tables import Table
from zbroker.gateways.web.tails import Tail
from zbroker.protocol.messages import MetadataReply, Topic, TopicSchema
from zbroker.shared.security.keys import KeyFile

CLIENT_ID = "zbroker-web"
CLIENTS = 2
"""Of an ordinary login: an admin client and a producer."""
KEYED_DELIVERY_S = 600.0
"""For how long a write with an `Idempotency-Key` goes on, so that a repeated request can learn its outcome."""
PAGES_MAX = 8
"""Pages of records that are read at a time. Further requests wait."""
FETCHES_MAX = 16
"""Streams that fetch older records at a time. Each fetch stays in memory until it is decoded."""

closing: set[asyncio.Task[None]] = set()
"""The tasks that close logins."""


class Login:
    """The clients with one key.

    Args:
        make_room: waits until there are files for another client, or raises `Overloaded`.

    Attributes:
        metadata: the cluster as the user may see it, as of the last check.
        topics: its topics by name.
        watchers: they are called when the metadata have changed, or the login has ended.
        requests: how many requests and calls need the login to stay open.
        writes: how many of them wait for their records to be committed.
    """

    def __init__(
        self,
        servers: list[str],
        timeout: float,
        key: KeyFile | None,
        make_room: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._make_room = make_room
        self.client = WebClient(servers, timeout, key, CLIENT_ID)
        self._producers: dict[bool, AsyncProducer] = {}
        self._key = key
        self._is_closed = False
        self.availability = Availability(self.client)
        self.metadata = MetadataReply()
        self.topics: dict[str, Topic] = {}
        self.watchers: dict[Callable[[], None], None] = {}
        self.pages = asyncio.Semaphore(PAGES_MAX)
        self.fetches = asyncio.Semaphore(FETCHES_MAX)
        self._opening = asyncio.Lock()
        self.used_at = monotonic()
        self.requests = 0
        self.writes = 0
        self._error: ZBrokerError | None = None
        self._check: asyncio.Task[ZBrokerError | None] | None = None
        self._checked_at = 0.0
        self._has_check_failed = False
        self._read_probes: dict[str, asyncio.Task[Forbidden | None]] = {}
        self._tails: dict[tuple[str, int], Tail] = {}
        self._tables: dict[str, Table] = {}
        self._last_values: dict[tuple[str, int], LastValues] = {}

    @property
    def error(self) -> ZBrokerError | None:
        """Why the login has ended, such as a key that was removed."""
        return self._error or self.client.error

    @property
    def client_count(self) -> int:
        """The number of clients for which the login needs files."""
        return 1 + len(self._producers)

    async def producer(self, *, is_keyed: bool) -> AsyncProducer:
        """Returns the producer for writes with or without an `Idempotency-Key`, which is opened at its first use."""
        if is_keyed not in self._producers and self._make_room is not None:
            async with self._opening:  # concurrent requests need room for only one producer
                if is_keyed not in self._producers:
                    await self._make_room()
        if self._is_closed:
            raise clone_error(self.error or ClientClosed("the user's login was closed; try again"))
        if is_keyed not in self._producers:
            timeout = self.client.timeout
            self._producers[is_keyed] = AsyncProducer(
                self._servers(),
                key=self._key or "",
                client_id=CLIENT_ID,
                linger_ms=0,
                delivery_timeout=max(timeout, KEYED_DELIVERY_S) if is_keyed else timeout,
                request_timeout=timeout,
                block_on_full=False,
            )
            producer_ids.lend(producer_ids.writer_of(self._producers[is_keyed]), self.metadata)
        return self._producers[is_keyed]

    def _servers(self) -> list[str]:
        """Returns all known addresses. The node with which the login began may be gone."""
        nodes = [str(Address(node.host, node.port)) for node in self.metadata.nodes]
        return list(dict.fromkeys([*self.client.servers, *nodes]))

    def end(self, error: ZBrokerError) -> None:
        """Notes that a client cannot go on. The next request gets a new login."""
        self._error = error

    def close(self) -> None:
        """Ends the clients without waiting."""
        self._is_closed = True
        task = asyncio.create_task(self._close())
        closing.add(task)
        task.add_done_callback(closing.discard)

    async def _close(self) -> None:
        has_failed = self.error is not None and not isinstance(self.error, ClientClosed)
        was_idle = not self.requests and not has_failed
        for producer in list(self._producers.values()):
            with contextlib.suppress(ZBrokerError):  # each request reports its own records, unless its client has gone
                await producer.close(0)
        await self.client.close()
        for table in self._tables.values():
            table.clear()
        if was_idle:
            self._return_producer_ids()
        self._tell_watchers()

    def _return_producer_ids(self) -> None:
        while self._producers:
            _, producer = self._producers.popitem()
            if producer_ids.has_ended(producer):
                producer_ids.take_back(producer_ids.writer_of(producer), self.metadata)
        while self._tables:
            producer_ids.take_back(self._tables.popitem()[1].writer, self.metadata)

    # Metadata ---

    async def refresh(self) -> None:
        """Gets metadata that are not older than this call. Concurrent calls share a request. Raises `ZBrokerError`."""
        called_at = monotonic()
        self.requests += 1
        try:
            while self._checked_at < called_at:
                if error := await asyncio.shield(self._running_check()):
                    raise clone_error(error)
        finally:
            self.requests -= 1

    def check_for_changes(self) -> None:
        """Asks a node whether the key and the metadata still hold. Nodes push nothing to a user who was removed."""
        self._running_check()

    def _running_check(self) -> asyncio.Task[ZBrokerError | None]:
        if self._check is None or self._check.done():
            self._check = asyncio.create_task(self._update_metadata())
        return self._check

    async def _update_metadata(self) -> ZBrokerError | None:
        asked_at = monotonic()
        try:
            brief = await self.client.run(operations.metadata([]))
            if (brief.cluster_id, brief.metadata_offset) != (self.metadata.cluster_id, self.metadata.metadata_offset):
                before, self.metadata = self.metadata, await self.client.run(operations.metadata(None))
                erased = newly_erased(before.topics, self.metadata.topics)
                for (topic_id, _), tail in self._tails.items():
                    if topic_id in erased:
                        tail.on_erasure()
                self.topics = {topic.name: topic for topic in self.metadata.topics if topic.error is None}
                self._read_probes = {}
                self._tell_watchers()
        except ZBrokerError as error:
            self._has_check_failed = True
            return error
        self._has_check_failed = False
        self._checked_at = asked_at
        return None

    def _tell_watchers(self) -> None:
        for watcher in self.watchers:
            watcher()

    async def wait_if_away(self) -> None:
        """Asks the cluster if it has not answered lately, and raises `ZBrokerError` if it is still away.

        A record that is sent to a dead node has an unknown outcome. One that is held back here is surely not stored.
        """
        if self._has_check_failed:
            await self.refresh()

    async def schema_of(self, name: str) -> TopicSchema | None:
        """Returns a topic's schema as of this call, or None if the user sees no such topic. Raises `ZBrokerError`."""
        await self.refresh()
        return self.known_schema(name)

    def known_schema(self, name: str) -> TopicSchema | None:
        """Returns a topic's schema as of the last refresh."""
        topic = self.topics.get(name)
        return None if topic is None else topic.schema

    async def check_exists(self, name: str) -> None:
        """Raises `UnknownTopic` or `Forbidden` unless the user sees a topic that is to be written."""
        if name not in self.topics:
            await self.client.run(operations.find_topic(name, "write"))
            await self.refresh()

    async def read_refusal(self, topic: Topic) -> Forbidden | None:
        """Returns the error if the user may not read a topic. Nodes log refusals, so they are asked once."""
        if not self.metadata.user:
            return None
        if topic.name not in self._read_probes:
            self._read_probes[topic.name] = asyncio.create_task(self._probe(topic))
        return await asyncio.shield(self._read_probes[topic.name])

    async def _probe(self, topic: Topic) -> Forbidden | None:
        led = (partition.partition for partition in topic.partitions if partition.leader)
        try:
            await self.client.fetch(topic, next(led, 0), 0, 1)
        except ZBrokerError as error:  # after any other error, the stream's own fetches will tell
            if isinstance(error, Forbidden):
                return error
        return None

    # What requests share ---

    def follow(self, topic: Topic, partition: int, listener: Callable[[], None]) -> Tail:
        """Returns a partition's tail, which calls the listener until `unfollow`."""
        place = (topic.topic_id, partition)
        tail = self._tails.get(place)
        if tail is None and len(self._tails) >= TAIL_PARTITIONS_MAX:
            raise HttpError(429, f"this user's streams follow {TAIL_PARTITIONS_MAX} partitions already; close some")
        if tail is None or tail.refusal is not None:
            tail = Tail(PositionReader(self.client, topic, partition))
            self._tails[place] = tail
        tail.listeners[listener] = None
        return tail

    def unfollow(self, topic: Topic, partition: int, tail: Tail, listener: Callable[[], None]) -> None:
        """Takes a listener from a tail, and closes the tail after the last listener."""
        del tail.listeners[listener]
        if not tail.listeners:
            tail.close()
            if self._tails.get((topic.topic_id, partition)) is tail:
                del self._tails[topic.topic_id, partition]

    async def table(self, name: str) -> Table:
        """Returns the user's copy of a table. Raises `UnknownTopic` or `Forbidden`."""
        if name not in self._tables:
            with contextlib.suppress(UnknownTopic):  # the table's own error says how to create it
                await self.check_exists(name)
        table = self._tables.get(name) or Table(self.client, name)
        if name in self.topics and name not in self._tables:
            producer_ids.lend(table.writer, self.metadata)
            self._tables[name] = table
        table.used_at = monotonic()
        return table

    def last_values(self, topic: Topic, partition: int) -> LastValues:
        """Returns the newest record of each key in a partition."""
        place = (topic.topic_id, partition)
        if place not in self._last_values:
            self._last_values[place] = LastValues(PositionReader(self.client, topic, partition))
        self._last_values[place].used_at = monotonic()
        return self._last_values[place]

    def drop_unused(self, now: float) -> None:
        """Frees the tables and last values that nobody has asked for lately."""
        for name in [name for name, table in self._tables.items() if now - table.used_at > CACHED_S]:
            if not self._tables[name].requests:
                self._tables.pop(name).clear()
        self._last_values = {place: one for place, one in self._last_values.items() if now - one.used_at <= CACHED_S}
