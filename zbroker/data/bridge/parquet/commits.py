"""Tells the group of a `parquet:` sink how far the files have got, and which records wait for the next file.

An archive may write only one file a day. The records that wait on purpose are named in the commit, so that they do not
count as a bridge that lags. That statement expires, and is renewed while they wait. The archive's own files say where
to go on, and the offsets only serve the lag and the findings. So commits run in the background, and no file ever waits
for a commit.
"""

from __future__ import annotations

from concurrent.futures import Future
from math import inf
from time import monotonic

from zbroker.client.consumer.consumer import Consumer, commit_waiting
from zbroker.client.records import TopicPartition
from zbroker.data.bridge.client_links import commit_with
from zbroker.errors import MemberFenced, NotOwned, UnknownPartition, UnknownTopic, ZBrokerError
from zbroker.protocol.messages import Followed
from zbroker.shared.lag import WAIT_RENEWAL_MS

_ASSIGNMENT_CHANGES = (MemberFenced, NotOwned, UnknownPartition, UnknownTopic)
"""The member hears of these when it polls."""


class BackgroundCommits:
    """The commits of one member. Each commit has all partitions that are due, and may take `timeout` seconds."""

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._due: dict[TopicPartition, range] = {}
        self._sent: dict[TopicPartition, tuple[int, float]] = {}
        """The last offset of each partition, and when to say again that records wait behind it."""
        self._followed: dict[TopicPartition, Followed] = {}
        self._outcome: Future[ZBrokerError | None] | None = None

    def note(self, tp: TopicPartition, waiting: range) -> None:
        """Notes where a partition's files end, and the offsets from there on that wait on purpose."""
        offset, renew_at = self._sent.get(tp, (None, inf))
        if tp in self._due or offset != waiting.start or (waiting and monotonic() >= renew_at):
            self._due[tp] = waiting

    def note_followed(self, tp: TopicPartition, offset: int, followed: Followed) -> None:
        """Notes how far a partition's files, which end at an offset, have followed the topic's erasures."""
        if self._followed.get(tp) != followed:
            self._followed[tp] = followed
            self._due.setdefault(tp, range(offset, offset))

    def forget(self, tp: TopicPartition) -> None:
        """Forgets a partition that the member no longer owns."""
        self._due.pop(tp, None)
        self._sent.pop(tp, None)
        self._followed.pop(tp, None)

    def step(self, member: Consumer) -> None:
        """Starts the next commit once the last commit has ended. Raises the error of a commit that has failed."""
        if self._outcome is not None:
            if not self._outcome.done():
                return
            error = self._outcome.result()
            self._outcome = None
            if error is not None:
                self._sent.clear()
                if not isinstance(error, _ASSIGNMENT_CHANGES):
                    raise error
        self.send(member)

    def send(self, member: Consumer) -> None:
        """Starts a commit of all partitions that are due."""
        if not self._due:
            return
        commit_with(member, self._followed)
        self._outcome = commit_waiting(member, self._due, self._timeout)
        renew_at = monotonic() + WAIT_RENEWAL_MS / 1000
        for tp, waiting in self._due.items():
            self._sent[tp] = (waiting.start, renew_at if waiting else 0.0)
        self._due = {}
