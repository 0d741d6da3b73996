"""A client without pushed metadata finds the coordinator, although nodes that are cut off name the former one."""

from __future__ import annotations

import pytest

from zbroker.client.admin.requests import AdminRequest, AdminRequests, GroupCoordinator
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import NetworkClient, ReplyOrError
from zbroker.errors import NotReady
from zbroker.protocol import messages
from zbroker.protocol.frames import to_error_reply
from zbroker.units import Address

NODES = [Address(f"10.0.1.{number}", 5550) for number in range(1, 6)]
FORMER, PRESENT = NODES[0], NODES[-1]


def answer(request: messages.Message, address: Address, cut_off: list[Address]) -> messages.Reply:
    is_stale = address in cut_off
    if isinstance(request, messages.Metadata):
        nodes = [
            messages.Node(name=each.host, host=each.host, port=each.port, alive=is_stale or each not in cut_off)
            for each in NODES
        ]
        return messages.MetadataReply(cluster_id="c", metadata_offset=1 if is_stale else 2, nodes=nodes)
    if isinstance(request, messages.FindCoordinator):
        host, port = FORMER if is_stale else PRESENT
        return messages.FindCoordinatorReply(node=host, host=host, port=port)
    return to_error_reply(NotReady("no replica confirms"), 0) if is_stale else messages.DescribeGroupReply()


@pytest.mark.parametrize("is_silent", [False, True], ids=["refusing", "silent"])
@pytest.mark.parametrize(("known", "cut_off", "attempts_max"), [(5, 1, 1), (1, 1, 2), (5, 2, 3)])
def test_a_coordinator_that_is_cut_off_is_not_asked_for_ever(
    known: int, cut_off: int, attempts_max: int, is_silent: bool
) -> None:
    network = NetworkClient()
    metadata = MetadataCache(tuple(NODES[:known]), network, lambda: 0.5, follow_changes=False)
    admin, outcomes, in_vain = AdminRequests(network, metadata, lambda: 0.5), list[ReplyOrError](), set()
    admin.submit(AdminRequest(messages.DescribeGroup(group="g"), GroupCoordinator("g")), outcomes.append, 60.0, 0.0)
    now = 0.0
    while not outcomes:
        now += 0.01
        network.expire_requests(now)
        admin.step(now)
        metadata.step(now)
        for request in list(network.requests.values()):
            reply = answer(request.message, request.address, NODES[:cut_off])
            reply.id = request.id
            if isinstance(reply, messages.ErrorReply):
                in_vain.add(request.id)
            if not (is_silent and request.id in in_vain):
                network.on_reply(request.address, reply, None, now)
    assert isinstance(outcomes[0], messages.DescribeGroupReply)
    assert len(in_vain) <= attempts_max
