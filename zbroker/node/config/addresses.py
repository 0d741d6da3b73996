"""Checks the hosts and ports in a node's configuration, each by itself and against those of other nodes.

A node's address that nobody can connect to, such as 0.0.0.0, is thus refused when the file is read. No name is looked
up. So two different names count as two machines, unless both mean loopback.
"""

from __future__ import annotations

import ipaddress

from zbroker.base.units import Address, UnitError, parse_address, parse_host
from zbroker.node.config.yaml import YamlValue
from zbroker.shared.placement.machines import LOCALHOST, plain_host

PORTS_PER_NODE = 4
"""A node's sockets are on its base port and the three after it."""

CLIENT_PORTS = 2
"""Clients use the first two of them: for requests, and for what is pushed."""


def connectable_address(item: YamlValue, expected: str, ports: int = PORTS_PER_NODE) -> Address:
    """An address that others can connect to, with room for so many ports."""
    address = item.parsed(parse_address, expected)
    highest = 65535 - ports + 1
    if address.port > highest:
        after = "port after it belongs" if ports == 2 else "three ports after it belong"
        item.fail(f"found base port {address.port}, expected at most {highest}: the {after} to the node too")
    numeric = _numeric(address.host)
    if numeric is not None and (numeric.is_unspecified or numeric.is_multicast):
        item.fail(f"found {address.host}, expected an address that others can connect to; what to bind is 'listen'")
    if isinstance(numeric, ipaddress.IPv6Address) and numeric.is_link_local and not numeric.scope_id:
        item.fail(
            f"found {address.host}, expected an address that is the same on every machine: a link-local one "
            "leads nowhere without the name of an interface; give a host name, or another address"
        )
    return address


def client_ports_overlap(one: Address | None, other: Address | None) -> bool:
    """Whether clients would take two nodes for one."""
    if one is None or other is None:
        return False
    return plain_host(one.host) == plain_host(other.host) and abs(one.port - other.port) < CLIENT_PORTS


def http_address(text: str) -> Address:
    """Parses an address to bind. Its host must be numeric or `localhost`, so that no name server is needed."""
    host, port = parse_address(text)
    return Address("127.0.0.1" if host.lower() == "localhost" else listen_host(host), port)


def http_address_or_name(text: str) -> Address:
    """What to bind for HTTP. A host name is looked up when the port is bound."""
    address = parse_address(text)
    return http_address(text) if address.host.lower() == LOCALHOST else address


def listen_host(text: str) -> str:
    host = parse_host(text)
    if _numeric(host) is None:
        raise UnitError(f"found {text!r}, expected a numeric address, such as 0.0.0.0 or ::")
    return host


def _numeric(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None
