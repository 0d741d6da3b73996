"""Connects a consumer's pure parts to the client's thread, which calls them through the `LoopHandler` interface.

In each turn, the thread has the group member (`ConsumerCoordinator`) and the `Fetcher` do what is due. Then it wakes
the application if records, a rebalance or an error wait for it.
"""

from __future__ import annotations

from collections.abc import Callable

from zbroker.client.consumer.consumer_coordinator import ConsumerCoordinator
from zbroker.client.consumer.fetcher import Fetcher
from zbroker.client.network.loop_handler import LoopHandler
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import NetworkClient, ReplyOrError
from zbroker.errors import ZBrokerError

ORPHAN_LEAVE_TIMEOUT = 3.0
"""Seconds that a garbage-collected consumer has to leave its group."""


class ConsumerLoop(LoopHandler):
    """The decisions of one consumer, as its thread calls them."""

    def __init__(
        self,
        fetcher: Fetcher,
        metadata: MetadataCache,
        network: NetworkClient,
        coordinator: ConsumerCoordinator | None = None,
    ) -> None:
        super().__init__(network, metadata)
        self.fetcher = fetcher
        self.on_push = fetcher.on_push
        self.coordinator = coordinator
        self.wake_application: Callable[[], None] = lambda: None
        """Tells the application's thread that something is ready."""
        self.failure: ZBrokerError | None = None
        self._leaving = self._has_left = False

    def step(self, now: float) -> float | None:
        """Decides what is due."""
        wake_times = [] if self.coordinator is None else [self.coordinator.step(now)]
        wake_times.append(self.fetcher.step(now))
        return min([due for due in wake_times if due is not None], default=None)

    def after_step(self) -> None:
        """Wakes the application if there is something for it."""
        if (
            self.fetcher.ready
            or self.fetcher.ended
            or (self.coordinator is not None and self.coordinator.take_wakeup())
        ):
            self.wake_application()

    def fetch_committed(self, on_answer: Callable[[ReplyOrError], None], now: float) -> None:
        """Asks for the group's offsets, and wakes the application after `on_answer` has the reply or the error."""

        def answer_and_wake(answer: ReplyOrError) -> None:
            on_answer(answer)
            self.wake_application()

        assert self.coordinator is not None
        self.coordinator.fetch_committed(answer_and_wake, now + self.fetcher.settings.request_timeout, now)

    def wind_down(self, now: float) -> bool:
        """The consumer was garbage-collected: it leaves its group, if it has one, after a last commit."""
        if self.coordinator is None:
            return True
        if not self._leaving:
            self._leaving = True
            keep = self.coordinator.settings.instance is not None
            self.coordinator.close(self._left, keep=keep, deadline=now + ORPHAN_LEAVE_TIMEOUT)
        return self._has_left

    def _left(self) -> None:
        self._has_left = True

    def on_failure(self, error: ZBrokerError) -> None:
        """The thread ends."""
        self.failure = error
        if self.coordinator is not None:
            self.coordinator.stop(error)
        self.wake_application()
