"""Resolves the nodes' host names, so that a standby can reach the active server, and that one can recognize standbys.

The host names come from the cluster's metadata, and not from the table `_mqtt`, which others than nodes may write.
The type `Host` is no machine: it is the process or simulator that runs the server, and does the lookups.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from zbroker.gateways.mqtt.interfaces import Host
from zbroker.shared.placement.machines import LOCALHOST, plain_host


class NodeAddresses:
    """Resolves the nodes' hosts, again on request, and remembers the last result."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._hosts: Mapping[str, str] = {}
        self._addresses: dict[str, tuple[str, ...]] = {}
        self._resolving: set[str] = set()

    def update(self, hosts: Mapping[str, str]) -> None:
        """Takes the host of each node."""
        if hosts != self._hosts:
            self._hosts = hosts
            self.resolve()

    def resolve(self) -> None:
        """Looks up all hosts, unless that is under way."""
        for name in sorted(set(self._hosts.values()) - self._resolving):
            self._resolving.add(name)
            self._host.resolve(name, partial(self._on_resolved, name))

    def of(self, node: str) -> tuple[str, ...]:
        """Returns a node's addresses, as far as they are known."""
        return self._addresses.get(self._hosts.get(node, ""), ())

    def source_for(self, node: str, destination: str) -> str:
        """Returns the address from which a node should connect to another; empty if it has none that fits.

        The active server knows a standby by its node's address, and the system may prefer another address of the
        machine. On Debian, a machine's own name resolves to loopback, which reaches no other machine.
        """
        kind = _kind_of(destination)
        return next((address for address in self.of(node) if _kind_of(address) == kind), "")

    def is_node(self, address: str) -> bool:
        """Returns whether an address is that of a node's machine. Loopback is that of this node."""
        return _is_loopback(address) or any(address in self.of(node) for node in self._hosts)

    def _on_resolved(self, name: str, addresses: tuple[str, ...]) -> None:
        self._resolving.remove(name)
        if addresses:
            self._addresses[name] = addresses


def _is_loopback(address: str) -> bool:
    return plain_host(address) == LOCALHOST


def _kind_of(address: str) -> tuple[bool, bool]:
    return ":" in address, _is_loopback(address)
