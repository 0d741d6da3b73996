"""Decides whether the name in an HTTP request's `Host` header means this machine.

Servers refuse other names to prevent DNS rebinding: a foreign web page can point its own name at this machine, and the
browser then lets the page read the answers. Such a request still has the page's name in `Host`.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Container

from zbroker.base.dns import is_numeric

_HOST = re.compile(r"(?:\[([^]]+)]|([^:]*))(?::[0-9]*)?", re.ASCII)


def host_name(host: str) -> str:
    """The name or address in a `Host` header, without port, brackets and a dot at the end, in lower case.

    >>> host_name("Lab1.example.org.:5554"), host_name("[::1]:5554")
    ('lab1.example.org', '::1')
    """
    parts = _HOST.fullmatch(host.strip())
    return (parts[1] or parts[2] if parts else host).lower().removesuffix(".")


def is_this_machine(name: str) -> bool:
    """Whether a `host_name` is the machine's own, or an IP address: no name server has a say in where that leads."""
    own = host_name(socket.gethostname())  # as of now: some machines get their name late
    short = own.partition(".")[0]
    return not name or is_numeric(name) or name in ("localhost", own, short, f"{short}.local")


def is_known_host(host: str, others: Container[str]) -> bool:
    """Returns whether a `Host` header names this machine, or has one of some other names."""
    name = host_name(host)
    return name in others or is_this_machine(name)
