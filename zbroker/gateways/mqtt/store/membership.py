"""Elects the active server: all nodes' MQTT servers join the consumer group `_mqtt`, which has a single partition.

The member that is assigned the partition becomes active, and the others stand by. If the owner falls silent, the
group's coordinator gives the partition to another member. A server that loses the partition ends.
"""

from __future__ import annotations

from math import inf

from zbroker.client.runner import Signal
from zbroker.errors import MemberFenced
from zbroker.gateways.mqtt.clock import PAUSE_S, RunClock
from zbroker.gateways.mqtt.store.requests import Requests
from zbroker.gateways.mqtt.tasks import FailOver
from zbroker.protocol.messages import GroupHeartbeat, GroupHeartbeatReply, TopicPartitions
from zbroker.shared.mqtt.routes import GROUP, STATE_TOPIC

SESSION_TIMEOUT_MS = 3000
HEARTBEAT_MS = 750
"""The coordinator holds a heartbeat for so long, unless it has news."""
SILENCE_MAX_S = 10.0
"""A server that is cut off for so long ends. Its clients can then move to another, well before their wills are due."""


class Membership:
    """A static member, named after its node. So a restarted server need not wait for its former self to time out."""

    def __init__(self, requests: Requests, clock: RunClock, node: str) -> None:
        self._requests = requests
        self._clock = clock
        self._node = node
        self._id = requests.tasks.host.new_token()
        self._epoch = 0
        self._owned: list[TopicPartitions] = []
        self._answered_at = inf
        self._changed = Signal(requests.tasks.host)

    @property
    def is_late(self) -> bool:
        """Whether the coordinator's answer is overdue. An idle server has no other sign of a stall."""
        return self._clock.now() > self._answered_at + HEARTBEAT_MS / 1000 + PAUSE_S

    @property
    def is_cut_off(self) -> bool:
        """Whether the coordinator has answered before, and has not for a long time."""
        return self._clock.now() > self._answered_at + SILENCE_MAX_S

    async def until_owner(self) -> None:
        """Waits until this member has the partition."""
        await self._changed.until(lambda: self._owned)

    async def run(self) -> None:
        """Joins, and stays in the group. Raises `FailOver` when the member loses the partition."""
        while True:
            asked_at = self._requests.tasks.host.clock()
            try:
                reply: GroupHeartbeatReply = await self._requests.ask(self._heartbeat())
            except MemberFenced:
                # Nothing says whether another server has the partition, or whether there is another server at all.
                if self._owned:
                    raise FailOver("its session with the cluster has ended") from None
                self._id = self._requests.tasks.host.new_token()
                self._epoch = 0
                continue
            self._answered_at = self._clock.now()
            self._epoch = reply.member_epoch
            if reply.assignment is not None:
                self._on_assigned([topic for topic in reply.assignment if topic.partitions])
            self._clock.renew_lease(asked_at + SESSION_TIMEOUT_MS / 1000)

    async def leave(self) -> None:
        """Leaves the group, so that a standby takes over at once."""
        await self._requests.ask(GroupHeartbeat(group=GROUP, member_id=self._id, member_epoch=-1))

    def _on_assigned(self, assigned: list[TopicPartitions]) -> None:
        if self._owned and not assigned:
            raise FailOver("it is no longer the chosen server")
        self._owned = assigned
        self._changed.notify()

    def _heartbeat(self) -> GroupHeartbeat:
        request = GroupHeartbeat(
            group=GROUP, member_id=self._id, member_epoch=self._epoch, owned=self._owned, max_wait=HEARTBEAT_MS
        )
        if self._epoch == 0:
            request.subscribed_topics = [STATE_TOPIC]
            request.instance_id = self._node
            request.client_id = f"MQTT server of {self._node}"
            request.session_timeout = SESSION_TIMEOUT_MS
        return request
