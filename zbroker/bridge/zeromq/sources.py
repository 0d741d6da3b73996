"""The sources `sub:`, `pull:` and `rep:`."""

from __future__ import annotations

import contextlib
import socket as plain
from collections import deque
from collections.abc import Callable
from time import monotonic, sleep

import zmq

from zbroker import Delivery
from zbroker._util.zmq_calls import NOBLOCK, POLLIN, poll
from zbroker.bridge.early_buffer import EarlyBuffer
from zbroker.bridge.endpoint import TICK_S, BridgeRun
from zbroker.bridge.settings import HWM
from zbroker.bridge.source import Source
from zbroker.bridge.topic_writer import TopicWriter
from zbroker.bridge.zeromq.sockets import BridgeSocket, split_frames
from zbroker.errors import BufferFull, ZBrokerError

TICK_MS = int(TICK_S * 1000)
STEP_MESSAGES = 1000
GATHER_S = 0.001
"""The pause after a step that found ZeroMQ's queue far from full. To wake for a message costs more than to store it."""
PUBLISHER_DROPS = "the publisher may be dropping messages"
ANSWERS_MAX = 100_000
"""Answers that are kept for one sender that does not read them. Older ones are forgotten."""


class PullSource(Source):
    """`pull:`, whose senders get no answer. They keep their messages until the socket is opened."""

    _writer: TopicWriter

    def __init__(self, job: BridgeRun) -> None:
        self._job = job
        self._own: BridgeSocket | None = None
        self._is_open = False
        self._few = min(job.settings.hwm or HWM, STEP_MESSAGES) // 4

    def open(self, writer: TopicWriter) -> None:
        self._open(zmq.PULL)
        self._attach(writer)

    def _attach(self, writer: TopicWriter) -> None:
        self._writer = writer
        self._is_open = True
        self._job.ready()

    def _open(self, kind: int, options: dict[int, int] | None = None) -> None:
        self._own = BridgeSocket(self._job, kind, options)
        self._socket = self._own.socket

    def step(self) -> None:
        self._pass_on(self._store)

    def _pass_on(self, store: Callable[[list[bytes]], None]) -> None:
        self._watch()
        if poll([(self._socket, POLLIN)], TICK_MS) and self._receive(store) < self._few:
            sleep(GATHER_S)

    def _watch(self) -> None:
        assert self._own is not None
        self._own.watch()

    def _receive(self, store: Callable[[list[bytes]], None]) -> int:
        """Stores messages, and returns how many: fewer than `STEP_MESSAGES` if the socket has no more."""
        # A Frame knows whether more follow. Asking the socket takes five times as long as receiving.
        recv = self._socket.recv
        for count in range(STEP_MESSAGES):
            try:
                frame = recv(NOBLOCK, copy=False)
            except zmq.Again:
                return count
            frames = [frame.bytes]
            while frame.more:
                frame = recv(NOBLOCK, copy=False)
                frames.append(frame.bytes)
            store(frames)
        return STEP_MESSAGES

    def _store(self, frames: list[bytes]) -> None:
        if len(frames) == 1:
            self._writer.send(None, frames[0])
        else:
            key, value, headers = split_frames(frames)
            self._writer.send(key, value, headers)

    def finish(self) -> None:
        # A sender may never pause, and the other half of the time is for storing what was taken.
        until = self._job.deadline - self._job.settings.timeout / 2
        while self._receive(self._store) == STEP_MESSAGES:
            if monotonic() >= until:
                self._job.unfinished = "messages were still arriving, and those on their way are lost"
                break
        self._close_socket()  # from now on a PUSH keeps its messages for the next bridge
        self._writer.flush()

    def _close_socket(self) -> None:
        if self._own is not None:
            self._own.close()
            self._own = None

    def close(self) -> None:
        self._close_socket()
        if self._is_open:
            self._job.dropped += self._writer.unstored


class SubSource(PullSource):
    """`sub:`. A publisher keeps nothing for a subscriber that is away, so the socket is opened at once."""

    def __init__(self, job: BridgeRun) -> None:
        super().__init__(job)
        self._early = EarlyBuffer(job)
        self._open(zmq.SUB)
        for prefix in job.settings.subscribe or (b"",):
            self._socket.subscribe(prefix)

    def listen(self) -> bool:
        if self._early.is_full:
            self._job.warn_seldom("full", f"the bridge's buffer is full: {PUBLISHER_DROPS}")
            return False
        with contextlib.suppress(BufferFull):
            self._pass_on(self._keep)
        return True

    def _keep(self, frames: list[bytes]) -> None:
        self._early.add(*split_frames(frames))
        if self._early.is_full:
            raise BufferFull("the other messages stay in the socket")

    def open(self, writer: TopicWriter) -> None:
        writer.full_warning = PUBLISHER_DROPS
        self._attach(writer)
        for _ in writer.send_early(self._early):
            writer.check()

    def close(self) -> None:
        super().close()
        self._early.give_up()


class RepSource(PullSource):
    """`rep:`: a ROUTER that answers each sender in the order of its messages, whatever other senders wait for."""

    def __init__(self, job: BridgeRun) -> None:
        super().__init__(job)
        self._waiting: dict[bytes, deque[tuple[list[bytes], Delivery | ZBrokerError]]] = {}
        """By sender: the envelope and the outcome of each message that has no answer yet."""
        self._woken, self._wake = plain.socketpair()
        self._woken.setblocking(False)
        self._is_woken = False

    def open(self, writer: TopicWriter) -> None:
        writer.on_outcome = self._on_outcome
        self._open(zmq.ROUTER, {zmq.ROUTER_MANDATORY: 1})  # else it drops answers when its queue is full
        self._attach(writer)

    def step(self) -> None:
        events = poll([(self._socket, POLLIN), (self._woken.fileno(), POLLIN)], TICK_MS)
        self._watch()
        for ready, _ in events:
            if ready is self._socket:
                self._receive(self._store)
            else:
                self._woken.recv(64)
                self._is_woken = False
        self._answer()

    def _on_outcome(self, *_outcome: object) -> None:
        if not self._is_woken:
            self._is_woken = True
            with contextlib.suppress(OSError):  # the source is closed
                self._wake.send(b"!")

    def _store(self, frames: list[bytes]) -> None:
        if b"" not in frames[:-1]:
            self._job.drop("it has no empty frame before its content; a DEALER has to send one, as a REQ does")
            return
        body = frames.index(b"") + 1
        outcome = self._writer.send(*split_frames(frames[body:]))
        if frames[0] not in self._waiting:
            self._waiting[frames[0]] = deque(maxlen=ANSWERS_MAX)
        self._waiting[frames[0]].append((frames[:body], outcome))

    def _answer(self) -> None:
        for sender, waiting in list(self._waiting.items()):
            while waiting:
                envelope, outcome = waiting[0]
                if isinstance(outcome, Delivery) and not outcome.done():
                    break
                error = outcome.exception() if isinstance(outcome, Delivery) else outcome
                answer = b"OK" if error is None else f"ERROR {error.code}".encode()
                try:
                    self._socket.send_multipart([*envelope, answer], NOBLOCK)
                except zmq.Again:
                    break
                except zmq.ZMQError as problem:
                    if problem.errno != zmq.EHOSTUNREACH:
                        raise
                waiting.popleft()
            if not waiting:
                del self._waiting[sender]

    def finish(self) -> None:
        """What arrives from now on gets no answer, so its sender knows."""
        self._receive(self._store)
        try:
            self._writer.flush()
        finally:
            self._answer()
        assert self._own is not None
        own, self._own = self._own, None
        if not own.drain() or self._waiting:
            self._job.unfinished = "a sender has not taken its answers, and may send those messages again"

    def close(self) -> None:
        self._close_socket()  # a sender without an OK sends again, so nothing is dropped
        self._woken.close()
        self._wake.close()
