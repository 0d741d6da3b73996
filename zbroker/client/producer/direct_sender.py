"""The fast path for a lone record: the application's thread sends it itself, while the client's thread sleeps.

That saves waking a thread. It applies with `acks="all"`, to a small record that does not linger and waits behind no
other. The application's thread only *predicts* the request that the `Sender` would send, and changes nothing in the
`Sender` or the `NetworkClient`. The client's thread then begins its next turn by handing the batch to the `Sender` as
usual, and drops the request that results, since the node has it already. So Ctrl-C cannot leave those two half changed.

======= ============================================ ======= ==========================================================
state   on                                           next    effect
======= ============================================ ======= ==========================================================
awake   the client's thread goes to sleep            asleep  it lends the sockets
asleep  a record that has to take the usual path     awake   the accumulator opens a batch, and wakes the thread
asleep  a lone record                                sending its batch counts as unfinished; `flush` waits for it
sending the socket has taken both frames             sent
asleep  the client's thread wakes up                 awake
sent    the client's thread wakes up                 awake   the `Sender` has the batch in flight
sending the client's thread wakes up: Ctrl-C came,   awake   the same, and the connection is closed, as it may hold half
        or the socket has refused a frame                    a message; the batch is sent again with its sequence
======= ============================================ ======= ==========================================================

The accumulator's lock keeps the two threads apart. Only one record is sent this way between two turns.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from zbroker.base.units import Address
from zbroker.client.network.loop_handler import SendFrames
from zbroker.client.network.network_client import Disconnect
from zbroker.client.producer.batch_appender import PreparedRecords
from zbroker.client.producer.delivery import Delivery, ProducerBatch
from zbroker.client.producer.send_window import SMALL_BATCH_MAX
from zbroker.client.producer.sender import Sender, SenderContext

RECORD_BYTES_MAX = SMALL_BATCH_MAX
"""Larger records are encoded by the client's thread, so that `send` stays quick. They may also have to wait."""


class _DirectSend(msgspec.Struct):
    sender: Sender
    batch: ProducerBatch
    address: Address
    head: bytes
    is_sent: bool = False


class DirectSender:
    """Sends one producer's lone records from the application's thread, and hands them to their `Sender` afterwards.

    Args:
        senders: by topic and partition.
        active: the senders that have unfinished batches.
    """

    def __init__(
        self, context: SenderContext, senders: Mapping[tuple[str, int], Sender], active: dict[Sender, None]
    ) -> None:
        self.count = 0
        """How many records have taken this path."""
        self._context = context
        self._senders = senders
        self._active = active
        self._send_frames: SendFrames | None = None
        self._pending: _DirectSend | None = None
        self._delay_max = min(context.settings.request_timeout, context.accumulator.delivery_timeout)
        """Seconds after which the client's thread has to know of a record, even if no answer wakes it."""
        self._wake_at = 0.0

    def send(self, topic: str, partition: int, record: PreparedRecords) -> Delivery | None:
        """Sends a record, or returns None. The accumulator's lock is held, and the accumulator has no other record."""
        send_frames, self._send_frames = self._send_frames, None  # now a signal's handler takes the usual path
        sender = self._senders.get((topic, partition))
        if send_frames is None or sender is None or record.size > RECORD_BYTES_MAX:
            return None
        address = sender.ready_leader()
        if address is None:
            return None
        accumulator = self._context.accumulator
        batch = accumulator.new_batch(topic, partition, record.size)
        head, body = sender.predict_request(batch, record)
        pending, size = _DirectSend(sender, batch, address, head), len(body)
        try:
            # Nothing is called until `_pending` is set, so no signal's handler can run in between.
            if accumulator.free_bytes < size:
                return None
            accumulator.free_bytes -= size
            batch.reserved_bytes = size
            accumulator.incomplete[batch] = None
            self._pending = pending
            outcome = send_frames(address, head, body)
            pending.is_sent = outcome != "refused"
            accumulator.wake(batch.opened_at + self._delay_max if outcome == "sent" else 0.0)
        except BaseException:
            accumulator.wake(0.0)
            raise
        return Delivery(batch, 0)

    def lend(self, send_frames: SendFrames, now: float) -> float | None:
        """See `LoopHandler.lend_sockets`. After a lone record the thread sets a timer, so the next need not wake it."""
        self._send_frames = send_frames
        return self._wake_at if self._wake_at > now else None

    def reclaim(self, now: float) -> None:
        """See `LoopHandler.reclaim_sockets`."""
        with self._context.accumulator.lock:
            pending, self._pending, self._send_frames = self._pending, None, None
        if pending is None:
            return
        self.count += 1
        self._wake_at = now + self._delay_max / 2
        network, batch = self._context.network, pending.batch
        sent = (pending.address, pending.head, bytes(batch.encoded or b""), 0)
        pending.sender.unsent.append(batch)
        pending.sender.send_ready(pending.address, batch.opened_at)
        self._active[pending.sender] = None
        if network.effects.pop() != sent:
            raise AssertionError("the request that was sent is not the one that was due")
        if not pending.is_sent:
            network.effects.append(Disconnect(pending.address))
            network.on_disconnect(pending.address, "a send was interrupted", now)
