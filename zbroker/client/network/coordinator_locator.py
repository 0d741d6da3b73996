"""Finds the coordinator of a group, a queue or a transactional id, and is the `routed_request.Route` to it.

The locator keeps the coordinator's address and the pauses between look-ups. It does no I/O, and never gives up.

=============================================== ==============================================================
event                                           effect
=============================================== ==============================================================
the coordinator is not known                    nodes are asked until one knows it
a request to it fails (`on_failure`)            it is looked up after a growing pause; if the error names another
                                                node, that node is used at once
it names no other node, or does not answer      other nodes are asked first, for the metadata too
the metadata say that its node is down          it is looked up at once
the metadata change during a look-up            a node that has answered later requests is asked again
a request to it is answered (`on_success`)      the next pause is short again
=============================================== ==============================================================
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from zbroker.base.units import Address
from zbroker.client.network.backoff import RetryBackoff
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import NetworkClient, ReplyOrError
from zbroker.client.network.routed_request import RoutedRequest
from zbroker.client.network.routes import AnyNode
from zbroker.errors import NotCoordinator, NotReady, RequestTimedOut, StaleMemberEpoch, ZBrokerError
from zbroker.protocol import messages

ATTEMPT_TIMEOUT = 12.0
"""Seconds that one node has to answer, since it may wait for an election. Others are asked meanwhile."""


class CoordinatorLocator:
    """The coordinator of one group, or of the `queue` or the `transaction` of that name."""

    def __init__(
        self, name: str, network: NetworkClient, metadata: MetadataCache, random: Callable[[], float],
        *, queue: bool = False, transaction: bool = False,
    ) -> None:  # fmt: skip
        group = "" if queue or transaction else name
        self._question = messages.FindCoordinator(group, name if queue else "", name if transaction else "")
        self.address: Address | None = None
        self.node = ""
        self.fatal_error: ZBrokerError | None = None
        """The error if no node will ever name the coordinator."""
        self._network = network
        self._metadata = metadata
        self._retries = RetryBackoff(random)
        self._retry_at = 0.0
        self._lookup: RoutedRequest | None = None
        self._seen_updates = 0
        self._seen_offset = -1

    def step(self, now: float) -> float | None:
        """Looks the coordinator up if it is not known; returns when to call again."""
        if self._seen_updates != self._metadata.update_count:
            self._seen_updates = self._metadata.update_count
            self._on_metadata()
        if self.address is not None or self.fatal_error is not None:
            return None
        if self._lookup is None:
            if now < self._retry_at:
                return self._retry_at
            self._lookup = RoutedRequest(
                self._question, AnyNode(self._metadata), self._network,
                self._retries, self._on_lookup, now=now, attempt_timeout=ATTEMPT_TIMEOUT, check=check_coordinator_reply,
            )  # fmt: skip
        return self._lookup.step(now)

    @property
    def last_error(self) -> ZBrokerError | None:
        """How the last attempt to look it up failed. For any thread."""
        lookup = self._lookup
        return None if lookup is None else lookup.last_error

    def never_reached_error(self) -> ZBrokerError | None:
        """The error if the coordinator's node was never reached from here, and never will be."""
        return self._metadata.node_addresses.never_reached_error(self.address)

    def stop(self) -> None:
        """Ends the look-up."""
        if self._lookup is not None:
            self._lookup.cancel()
            self._lookup = None

    def _on_metadata(self) -> None:
        reply = self._metadata.last_reply
        if reply is None:
            return
        if self._lookup is not None and reply.metadata_offset != self._seen_offset:
            self._lookup.repeat_if_overtaken()  # a lost look-up would otherwise cost its long timeout
        self._seen_offset = reply.metadata_offset
        if self.address is None:
            return
        for node in reply.nodes:
            if node.name == self.node and not node.alive:
                self.address = None
                self._retry_at = 0.0
            elif node.name == self.node:  # it may be asked at another address by now
                self.address = self._metadata.nodes.get(node.name, self.address)

    def _on_lookup(self, outcome: ReplyOrError, _now: float) -> None:
        self._lookup = None
        if isinstance(outcome, messages.FindCoordinatorReply):
            self.address = self._metadata.node_addresses.address_of(Address(outcome.host, outcome.port))
            self.node = outcome.node
        else:
            assert isinstance(outcome, ZBrokerError)
            self.fatal_error = outcome

    # The route ---

    def find(self, _now: float) -> Sequence[Address] | ZBrokerError:
        """The coordinator's node."""
        if self.fatal_error is not None:
            return self.fatal_error
        return () if self.address is None else (self.address,)

    def still_leads_to(self, address: Address) -> bool:
        """Whether the coordinator has not moved to another node."""
        return self.address in (None, address)

    def on_failure(self, address: Address, error: ZBrokerError, now: float) -> Address | None:
        """A request to `address` failed: looks the coordinator up again, unless the error names it."""
        if self.address != address or isinstance(error, StaleMemberEpoch):
            return None
        self.address = None
        name, before = error.details.get("leader"), self.node
        if isinstance(error, NotCoordinator) and isinstance(name, str) and name != before:
            self.node = name
            self.address = self._metadata.nodes.get(name)
            if self.address is not None:
                return None
        if isinstance(error, NotCoordinator | NotReady | RequestTimedOut):  # a cut-off node names itself for ever
            self._metadata.on_failure(address, error, now)
            self._metadata.refresh_urgently(now)
        self._retry_at = now + self._retries.after(error)
        return None

    def on_success(self, address: Address) -> None:
        """The coordinator has answered."""
        self._retries.reset()
        self._metadata.on_success(address)

    def no_answer(self, last: ZBrokerError | None) -> ZBrokerError:
        """Which nodes did not answer, and why."""
        return self._metadata.no_answer(last)


def check_coordinator_reply(reply: messages.Reply) -> ZBrokerError | None:
    """Why a reply does not name the coordinator; None if it does."""
    found = isinstance(reply, messages.FindCoordinatorReply) and reply.port > 0
    return None if found else NotCoordinator("no node is the coordinator yet")
