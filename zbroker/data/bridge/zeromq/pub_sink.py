"""Implements the sink `pub:` without `--newest`, which publishes records to ZeroMQ subscribers.

A replay of stored records must lose nothing. So it waits for its slowest subscriber, and while it has none. A *live*
bridge sends records as they arrive, and one slow subscriber must not delay the others. So it skips a subscriber whose
queue stays full for longer than `Patience` allows. A bridge with `--group`, `--speed` or an end always waits as a
replay does. Any other becomes live once it has sent the stored records. A *recorder* is a bridge with a `sub:` source.
It identifies itself by a special subscription, its *mark*, so that it does not get the records of its own topic back.

The queue is short, because ZeroMQ counts messages of any size. It cannot follow the messages' size: a connection
stops for good if its high-water mark is lowered while it is open.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil, inf
from time import monotonic

import zmq

from zbroker.base.text import format_count
from zbroker.base.zmq_calls import POLLIN, poll
from zbroker.client.admin.admin import Admin
from zbroker.client.records import Record, TopicPartition
from zbroker.data.bridge.client_links import cluster_id_of
from zbroker.data.bridge.endpoint import TICK_S, BridgeRun
from zbroker.data.bridge.outbound.topic_reader import read_to_end
from zbroker.data.bridge.settings import HWM, PUB_HWM
from zbroker.data.bridge.zeromq.last_values import LastValues
from zbroker.data.bridge.zeromq.patience import Patience
from zbroker.data.bridge.zeromq.sinks import TICK_MS, PushSink
from zbroker.data.bridge.zeromq.sockets import frames_of
from zbroker.data.bridge.zeromq.subscribers import Subscribers

SUBSCRIBING_S = 0.2
"""Time after the first subscription in which the subscriber's further prefixes arrive."""
RECONNECTING_S = 1.0
"""Time after the bind in which all programs connect that were started before. libzmq tries every 0.1 to 0.2 s."""
MARKING_S = 0.05
"""How long a running replay sends nothing after a peer's first subscription, which a recorder's mark may follow."""
HANDOVER_MS = 5
"""How long ZeroMQ's thread may take to make room in the queue of a subscriber that is not slow."""
LAST_CHANCE_S = 1.0
"""How long a live bridge waits to send a last value, or at its end. No later message may follow."""


class PubSink(PushSink):
    """`pub:`: an XPUB, which tells of each subscription."""

    def __init__(self, job: BridgeRun, admin: Admin) -> None:
        super().__init__(job)
        settings = job.settings
        self._hwm = settings.hwm or PUB_HWM
        self._is_live = settings.becomes_live and settings.start in (None, "latest")
        self._admin = admin
        self._begins_at = -inf
        self._patience = Patience(self._hwm)
        self._last_values = LastValues(job, admin)
        self._is_stale = False

    def open(self, _topics: Sequence[str]) -> None:
        cluster_id = cluster_id_of(self._admin)
        options: dict[int, int] = {zmq.XPUB_NODROP: 1, zmq.XPUB_MANUAL: 1, zmq.SNDHWM: self._hwm, zmq.RCVHWM: HWM}
        options[zmq.IMMEDIATE] = 1  # else the next peer inherits the subscriptions and the queue of the last
        self._open(zmq.XPUB, options)
        assert self._own is not None
        self._subscribers = Subscribers(self._job, self._own, cluster_id)
        if self._job.settings.bind:
            self._begins_at = monotonic() + RECONNECTING_S
        if self._is_live:
            self._socket.set(zmq.SNDTIMEO, HANDOVER_MS)

    @property
    def has_reader(self) -> bool:
        if self._is_live:
            return True
        joined_at = min((one.joined_at for one in self._subscribers.readers), default=inf)
        return monotonic() >= max(self._begins_at, joined_at + SUBSCRIBING_S)

    def on_caught_up(self) -> None:
        if not self._is_live and self._job.settings.becomes_live and self.has_reader:
            self._is_live = True
            self._socket.set(zmq.SNDTIMEO, HANDOVER_MS)

    def write(self, records: Sequence[Record]) -> int:
        self.idle()
        if not self._may_send():
            poll([(self._socket, POLLIN)], TICK_MS)
            return 0
        count = self._send_live(records) if self._is_live else self._send_replayed(records)
        self._job.messages += count
        if self._job.settings.last_values:
            self._last_values.remember(records[:count])
        return count

    # Replays ---

    def _may_send(self) -> bool:
        if self._is_live:
            return True
        marked_by = monotonic() - MARKING_S
        return self.has_reader and all(one.joined_at <= marked_by for one in self._subscribers.readers)

    def _send_replayed(self, records: Sequence[Record]) -> int:
        """Sends the first records, and returns how many. An XPUB without peers takes all, so it looks often."""
        self._tell_of_latecomers()
        count, until = 0, monotonic() + TICK_S
        while True:
            count += self._send(records[count : count + PUB_HWM])
            if count == len(records) or monotonic() >= until or poll([(self._socket, POLLIN)], 0):
                return count

    def _tell_of_latecomers(self) -> None:
        job = self._job
        for reader in self._subscribers.readers:
            if reader.is_new and job.messages and job.settings.is_replay:
                job.warn(
                    f"a subscriber has joined {job.settings.sink} late, and has missed "
                    f"{format_count(job.messages, 'message')}; to give all programs everything, start them before "
                    "the replay"
                )
            reader.is_new = False

    # Live ---

    def _send_live(self, records: Sequence[Record]) -> int:
        """Sends the first records, and returns how many. Skips slow subscribers."""
        count = self._send(records)
        if not count:
            began_at = monotonic()
            count = self._send_within(records[0], self._patience.seconds(began_at))
            self._patience.on_waited(monotonic() - began_at, monotonic())
        self._patience.on_sent(count, monotonic())
        return count

    def _send_within(self, record: Record, patience: float) -> int:
        """Sends a record to all subscribers that have room within so many seconds. Returns 1.

        ZeroMQ then leaves a skipped subscriber out, and does not wait for it, until half of its queue has left.
        """
        socket = self._socket
        socket.set(zmq.SNDTIMEO, ceil(patience * 1000))
        if not self._send((record,)):
            socket.set(zmq.XPUB_NODROP, 0)
            self._send((record,))
            socket.set(zmq.XPUB_NODROP, 1)
        socket.set(zmq.SNDTIMEO, HANDOVER_MS)
        return 1

    def close(self) -> bool:
        if not self._is_live and self._own is not None:
            self._subscribers.update()
            self._tell_of_latecomers()
        if self._is_live and self._own is not None:
            own, self._own = self._own, None
            own.close(LAST_CHANCE_S)  # what a slow subscriber misses is no failure
        return super().close()

    # Subscriptions and last values ---

    def load_last_values(self) -> dict[TopicPartition, int]:
        """Reads the last values from the source, and returns the positions behind them."""
        self._last_values.clear()
        ends = read_to_end(self._job, lambda records: self._last_values.remember(records, is_live=False))
        self._is_stale = False
        return ends

    def on_source_rewritten(self) -> None:
        self._is_stale = self._job.settings.last_values

    def on_records_erased(self) -> None:
        self.on_source_rewritten()

    def idle(self) -> None:
        self._watch()
        if self._is_stale:
            self.load_last_values()
        prefixes = self._subscribers.update()
        if self._subscribers.has_recording_proxy:
            settings = self._job.settings
            self._job.warn_seldom(
                "proxy",
                f"the proxy at {settings.sink} gets nothing, because a recorder behind it would store the records "
                f"of {settings.source} again; stop that recorder",
            )
        if prefixes:
            self._send_last_values(tuple(prefixes))

    def _send_last_values(self, prefixes: tuple[bytes, ...]) -> None:
        """Sends the last values of the keys that begin with a prefix."""
        owed = [record for record in self._last_values.records.values() if frames_of(record)[0].startswith(prefixes)]
        sent = 0
        while sent < len(owed) and not self._job.stopping.is_set():
            count = self._send(owed[sent : sent + self._hwm]) or self._send_within(owed[sent], LAST_CHANCE_S)
            self._patience.on_sent(count, monotonic())
            sent += count
