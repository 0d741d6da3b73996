"""What a bridge does with the messages that its sink's schema refuses: drops them, or stores them in `--errors-to`."""

from __future__ import annotations

from collections import deque
from time import monotonic

from zbroker.base.wait_reasons import Reason
from zbroker.client.producer.delivery import Delivery
from zbroker.client.records import Record
from zbroker.data.bridge.endpoint import TICK_S, BridgeRun, Stopped
from zbroker.data.bridge.set_aside.error_topic import ErrorTopic, Message
from zbroker.errors import ZBrokerError

_PROBLEM = "a message does not fit the schema"


class RefusedMessages:
    """Takes refused messages. A source confirms a message only after `wait`.

    Args:
        topic: the topic of `--errors-to`; None without that option. `close` closes it.
    """

    def __init__(self, job: BridgeRun, topic: ErrorTopic | None) -> None:
        self._job = job
        self._topic = topic
        self._deliveries: deque[Delivery] = deque()

    def add(self, error: ZBrokerError, key: bytes | None, original: Record | Message | None) -> None:
        """Drops a message, or sends it to the topic for errors. Without that topic, `original` may be None."""
        self._job.tally.on_failed(key)
        if self._topic is None or original is None:
            self._job.keyed_misfits += bool(key)
            self._job.drop(f"{error}; --errors-to TOPIC keeps such messages")
            return
        self._job.note_set_aside(1, "a message", str(error))
        while (delivery := self._topic.send(original, str(error), _PROBLEM)) is None:
            self.wait(0)
            if monotonic() >= self._job.deadline:
                raise Stopped
        self._deliveries.append(delivery)

    def wait(self, timeout: float = TICK_S) -> bool:
        """Returns whether all messages are stored or dropped, after waiting for at most `timeout` seconds for each."""
        while self._topic is not None and self._deliveries:
            if not self._topic.wait(self._deliveries[0], timeout, _PROBLEM):
                cause = f"the topic {self._topic.name!r} of --errors-to takes no records"
                self._job.waits.on_due("errors", cause, monotonic(), Reason("topic_takes_nothing", self._topic.name))
                self._job.waits.on_progress("errors", self._topic.moved_at)
                return False
            self._deliveries.popleft()
            self._job.waits.on_done("errors")
        return True

    def close(self) -> int:
        """Gives up what is not stored, and returns the number of those messages."""
        if self._topic is not None:
            self._topic.close()
        unstored = sum(1 for delivery in self._deliveries if delivery.exception() is not None)
        self._deliveries.clear()
        self._job.waits.on_done("errors")
        return unstored
