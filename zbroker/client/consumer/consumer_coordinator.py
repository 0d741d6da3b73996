"""Runs a consumer's side of its group: starts reading assigned partitions, commits, and releases revoked partitions.

The group gives a partition to its next owner only after this member has released it. So the member first waits until
the application has finished with the partition's records, and its commits are answered. Otherwise the next owner would
repeat them. Records are *in hand* from when the application gets them until it asks for more. Then they are *done*, or
processed.

This is the client's counterpart of the coordinator on a node. It is pure, and runs on the client's thread.
`group_membership` joins and sends heartbeats, `offset_committer` repeats commits, `fetcher` reads, and `subscription`
knows what the application has in hand. A member is *out* when it has been removed from its group.

A partition goes through these stages:

========= =============================================== =============================================================
stage     means                                           goes on to
========= =============================================== =============================================================
asked     assigned; its committed offset is asked for     read, from there on, or from `start` where there is none
read      its records are handed out                      finishing, when it is revoked
finishing not read any more, but the application has      committing, at the application's next call
          some of it in hand, or wants to hear of it
committing what is done is being committed (automatic     released, when that is answered: the next heartbeat no longer
          commits), or the application's commit is        names it
          on its way
any       the member is out, or leaves                    gone
========= =============================================== =============================================================

Automatic commits cover what is done, never what is in hand. They happen every `commit_interval`, before a release and
before leaving. If a partition has no committed offset, its start is committed at once, so that a later member begins at
the same place. That is skipped after a seek, and if the start is "earliest" and the application commits by itself. An
application that commits by itself never sees aborted records, so it cannot commit them, and they would count as lag. So
the member moves the committed offset over them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from math import inf

from zbroker.client.consumer.consumer_settings import GroupSettings
from zbroker.client.consumer.fetcher import Fetcher
from zbroker.client.consumer.group_membership import GroupMembership, to_wire_partitions
from zbroker.client.consumer.group_starts import GroupStarts
from zbroker.client.consumer.offset_committer import OffsetAndEpoch, OffsetCommit, OffsetCommitter
from zbroker.client.consumer.partition_fetcher import PartitionFetcher
from zbroker.client.consumer.subscription import SubscriptionState, TopicPartitionState
from zbroker.client.expired_offsets import describe_expiry
from zbroker.client.logger import log
from zbroker.client.network.backoff import RetryBackoff
from zbroker.client.network.coordinator_locator import CoordinatorLocator
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import ReplyOrError
from zbroker.client.network.request_size import split_partitions
from zbroker.client.network.routed_request import RoutedRequest
from zbroker.client.records import TopicPartition
from zbroker.errors import MemberFenced, NotOwned, NotReady, UnknownGroup, ZBrokerError
from zbroker.protocol import messages

LEAVE_TIMEOUT = 3.0
"""Seconds that leaving may take for a member whose application makes no call."""
PENDING_WARNING = 5.0
"""Seconds after which the log says why assigned partitions are not read yet."""


class ConsumerCoordinator:
    """Every decision of one consumer that has to do with its group."""

    def __init__(
        self,
        settings: GroupSettings,
        fetcher: Fetcher,
        subscription: SubscriptionState,
        metadata: MetadataCache,
        random: Callable[[], float],
        new_id: Callable[[], str],
    ) -> None:
        self.settings = settings
        self.fetcher = fetcher
        self.subscription = subscription
        self.network = fetcher.network
        self.locator = CoordinatorLocator(settings.group, fetcher.network, metadata, random)
        self.membership = GroupMembership(settings, self.locator, fetcher.network, new_id)
        self.membership.on_assignment_change = self._on_assignment_change
        self.membership.on_removed = self._on_removed
        self.membership.on_left = self._on_left
        self._starts = GroupStarts(fetcher)
        self.committer = OffsetCommitter(self.membership, self.locator, fetcher.network, random)
        self.is_session_restored = False
        """Whether a heartbeat has just renewed an expired session, so that records may be handed out again."""
        fetcher.context.on_start_found = self._on_start_found
        self._random = random
        self._offset_fetches: dict[RoutedRequest, None] = {}
        """Requests for committed offsets; those without a deadline are for partitions that are to be read."""
        self._warn_at: dict[RoutedRequest, float] = {}
        """When to warn of each request in `_offset_fetches` that has no deadline."""
        self._next_commit_at = 0.0
        self._pending_leave: tuple[bool, float] | None = None
        """Set if the member leaves once its commits are answered: whether it keeps its place, and the deadline."""
        self._notify_left: Callable[[], None] = lambda: None
        self._rejoins = False
        self._warned_of_commits = False
        """Whether a failed automatic commit was logged, and none has succeeded since."""

    # What the application asks for, on the client's thread ---

    def join(self, now: float) -> None:
        """Joins the group. A member that is still leaving joins again afterwards."""
        if self._pending_leave is not None or self.membership.state == "leaving":
            self._rejoins = True
            return
        self.membership.join(now)
        self._next_commit_at = now + self.settings.commit_interval

    def on_released(self, partitions: list[TopicPartition]) -> None:
        """Commits and releases revoked partitions with which the application has finished."""
        self._commit_and_release(tp for tp in partitions if tp in self.membership.releasing)

    def commit(self, commit: OffsetCommit) -> None:
        """Sends a commit of the application, or fails it if the consumer is not a member or is about to leave."""
        if self.membership.state == "member" and self._pending_leave is None:
            self.committer.submit(commit)
        else:
            commit.on_complete(self.subscription.error or NotOwned(
                "this consumer holds no partitions of its group now; it joins by its first poll or iteration"
            ))  # fmt: skip

    def fetch_committed(self, on_complete: Callable[[ReplyOrError], None], deadline: float, now: float) -> None:
        """Asks for the group's committed offsets. Waits for transactions with offsets of this member's partitions."""

        def on_settled(others: list[messages.GroupOffset], outcome: ReplyOrError, _now: float) -> None:
            if isinstance(outcome, messages.FetchOffsetsReply):
                outcome.offsets[:0] = others
            on_complete(outcome)

        def on_listed(outcome: ReplyOrError, now: float) -> None:
            if isinstance(outcome, messages.FetchOffsetsReply):
                pending = {(one.topic_id, number) for one in outcome.pending for number in one.partitions}
                if own := {tp: id_ for tp, id_ in self.membership.owned.items() if (id_, tp.partition) in pending}:
                    self._fetch_offsets(to_wire_partitions(own), partial(on_settled, outcome.offsets), deadline, now)
                    return
            on_complete(outcome)

        self._fetch_offsets(None, on_listed, deadline, now)

    def close(self, on_left: Callable[[], None], *, keep: bool, deadline: float) -> None:
        """Leaves the group after the last commit. Calls `on_left` when that is over, or at the deadline.

        With `keep`, a static member keeps its place in the group for a restart.
        """
        self._notify_left = on_left
        if self.membership.state == "away" and self._pending_leave is None:
            on_left()
            return
        self._begin_leaving(None, keep=keep, deadline=deadline)

    # What the thread calls ---

    def step(self, now: float) -> float | None:
        """Does all that is due, and returns when to call again."""
        if self.locator.fatal_error is not None:
            self._on_no_coordinator(now)
        self._check_poll_interval(now)
        if self._pending_leave is not None and (not self.committer.has_pending or now >= self._pending_leave[1]):
            (keep, deadline), self._pending_leave = self._pending_leave, None
            self.membership.leave(keep=keep, deadline=deadline)
        if self.membership.state == "member" and now >= self._next_commit_at:
            self._next_commit_at = now + self.settings.commit_interval
            if not self.committer.has_pending and self._pending_leave is None:
                self._commit_automatically(self.membership.owned)
        wake_times = [request.step(now) for request in list(self._offset_fetches)]
        if self._warn_at:
            self._warn_of_pending_offsets(now)
        wake_times += [self.committer.step(now), self.membership.step(now)]
        if self.membership.state != "away" or self._offset_fetches or self.committer.needs_coordinator:
            wake_times.append(self.locator.step(now))
        if self.membership.state != "away" and not (self.membership.owned or self.membership.is_spare):
            self.fetcher.on_joining(now)
        if self.membership.is_spare != self.fetcher.is_spare:
            self._on_spare_change()
        self._update_session_deadline(now)
        wake_times += [self._poll_deadline(), self._pending_leave[1] if self._pending_leave else None]
        if self.membership.state == "member":
            wake_times.append(self._next_commit_at)
            if self.subscription.session_deadline > now:
                wake_times.append(self.subscription.session_deadline)
        return min((due for due in wake_times if due is not None and due < inf), default=None)

    def take_wakeup(self) -> bool:
        """Returns whether to wake the application for a callback, an error or a renewed session."""
        restored, self.is_session_restored = self.is_session_restored, False
        return restored or bool(self.subscription.events) or self.subscription.error is not None

    def stop(self, error: ZBrokerError) -> None:
        """Fails the pending commits and requests, because the client's thread ends."""
        self.committer.fail_all(error)
        for request in list(self._offset_fetches):
            request.fail(error, 0.0)
        self._notify_left()

    def _update_session_deadline(self, now: float) -> None:
        subscription = self.subscription
        before = subscription.session_deadline
        is_member = self.membership.state == "member"
        subscription.session_deadline = self.membership.session_deadline if is_member else -inf
        if now >= subscription.session_deadline:
            subscription.interrupted = True
        elif before <= now:
            self.is_session_restored = True

    def _on_spare_change(self) -> None:
        """Tells the fetcher whether other members have every partition. If so, `until_end` has nothing to wait for."""
        self.fetcher.is_spare = self.membership.is_spare
        self.fetcher.check_ended()
        if self.fetcher.is_spare and self.fetcher.ended:
            log.warning(
                "the other members of group %s have every partition: this member has nothing to read (until_end)",
                self.settings.group,
            )

    # The application that makes no call ---

    def _poll_deadline(self) -> float | None:
        idle_since = self.subscription.idle_since
        if idle_since is None or self.membership.state not in ("joining", "member"):
            return None
        return idle_since + self.settings.max_poll_interval

    def _check_poll_interval(self, now: float) -> None:
        if self.subscription.idle_since is not None and self.subscription.has_iterated():
            self.subscription.idle_since = now
        due = self._poll_deadline()
        if due is not None and now >= due and self._pending_leave is None:
            limit = self.settings.max_poll_interval
            error = MemberFenced(
                f"the application made no call for {limit:g} s (max_poll_interval), so its partitions were given "
                "to others; the next call joins the group again",
                reason="max_poll_interval",
            )  # fmt: skip
            self._begin_leaving(error, keep=False, deadline=now + LEAVE_TIMEOUT)

    # Partitions come and go ---

    def _on_assignment_change(self, gained: dict[TopicPartition, str], lost: list[TopicPartition], now: float) -> None:
        if self._pending_leave is not None:
            return  # it gives all up, after its last commit: it takes nothing more, and releases nothing before
        if gained:
            for part in split_partitions(self.subscription.assign(gained)):
                partitions = to_wire_partitions({tp: gained[tp] for tp in part})
                self._fetch_offsets(partitions, partial(self._on_committed_offsets, part), inf, now)
        if lost:
            for tp in lost:
                self.fetcher.close(tp)
            self._commit_and_release(self.subscription.revoke(lost))
        self.fetcher.check_ended()

    def _on_committed_offsets(
        self,
        requested: dict[TopicPartition, TopicPartitionState],
        outcome: ReplyOrError,
        now: float,
        *,
        has_all: bool = False,
    ) -> None:
        """Reads assigned partitions from their committed offsets on, unless they were revoked in the meantime."""
        assigned = [
            tp for tp, state in requested.items() if state is self.subscription.get(tp) and state.stage == "assigned"
        ]
        if not assigned:
            return
        found: dict[TopicPartition, messages.GroupOffset] = {}
        if isinstance(outcome, messages.FetchOffsetsReply):
            found = {TopicPartition(one.topic, one.partition): one for one in outcome.offsets}
            self._starts.on_offsets(outcome)
            if not has_all:
                self._warn_of_expired(outcome, assigned)
        elif not isinstance(outcome, UnknownGroup):
            error = outcome if isinstance(outcome, ZBrokerError) else ZBrokerError(f"unexpected answer: {outcome!r}")
            self._begin_leaving(error, keep=False, deadline=now + LEAVE_TIMEOUT)
            return
        undecided = {}
        for tp in assigned:
            topic_id, committed = self.membership.owned[tp], found.get(tp)
            if committed is not None and committed.offset >= 0:
                self.committer.committed[tp] = committed.offset
                self.fetcher.open(tp, topic_id, committed.offset, committed.leader_epoch)
            elif not has_all and self._starts.needs_other_offsets(tp):
                undecided[tp] = requested[tp]
            else:
                self.fetcher.open(tp, topic_id, self._starts.choose(tp, topic_id))
        if undecided:  # unlike a request that names partitions, this request waits for no transaction
            self._fetch_offsets(None, partial(self._on_committed_offsets, undecided, has_all=True), inf, now)

    def _warn_of_expired(self, reply: messages.FetchOffsetsReply, assigned: list[TopicPartition]) -> None:
        """Warns of partitions whose offsets have expired, since the consumer reads them as a new group would."""
        for topic in reply.expired:
            numbers = sorted({tp.partition for tp in assigned if tp.topic == topic.topic} & set(topic.partitions))
            if numbers:
                log.warning("%s", describe_expiry(self.settings.group, topic.topic, numbers))

    def _on_start_found(self, fetcher: PartitionFetcher) -> None:
        """Has the start of a partition without a committed offset committed, once the leader has named it.

        A member that takes over has to begin there too. With "latest", it would skip the records that this member had
        in hand. So any start but "earliest" is committed even if the application commits by itself.
        """
        if fetcher.from_seek:
            return
        tp, position = fetcher.tp, OffsetAndEpoch(fetcher.merger.position, fetcher.merger.position_epoch)
        self.subscription.set_start(tp, position)
        if self.settings.auto_commit:
            self._next_commit_at = 0.0
        elif self.fetcher.start_position(tp) != "earliest" and self.membership.state == "member":
            self.committer.submit(OffsetCommit({tp: position}, self._on_auto_commit))

    def _commit_and_release(self, partitions: Iterable[TopicPartition]) -> None:
        """Releases partitions without records in hand, after an automatic commit of their processed offsets, if any.

        It also waits for the application's own commits of them. If such a commit were repeated after the partition had
        gone and come back, it would move the group's offset backwards.
        """
        leaving = list(partitions)
        if not leaving or self._pending_leave is not None:
            return

        def committed(error: ZBrokerError | None) -> None:
            if error is not None:
                log.warning("positions were not committed before a release: %s", error)
            self.membership.release(leaving)
            self.subscription.remove(leaving, self.committer.committed)
            for tp in leaving:
                self.committer.committed.pop(tp, None)

        if not self.settings.auto_commit or not self._commit_processed(leaving, committed):
            self.committer.wait_pending(leaving, committed)

    def _commit_automatically(self, partitions: Iterable[TopicPartition], deadline: float | None = None) -> None:
        """Commits what is processed. If the application commits, only moves its offsets over gaps without records."""
        if self.settings.auto_commit:
            self._commit_processed(partitions, deadline=deadline)
        elif not self.committer.has_pending and (gaps := self.subscription.gaps_to_commit(self.committer.committed)):
            self.committer.submit(OffsetCommit(gaps, self._on_auto_commit, deadline))

    def _commit_processed(
        self,
        partitions: Iterable[TopicPartition],
        on_complete: Callable[[ZBrokerError | None], None] | None = None,
        deadline: float | None = None,
    ) -> bool:
        """Commits the partitions' processed offsets that are not committed yet. Returns False if there are none."""
        committed, positions = self.committer.committed, self.subscription.processed()
        found = {
            tp: positions[tp]
            for tp in partitions
            if tp in positions and (committed.get(tp) != positions[tp].offset or self.committer.is_pending(tp))
        }
        if found:
            self.committer.submit(OffsetCommit(found, on_complete or self._on_auto_commit, deadline))
        return bool(found)

    def _on_auto_commit(self, error: ZBrokerError | None) -> None:
        """Logs the first of a series of failed automatic commits, unless the cause is that the member is out."""
        if error is None:
            self._warned_of_commits = False
        elif not (self._warned_of_commits or isinstance(error, MemberFenced) or error is self.subscription.error):
            self._warned_of_commits = True
            log.warning("committing positions of group %s fails: %s", self.settings.group, error)

    # Ends ---

    def _begin_leaving(self, error: ZBrokerError | None, *, keep: bool, deadline: float) -> None:
        """Leaves after the last commit. The application's next call raises `error`, if there is one."""
        owned = list(self.membership.owned)
        self._commit_automatically(owned, deadline)
        self._stop_fetching(owned)
        if error is not None:
            self.fetcher.ended = False  # the next call joins again
        self.subscription.lose(error, owned, self.committer.committed)
        self._pending_leave = (keep, deadline)

    def _on_left(self) -> None:
        self.committer.fail_all(MemberFenced("this consumer has left its group"))
        left, self._notify_left = self._notify_left, lambda: None
        left()
        if self._rejoins:
            self._rejoins = False
            self.membership.join(0.0)

    def _on_removed(self, error: ZBrokerError, now: float) -> None:
        """Gives up all partitions, because the member was removed from its group. Others may own them by now."""
        if isinstance(error, MemberFenced):
            self._find_reason(error, now)
        partitions = self.subscription.owned()
        self._stop_fetching([*self.fetcher.partitions, *partitions])
        self.fetcher.ended = False  # what it had read ahead is to be read again
        self.subscription.lose(error, partitions, self.committer.committed)
        self.committer.on_removed(error)

    def _find_reason(self, error: MemberFenced, now: float) -> None:
        """Adds to the error whether the session has expired or another process has replaced this static member."""
        static = self.settings.instance is not None
        reason = error.details.get("reason")
        if reason is None:
            subscription = self.subscription
            releases = subscription.owned() != subscription.assignment()  # for longer than it was given, perhaps
            replaced = static and now < subscription.session_deadline and not releases
            replaced |= bool(error.details.get("instance_taken"))
            reason = error.details["reason"] = "replaced" if replaced else "session"
        self.subscription.is_error_final = static and reason == "replaced"

    def _on_no_coordinator(self, now: float) -> None:
        """Ends the membership and fails the application's requests, because the coordinator's look-up was refused."""
        error, self.locator.fatal_error = self.locator.fatal_error, None
        assert error is not None
        for request in [one for one in self._offset_fetches if one.deadline < inf]:
            request.fail(error, now)
        if self.membership.state != "away":
            self.membership.end()
            self._on_removed(error, now)
            self._on_left()

    def _stop_fetching(self, partitions: Iterable[TopicPartition]) -> None:
        for tp in list(partitions):
            self.fetcher.close(tp)
        for request in [one for one in self._offset_fetches if one.deadline == inf]:
            del self._offset_fetches[request]
            request.cancel()

    # Committed offsets ---

    def _fetch_offsets(
        self,
        partitions: list[messages.TopicPartitions] | None,
        on_complete: Callable[[ReplyOrError, float], None],
        deadline: float,
        now: float,
    ) -> None:
        message = messages.FetchOffsets(group=self.settings.group, partitions=partitions)

        def ended(outcome: ReplyOrError, at: float) -> None:
            del self._offset_fetches[request]
            on_complete(outcome, at)

        request = RoutedRequest(
            message, self.locator, self.network, RetryBackoff(self._random), ended, now=now,
            deadline=deadline,
        )  # fmt: skip
        self._offset_fetches[request] = None
        if deadline == inf:
            self._warn_at[request] = now + PENDING_WARNING

    def _warn_of_pending_offsets(self, now: float) -> None:
        """Warns once for each assignment if the coordinator withholds its offsets, as during an open transaction."""
        for request, due in list(self._warn_at.items()):
            if request.state == "done":
                del self._warn_at[request]
            elif now >= due and isinstance(request.last_error, NotReady):
                del self._warn_at[request]
                log.warning("waiting for the offsets of group %s: %s", self.settings.group, request.last_error)
