"""What a bridge does with the messages that its sink's schema refuses: drops them, or stores them in `--errors-to`."""

from __future__ import annotations

from collections import deque
from time import monotonic

from zbroker import Delivery, Producer
from zbroker.bridge.endpoint import TICK_S, BridgeError, BridgeRun, Stopped
from zbroker.client.records import Headers
from zbroker.errors import BufferFull, WaitTimedOut, ZBrokerError


class RefusedMessages:
    """Takes refused messages. A source confirms a message only after `wait`.

    Args:
        producer: for the topic of `--errors-to`; None without that option. `close` closes it.
    """

    def __init__(self, job: BridgeRun, producer: Producer | None) -> None:
        self._job = job
        self._producer = producer
        self._topic = job.settings.errors_to or ""
        self._deliveries: deque[Delivery] = deque()

    def add(self, error: ZBrokerError, key: bytes | None, value: bytes | None, headers: Headers) -> None:
        """Drops a message, or sends it to the topic for errors with the cause in a header."""
        if self._producer is None:
            self._job.drop(f"{error}; --errors-to TOPIC keeps such messages")
            return
        self._job.warn_seldom("misfit", f"a message went to {self._topic!r}: {error}")
        headers = (*headers, ("zbroker.error", str(error).encode()))
        while True:
            try:
                self._deliveries.append(self._producer.send(self._topic, value, key, headers=headers))
                return
            except BufferFull:
                if monotonic() >= self._job.deadline:
                    raise Stopped from None
            except ZBrokerError as failure:
                raise self._failure(failure) from None

    def wait(self, timeout: float = TICK_S) -> bool:
        """Returns whether all messages are stored or dropped, after waiting for at most `timeout` seconds for each."""
        while self._deliveries:
            try:
                self._deliveries[0].result(timeout)
            except WaitTimedOut:
                return False
            except ZBrokerError as failure:
                raise self._failure(failure) from None
            self._deliveries.popleft()
        return True

    def close(self) -> int:
        """Gives up what is not stored, and returns the number of those messages."""
        if self._producer is not None:
            self._producer.close(0)
        unstored = sum(1 for delivery in self._deliveries if delivery.exception() is not None)
        self._deliveries.clear()
        return unstored

    def _failure(self, error: ZBrokerError) -> BridgeError:
        return BridgeError(f"a message does not fit the schema, and cannot be written to {self._topic!r}: {error}")
