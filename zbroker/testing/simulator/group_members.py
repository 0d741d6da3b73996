"""Simulates the members of consumer groups, and checks that a group delivers and commits correctly.

Each member runs the pure cores of a real consumer, with a simulated application that polls at random times. It can
crash, freeze, leave with unprocessed records, or be replaced under the same instance id. Records count as processed
once the application polls again. The members of a group share a `GroupDeliveries`, which has two checks:

- A member delivers records only from a partition that it owns, and that no other member could deliver at that moment.
- A committed offset is not beyond what the applications have processed.

Two owners are excused in one case: a node with a fast clock may end a member's session before that member can know.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec

from zbroker.client.consumer.consumer_coordinator import ConsumerCoordinator
from zbroker.client.consumer.consumer_settings import ConsumerSettings, GroupSettings
from zbroker.client.consumer.fetch_collector import FetchCollector
from zbroker.client.consumer.fetcher import Fetcher
from zbroker.client.consumer.offset_committer import OffsetCommit
from zbroker.client.consumer.subscription import SubscriptionState, TopicPartitionState
from zbroker.client.records import TopicPartition
from zbroker.errors import ZBrokerError
from zbroker.protocol import messages
from zbroker.testing.simulator.clients import REQUEST_TIMEOUT, FallibleClient
from zbroker.testing.simulator.errors import InvariantViolated
from zbroker.testing.simulator.timeline import MS, SECOND

if TYPE_CHECKING:
    from zbroker.testing.simulator.cluster import SimulatedCluster

COMMIT_INTERVAL = 0.3
"""Seconds between a member's automatic commits."""
COMMIT_SHARE = 0.3
"""The share of its calls in which an application commits by itself, too."""
COMMIT_TIMEOUT = 8.0
"""Seconds that it waits for such a commit. Longer than a session, so that the member may be fenced meanwhile."""


class OffsetRange(msgspec.Struct):
    """Offsets of one partition, from `first` to before `next`."""

    first: int
    next: int


class GroupDeliveries:
    """The records that members of one group were handed.

    Attributes:
        members: all members, those that have ended included.
        handed: the offsets that were handed out: ordered ranges, by topic id and partition.
        processed: the same for offsets that an application has processed, as its next call showed.
        checks: how many deliveries were checked.
    """

    def __init__(self, refused: Callable[[OffsetCommit, ZBrokerError], None] = lambda _commit, _error: None) -> None:
        """
        Args:
            refused: is called for each commit of an application that failed.
        """
        self.refused = refused
        self.members: list[SimulatedMember] = []
        self.handed: dict[tuple[str, int], list[OffsetRange]] = {}
        self.processed: dict[tuple[str, int], list[OffsetRange]] = {}
        self.checks = 0

    def on_delivered(self, member: SimulatedMember, place: TopicPartition, topic_id: str, span: OffsetRange) -> None:
        """A member hands records to its application.

        Raises:
            InvariantViolated: the partition is not its own, or another member's too.
        """
        self.checks += 1
        what = f"{member.name} hands out {span.first} to {span.next - 1} of {place.topic}/{place.partition}"
        if place not in member.owned_topic_ids or member.saw_revoked(place):
            raise InvariantViolated(f"group-safety: {what}, which it has given up")
        for other in [] if member.may_be_fenced else self.members:
            if other is not member and other.may_deliver(place, topic_id) and not other.may_be_fenced:
                raise InvariantViolated(f"group-safety: {what}, which is {other.name}'s too")
        _add_range(self.handed, (topic_id, place.partition), span)

    def on_processed(self, topic_id: str, partition: int, span: OffsetRange) -> None:
        """An application has processed a range. An empty range says where it starts."""
        _add_range(self.processed, (topic_id, partition), span)

    def check_commit(self, topic_id: str, partition: int, offset: int, blanks: int = 0) -> None:
        """Checks that applications have processed everything below a committed offset.

        Args:
            blanks: how many offsets just before it have no record.

        Raises:
            InvariantViolated: they have not.
        """
        spans = self.processed.get((topic_id, partition), [])
        handed = self.handed.get((topic_id, partition), [])
        if not handed or offset <= handed[0].first:
            return  # where the group begins
        if not any(span.first <= offset <= span.next + blanks for span in spans):
            found = [(span.first, span.next) for span in spans]
            raise InvariantViolated(
                f"group-safety: {offset} of {topic_id}/{partition} is committed, and processed is only {found}"
            )

    def not_delivered(self, topic_id: str, partition: int, first: int, end: int) -> str:
        """Names the first offset of a range that no member was handed; empty where there is none."""
        at = first
        for span in self.handed.get((topic_id, partition), []):
            if span.first > at:
                break
            at = max(at, span.next)
        return "" if at >= end else f"nobody was handed {at} of {topic_id}/{partition}, which ends at {end}"


def _add_range(
    spans_of: dict[tuple[str, int], list[OffsetRange]],
    partition: tuple[str, int],
    span: OffsetRange,
) -> None:
    kept = []
    for each in spans_of.get(partition, []):
        if each.next < span.first or span.next < each.first:
            kept.append(each)
        else:
            span = OffsetRange(min(each.first, span.first), max(each.next, span.next))
    spans_of[partition] = sorted([*kept, span], key=lambda each: each.first)


class SimulatedMember(FallibleClient):
    """An application that polls its share of its topics, through the cores of a real consumer.

    Attributes:
        errors: what it was told.
        is_frozen: it stands still; what comes waits.
        is_leaving: it is closing in order.
        commit_share: in how many of its calls the application commits by itself, from 0 to 1.
        on_replaced: called once another member has taken this one's instance: the consumer is of no use any more.
    """

    def __init__(
        self,
        name: str,
        cluster: SimulatedCluster,
        deliveries: GroupDeliveries,
        topics: tuple[str, ...],
        *,
        group: str = "readers",
        instance: str | None = None,
        assignor: Any = "sticky",
        session: float = 3.0,
        pace: tuple[int, int] = (20 * MS, 150 * MS),
        commits: float = COMMIT_SHARE,
        auto_commit: bool = True,
    ) -> None:
        """
        Args:
            session: seconds without a heartbeat after which the coordinator removes the member.
            commits: in how many of its calls the application commits by itself, from 0 to 1.
            pace: least and most microseconds between two calls of the application.
        """
        super().__init__(name, cluster)
        self.deliveries = deliveries
        self.errors: list[ZBrokerError] = []
        self.is_leaving = False
        self.instance = instance
        self.on_replaced: Callable[[], None] = lambda: None
        self._pace = pace
        self.commit_share = commits
        self._in_hand: list[tuple[str, int, OffsetRange]] = []
        """Topic ids, partitions and offsets of the records that the last call returned."""
        self._polling = False
        """Whether a call waits for records."""
        self._joined = False
        self._commits = random.Random(f"{cluster.seed} {name} commits")
        settings = ConsumerSettings(
            topics=topics, partitions=None, start="earliest", starts={}, on_out_of_range="earliest",
            fetch_bytes=4000, buffer_bytes=20_000, request_timeout=REQUEST_TIMEOUT, until_end=False,
            grouped=True,
        )  # fmt: skip
        hears = self.rng.random() < 0.5  # whether it has callbacks
        self.subscription = SubscriptionState(grouped=True, has_on_assigned=hears, has_on_revoked=hears)
        self._revoked: dict[TopicPartition, TopicPartitionState | None] = {}
        """Partitions that the application was told it lost, each with the assignment that ended."""
        self.fetcher = Fetcher(settings, self.network, self.metadata, self.subscription, self.rng.random)
        self.collector = FetchCollector(self.subscription, self.fetcher.buffer, self.wake_soon, lambda: self.now)
        member = GroupSettings(
            group=group, topics=topics, instance=instance, assignor=assignor, session_timeout=session,
            max_poll_interval=20.0, auto_commit=auto_commit, commit_interval=COMMIT_INTERVAL, client_id=name,
        )  # fmt: skip
        self.coordinator = ConsumerCoordinator(
            member, self.fetcher, self.subscription, self.metadata, self.rng.random,
            lambda: f"{self.rng.getrandbits(128):032x}",
        )  # fmt: skip
        self.fetcher.begin(self.now)
        deliveries.members.append(self)
        cluster.timeline.after(self.rng.randint(*pace), self._application)

    # What others look at ---

    def may_deliver(self, place: TopicPartition, topic_id: str) -> bool:
        """Whether it could hand out records of a partition now."""
        membership = self.coordinator.membership
        return (
            not self.stopped
            and membership.state == "member"  # one that leaves has given up all, and only says so
            and membership.owned.get(place) == topic_id
            and self.now < membership.session_deadline
        )

    def saw_revoked(self, place: TopicPartition) -> bool:
        """Whether the application was told that a partition is revoked, and has not got it back since."""
        heard = self._revoked.get(place)
        return heard is not None and heard is self.subscription.get(place)

    @property
    def may_be_fenced(self) -> bool:
        """Whether a node with a fast clock may have ended its session before its own clock does."""
        membership = self.coordinator.membership
        session = membership.settings.session_timeout
        if self.now >= membership.session_deadline:
            return False  # it is over by its own, too, and nothing is to be excused
        since = round((membership.session_deadline - session) * SECOND)
        machines = self.cluster.machines.values()
        return any(machine.elapsed(since) >= session * SECOND for machine in machines)

    @property
    def owned_topic_ids(self) -> dict[TopicPartition, str]:
        """Its partitions, each with its topic's id."""
        return {} if self.stopped else self.coordinator.membership.owned

    # What happens to it ---

    def on_thaw(self, read_backlog: Callable[[], None]) -> None:
        """See `FallibleClient`."""
        self._poll()  # the application may be the first to wake up, and asks for records
        read_backlog()
        self._application()

    def leave(self, seconds: float = 2.0) -> None:
        """Commits, leaves the group and ends. A static member keeps its partitions for a session."""
        if self.stopped:
            return
        self.cluster.trace.note(self.name, "leaves")
        self.is_leaving = True
        keep = self.instance is not None
        self.coordinator.close(self.stop, keep=keep, deadline=self.now + seconds)
        self.wake_soon()

    # The client's thread ---

    def run_once(self) -> None:
        """See `SimulatedClient`."""
        super().run_once()
        if self._polling and not self.stopped and not self.is_frozen:
            self._take_ready()

    def step(self) -> float | None:
        """See `SimulatedClient`."""
        wanted = [self.coordinator.step(self.now), self.fetcher.step(self.now)]
        return min((due for due in wanted if due is not None), default=None)

    def on_push(self, push: messages.Push, body: bytes | None) -> None:
        """See `SimulatedClient`."""
        self.fetcher.on_push(None, push, body, self.now)

    # The application's thread ---

    def _application(self) -> None:
        if self.stopped or self.is_frozen or self.is_leaving:
            return
        self._poll()
        self.cluster.timeline.after(self.rng.randint(*self._pace), self._application)
        self.wake_soon()

    def _poll(self) -> None:
        """Calls `poll`, which says that the records handed out before are processed."""
        for topic_id, partition, span in self._in_hand:
            self.deliveries.on_processed(topic_id, partition, span)
        self._in_hand = []
        if self.collector.raised:
            self.fetcher.resume_after_errors(self.now, self.collector.raised)
            self.collector.raised = set()
        self.subscription.next_call()
        if self._commits.random() < self.commit_share:
            self._commit()
        if not self._joined:
            self._joined = True
            self.coordinator.join(self.now)
        self._polling = True
        self._take_ready()

    def _take_ready(self) -> None:
        """Runs rebalance callbacks and takes records. The call ends once there are some."""
        subscription, group = self.subscription, self.coordinator
        while (event := subscription.events.next()) is not None:
            subscription.events.begin(event)
            if event.kind == "revoked":
                self._revoked.update((place, subscription.get(place)) for place in event.partitions)
                subscription.release(event.partitions)
                group.on_released(event.partitions)
                self.wake_soon()
        error = subscription.take_error()
        if error is not None:
            self._joined = subscription.is_error_final
            if subscription.is_error_final and error not in self.errors:
                self.on_replaced()
            self._on_error(error)
            return
        before = self._positions()
        try:
            records = self.collector.collect(self.rng.choice((1, 5, 1000)))
        except ZBrokerError as problem:
            self._on_error(problem)
            return
        after = self._positions()
        firsts: dict[TopicPartition, int] = {}
        for record in records:
            place = TopicPartition(record.topic, record.partition)
            firsts.setdefault(place, record.offset)
            after.setdefault(place, record.offset + 1)  # if it is not there, that is to be noticed
        for place, position in after.items():
            self._moved(place, before.get(place), firsts.get(place), position)
        if records:
            self._polling = False
            subscription.idle_since = self.now

    def _positions(self) -> dict[TopicPartition, int]:
        return {place: position.offset for place, position in self.subscription.positions().items()}

    def _moved(self, place: TopicPartition, before: int | None, first: int | None, position: int) -> None:
        """A partition's position has moved. `first` is the first record's offset, None where there was none."""
        topic_id = self.owned_topic_ids.get(place)
        if topic_id is None:
            reader = self.fetcher.partitions.get(place)
            topic_id = "" if reader is None else reader.topic_id
        if before is None:
            partition = self.subscription.get(place)
            first_position = None if partition is None else partition.lowest_position
            before = position if first_position is None else first_position
            self.deliveries.on_processed(topic_id, place.partition, OffsetRange(before, before))
        if first is None:
            self.deliveries.on_processed(topic_id, place.partition, OffsetRange(min(before, position), position))
        else:
            span = OffsetRange(min(before, first), position)
            self.deliveries.on_delivered(self, place, topic_id, span)
            self._in_hand.append((topic_id, place.partition, span))

    def _on_error(self, error: ZBrokerError) -> None:
        self._polling = False
        self.subscription.idle_since = self.now
        self.errors.append(error)
        self.cluster.trace.note(self.name, f"is told: {error}")

    def _commit(self) -> None:
        """Commits what the application has processed."""

        def ended(error: ZBrokerError | None) -> None:
            if error is not None and not self.stopped:
                self.deliveries.refused(commit, error)

        positions = self.subscription.to_commit(in_hand=False)
        commit = OffsetCommit(positions, ended, self.now + COMMIT_TIMEOUT)
        if positions:
            self.coordinator.commit(commit)
