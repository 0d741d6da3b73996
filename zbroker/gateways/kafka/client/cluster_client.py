"""Sends the Kafka gateway's requests to the nodes with one user's key, and keeps the metadata that this user may see.

There is one client for each key, so that the nodes check the rights. All connections of that user share it. It runs on
asyncio: the calls of one turn go together to a `RequestLoop`, whose replies complete their futures. It also owns the
user's *tails*: the newest batches that leaders have pushed for the partitions at whose ends consumers wait.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable
from functools import partial
from time import monotonic
from typing import Any

from zbroker.base.units import Address
from zbroker.client.admin.right_probes import PROBE_PASSED, manage_probe
from zbroker.client.network.loop_connection import LoopConnection
from zbroker.client.network.network_client import Body, ReplyOrError
from zbroker.errors import (
    ClientClosed,
    Forbidden,
    InvalidTopic,
    UnknownPartition,
    UnknownTopic,
    ZBrokerError,
    clone_error,
    error_from_code,
)
from zbroker.gateways.kafka.client.request_loop import Allowance, Call, Completed, Event, Partition, Pushed, RequestLoop
from zbroker.gateways.kafka.client.tails import Tails
from zbroker.gateways.kafka.pacing import paced
from zbroker.gateways.reading.erased import newly_erased
from zbroker.protocol import messages
from zbroker.protocol.frames import HEAD_MAX
from zbroker.shared.security.keys import KeyFile
from zbroker.shared.security.read_probes import read_probes, refused_topics
from zbroker.shared.topics import NAME_MAX, check_name

TIMEOUT = 10.0
"""Seconds for a call. Kafka's clients wait for 30 or more."""
NAMES_PER_REQUEST = 200
PUSHES_QUEUED_MAX = 64
FRAME_DEFAULT = 8 << 20
READERS_MAX = 32
"""Fetches that read from the nodes at a time."""

Outcome = tuple[ReplyOrError, Body]


class ClusterClient:
    """Calls to nodes, and the cluster as one user may see it.

    Attributes:
        metadata: the latest metadata. They follow the cluster's changes.
        topics: their topics by name.
        topic_names: the names by id.
        error: why the client has ended, such as a key that was removed.
        used_at: when a call was last made, monotonic.
        readers: this user's share of the fetches that read at a time. One with a rate keeps the nodes' replies waiting.
        producing: bytes of this user's Produce requests that wait for their leaders.
        working: this user's share sessions that wait for a coordinator.
    """

    def __init__(self, servers: tuple[Address, ...], key: KeyFile | None) -> None:
        self.metadata = messages.MetadataReply()
        self.topics: dict[str, messages.Topic] = {}
        self.topic_names: dict[str, str] = {}
        self.error: ZBrokerError | None = None
        self.used_at = monotonic()
        self.readers = asyncio.Semaphore(READERS_MAX if key is None else READERS_MAX // 4)
        self.producing = self.working = 0
        self.tails = Tails(self._subscribe)
        self._loop = asyncio.get_running_loop()
        self._core = RequestLoop(servers, self._on_events)
        self._connection = LoopConnection(self._core, "zbroker-kafka", sub_rcvhwm=PUSHES_QUEUED_MAX, key=key)
        self._outbox: list[Call] = []
        self._pending: set[asyncio.Future[Outcome]] = set()
        self._refreshing = asyncio.Lock()
        self._refreshed_at = 0.0
        self._frame_max = 0
        self._checking: asyncio.Task[None] | None = None
        self._has_key = key is not None

    @property
    def topic_defaults(self) -> dict[str, str]:
        """The cluster's own defaults for new topics."""
        return {name.removeprefix("topics."): value for name, value in self.metadata.settings.items()}

    @property
    def is_outdated(self) -> bool:
        """Whether a node has announced newer metadata, which may have an erasure."""
        return self._core.metadata.newest_version > self.metadata.metadata_offset

    @property
    def batch_max(self) -> int:
        """The largest batch that fits into a frame, at all nodes to which this client is connected."""
        frames = [hello.max_frame_bytes for hello in self._core.network.connected.values()]
        return min(filter(None, frames), default=self._frame_max or FRAME_DEFAULT) - HEAD_MAX

    async def ask_batch_max(self) -> int:
        """Returns the largest batch that all live nodes take, also those to which this client is not connected."""
        asked = [self.send(messages.Hello(), node.name) for node in self.metadata.nodes if node.alive]
        replies = [reply for reply, _ in await asyncio.gather(*asked) if isinstance(reply, messages.HelloReply)]
        return min((reply.max_frame_bytes - HEAD_MAX for reply in replies), default=self.batch_max)

    def close(self) -> None:
        """Ends the client without waiting. Its calls fail."""
        self._connection.end(ClientClosed("the gateway has closed this connection to the cluster"))

    def send(
        self,
        message: messages.Request,
        target: Partition | str | None = None,
        body: Body = None,
        timeout: float = TIMEOUT,
        allowance: Allowance | None = None,
    ) -> asyncio.Future[Outcome]:
        """Sends a request, in the order of these calls. The future never raises: an error is its result."""
        future: asyncio.Future[Outcome] = self._loop.create_future()
        if self.error is not None:
            future.set_result((clone_error(self.error), None))
            return future
        if not self._outbox:
            self._connection.post(self._flush)
        self._outbox.append(Call(message, target, body, timeout, future, allowance))
        self._pending.add(future)
        return future

    async def ask(
        self, message: messages.Request, target: Partition | str | None = None, timeout: float = TIMEOUT
    ) -> Any:
        """The reply to a request. Raises `ZBrokerError`."""
        outcome, _ = await self.send(message, target, None, timeout)
        if isinstance(outcome, ZBrokerError):
            raise outcome
        return outcome

    async def refresh(self, timeout: float = TIMEOUT) -> None:
        """Gets metadata that are not older than this call. Concurrent calls share a request. Raises `ZBrokerError`."""
        called_at = monotonic()
        async with self._refreshing:
            if self._refreshed_at <= called_at:
                if not self._frame_max:  # a node that does not serve yet refuses the hello of a new connection
                    self._frame_max = (await self.ask(messages.Hello(), timeout=timeout)).max_frame_bytes
                asked_at = monotonic()
                await self.ask(messages.Metadata(), timeout=max(1.0, called_at + timeout - asked_at))
                self._refreshed_at = asked_at

    def check_for_changes(self) -> None:
        """Asks a node whether the key and the metadata still hold. Nodes push nothing to a user who was removed."""
        if self._checking is None or self._checking.done():
            self._checking = asyncio.create_task(self._refresh_if_changed())

    async def _refresh_if_changed(self) -> None:
        with contextlib.suppress(ZBrokerError):  # a key that is refused ends the client
            reply = await self.ask(messages.Metadata(topics=[]))
            if reply.metadata_offset > self.metadata.metadata_offset:
                await self.refresh()

    async def check_manage_right(self, topic: str) -> None:
        """Raises `Forbidden` if the user may not create or change a topic, or another `ZBrokerError`."""
        if self._has_key:
            with contextlib.suppress(*PROBE_PASSED):
                await self.ask(manage_probe(topic))

    async def unreadable(self, group: str, topics: Iterable[str]) -> set[str]:
        """Those names that a user of a group may not read. Raises `ZBrokerError`."""
        refused: set[str] = set()
        if self._has_key:
            names = set(topics)
            refused = {name for name in names if not 0 < len(name) <= NAME_MAX or not name.isascii()}
            for probe in read_probes(group, names - refused):
                refused |= refused_topics(await self.ask(probe))
        return refused

    async def look_up(self, names: Iterable[str]) -> dict[str, ZBrokerError]:
        """Asks for those topics that are not in `topics`. Returns the errors of the ones that stay unknown."""
        errors: dict[str, ZBrokerError] = {}
        missing = []
        async for name in paced(dict.fromkeys(name for name in names if name not in self.topics)):
            try:
                missing.append(check_name(name))
            except InvalidTopic as error:
                errors[name] = error.with_traceback(None)
        try:
            for at in range(0, len(missing), NAMES_PER_REQUEST):
                reply = await self.ask(messages.Metadata(topics=missing[at : at + NAMES_PER_REQUEST]))
                errors |= {topic.name: _topic_error(topic, reply.user) for topic in reply.topics if topic.error}
            if any(name not in errors for name in missing):
                await self.refresh()
        except ZBrokerError as error:
            return dict.fromkeys(missing, error) | errors
        return errors

    def find(self, name: str, errors: dict[str, ZBrokerError], partition: int = 0) -> messages.Topic:
        """A topic that has a partition, after `look_up` has returned `errors`. Raises `ZBrokerError`."""
        topic = self.topics.get(name)
        if topic is None:
            raise errors.get(name, UnknownTopic(f"there is no topic {name!r}")).with_traceback(None)
        if not 0 <= partition < len(topic.partitions):
            raise UnknownPartition(f"topic {name!r} has no partition {partition}")
        return topic

    async def topic(self, name: str) -> messages.Topic:
        """One topic. Raises `ZBrokerError`."""
        return self.find(name, await self.look_up([name]))

    def _flush(self, now: float) -> None:
        calls = self._outbox
        self._outbox = []
        self.used_at = now
        self._core.submit(calls, now)

    def _subscribe(self, partition: Partition, wanted: bool) -> None:
        self._connection.post(partial(self._core.subscribe, partition, wanted))

    def _on_events(self, events: list[Event]) -> None:
        for event in events:
            if isinstance(event, Completed):
                self._complete(*event)
            elif isinstance(event, Pushed):
                self.tails.on_push(event.push, event.body, monotonic())
            elif isinstance(event, messages.MetadataReply):
                self.tails.forget_batches(newly_erased(self.metadata.topics, event.topics))
                self.metadata, self.topics = event, {topic.name: topic for topic in event.topics}
                self.topic_names = {topic.topic_id: topic.name for topic in event.topics}
            else:
                self.error = event
                for future in list(self._pending):
                    self._complete(future, clone_error(event), None)

    def _complete(self, future: asyncio.Future[Outcome], outcome: ReplyOrError, body: Body) -> None:
        self._pending.discard(future)
        if not future.done():
            future.set_result((outcome, body))


def _topic_error(topic: messages.Topic, user: str) -> ZBrokerError:
    if topic.error == Forbidden.code:
        return Forbidden(f"user {user} has no right on topic {topic.name!r}; see `zbroker user allow --help`")
    if topic.error == UnknownTopic.code:
        return UnknownTopic(f"there is no topic {topic.name!r}")
    return error_from_code(topic.error or "", "", {})
