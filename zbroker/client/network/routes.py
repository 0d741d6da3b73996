"""Tells a `RoutedRequest` which nodes to ask: any node, one given node, or a partition's leader.

Each class here is a *route* (`routed_request.Route`). `find` returns the addresses to try, the best first, and is
called again for each round of attempts. A route reads the client's cached metadata, and has them refreshed if a node's
error shows that they are old. The route to a group's coordinator is `coordinator_locator.CoordinatorLocator`.
"""

from __future__ import annotations

from collections.abc import Sequence

from zbroker.base.units import Address
from zbroker.client.network.backoff import is_leadership_change
from zbroker.client.network.metadata import MetadataCache
from zbroker.errors import NotLeader, NotReady, RequestTimedOut, ServersUnreachable, ZBrokerError, no_partition


class AnyNode:
    """Any node of the cluster.

    Args:
        controller_first: ask the controller first, since its metadata are the newest.
    """

    def __init__(self, metadata: MetadataCache, *, controller_first: bool = False) -> None:
        self._metadata = metadata
        self._controller_first = controller_first

    def find(self, now: float) -> Sequence[Address] | ZBrokerError:
        """All known nodes; those that did not answer before come last."""
        metadata = self._metadata
        candidates = metadata.find(now)
        controller = metadata.nodes.get(metadata.controller or "")
        if self._controller_first and controller is not None and controller not in metadata.failures:
            candidates.insert(0, controller)
        return candidates

    def still_leads_to(self, _address: Address) -> bool:
        """True: any node can answer."""
        return True

    def on_failure(self, address: Address, error: ZBrokerError, now: float) -> Address | None:
        """If the node did not answer, others come first from now on. Returns the controller if the error names it."""
        if isinstance(error, ServersUnreachable | RequestTimedOut) or "older_controller" in error.details:
            self._metadata.on_failure(address, error, now)
        if isinstance(error, NotLeader):
            return self._metadata.nodes.get(str(error.details.get("leader")))
        return None

    def on_success(self, address: Address) -> None:
        """The node has answered."""
        self._metadata.on_success(address)

    def no_answer(self, last: ZBrokerError | None) -> ZBrokerError:
        """Which nodes did not answer, and why."""
        return self._metadata.no_answer(last)


class OneNode(AnyNode):
    """One node, which alone knows the answer."""

    def __init__(self, metadata: MetadataCache, address: Address, *, include_unidentified: bool = False) -> None:
        super().__init__(metadata)
        self._address = address
        self._include_unidentified = include_unidentified

    def find(self, _now: float) -> Sequence[Address]:
        """The addresses at which the node may be reached from here."""
        return self._metadata.node_addresses.candidates(self._address, include_unidentified=self._include_unidentified)


class PartitionLeader(AnyNode):
    """The leader of a partition at the time of each attempt."""

    def __init__(self, metadata: MetadataCache, topic: str, partition: int, now: float) -> None:
        super().__init__(metadata)
        self.topic = topic
        self._partition = partition
        metadata.track(topic, now)

    def find(self, now: float) -> Sequence[Address] | ZBrokerError:
        """The leader's address; empty while there is no leader, which has the metadata refreshed."""
        metadata, topic = self._metadata, self.topic
        if topic in metadata.unknown_topics:
            return metadata.unknown_topics[topic]
        leader = metadata.leader(topic, self._partition)
        if leader is None and topic in metadata.topics:
            return no_partition(topic, len(metadata.topics[topic].leaders), self._partition)
        if leader is None or leader.address is None:
            metadata.refresh_urgently(now)
            return ()
        return (leader.address,)

    def still_leads_to(self, address: Address) -> bool:
        """Whether no other node is known to lead."""
        leader = self._metadata.leader(self.topic, self._partition)
        return leader is None or leader.address in (None, address)

    def on_failure(self, address: Address, error: ZBrokerError, now: float) -> Address | None:
        """There may be another leader: takes it from the error, or has the metadata refreshed."""
        if isinstance(error, NotLeader):
            self._metadata.on_not_leader(self.topic, self._partition, error.details, now)
        if isinstance(error, NotReady | RequestTimedOut):  # if the node is cut off, its metadata stay old
            self._metadata.on_failure(address, error, now)
        if is_leadership_change(error):
            self._metadata.refresh_urgently(now)
        return None
