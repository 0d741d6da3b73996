"""Warns of ports that the system also gives to outgoing connections, the *ephemeral* ports of RFC 6335.

Any program may happen to use such a port, so a node that is configured with one may now and then fail to start. On
Linux, the range is read from the kernel. Other systems are taken to use the RFC's range.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from pathlib import Path

LINUX = Path("/proc/sys/net/ipv4")
RANGE, RESERVED = "ip_local_port_range", "ip_local_reserved_ports"
RFC_RANGE = "49152 65535"


def warning(ports: Iterable[int], folder: Path = LINUX) -> str:
    """What speaks against ports of a node, in words for people; empty where nothing does.

    Args:
        folder: where the system says which ports it gives, and which of them it spares.
    """
    range_text, reserved_text = RFC_RANGE, ""
    other_remedy = ""
    with contextlib.suppress(OSError):
        range_text = (folder / RANGE).read_text(encoding="ascii")
        reserved_text = (folder / RESERVED).read_text(encoding="ascii")
        other_remedy = f", or reserve them with `sysctl net.ipv4.{RESERVED}`"
    first, last = map(int, range_text.split())
    reserved = _parse_ports(reserved_text)
    at_risk = sorted(port for port in ports if first <= port <= last and port not in reserved)
    if not at_risk:
        return ""
    which = f"port {at_risk[0]} is" if len(at_risk) == 1 else f"ports {_join(at_risk)} are"
    return (
        f"{which} among those that this system gives to outgoing connections ({first} to {last}): another program may "
        f"be using it when the node starts. Use ports below {first}{other_remedy}"
    )


def _parse_ports(text: str) -> set[int]:
    """The ports in a list as the system writes it.

    >>> sorted(_parse_ports("5550-5552,8080"))
    [5550, 5551, 5552, 8080]
    """
    found: set[int] = set()
    for part in filter(None, text.strip().split(",")):
        first, _, last = part.partition("-")
        found.update(range(int(first), int(last or first) + 1))
    return found


def _join(ports: list[int]) -> str:
    return f"{', '.join(map(str, ports[:-1]))} and {ports[-1]}"
