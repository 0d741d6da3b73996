"""Members of the consumer protocol that move between gateways, as in a rolling restart."""

import asyncio
from types import SimpleNamespace

import pytest

from zbroker.gateways.kafka import wire
from zbroker.gateways.kafka.apis.membership import consumer_group_heartbeat
from zbroker.gateways.kafka.errors import Code
from zbroker.gateways.kafka.subscriptions import Subscriptions
from zbroker.protocol.messages import GroupHeartbeatReply

ALL_FIELDS = {"rebalance_timeout_ms": 60_000, "subscribed_topic_names": ["orders"]}


class Gateway:
    """A connection to a gateway, whose node confirms each epoch, or gives `next_epoch`."""

    def __init__(self):
        self.heard = []
        self.next_epoch = 0
        client = SimpleNamespace(ask=self._ask, metadata=SimpleNamespace(user=""), topics={"orders": 0, "other": 0})
        self._session = SimpleNamespace(
            gateway=SimpleNamespace(subscriptions=Subscriptions()), client=client, client_id="", host="",
            incomplete_member=None,
        )  # fmt: skip

    async def _ask(self, beat):
        self.heard.append(beat.subscribed_topics)
        return GroupHeartbeatReply(member_epoch=self.next_epoch or beat.member_epoch)

    def beat(self, epoch, **fields):
        name = "ConsumerGroupHeartbeatRequest"
        data = wire.encode(name, 1, {"group_id": "g", "member_id": "m", "member_epoch": epoch, **fields})
        request = wire.codec(name, 1).read(wire.Reader(data))
        return asyncio.run(consumer_group_heartbeat(self._session, request)).get("error_code", Code.NONE)


@pytest.mark.parametrize("fields", [{}, {"subscribed_topic_names": [], "subscribed_topic_regex": "ord.*"}])
def test_a_member_from_another_gateway_is_asked_for_its_subscription_and_not_fenced(fields):
    gateway = Gateway()
    assert gateway.beat(3) == Code.COORDINATOR_NOT_AVAILABLE
    gateway.next_epoch = 4
    assert (gateway.beat(3, **ALL_FIELDS | fields), gateway.beat(4)) == (Code.NONE, Code.NONE)
    assert gateway.heard == [["orders"], ["orders"]]


def test_a_member_that_does_not_repeat_its_subscription_joins_again():
    gateway = Gateway()
    assert (gateway.beat(3), gateway.beat(3)) == (Code.COORDINATOR_NOT_AVAILABLE, Code.FENCED_MEMBER_EPOCH)


def test_a_member_that_comes_back_does_not_get_its_former_subscription():
    gateway = Gateway()
    gateway.beat(3, **ALL_FIELDS)
    assert gateway.beat(5) == Code.COORDINATOR_NOT_AVAILABLE
    assert gateway.beat(5, **ALL_FIELDS | {"subscribed_topic_names": ["other"]}) == Code.NONE
    assert gateway.heard == [["orders"], ["other"]]
