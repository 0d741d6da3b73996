"""Lets the coordinator of a queue or a group read a partition at its leader, which may be this node or another.

A queue's coordinator needs the records of its jobs, and a group's coordinator checks offsets against the log. This
module has both ends: it sends such a read, and serves those of other nodes. A read may stay unanswered; the coordinator
repeats it then. Only nodes make these reads, so they need no right.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from zbroker.core.broker.cluster.peer_connections import PeerConnections
from zbroker.core.broker.interfaces import ClientTransport, Respond, Response
from zbroker.core.broker.partitions.replica_manager import ReplicaManager
from zbroker.core.broker.requests.fetch_handler import PendingFetch, check_end_known, list_offsets
from zbroker.errors import NotLeader, ZBrokerError
from zbroker.protocol.batch import Buffer, iter_batches
from zbroker.protocol.frames import Frame, from_error_reply, to_error_reply
from zbroker.protocol.markers import is_blank
from zbroker.protocol.messages import ErrorReply, Fetch, FetchReply, ListOffsets, ListOffsetsReply
from zbroker.protocol.peer_messages import QueueRead, QueueReadReply

FORGET_MS = 30_000
"""How long an answer may come."""
PEEK_BYTES = 64 << 10

OnAnswer = Callable[[Response, Buffer, int], None]
"""Is given the reply or the error, the chunk, and the time; monotonic ms."""


class _Peek(PendingFetch):
    """A fetch without a chunk. It passes over the blanks at its offset, which else would count as jobs that wait."""

    __slots__ = ()

    def _acquire(self) -> None:
        producers = self._partition.log.producers
        if producers.transactions or self._request.offset < producers.fence_end:
            self._request = replace(self._request, max_bytes=PEEK_BYTES)
            super()._acquire()
        else:
            self._reply(0, 0, b"")

    def _reply(self, _base: int, _following: int, chunk: Buffer) -> None:
        offset = following = self._request.offset
        for _, header in iter_batches(chunk):
            if not is_blank(header):
                break
            following = header.next_offset
        super()._reply(offset, following, b"")


class QueueReads:
    """See the module."""

    def __init__(
        self, node: str, peers: PeerConnections, replica_manager: ReplicaManager, transport: ClientTransport
    ) -> None:
        self._node, self._peers, self._replica_manager = node, peers, replica_manager
        self._transport = transport
        self._number = 0
        self._pending: dict[int, tuple[str, OnAnswer, int]] = {}

    # As a coordinator ---

    def ask(self, node: str, request: Fetch | ListOffsets, confirm: bool, on_answer: OnAnswer, now: int) -> None:
        """Asks a leader. The answer may be given before this returns."""
        if node != self._node:
            self._number += 1
            self._pending[self._number] = node, on_answer, now
            self._peers.send(node, QueueRead(number=self._number, request=request, confirm=confirm))
            return
        partition = self._replica_manager.find(request.topic_id or "", request.partition)

        def respond(response: Response, body: Buffer | None = None) -> None:
            self._transport.send_acknowledgements()  # or the producer of a job would wait while it is leased
            on_answer(response, body or b"", now if partition is None else partition.now)

        self._serve(node, request, confirm, respond, now)

    def on_reply(self, sender: str, message: QueueReadReply, chunks: Sequence[Frame], now: int) -> None:
        """A leader answers."""
        node, on_answer, _ = self._pending.pop(message.number, (None, None, 0))
        if node == sender and on_answer is not None:
            reply = message.reply
            on_answer(from_error_reply(reply) if isinstance(reply, ErrorReply) else reply, b"".join(chunks), now)

    def on_tick(self, now: int) -> None:
        """Forgets the reads that are lost."""
        while self._pending and now - self._pending[oldest := next(iter(self._pending))][2] >= FORGET_MS:
            del self._pending[oldest]

    # As a leader ---

    def on_read(self, sender: str, incarnation: int, message: QueueRead, now: int) -> None:
        """Another node asks."""

        def respond(response: Response, body: Buffer | None = None) -> None:
            reply = to_error_reply(response, 0) if isinstance(response, ZBrokerError) else response
            assert isinstance(reply, FetchReply | ListOffsetsReply | ErrorReply)
            if self._peers.by_name[sender].incarnation == incarnation:  # the next one counts from 1 again
                self._peers.send(sender, QueueReadReply(number=message.number, reply=reply), [body] if body else [])

        self._serve(sender, message.request, message.confirm, respond, now)

    def _serve(self, node: str, request: Fetch | ListOffsets, confirm: bool, respond: Respond, now: int) -> None:
        partition = self._replica_manager.find(request.topic_id or "", request.partition)
        if partition is None:
            respond(NotLeader("the partition is not kept here", leader=None))
            return
        partition.wake(now)
        client, quota = b"queues of " + node.encode(), self._replica_manager.fetch_quota

        def start() -> None:
            try:
                if isinstance(request, ListOffsets):
                    list_offsets(partition, request, respond, client=client, quota=quota)
                    return
                if confirm:
                    check_end_known(partition)
                fetch = PendingFetch if request.max_bytes else _Peek
                fetch(partition, request, client=client, quota=quota, respond=respond).start(now)
            except ZBrokerError as error:
                respond(error)

        if confirm:
            partition.respond_as_leader(respond, start)
        else:
            start()
