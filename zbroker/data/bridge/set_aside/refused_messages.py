"""Stores the messages that a bridge's sink topic refuses, because they are too large or do not fit its schema.

They go to the topic of `--errors-to`. If there is none, or if it fails, they go to the sink's *refused topic*, which is
created at the first such message. `zbroker bridge --retry` can deliver them later. One bad message must not stop the
source, so a message is dropped if neither topic can take it. A `sub:` source also drops refused messages while too many
of them wait. A bridge from topic to topic with `--errors-to` stops instead of dropping a record.

Each message is in `_unsent` or in `_sent` until it is stored or dropped, and `_bytes` is the size of all these.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from concurrent import futures
from dataclasses import dataclass
from math import inf
from time import monotonic

from zbroker.base.wait_reasons import Reason
from zbroker.client.producer.delivery import Delivery
from zbroker.client.producer.producer import BUFFER_BYTES
from zbroker.client.records import Record
from zbroker.data.bridge.early_buffer import size_of
from zbroker.data.bridge.endpoint import TICK_S, BridgeError, BridgeRun, Stopped
from zbroker.data.bridge.set_aside.error_topic import ErrorTopic, Message
from zbroker.errors import (
    ClientClosed,
    InvalidRecord,
    MessageTooLarge,
    TopicChanged,
    UnknownTopic,
    ZBrokerError,
)
from zbroker.protocol.messages import Topic
from zbroker.shared.refused_topics import refused_topic

REASON_MAX = 1000
REOPEN_S = 5.0
"""A topic that could not be created is tried again after so long."""
STALL_S = 2.0
"""For so long a `sub:` source waits for room. Its publisher would then drop the messages that fit."""
_PROBLEM = "a message was refused"

Provide = Callable[[str, threading.Event], futures.Future[Topic]]
"""Takes a sink topic, and an event that ends the attempts. Returns the topic for its refused messages."""


def is_refusal(error: BaseException | None) -> bool:
    """Returns whether a topic has refused a message because of its size or content."""
    return isinstance(error, MessageTooLarge | InvalidRecord)


@dataclass(slots=True)
class _Refused:
    """A message that is not stored yet.

    Attributes:
        skips_option: whether the topic of `--errors-to` has failed to take it.
        sent: the writer that has it, and its delivery.
    """

    original: Record | Message
    reason: str
    sink: str
    size: int
    skips_option: bool = False
    sent: tuple[ErrorTopic, Delivery] | None = None


class RefusedMessages:
    """Takes refused messages. A source confirms a message only after `wait`.

    Args:
        option: the topic of `--errors-to`; None without that option. `close` closes it.
        open_topic: returns the writer for a topic.
    """

    def __init__(
        self, job: BridgeRun, option: ErrorTopic | None, provide: Provide, open_topic: Callable[[Topic], ErrorTopic]
    ) -> None:
        self._job = job
        self._option = option
        self._provide = provide
        self._open_topic = open_topic
        self._closed = threading.Event()
        self._opening: dict[str, tuple[futures.Future[Topic], float]] = {}
        self._writers: dict[str, ErrorTopic] = {}
        """By sink, as is `_opening`, which also has the time at which an attempt has failed."""
        self._unsent: deque[_Refused] = deque()
        self._sent: deque[_Refused] = deque()
        self._bytes = 0
        self._moved_at = -inf

    def add(self, error: ZBrokerError, sink: str, original: Record | Message) -> None:
        """Has a message stored that the topic `sink` has refused. Waits only while very many wait already."""
        job = self._job
        job.tally.on_failed(original.key)
        reason = str(error)[:REASON_MAX]
        if isinstance(error, MessageTooLarge):
            reason += f"; allow more with `zbroker topic alter {sink} --set max_batch=SIZE`"
        if not self._bytes:
            self._moved_at = monotonic()
        size = size_of(original.key, original.value, original.headers)
        self._unsent.append(_Refused(original, reason, sink, size))
        self._bytes += size
        self.wait(0)
        while self._bytes - size > BUFFER_BYTES:
            if job.settings.source.kind == "sub" and self._unsent and monotonic() >= self._moved_at + STALL_S:
                self._drop(self._unsent.pop(), "too many refused messages wait for their topic")
                return
            if monotonic() >= job.deadline:
                raise Stopped
            self._step(TICK_S)

    def wait(self, timeout: float = TICK_S) -> bool:
        """Returns whether all messages are stored or dropped, after waiting for at most `timeout` seconds for each."""
        while self._bytes:
            if not self._step(timeout):
                return False
        return True

    def close(self) -> list[Record | Message]:
        """Gives up what is not stored, and returns those messages."""
        self._closed.set()
        for writer in filter(None, (self._option, *self._writers.values())):
            writer.close()
        unstored = []
        for one in (*self._sent, *self._unsent):
            if one.sent is None or one.sent[1].exception() is not None:
                unstored.append(one.original)
            else:
                self._on_stored(one, one.sent[0])
        self._sent.clear()
        self._unsent.clear()
        self._bytes = 0
        self._job.waits.on_done("errors")
        return unstored

    def _step(self, timeout: float) -> bool:
        """Sends what can be sent, and waits for the oldest message. Returns whether a message has got further."""
        has_moved = False
        while self._unsent and self._send_next(0 if self._sent else timeout):
            has_moved = True
        if self._sent and self._settle_next(timeout):
            has_moved = True
        waits = self._job.waits
        if has_moved:
            self._moved_at = monotonic()
            waits.on_done("errors")
            return True
        sent = self._sent[0].sent if self._sent else None
        name = sent[0].name if sent else refused_topic(self._unsent[0].sink)
        cause = f"the topic {name!r} for refused messages takes no records"
        waits.on_due("errors", cause, monotonic(), Reason("topic_takes_nothing", name))
        if sent:
            waits.on_progress("errors", sent[0].moved_at)
        return False

    def _send_next(self, timeout: float) -> bool:
        """Sends or drops the next message. Returns False if it has to wait."""
        one = self._unsent[0]
        name = refused_topic(one.sink)
        writer = None if one.skips_option else self._option
        if writer is None and isinstance(one.original, Record) and one.original.topic == name:
            self._drop(self._unsent.popleft(), "it has come from the topic for refused messages, and stays there")
            return True
        try:
            writer = writer or self._writer_for(one.sink, timeout)
        except ZBrokerError as error:
            self._drop(self._unsent.popleft(), f"the topic {name!r} cannot be created for it: {error}")
            return True
        if writer is None:
            return False
        try:
            delivery = writer.send(one.original, one.reason, _PROBLEM)
        except BridgeError as failure:
            self._on_failed(self._unsent.popleft(), writer, failure)
            return True
        if delivery is None:
            return False
        one.sent = writer, delivery
        self._sent.append(self._unsent.popleft())
        return True

    def _writer_for(self, sink: str, timeout: float) -> ErrorTopic | None:
        """Returns the writer of a sink's refused topic; None while it opens. Raises if it cannot be opened."""
        if sink not in self._writers:
            opening, failed_at = self._opening.get(sink, (None, -inf))
            if opening is None or monotonic() >= failed_at + REOPEN_S:
                self._opening[sink] = self._provide(sink, self._closed), inf
                opening, failed_at = self._opening[sink]
            if not futures.wait([opening], timeout).done:
                return None
            self._opening[sink] = opening, min(failed_at, monotonic())
            self._writers[sink] = self._open_topic(opening.result())
            del self._opening[sink]
        return self._writers[sink]

    def _settle_next(self, timeout: float) -> bool:
        """Takes the outcome of the oldest message that was sent. Returns False if it has none yet."""
        one = self._sent[0]
        assert one.sent is not None
        writer, delivery = one.sent
        try:
            if not writer.wait(delivery, timeout, _PROBLEM):
                return False
        except BridgeError as failure:
            self._on_failed(self._sent.popleft(), writer, failure)
        else:
            self._on_stored(self._sent.popleft(), writer)
        return True

    def _on_stored(self, one: _Refused, writer: ErrorTopic) -> None:
        self._bytes -= one.size
        self._job.note_set_aside(writer.name, 1, "a message", one.reason, one.original.key)

    def _on_failed(self, one: _Refused, writer: ErrorTopic, failure: BridgeError) -> None:
        """Decides what becomes of a message that a topic for refused messages has not taken."""
        one.sent = None
        cause = failure.__cause__
        if writer is self._option:
            one.skips_option = True
        elif is_refusal(cause):
            self._drop(one, str(failure).replace(f"{_PROBLEM}, and", "it", 1))
            return
        elif isinstance(cause, UnknownTopic | TopicChanged | ClientClosed):  # it was deleted, and is created again
            if self._writers.get(one.sink) is writer:
                self._writers.pop(one.sink).close()
        else:  # such as a right that was taken away, which ends the writes to the sink too
            self._unsent.appendleft(one)
            raise failure
        self._unsent.append(one)

    def _drop(self, one: _Refused, obstacle: str) -> None:
        problem = f"{one.reason}. It is not set aside: {obstacle}"
        self._bytes -= one.size
        if isinstance(one.original, Record) and self._option:  # its source topic keeps it, so stopping loses nothing
            raise BridgeError(problem)
        self._job.drop(problem)
