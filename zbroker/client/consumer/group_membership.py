"""Keeps a consumer in its group by heartbeats, through which it also joins, gets and releases partitions, and leaves.

As in KIP-848, a heartbeat reports the partitions that the member owns, and its answer has those that it should own. The
coordinator delays the answer while nothing is new, so a change arrives at once. A partition that is missing from the
answer stays owned until the `ConsumerCoordinator` has committed its offset and calls `release`. That keeps two members
from reading it at the same time.

This module keeps the member's id, epoch and partitions, and neither reads nor commits. It is pure: it takes answers
with the time, and leaves requests in the `NetworkClient`.

======= ====================================== ======= =================================================================
state   on                                     next    effect
======= ====================================== ======= =================================================================
away    `join`                                 joining a heartbeat with a new id and epoch 0
joining the heartbeat is answered              member
member  a heartbeat is answered                member  the next one, which the coordinator holds while nothing is new
joining `leave`                                leaving a heartbeat with epoch -1, or -2 for a restart
member  `leave`                                leaving the same
leaving it is answered, or the time is up      away    `on_left`
any     the coordinator refuses the member for away    the member owns nothing any more
        good, or `end`
======= ====================================== ======= =================================================================

A partition, as the coordinator says it and as the member holds it:

========== =========================== ==============================================================================
owned      in the answer               what follows
========== =========================== ==============================================================================
no         yes                         it is held from now on: gained. Not from an answer to what was sent before the
                                       partition was released: that one tells of the time before
yes        no                          it is lost: to be released, and held until it is
releasing  yes or no                   nothing: it is released all the same, and may be gained again after that
released   -                           the next heartbeat, sent at once, no longer names it among what is owned
========== =========================== ==============================================================================

The session is counted from when the last answered heartbeat was *sent*, so that it does not end later here than at the
coordinator. From `session_deadline` on, the application gets no records, since others may own the partitions. The
member still sends heartbeats. Only the coordinator can say whether it was removed, and the coordinator itself may have
been down.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf
from typing import Literal

from zbroker.client.consumer.consumer_settings import GroupSettings
from zbroker.client.network.coordinator_locator import CoordinatorLocator
from zbroker.client.network.network_client import Body, InFlightRequest, NetworkClient, ReplyOrError
from zbroker.client.records import TopicPartition
from zbroker.errors import MemberFenced, StaleMemberEpoch, UnknownGroup, ZBrokerError
from zbroker.protocol import messages

HEARTBEAT_WAIT_SHARE = 0.25
"""How long the coordinator may hold a heartbeat, as a share of the session."""
HEARTBEAT_TIMEOUT_SHARE = 0.25
"""How much longer the answer may take, as a share of the session. It gets at least `MIN_HEARTBEAT_TIMEOUT` seconds."""
MIN_HEARTBEAT_TIMEOUT = 0.5
MIN_HEARTBEAT_INTERVAL = 0.05
"""Least seconds between two heartbeats that say nothing new; doubled each time that the coordinator does not hold."""
MIN_RELEASE_TIMEOUT, MAX_RELEASE_TIMEOUT = 0.5, 86_400.0
"""The range that a coordinator accepts for the seconds within which a member must release a partition."""
MAX_STALE_HEARTBEATS = 3
"""Heartbeats in a row whose epoch is refused as stale, after which the member is taken to be out."""


class GroupMembership:
    """One consumer's membership. Each time that it joins, it takes a new member id."""

    def __init__(
        self,
        settings: GroupSettings,
        coordinator: CoordinatorLocator,
        network: NetworkClient,
        new_id: Callable[[], str],
    ) -> None:
        self.settings = settings
        self.state: Literal["away", "joining", "member", "leaving"] = "away"
        self.member_id = ""
        self.member_epoch = 0
        self.owned: dict[TopicPartition, str] = {}
        """Topic ids of what is held, what is being released among it."""
        self.releasing: set[TopicPartition] = set()
        self.on_assignment_change: Callable[[dict[TopicPartition, str], list[TopicPartition], float], None]
        """Called with partitions that are gained, with their topics' ids, and of those to be released."""
        self.on_removed: Callable[[ZBrokerError, float], None]
        """Called with the reason when the member is out; it holds nothing any more."""
        self.on_left: Callable[[], None]
        """Called when it has left, or when its time for that is up."""
        self.is_spare = False
        """Whether other members have every partition of its topics."""
        self._was_member = False
        """Whether it has ever been in the group: then it waits for a coordinator for as long as it takes."""
        self._coordinator = coordinator
        self._network = network
        self._new_id = new_id
        self._last_heartbeat_at = -inf
        """When the last answered heartbeat was sent."""
        self._heartbeats: dict[int, tuple[InFlightRequest, int, float]] = {}
        """Heartbeats under way: the call, its number among all of this member's, and when it was sent."""
        self._heartbeat_number = 0
        self._assigned: dict[TopicPartition, str] = {}
        """The coordinator's latest assignment."""
        self._released: dict[TopicPartition, int] = {}
        """The number of the first heartbeat that no longer names it."""
        self._announces_owned = False
        """Whether what is owned is to be said, because it has changed or because an answer was lost."""
        self._next_heartbeat_at = 0.0
        self._early_answers = 0
        self._stale_answers = 0
        self._leave_epoch = -1
        self._leave_deadline = 0.0

    @property
    def session_deadline(self) -> float:
        """The moment from which nothing may be handed out."""
        return self._last_heartbeat_at + self.settings.session_timeout

    # What its owner asks for ---

    def join(self, now: float) -> None:
        """Joins, under a new id."""
        if self.state == "away":
            self._reset()
            self.state = "joining"
            self.member_id = self._new_id()
            self.member_epoch = 0
            self._announces_owned = True
            self._next_heartbeat_at = now

    def release(self, partitions: Iterable[TopicPartition]) -> None:
        """These are read no more, and their positions are committed."""
        for tp in partitions:
            if self.owned.pop(tp, None) is not None:
                self.releasing.discard(tp)
                self._released[tp] = self._heartbeat_number + 1
                self._announces_owned = True

    def leave(self, *, keep: bool, deadline: float) -> None:
        """Leaves for good, or (`keep`, a static member) for a restart. Calls `on_left` by the deadline."""
        if self.state == "away" or not self._heartbeat_number:
            self.end()
            self.on_left()
            return
        self._cancel_heartbeats()
        self.state = "leaving"
        self._leave_epoch = -2 if keep and self.settings.instance is not None else -1
        self._leave_deadline = deadline
        self._next_heartbeat_at = 0.0

    # What the thread calls ---

    def step(self, now: float) -> float | None:
        """Sends what is due; answers when it wants to be called again."""
        if self.state == "away":
            return None
        if self.state == "leaving" and now >= self._leave_deadline:
            self.end()
            self.on_left()
            return None
        address = self._coordinator.address
        if address is None:
            return self._leave_deadline if self.state == "leaving" else None
        for request, _, _ in list(self._heartbeats.values()):
            if request.address != address:  # there is another coordinator
                self._network.cancel(request)
                del self._heartbeats[request.id]
                self._announces_owned = True
        in_flight = len(self._heartbeats)
        may_speak = not in_flight or (
            in_flight == 1 and self._announces_owned and self.state == "member"
        )  # one that is held is answered as soon as the next one is there
        # On a slow link the answers wait behind fetched records, and the session would end meanwhile.
        may_speak = may_speak or all(request.is_late for request, _, _ in self._heartbeats.values())
        if may_speak and (now >= self._next_heartbeat_at or (self._announces_owned and self.state == "member")):
            self._send_heartbeat(now)
        if self.state == "leaving":
            return self._leave_deadline
        return None if self._heartbeats else self._next_heartbeat_at

    def _send_heartbeat(self, now: float) -> None:
        settings, address = self.settings, self._coordinator.address
        assert address is not None
        self._heartbeat_number += 1
        release = min(max(settings.max_poll_interval, MIN_RELEASE_TIMEOUT), MAX_RELEASE_TIMEOUT)
        wait = 0.0 if self.state == "leaving" else settings.session_timeout * HEARTBEAT_WAIT_SHARE
        epoch = {"joining": 0, "leaving": self._leave_epoch}.get(self.state, self.member_epoch)
        message = messages.GroupHeartbeat(
            group=settings.group, member_id=self.member_id, member_epoch=epoch, instance_id=settings.instance,
            subscribed_topics=list(settings.topics) if self.state == "joining" else [],
            owned=to_wire_partitions(self.owned) if self._announces_owned else None,
            assignor=settings.assignor, rack=settings.rack,
            session_timeout=int(settings.session_timeout * 1000), rebalance_timeout=int(release * 1000),
            client_id=settings.client_id, max_wait=int(wait * 1000),
        )  # fmt: skip
        self._announces_owned = False
        timeout = max(MIN_HEARTBEAT_TIMEOUT, settings.session_timeout * HEARTBEAT_TIMEOUT_SHARE)
        request = self._network.send(address, message, self._on_answer, now=now, timeout=wait + timeout)
        self._heartbeats[request.id] = (request, self._heartbeat_number, now)

    def _on_answer(self, request: InFlightRequest, outcome: ReplyOrError, _body: Body, now: float) -> None:
        entry = self._heartbeats.pop(request.id, None)
        if entry is None:
            return
        _, number, sent_at = entry
        if isinstance(outcome, messages.GroupHeartbeatReply):
            self._coordinator.on_success(request.address)
            if self.state == "leaving":
                self.end()
                self.on_left()
            else:
                self._on_heartbeat_reply(outcome, number, sent_at, now)
            return
        error = outcome if isinstance(outcome, ZBrokerError) else ZBrokerError(f"unexpected answer: {outcome!r}")
        self._announces_owned = True
        if isinstance(error, StaleMemberEpoch):
            self._stale_answers += 1
            self._next_heartbeat_at = now + MIN_HEARTBEAT_INTERVAL * 2**self._stale_answers
            if self._stale_answers >= MAX_STALE_HEARTBEATS:
                self._on_removed(MemberFenced(str(error)), now)
        elif error.retriable:
            first = self.state == "joining" and not self._was_member
            never = self._coordinator.never_reached_error() if first else None
            self._coordinator.on_failure(request.address, error, now)
            self._next_heartbeat_at = now
            if never is not None:
                self._on_removed(never, now)  # the application's next call raises it
        else:
            self._on_removed(error, now)

    def _on_heartbeat_reply(self, reply: messages.GroupHeartbeatReply, number: int, sent_at: float, now: float) -> None:
        self._last_heartbeat_at = max(self._last_heartbeat_at, sent_at)
        self._stale_answers = 0
        if reply.member_epoch < self.member_epoch:
            return  # late: a newer answer has come already
        new = reply.assignment is not None or reply.member_epoch != self.member_epoch
        self.state = "member"
        self._was_member = True
        self.is_spare = reply.spare
        self.member_epoch = reply.member_epoch
        if reply.assignment is not None:
            self._announces_owned = True  # naming the partitions acknowledges the assignment
            self._assigned = {
                TopicPartition(topic.topic, partition): topic.topic_id
                for topic in reply.assignment
                for partition in topic.partitions
            }
        self._schedule_heartbeat(new, sent_at, now)
        self._reconcile(number, now)

    def _schedule_heartbeat(self, new: bool, sent_at: float, now: float) -> None:
        """When the next heartbeat is due: at once, unless the coordinator answers at once without a reason."""
        wait = self.settings.session_timeout * HEARTBEAT_WAIT_SHARE
        if new or now - sent_at >= wait / 2:
            self._early_answers = 0
            self._next_heartbeat_at = now
        else:
            self._next_heartbeat_at = max(now, sent_at + min(wait, MIN_HEARTBEAT_INTERVAL * 2**self._early_answers))
            self._early_answers = min(self._early_answers + 1, 10)

    def _reconcile(self, number: int, now: float) -> None:
        """Compares the owned partitions with the assignment that answers heartbeat `number`."""
        assigned = self._assigned
        lost = [tp for tp, topic_id in self.owned.items() if assigned.get(tp) != topic_id and tp not in self.releasing]
        for tp in [one for one, since in self._released.items() if since <= number]:
            del self._released[tp]
        gained = {
            tp: topic_id for tp, topic_id in assigned.items() if tp not in self.owned and tp not in self._released
        }
        self.releasing.update(lost)
        self.owned.update(gained)
        if gained or lost:
            self.on_assignment_change(gained, lost, now)

    # Ends ---

    def _on_removed(self, error: ZBrokerError, now: float) -> None:
        left = self.state == "leaving"
        self.end()
        if left:
            self.on_left()
        else:
            if isinstance(error, UnknownGroup):
                error = MemberFenced(f"the group {self.settings.group!r} is gone")
            self.on_removed(error, now)

    def end(self) -> None:
        """Ends the membership at once, without telling the coordinator."""
        self._cancel_heartbeats()
        self._reset()
        self.state = "away"

    def _reset(self) -> None:
        self.is_spare = False
        self.owned.clear()
        self.releasing.clear()
        self._assigned = {}
        self._released.clear()
        self._last_heartbeat_at = -inf
        self._heartbeat_number = self._early_answers = self._stale_answers = 0

    def _cancel_heartbeats(self) -> None:
        for request, _, _ in self._heartbeats.values():
            self._network.cancel(request)
        self._heartbeats.clear()


def to_wire_partitions(owned: dict[TopicPartition, str]) -> list[messages.TopicPartitions]:
    """Partitions with their topics' ids, as the wire has them."""
    found: dict[tuple[str, str], list[int]] = {}
    for (topic, partition), topic_id in sorted(owned.items()):
        found.setdefault((topic_id, topic), []).append(partition)
    return [
        messages.TopicPartitions(topic_id=topic_id, topic=topic, partitions=numbers)
        for (topic_id, topic), numbers in found.items()
    ]
