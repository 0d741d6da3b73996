"""Implements the sinks `push:` and `req:`, which send each record to a ZeroMQ program as one message.

Both wait while the program is slow or absent. They differ in when a record counts as delivered, so that its offset may
be committed. For `push:`, that is once it is in the socket's queue, so a killed bridge may lose the queued messages.
`req:` sends one message at a time and waits for any answer. Without an answer it opens a new socket and sends the
message again, so the program may get it twice. If the answer is the `ERROR` of another bridge's `rep:` source, the
record counts as dropped.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from time import monotonic

import zmq

from zbroker.base.wait_reasons import Reason
from zbroker.base.zmq_calls import NOBLOCK, POLLIN, POLLOUT, poll, send
from zbroker.client.records import Record
from zbroker.data.bridge.endpoint import TICK_S, BridgeRun, Sink
from zbroker.data.bridge.reasons import place_of
from zbroker.data.bridge.zeromq.sockets import BridgeSocket, frames_of
from zbroker.errors import ERRORS_BY_CODE

TICK_MS = int(TICK_S * 1000)
SNDMORE = int(zmq.SNDMORE)
_REFUSALS = frozenset(f"ERROR {code}".encode() for code in ERRORS_BY_CODE)
"""The answers of a `rep:` source that has not stored a message."""


class PushSink(Sink):
    """`push:`. A record is done with once it is in the socket's queue."""

    def __init__(self, job: BridgeRun) -> None:
        self._job = job
        self._own: BridgeSocket | None = None

    def open(self, _topics: Sequence[str]) -> None:
        self._open(zmq.PUSH, {zmq.IMMEDIATE: 1})

    def _open(self, kind: int, options: dict[int, int]) -> None:
        self._own = BridgeSocket(self._job, kind, {zmq.SNDTIMEO: TICK_MS, **options})
        self._socket = self._own.socket

    def write(self, records: Sequence[Record]) -> int:
        count = self._send(records)
        self._job.messages += count
        return count

    def _send(self, records: Sequence[Record]) -> int:
        """Only the first frame of a message can find the queue full."""
        socket, count, until = self._socket, 0, monotonic() + TICK_S
        try:
            for record in records:
                if record.key is None and not record.headers:
                    send(socket, record.value or b"", 0)
                else:
                    frames = frames_of(record)
                    last = frames.pop()
                    for frame in frames:
                        send(socket, frame, SNDMORE)
                    send(socket, last, 0)
                count += 1
                if monotonic() > until:  # a slow peer may make each message wait for almost a tick
                    break
        except zmq.Again:
            pass
        self._watch()
        return count

    @property
    def moved_at(self) -> float:
        return -inf if self._own is None else self._own.moved_at

    @property
    def has_reader(self) -> bool:
        return self._own is not None and (self._own.has_peer or bool(poll([(self._socket, POLLOUT)], 0)))

    def idle(self) -> None:
        self._watch()

    def _watch(self) -> None:
        assert self._own is not None
        self._own.watch()

    def close(self) -> bool:
        own, self._own = self._own, None
        return own is None or own.drain()


class ReqSink(PushSink):
    """`req:`. A record is done with once it has an answer."""

    _sent_at = 0.0

    def open(self, _topics: Sequence[str]) -> None:
        self._open(zmq.REQ, {zmq.IMMEDIATE: 1})

    def write(self, records: Sequence[Record]) -> int:
        count, until = 0, monotonic() + TICK_S
        while count < len(records) and monotonic() < until and self._ask(records[count]):
            count += 1
        return count

    def _ask(self, record: Record) -> bool:
        settings = self._job.settings
        if not self.in_flight:
            if not self._send((record,)):
                return False
            self.in_flight, self._sent_at = 1, monotonic()
        if poll([(self._socket, POLLIN)], TICK_MS):
            answer = self._socket.recv_multipart(NOBLOCK)[0]
            self.in_flight = 0
            if answer in _REFUSALS:
                place = f"offset {record.offset} of {record.topic}/{record.partition}"
                self._job.drop(f"{settings.sink} has answered {answer.decode()} to {place}")
            else:
                self._job.messages += 1
            return True
        # A large message, or its answer, may be on its way.
        if monotonic() >= max(self._sent_at, self.moved_at) + settings.timeout:
            self._job.note_waiting(
                "unanswered",
                f"{settings.sink} has not answered for {settings.timeout:g} s, and gets the message again; "
                "a program that takes longer needs a longer --timeout",
                reason=Reason("no_answer", place_of(settings.sink)),
            )
            self.close()
            self.open(())
        return False

    def close(self) -> bool:
        if self._own is not None:
            self._own.close()
        self._own, self.in_flight = None, 0
        return True
