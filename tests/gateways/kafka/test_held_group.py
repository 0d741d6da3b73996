"""A gateway's hold on a classic group while the node is slow to answer its heartbeats."""

import asyncio
from types import SimpleNamespace

import pytest

from zbroker.errors import MemberFenced
from zbroker.gateways.kafka import classic_coordinator
from zbroker.gateways.kafka.apis.membership import held_group
from zbroker.gateways.kafka.errors import Code, KafkaError


@pytest.mark.parametrize(
    ("seconds", "error", "expected"),
    [
        (4, None, Code.NONE),
        (7, None, Code.COORDINATOR_NOT_AVAILABLE),
        (4, MemberFenced("its session has ended"), Code.COORDINATOR_NOT_AVAILABLE),
    ],
)
def test_a_member_waits_for_the_heartbeat_that_renews_the_hold(monkeypatch, seconds, error, expected):
    clock = SimpleNamespace(now=4)
    monkeypatch.setattr(classic_coordinator, "monotonic", lambda: clock.now)
    is_asked = asyncio.Event()

    async def answer_slowly(_heartbeat):
        clock.now += seconds
        await is_asked.wait()
        if error:
            raise error
        return SimpleNamespace(member_epoch=1)

    client = SimpleNamespace(ask=answer_slowly, topics={})
    held = classic_coordinator.HeldGroup("g", "node1", client)
    held.member_id = "renewed at 0"
    held.group.take_over(1, {"consumer": ""}, clock.now)
    session = SimpleNamespace(client=client, gateway=SimpleNamespace(classic=SimpleNamespace(groups={"g": held})))

    async def ask_as_member():
        assert not held.is_held
        is_asked.set()
        try:
            await held_group(session, "g")
        except KafkaError as refusal:
            return refusal.code
        return Code.NONE

    async def both():
        return await asyncio.gather(held.renew(), ask_as_member())

    assert asyncio.run(both()) == [None, expected]
