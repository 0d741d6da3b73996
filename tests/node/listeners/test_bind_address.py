"""Where a node's ports are bound, and which addresses are the machine's own."""

from __future__ import annotations

import socket
from typing import Any

import pytest
from support.tools import skip_without_ipv6

from zbroker.base.units import Address
from zbroker.errors import AddressInUse
from zbroker.node.config import NodeConfig
from zbroker.node.listeners import address_check, bind_address
from zbroker.testing.nodes import free_ports

NOBODYS = "203.0.113.7"
"""An address of documentation (RFC 5737): no machine has it."""


@pytest.mark.parametrize(
    ("host", "listen", "chosen"),
    [
        ("127.0.0.1", None, "127.0.0.1"),
        ("localhost", None, "127.0.0.1"),
        ("::1", None, "::1"),
        ("node1.local", None, "::"),
        (NOBODYS, None, "::"),
        ("node1.local", "0.0.0.0", "0.0.0.0"),
        (NOBODYS, "127.0.0.1", "127.0.0.1"),
    ],
)
def test_choosing_the_bind_address(host: str, listen: str | None, chosen: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without asking for a name: none may be known when a node starts."""
    real = socket.getaddrinfo

    def numeric_only(name: Any, *rest: Any, **options: Any) -> Any:
        assert name != "node1.local"
        return real(name, *rest, **options)

    monkeypatch.setattr(socket, "getaddrinfo", numeric_only)
    assert bind_address.choose(NodeConfig("node1", Address(host, 5550), listen)) == chosen


def test_a_system_without_ipv6(monkeypatch: pytest.MonkeyPatch) -> None:
    class OnlyIPv4(socket.socket):
        def __init__(self, family: int = -1, *rest: Any, **options: Any) -> None:
            if family == socket.AF_INET6:
                raise OSError(97, "Address family not supported by protocol")
            super().__init__(family, *rest, **options)

    monkeypatch.setattr(socket, "socket", OnlyIPv4)
    assert bind_address.any_address() == "0.0.0.0"


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_all_addresses_are_of_both_families(host: str) -> None:
    if host == "::1":
        skip_without_ipv6()
    port = free_ports(1)
    with (
        bind_address.open_server_socket(bind_address.any_address(), port, 1),
        socket.create_connection((host, port), 5),
    ):
        pass


def test_an_address_that_is_not_the_machines_is_refused_with_those_that_are() -> None:
    with pytest.raises(AddressInUse) as refused:
        bind_address.open_server_socket(NOBODYS, 5550, 1)
    assert f"change `listen`, because {NOBODYS} is not an address of this machine" in str(refused.value)
    for own in bind_address.local_addresses():
        assert own in str(refused.value)
        assert bind_address.is_local(own)


@pytest.mark.parametrize(
    ("address", "listen", "hosts", "own", "says"),
    [
        ("node1.test", "::", ["::1"], ["::1"], ""),
        ("node1.test", "0.0.0.0", ["10.0.0.1", "fd00::1"], ["10.0.0.1", "fd00::1"], ""),
        ("10.0.0.1", "10.0.0.1", ["10.0.0.1"], ["10.0.0.1"], ""),
        (NOBODYS, "::", [NOBODYS], [], "not an address of this machine (10.0.0.1). That is fine if"),
        ("node1.test", "0.0.0.0", ["::1"], ["::1"], "which is ::1 here, but listens only on 0.0.0.0"),
        ("10.0.0.1", "127.0.0.1", ["10.0.0.1"], ["10.0.0.1"], "but listens only on 127.0.0.1"),
    ],
)  # fmt: skip
def test_an_address_where_others_may_not_get_through_is_doubted(
    address: str, listen: str, hosts: list[str], own: list[str], says: str
) -> None:
    node = NodeConfig("node1", Address(address, 5550))
    doubt = address_check.find_problem(node, listen, hosts, own, ["10.0.0.1"])
    assert says in doubt
    assert bool(says) == bool(doubt)


def test_an_address_that_leads_every_machine_to_itself_is_none_for_others() -> None:
    node1 = NodeConfig("node1", Address("127.0.0.1", 5550))
    node2 = NodeConfig("node2", Address("192.168.1.12", 5550))
    assert "node2, at 192.168.1.12:5550, does not find it there" in address_check.find_loopback_problem(node1, [node2])
    assert not address_check.find_loopback_problem(node2, [node1])
    assert not address_check.find_loopback_problem(node1, [NodeConfig("node2", Address("localhost", 5560))])
