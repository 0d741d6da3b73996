"""Implements the sources `pull:`, `sub:` and `rep:`, which store the messages of ZeroMQ programs in a topic.

They differ in what a sender can rely on:

- `pull:` reads from PUSH sockets, which get no answer. While the bridge is away or has no room, a sender queues its
  messages, and then blocks. The messages that are on their way are lost if the bridge is killed.
- `sub:` reads from a PUB socket, which never waits. The publisher drops messages while the bridge is away, or while
  ZeroMQ's queues are full. The bridge cannot count those, and only warns that it may be happening.
- `rep:` answers each message of a REQ or DEALER socket: with `OK` once the record is stored, or else with `ERROR` and a
  code. A sender that gets no answer has to send again, which may store the message twice.

The bridge first calls `listen` again and again until a node has answered, and `ask_cluster` in another thread. It then
calls `open` with the writer for the topic, `step` until it is stopped, `finish`, and `close`. Only `sub:` has its
socket before `open`, since the other senders keep their messages meanwhile.

A message goes straight from the socket to the writer. If there is no writer yet, or it has no room, the message waits
in `Arrivals` with its time of arrival, which becomes its timestamp. Later messages wait behind it, so the order is
kept. Once `Arrivals` is full too, messages stay in ZeroMQ's queue, and get late timestamps.

A bridge with `sub:` is called a recorder. If another bridge replays the recorded topic on the publisher's address, the
recorder would store the old messages again. A SUB socket can tell its peer nothing but subscriptions. So the recorder
subscribes to *marks*: prefixes that are not meant to match messages, and by which a replaying bridge knows whom to
leave out. The first mark names the topic. A second adds the cluster's id once that is known. `DEVICE_MARK` says that
messages have come from a real PUB socket, so that the old records of other topics are not mixed into that recording
either.
"""

from __future__ import annotations

import contextlib
import socket as plain
from collections import deque
from collections.abc import Sequence
from math import inf
from time import monotonic, sleep

import zmq

from zbroker.base.zmq_calls import NOBLOCK, POLLIN, poll
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.producer.delivery import Delivery
from zbroker.data.bridge.client_links import cluster_id_of
from zbroker.data.bridge.early_buffer import ENDED_EARLY, drop_waiting
from zbroker.data.bridge.endpoint import TICK_S, BridgeError, BridgeRun
from zbroker.data.bridge.inbound.source import Source
from zbroker.data.bridge.inbound.topic_writer import TopicWriter
from zbroker.data.bridge.settings import HWM
from zbroker.data.bridge.waits import STALL_S
from zbroker.data.bridge.zeromq.arrivals import Arrivals
from zbroker.data.bridge.zeromq.recorder_claim import claiming_feed
from zbroker.data.bridge.zeromq.recorder_marks import DEVICE_MARK, mark_of
from zbroker.data.bridge.zeromq.sockets import BridgeSocket, property_of, split_frames
from zbroker.errors import ZBrokerError

TICK_MS = int(TICK_S * 1000)
STEP_MESSAGES = 1000
"""The most messages that are taken from the socket in one go, so that the bridge notices a stop in between."""
GATHER_S = 0.001
"""The pause after a step that found ZeroMQ's queue far from full. To wake for a message costs more than to store it."""
LATE_S = 1.0
"""A bridge warns if its senders, which keep their messages, have waited for room for this long."""
ANSWERS_MAX = 100_000
"""Answers that are kept for one sender that does not read them. Older ones are forgotten."""


class PullSource(Source):
    """The source `pull:`, and the base class of the other two. It opens its socket only once there is a writer."""

    _writer: TopicWriter

    def __init__(self, job: BridgeRun) -> None:
        self._job = job
        self._own: BridgeSocket | None = None
        self._is_open = False
        self._hwm = job.settings.hwm or HWM
        self._few = min(self._hwm, STEP_MESSAGES) // 4
        self._arrivals = Arrivals(self._hwm)
        self._behind_since: float | None = None
        """Since when messages have waited in the socket without a break."""

    def open(self, writer: TopicWriter) -> None:
        self._open(zmq.PULL)
        self._attach(writer)

    def _attach(self, writer: TopicWriter) -> None:
        self._writer = writer
        self._is_open = True
        self._arrivals.limit()
        self._job.ready()

    def _open(self, kind: int, options: dict[int, int] | None = None, prefixes: Sequence[bytes] = ()) -> None:
        self._own = BridgeSocket(self._job, kind, options, prefixes)
        self._socket = self._own.socket

    def step(self) -> None:
        self._watch()
        is_storing = self._is_open and self._arrivals  # then `_store` waits for the writer, in place of the poll
        if not is_storing and not poll([(self._socket, POLLIN)], TICK_MS):
            self._behind_since = None
        elif self._pass_on() < self._few and not is_storing:
            sleep(GATHER_S)

    def _watch(self) -> None:
        assert self._own is not None
        self._own.watch()

    def _pass_on(self) -> int:
        """Stores what the writer has room for, and takes further messages from the socket. Returns how many."""
        if self._is_open and self._arrivals:
            self._arrivals.pass_on(self._store, monotonic() + GATHER_S)
        count = self._receive()
        if (count < STEP_MESSAGES and not self._arrivals.is_full) or not poll([(self._socket, POLLIN)], 0):
            self._behind_since = None
            return count
        if self._behind_since is None:
            self._behind_since = monotonic()
        self._on_behind(monotonic() - self._behind_since)
        return count

    def _on_behind(self, seconds: float) -> None:
        """Is called for as long as messages wait in the socket, where nothing notes their time of arrival."""
        if self._arrivals.is_full and seconds >= LATE_S:
            self._job.warn_seldom("full", self._describe_full("further messages get late timestamps"))

    def _describe_full(self, consequence: str) -> str:
        return f"the bridge's buffer is full, so {consequence}; for a larger buffer, raise --hwm (now {self._hwm})"

    def _receive(self) -> int:
        """Takes messages, and returns how many: fewer than `STEP_MESSAGES` if there are no more, or no more room."""
        # A Frame knows whether more follow. Asking the socket takes five times as long as receiving.
        recv, store, arrivals = self._socket.recv, self._store, self._arrivals
        must_queue = bool(arrivals) or not self._is_open
        for count in range(STEP_MESSAGES):
            if must_queue and arrivals.is_full:
                return count
            try:
                frame = recv(NOBLOCK, copy=False)
            except zmq.Again:
                return count
            if not count:  # doing this only for the first message costs next to nothing
                self._note_sender(frame)
            frames = [frame.bytes]
            while frame.more:
                frame = recv(NOBLOCK, copy=False)
                frames.append(frame.bytes)
            if must_queue or not store(frames, None):
                must_queue = True
                arrivals.add(frames, monotonic())
                self._job.is_ready = True
        return STEP_MESSAGES

    def _note_sender(self, frame: zmq.Frame) -> None:
        """Lets a subclass see who is sending. It gets the first frame that each call of `_receive` takes."""

    def _store(self, frames: list[bytes], timestamp: int | None) -> bool:
        """Gives a message to the writer. Returns False if the writer has no room."""
        if len(frames) == 1:
            return self._writer.offer(None, frames[0], (), timestamp) is not None
        key, value, headers = split_frames(frames)
        return self._writer.offer(key, value, headers, timestamp) is not None

    def _receive_patiently(self) -> int:
        """Does what `_receive` does, but waits until the writer has all the messages."""
        count = self._receive()
        while self._arrivals:
            self._arrivals.pass_on(self._store, inf)
            if not self._arrivals and count < STEP_MESSAGES:
                count += self._receive()
        return count

    def finish(self) -> None:
        # A sender may never pause, and the other half of the time is for storing what was taken.
        until = self._job.deadline - self._job.settings.timeout / 2
        while self._receive_patiently() >= STEP_MESSAGES:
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
            self._job.note_dropped(self._writer.unstored, ENDED_EARLY)
        drop_waiting(self._job, len(self._arrivals))


class SubSource(PullSource):
    """`sub:`. A publisher keeps nothing for a subscriber that is away, so the socket is opened at once."""

    def __init__(self, job: BridgeRun) -> None:
        super().__init__(job)
        self._cluster_id = ""
        self._has_heard_device = False
        self._claim = contextlib.ExitStack()
        prefixes = [*(job.settings.subscribe or (b"",)), mark_of(job.settings.sink.address)]
        self._open(zmq.SUB, {zmq.SNDHWM: 0}, prefixes)  # a full queue would drop subscriptions

    def listen(self) -> bool:
        self.step()
        return not self._arrivals.is_full

    def ask_cluster(self, admin: BatchClient) -> None:
        self._cluster_id = cluster_id_of(admin)

    def open(self, writer: TopicWriter) -> None:
        try:
            self._claim.enter_context(claiming_feed(self._job.settings, self._cluster_id))
        except BridgeError:
            self._arrivals = Arrivals(self._hwm)  # the other bridge has these messages, so they are no drops
            raise
        self._socket.subscribe(mark_of(self._job.settings.sink.address, self._cluster_id))
        self._attach(writer)

    def _note_sender(self, frame: zmq.Frame) -> None:
        if not self._has_heard_device and property_of(frame, "Socket-Type") == "PUB":
            self._has_heard_device = True
            self._socket.subscribe(DEVICE_MARK)

    def _close_socket(self) -> None:
        super()._close_socket()
        self._claim.close()

    def _on_behind(self, seconds: float) -> None:
        is_full = self._arrivals.is_full
        if seconds >= (TICK_S if is_full else STALL_S):
            consequence = "further messages get late timestamps, and the publisher may be dropping messages"
            cause = f"messages arrive faster than the bridge can take them, so {consequence}"
            if is_full:
                cause = self._describe_full(consequence)
            self._job.note_overrun(cause)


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
        events = poll([(self._socket, POLLIN), (self._woken.fileno(), POLLIN)], 0 if self._arrivals else TICK_MS)
        self._watch()
        ready = [one for one, _ in events]
        if self._socket in ready or self._arrivals:
            self._pass_on()
        if self._woken.fileno() in ready:
            self._woken.recv(64)
            self._is_woken = False
        self._answer()

    def _on_outcome(self, *_outcome: object) -> None:
        if not self._is_woken:
            self._is_woken = True
            with contextlib.suppress(OSError):  # the source is closed
                self._wake.send(b"!")

    def _store(self, frames: list[bytes], timestamp: int | None) -> bool:
        if b"" not in frames[:-1]:
            self._job.drop("it has no empty frame before its content; a DEALER has to send one, as a REQ does")
            return True
        body = frames.index(b"") + 1
        outcome = self._writer.offer(*split_frames(frames[body:]), timestamp)
        if outcome is None:
            return False
        if frames[0] not in self._waiting:
            self._waiting[frames[0]] = deque(maxlen=ANSWERS_MAX)
        self._waiting[frames[0]].append((frames[:body], outcome))
        return True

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
        """Stores and answers the messages that have arrived. Later ones get no answer, and have to be sent again."""
        try:
            self._receive_patiently()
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
