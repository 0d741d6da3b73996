"""Chooses the address at which this client reaches each node, and reports nodes that it cannot reach at any.

The metadata have the addresses of the cluster's configuration (`advertised`). A node in a container, behind NAT, or
with a name that only its own network resolves cannot be reached there from everywhere. The advertised address is tried
first. If the node has never answered there, the client tries, in this order:

1. any address at which the node has answered this client before, such as one of the application's `servers`;
2. the address that the nodes use among themselves, for clients in the nodes' own network;
3. those of the application's `servers` of which it is not known yet which node they are.

So a forwarded port works as it was typed, and `advertised` is only needed for nodes that are not among the `servers`.
If no address is left, all are tried again, for as long as it takes. A node that is up according to the cluster but has
never answered this client has a wrong address, or the link to it is down. Waiting may never help then, so that is an
error (`never_reached_error`). A client that has reached the node before only logs a warning, so that a mistake in the
configuration does not end clients that work. While the client reaches no node at all, no single node is blamed.

Does no I/O. Nodes that are down are not its concern.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from math import inf

import msgspec

from zbroker.base.log_limits import LogLimiter
from zbroker.base.units import Address, UnitError, parse_address
from zbroker.client.lasting_warning import REMIND_S
from zbroker.client.logger import log
from zbroker.client.network.descriptors import NO_DESCRIPTORS
from zbroker.client.network.network_client import NetworkClient
from zbroker.errors import ServersUnreachable
from zbroker.protocol import messages

FALLBACK_DELAY = 1.0
"""Seconds without an answer after which the next address of a node is tried."""
UNREACHABLE_GRACE = 3.0
"""Seconds for which a node must be unreachable, and up according to the controller, before that is an error."""
FAILURE_MEMORY = 30.0
"""Seconds without an attempt after which earlier failures no longer count: the node may have been up meanwhile."""


class _NodeAddress(msgspec.Struct):
    """The addresses of one node.

    Attributes:
        node: the node's metadata.
        override: the address in use, if it is not the advertised one.
        failed: addresses that did not answer in this round, and why.
        unreachable_since: when the first attempt failed since the node last answered; None if none has.
        failed_at: when the latest attempt failed.
        may_be_down: the latest metadata said that it is down, could not know, or came before it failed.
        reason: why the advertised address failed.
        warnings: limits the warnings about the address.
    """

    node: messages.Node
    override: Address | None = None
    failed: dict[Address, str] = {}
    unreachable_since: float | None = None
    failed_at: float = -inf
    may_be_down: bool = False
    reason: str = ""
    warnings: LogLimiter = msgspec.field(default_factory=lambda: LogLimiter(REMIND_S))


class NodeAddresses:
    """The addresses of all nodes, by their advertised address."""

    def __init__(self, network: NetworkClient, bootstrap_servers: Iterable[Address] = ()) -> None:
        self._network = network
        self._bootstrap_servers = tuple(bootstrap_servers)
        self._cluster = ""
        self._nodes: dict[Address, _NodeAddress] = {}
        self._described_at = 0.0

    def update(self, cluster: str, nodes: Iterable[messages.Node]) -> None:
        """Takes the cluster's id and its nodes from new metadata."""
        self._cluster = cluster
        before, self._nodes = self._nodes, {}
        for node in nodes:
            advertised = Address(node.host, node.port)
            entry = self._nodes[advertised] = before.get(advertised) or _NodeAddress(node)
            entry.node = node

    def on_metadata(self, controller: str | None, now: float) -> None:
        """Metadata have arrived. They only count if there is a controller, which knows the nodes that are down."""
        if controller is not None:
            self._described_at = now
        for entry in self._nodes.values():
            was_down, entry.may_be_down = entry.may_be_down, controller is None or not entry.node.alive
            if entry.unreachable_since is not None and (was_down or entry.may_be_down):
                entry.unreachable_since = now  # it may have been down so far: its grace begins when it is back

    def address_of(self, advertised: Address) -> Address:
        """The address in use for the node with this advertised address."""
        entry = self._nodes.get(advertised)
        return advertised if entry is None or entry.override is None else entry.override

    def name_of(self, advertised: Address) -> str | None:
        """The name of the node with this advertised address."""
        entry = self._nodes.get(advertised)
        return None if entry is None else entry.node.name

    def candidates(self, advertised: Address, *, include_unidentified: bool = False) -> list[Address]:
        """The addresses at which the node may answer, the best first; only one once it has answered there.

        Args:
            include_unidentified: include addresses that may belong to other nodes, for a request whose reply names the
                node.
        """
        entry, current = self._nodes.get(advertised), self.address_of(advertised)
        if entry is None or self._has_answered(current, entry.node):
            return [current]
        others = self._alternatives if include_unidentified else self._identified_alternatives
        return list(dict.fromkeys((current, *others(advertised, entry.node))))

    def on_disconnect(self, address: Address, reason: str, now: float) -> bool:
        """A connection was lost or could not be made. True if a node's address in use has changed."""
        changed = False
        for advertised, entry in self._nodes.items():
            if self.address_of(advertised) != address:
                if advertised == address and not self._has_answered(advertised, entry.node):
                    entry.reason = reason  # only now it is known why there was no answer
                    self._warn(advertised, entry, now)
                continue
            before = entry.override
            was_connected = address == advertised or address in self._network.connected
            if was_connected and self._has_answered(address, entry.node):  # it may come back
                entry.override, entry.failed, entry.unreachable_since = None, {}, None
            else:
                self._on_failed(advertised, entry, address, reason, now)
            changed = changed or entry.override != before
        return changed

    def step(self, now: float) -> tuple[bool, float | None]:
        """Tries other addresses of nodes that do not answer. Returns whether any changed, and when to call again."""
        changed, due = False, None
        for address, since in self._network.first_asked_at.items():
            if now < since + FALLBACK_DELAY:
                due = min(since + FALLBACK_DELAY, inf if due is None else due)
                continue
            entry = self._nodes.get(address)
            if entry is not None and entry.override is None:
                entry.override = next(self._alternatives(address, entry.node), None)
                changed = changed or entry.override is not None
        return changed, due

    def on_connect(self, address: Address, hello: messages.HelloReply, now: float) -> bool:
        """A node has answered, perhaps another one than expected. True if a node's address in use has changed."""
        changed = False
        was_offline = len(self._network.connected) == 1
        for advertised, entry in self._nodes.items():
            if was_offline and entry.unreachable_since is not None:
                entry.unreachable_since = now  # the client's own link may have been down so far
            if self.address_of(advertised) == address and not self._has_answered(address, entry.node):
                before = entry.override
                other = "" if hello.cluster_id == self._cluster else " of another cluster"
                self._on_failed(advertised, entry, address, f"{hello.node}{other} answers there", now)
                changed = changed or entry.override != before
        return changed

    def unreachable_error(self, address: Address | None, *, at_once: bool = False) -> ServersUnreachable | None:
        """The error if a node is up but will not answer at its address in use; None if it may.

        The metadata say for a while that a node is up which has just died. Therefore it must have been unreachable for
        some time when the latest metadata arrived.

        Args:
            at_once: do not require that, because the caller does not wait any longer.
        """
        if not self._network.connected:
            return None  # the client's own link may be down, and nobody can tell it whether the node is still up
        for advertised, entry in self._nodes.items():
            lasts = entry.unreachable_since is not None and (
                at_once or self._described_at - entry.unreachable_since >= UNREACHABLE_GRACE
            )
            if lasts and entry.node.alive and self.address_of(advertised) == address:
                is_there = address in self._network.connected or address in self._network.refusing
                if is_there and self._has_answered(address, entry.node):
                    entry.unreachable_since = None
                    continue
                return ServersUnreachable(
                    f"{entry.node.name} is up, and cannot be reached from here: "
                    f"{self._describe_failure(advertised, entry)}",
                    node=entry.node.name,
                    address=str(advertised),
                )
        return None

    def never_reached_error(self, address: Address | None) -> ServersUnreachable | None:
        """Returns `unreachable_error`, but only if the node has never answered this client at any address."""
        error = self.unreachable_error(address)
        if error is None:
            return None
        name = error.details["node"]
        return None if any(self._is_node(name, hello) for hello in self._network.hellos.values()) else error

    def _is_node(self, name: object, hello: messages.HelloReply) -> bool:
        """Whether a hello is from this node of this cluster."""
        same = not hello.cluster_id or self._cluster in ("", hello.cluster_id)
        return same and hello.node == name

    def _has_answered(self, address: Address, node: messages.Node) -> bool:
        """Whether the last hello from an address was this node's."""
        hello = self._network.hellos.get(address)
        return hello is not None and (not hello.node or self._is_node(node.name, hello))

    def _alternatives(self, advertised: Address, node: messages.Node) -> Iterator[Address]:
        """Other addresses at which a node may answer, the best first."""
        yield from self._identified_alternatives(advertised, node)
        for address in self._bootstrap_servers:
            if address not in self._nodes and address not in self._network.hellos:
                yield address

    def _identified_alternatives(self, advertised: Address, node: messages.Node) -> Iterator[Address]:
        """Yields the other addresses that are known to be this node's, the best first."""
        for address, hello in self._network.hellos.items():
            if address != advertised and self._is_node(node.name, hello):
                yield address
        if node.internal_address:
            try:
                yield parse_address(node.internal_address)
            except UnitError:
                return

    def _on_failed(self, advertised: Address, entry: _NodeAddress, address: Address, reason: str, now: float) -> None:
        entry.failed = {**entry.failed, address: reason}
        if address == advertised:
            entry.reason = reason
        if entry.unreachable_since is None or now > entry.failed_at + FAILURE_MEMORY:
            entry.unreachable_since, entry.may_be_down = now, True
        entry.failed_at = now
        others = self._alternatives(advertised, entry.node)
        entry.override = next((other for other in others if other not in entry.failed), None)
        if entry.override is None:
            entry.failed = {}
        self._warn(advertised, entry, now)

    def _warn(self, advertised: Address, entry: _NodeAddress, now: float) -> None:
        """Logs, now and then, that a node's advertised address does not work."""
        override, node = entry.override, entry.node
        if override is not None and override != advertised and str(override) != node.internal_address and node.alive:
            if self._has_answered(override, node) and entry.warnings.admits(now=now):
                what = self._describe_failure(advertised, entry, among=str(override))
                log.warning("%s is asked at %s: %s", node.name, override, what)
        elif (error := self.unreachable_error(advertised)) is not None and entry.warnings.admits(now=now):
            log.warning("%s", error)

    def _describe_failure(self, advertised: Address, entry: _NodeAddress, *, among: str = "") -> str:
        """Which address does not work, and what to do; `among`: the address at which the node does answer."""
        node, reason = entry.node, entry.reason
        if reason == NO_DESCRIPTORS:  # the address was not even tried
            return reason
        if node.internal_address:
            address = f"{advertised}, its `advertised` address in the cluster's configuration ({reason})"
            remedy = "change `advertised` to what clients can reach"
        else:
            address = f"{advertised}, its address in the cluster's configuration ({reason})"
            remedy = (
                "correct that address, or set a separate address for clients: "
                f"`{node.name}: {{address: {advertised}, advertised: HOST:PORT}}`"
            )
        failure = f"it does not answer at {address}"
        if node.internal_address and not among:
            internal = f"{node.internal_address}, by which the other nodes know it"
            failure = f"it answers neither at {address}, nor at {internal}"
        # Only an answer of another node proves an address wrong. Silence may as well be a link that is down.
        if advertised in self._network.hellos and not self._has_answered(advertised, node):
            return f"{failure}; {remedy}"
        return (
            f"{failure}; a link may be down, or a firewall in the way. Only if that address never works from here, as "
            f"behind NAT, {remedy}"
        )
