"""Reads a session's waiting messages from the log, when its client is ready for them.

A session's backlog lists only the offsets of messages, and only up to a limit. `load` fetches the content of listed
messages. `read_on` reads the log behind the list, and lists the further messages that match the session's
subscriptions. Messages that retention or damage has taken meanwhile are reported as lost.

A session has at most one read under way, during which its backlog's `is_loading` is set.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

from zbroker.client.records import Record
from zbroker.gateways.mqtt.limits import Limits
from zbroker.gateways.mqtt.messages import Message, Ref, message_of
from zbroker.gateways.mqtt.sessions.changes import Changes
from zbroker.gateways.mqtt.sessions.session import Session
from zbroker.gateways.mqtt.sessions.tree import Tree
from zbroker.gateways.mqtt.store.log import Log
from zbroker.gateways.mqtt.store.reading import Chunk, fetch
from zbroker.gateways.mqtt.tasks import JobQueues

READS_MAX = 4
"""Of one partition at a time. After a fail-over, thousands of sessions may want to read."""
LOAD_BYTES = 256 << 10
NEAR_OFFSETS = 1000
"""If the next wanted record is further away, only one batch is fetched."""


class Loading:
    """Loads for one session at a time, and calls `on_loaded` afterwards."""

    def __init__(
        self, log: Log, tree: Tree, changes: Changes, limits: Limits, on_loaded: Callable[[Session], None]
    ) -> None:
        self._log = log
        self._tree = tree
        self._changes = changes
        self._limits = limits
        self._on_loaded = on_loaded
        self._events = log.requests.events
        self._queues = JobQueues(log.requests.tasks, READS_MAX)

    def load(self, session: Session, ref: Ref) -> None:
        """Fetches a message that is listed or is to be repeated, and those that lie near it."""
        session.backlog.is_loading = True
        self._queues.add(ref[0], partial(self._load, session, *ref))

    def read_on(self, session: Session) -> None:
        """Lists more of the messages behind the session's list."""
        session.backlog.is_loading = True
        partition = next(iter(session.backlog.behind))
        self._queues.add(partition, partial(self._read_on, session, partition))

    async def _load(self, session: Session, partition: str, first: int) -> None:
        if session.is_online:
            is_dense = any(first < offset < first + NEAR_OFFSETS for offset in _unloaded(session, partition))
            chunk = await self._fetch(partition, first, LOAD_BYTES if is_dense else 1)
            if session.is_online:
                self._keep_wanted(session, partition, first, chunk)
        self._finish(session)

    def _keep_wanted(self, session: Session, partition: str, first: int, chunk: Chunk) -> None:
        backlog = session.backlog
        wanted = {offset for offset in _unloaded(session, partition) if first <= offset < chunk.reply.next_offset}
        room = backlog.loaded_bytes + LOAD_BYTES
        for record, is_own in self._records(chunk, first):
            if record.offset in wanted and (message := self._message_of(partition, record, is_own)) is not None:
                wanted.remove(record.offset)
                backlog.keep(message.ref, message)
            if not wanted or backlog.loaded_bytes > room:
                wanted = {offset for offset in wanted if offset <= record.offset}
                break
        for offset in wanted:
            backlog.keep((partition, offset), None)
        wanted = {offset for offset in wanted if chunk.absence_at(offset) != "erased"}
        if wanted and (chunk.gap is None or chunk.gap.is_loss):
            sentence = f"{session} has lost {len(wanted):,} waiting messages of {partition}, {_cause(chunk)}"
            self._events.on_dropped("deleted", session.key, sentence, len(wanted))

    async def _read_on(self, session: Session, partition: str) -> None:
        backlog = session.backlog  # a session that ends meanwhile gets an empty one, and is never online again
        follower = self._log.partitions[partition].follower
        if session.is_online and (first := backlog.behind[partition]) < follower.offset:
            chunk = await self._fetch(partition, first, LOAD_BYTES)
            if session.is_online:
                del backlog.behind[partition]  # added again as the last, so that partitions take turns
                backlog.behind[partition] = self._list(session, partition, first, chunk, follower.offset)
                self._changes.save_soon(session)
        if session.is_online and backlog.behind[partition] >= follower.offset:
            del backlog.behind[partition]
        self._finish(session)

    def _list(self, session: Session, partition: str, first: int, chunk: Chunk, end: int) -> int:
        """Lists a session's messages below an offset. Returns where to read on."""
        backlog = session.backlog
        if chunk.gap is not None and chunk.gap.is_loss:
            sentence = f"{session} may have lost waiting messages, {_cause(chunk)}: {chunk.gap.describe(partition)}"
            self._events.on_dropped("deleted", session.key, sentence)
        for record, is_own in self._records(chunk, first):
            is_full = len(backlog.refs) >= self._limits.backlog or backlog.loaded_bytes >= self._limits.unsent_bytes
            if record.offset >= end or (is_full and backlog.refs):
                return min(record.offset, end)
            message = self._message_of(partition, record, is_own)
            if message is not None and self._tree.match(session, message) is not None:
                backlog.refs.append(message.ref)
                backlog.keep(message.ref, message)
        return min(max(first, chunk.reply.next_offset), end)

    async def _fetch(self, partition: str, offset: int, size: int) -> Chunk:
        return await fetch(self._log.requests, self._log.partitions[partition].writer.partition, offset, size=size)

    def _records(self, chunk: Chunk, first: int) -> Iterator[tuple[Record, bool]]:
        for records, producer_id in chunk.runs(first, self._events, only_live=True):
            for record in records:
                yield record, producer_id == self._log.claim.producer_id

    def _message_of(self, partition: str, record: Record, is_own: bool) -> Message | None:
        topic = self._log.routing.at(partition, record.offset)[record.key]
        message = message_of(partition, record, topic, is_own) if topic else None
        return message if message is not None and (topic == record.topic or message.is_refused_will) else None

    def _finish(self, session: Session) -> None:
        session.backlog.is_loading = False
        self._on_loaded(session)


def _cause(chunk: Chunk) -> str:
    is_deleted = chunk.gap is not None and chunk.gap.reason == "deleted"
    return "which retention has removed" if is_deleted else "whose records cannot be read"


def _unloaded(session: Session, partition: str) -> Iterator[int]:
    """Yields the offsets in a partition whose content a session needs and lacks."""
    repeated = (session.in_flight[packet_id].ref for packet_id in session.to_repeat)
    for refs in (repeated, session.backlog.refs):
        yield from (ref[1] for ref in refs if ref[0] == partition and ref not in session.backlog.loaded)
