"""A client without pushed metadata finds a coordinator or a leader, although cut-off nodes name the former one."""

from __future__ import annotations

import pytest

from zbroker.base.units import Address
from zbroker.client.admin.requests import AdminRequest, AdminRequests, GroupCoordinator
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import NetworkClient, ReplyOrError
from zbroker.client.records import TopicPartition
from zbroker.errors import NotCoordinator
from zbroker.protocol import messages
from zbroker.protocol.frames import to_error_reply

NODES = [Address(f"10.0.1.{number}", 5550) for number in range(1, 6)]
PRESENT = NODES[-1]


def answer(request: messages.Message, address: Address, cut_off: list[Address]) -> messages.Reply:
    is_stale = address in cut_off
    if isinstance(request, messages.Metadata):
        nodes = [
            messages.Node(name=each.host, host=each.host, port=each.port, alive=is_stale or each not in cut_off)
            for each in NODES
        ]
        version, leader = (1, cut_off[0]) if is_stale else (2, PRESENT)
        partition = messages.Partition(partition=0, leader=leader.host, leader_epoch=version)
        topic = messages.Topic(name="t", partitions=[partition])
        return messages.MetadataReply(cluster_id="c", metadata_offset=version, nodes=nodes, topics=[topic])
    if isinstance(request, messages.FindCoordinator):
        host, port = cut_off[0] if is_stale else PRESENT
        return messages.FindCoordinatorReply(node=host, host=host, port=port)
    if is_stale:
        return to_error_reply(NotCoordinator("no replica confirms"), 0)
    return messages.ListOffsetsReply() if isinstance(request, messages.ListOffsets) else messages.DescribeGroupReply()


def attempts_in_vain(wanted: AdminRequest, servers: list[Address], cut_off: list[Address], *, is_silent: bool) -> int:
    """How often a request goes to a node that is cut off, before it succeeds."""
    network = NetworkClient()
    metadata = MetadataCache(tuple(servers), network, lambda: 0.5, follow_changes=False)
    admin, outcomes, in_vain = AdminRequests(network, metadata, lambda: 0.5), list[ReplyOrError](), set()
    admin.submit(wanted, outcomes.append, 60.0, 0.0)
    now = 0.0
    while not outcomes:
        now += 0.01
        network.expire_requests(now)
        admin.step(now)
        metadata.step(now)
        for request in list(network.requests.values()):
            reply = answer(request.message, request.address, cut_off)
            reply.id = request.id
            if isinstance(reply, messages.ErrorReply):
                in_vain.add(request.id)
            if not (is_silent and request.id in in_vain):
                network.on_reply(request.address, reply, None, now)
    assert not isinstance(outcomes[0], Exception)
    return len(in_vain)


@pytest.mark.parametrize("is_silent", [False, True], ids=["refusing", "silent"])
@pytest.mark.parametrize(("known", "cut_off", "attempts_max"), [(5, 1, 1), (1, 1, 2), (5, 2, 3)])
def test_a_coordinator_that_is_cut_off_is_not_asked_for_ever(
    known: int, cut_off: int, attempts_max: int, is_silent: bool
) -> None:
    request = AdminRequest(messages.DescribeGroup(group="g"), GroupCoordinator("g"))
    assert 1 <= attempts_in_vain(request, NODES[:known], NODES[:cut_off], is_silent=is_silent) <= attempts_max


@pytest.mark.parametrize("former", NODES[:-1], ids=str)
def test_a_leader_that_is_cut_off_costs_one_attempt(former: Address) -> None:
    request = AdminRequest(messages.ListOffsets(topic="t"), TopicPartition("t", 0))
    assert attempts_in_vain(request, [former], [former], is_silent=True) == 1
