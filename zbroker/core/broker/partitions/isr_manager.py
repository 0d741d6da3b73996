"""Asks the controller to change the ISR of the partitions that this node leads, or to give them another leader.

A `Leader` sees which followers keep up, but may not change the ISR by itself: the controller elects leaders from the
ISR in the metadata, so that has to be right. There are three requests:

- A new ISR, when a follower has fallen behind or has caught up.
- The present ISR again, as a *confirmation*. It tells the controller that the leader is alive with this ISR, and that
  members which have restarted have caught up. An election after a crash then needs to wait for fewer replicas.
- Another leader, when this node's replica has *resigned*, for example because its log is damaged.

This module remembers which requests are unanswered, so that it does not send them again with every tick.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from zbroker.core.broker.cluster.controller_channel import ControllerChannel, OnResult
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.replication.follower_progress import FollowerProgress
from zbroker.core.replication.leader import Leader
from zbroker.protocol.peer_messages import ChangeIsr, ReplaceLeader

Leadership = tuple[str, int, int]
"""Topic id, partition, leader epoch."""


class IsrManager:
    """One node's requests."""

    def __init__(self, node: str, incarnation: int, controller_channel: ControllerChannel) -> None:
        self._node, self._incarnation = node, incarnation
        self._controller_channel = controller_channel
        self._confirming: set[Leadership] = set()
        """Leaderships whose ISR is being confirmed."""
        self._resigning: set[Leadership] = set()
        """Leaderships that cannot go on, and for which another is asked for."""

    def on_tick(self, partition: Partition, eligible: Collection[str], now: int) -> None:
        """Asks for what a partition needs by now.

        Args:
            eligible: nodes that are registered and not fenced.
        """
        leader, epoch = partition.leader, partition.replica.epoch
        leadership = (partition.topic_id, partition.number, epoch)
        if leader is not None and partition.state in ("open", "stopping"):
            wanted = leader.isr_to_propose(eligible, now)
            if wanted is not None:
                self._change_isr(partition, wanted, lambda _: partition.on_isr_answer(wanted), now)
            elif leader.proposed is None and leadership not in self._confirming:
                self._confirm_isr(partition, leader, leadership, now)
        if partition.replica.has_resigned and leadership not in self._resigning:
            self._resigning.add(leadership)
            request = ReplaceLeader(
                topic_id=partition.topic_id, partition=partition.number, epoch=epoch,
                successor=partition.replica.successor,
            )  # fmt: skip
            self._controller_channel.ask(request, lambda _: self._resigning.discard(leadership), now)

    def _confirm_isr(self, partition: Partition, leader: Leader, leadership: Leadership, now: int) -> None:
        """Proposes the present ISR if it has shrunk, a member has restarted, or a follower has to leave the ELR."""
        appointed = partition.replica.leader_and_isr
        if appointed is None:
            return
        is_due = partition.isr_unconfirmed and all(map(leader.has_caught_up, appointed.unverified))
        if is_due or any(node in self._ineligible(leader.followers) for node in leader.elr):
            self._confirming.add(leadership)
            verified = appointed.unverified if is_due else ()
            self._change_isr(partition, appointed.isr, lambda _: self._confirming.discard(leadership), now, verified)

    def _ineligible(self, followers: Mapping[str, FollowerProgress]) -> list[str]:
        """Returns the followers that wait for permission to discard committed records."""
        return [node for node, follower in followers.items() if follower.needs_resync]

    def _change_isr(
        self, partition: Partition, isr: Collection[str], on_result: OnResult, now: int, verified: Collection[str] = ()
    ) -> None:
        followers = {} if partition.leader is None else partition.leader.followers
        members = {node: followers[node].incarnation if node in followers else 0 for node in isr}
        members[self._node] = self._incarnation
        request = ChangeIsr(
            topic_id=partition.topic_id, partition=partition.number, epoch=partition.replica.epoch,
            version=partition.version, isr=members, verified=list(verified), ineligible=self._ineligible(followers),
        )  # fmt: skip
        self._controller_channel.ask(request, on_result, now)
