"""The cluster as Kafka's clients see it: which brokers there are, and which of them stands for a node.

Each node's gateway is a broker, and leads what its node leads. Any gateway can serve any partition, though. So another
one stands in for a gateway that is down or was never configured. A gateway without a node is the only broker.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Sequence
from hashlib import sha256
from typing import NamedTuple

from zbroker.base.units import Address, parse_address
from zbroker.protocol.messages import Node


class Broker(NamedTuple):
    """A gateway, in the fields of Kafka's responses."""

    node_id: int
    host: str
    port: int
    rack: str | None = None


def broker_ids(names: Collection[str]) -> dict[str, int]:
    """A node's id is the number at the end of its name. Without a number of its own, it is a hash of the name.

    >>> broker_ids(["node1", "node2"]), broker_ids(["hall"])["hall"] > 9999
    ({'node1': 1, 'node2': 2}, True)
    """
    numbers = {name: int(found[0]) for name in names if (found := re.search(r"[0-9]{1,4}$", name))}
    uses = Counter(numbers.values())
    return {name: numbers[name] if uses[numbers.get(name, -1)] == 1 else 10_000 + _hash(name) % 10**9 for name in names}


class Brokers:
    """The brokers as one gateway sees them.

    Args:
        own_node: this gateway's node; empty if it has none.
        silent: the nodes whose gateways do not answer.

    Attributes:
        configured: all gateways by their nodes' names.
        live: those that clients are given.
    """

    def __init__(self, nodes: Sequence[Node], own_node: str, advertised: Address, silent: Collection[str]) -> None:
        self.ids = broker_ids({node.name for node in nodes} | ({own_node} - {""}))
        rack = next((node.rack for node in nodes if node.name == own_node), None)
        self.own = Broker(self.ids.get(own_node, min(self.ids.values(), default=1)), *advertised, rack)
        # The same address for several nodes is the loopback of each.
        peers = [node for node in nodes if own_node and node.kafka not in ("", str(advertised))]
        self.configured = {
            node.name: Broker(self.ids[node.name], *parse_address(node.kafka), node.rack) for node in peers
        }
        self.configured[own_node] = self.own
        up = {own_node, *(node.name for node in peers if node.alive and node.name not in silent)}
        self.live = {name: self.configured[name] for name in sorted(up)}
        self._for_node = dict(self.live)

    def for_node(self, node: str) -> Broker:
        """The node's own gateway, or its stand-in. Gateways that see the same brokers choose the same one."""
        if node not in self._for_node:
            self._for_node[node] = self.live[max(self.live, key=lambda other: _hash(f"{node}/{other}"))]
        return self._for_node[node]


def _hash(text: str) -> int:
    return int.from_bytes(sha256(text.encode()).digest()[:8])
