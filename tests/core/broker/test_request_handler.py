"""The one way in: which requests there are, and what each takes."""

from __future__ import annotations

from typing import get_args

from core.broker.simulated_node import SimulatedNode

from zbroker.protocol import frames
from zbroker.protocol.messages import AsUser, Metadata, Request
from zbroker.protocol.peer_messages import ControllerRequest
from zbroker.shared.security.rights import RIGHTS


def test_every_request_is_in_the_table_with_the_right_that_it_takes() -> None:
    apis = SimulatedNode().start(serve=False).requests.apis
    of_clients, of_nodes = set(get_args(Request)), set(get_args(ControllerRequest))
    assert set(apis) == of_clients | of_nodes
    for kind, api in apis.items():
        assert api.right in (*RIGHTS, "known", "admin"), kind
        assert (api.handle is not None) == (kind in of_clients), kind
        assert (api.decide is not None) == (kind in of_nodes), kind


def test_a_starting_node_does_not_call_a_users_key_removed() -> None:
    node = SimulatedNode(cluster_keys=("c" * 40,))
    head = frames.encode(AsUser(id=1, key="u" * 40, request=Metadata(topics=[])))
    node.start(serve=False).requests.on_message(b"c", [head], 0, 0, "c" * 40)
    assert node.answer(1).code == "not_ready"
