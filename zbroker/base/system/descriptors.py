"""Reads and sets the limit on a process's open files and sockets (`ulimit -n`).

Each connection takes a descriptor, and the usual limit is too low for a server with thousands of clients.
"""

from __future__ import annotations

import functools
import sys

from zbroker.base.system import MACOS

UNLIMITED = sys.maxsize

if sys.platform == "win32":  # sockets have no limit here, and files have a fixed one that is high enough

    def get_limits() -> tuple[int, int]:
        """Returns the present limit, and the highest that the system says that it allows."""
        return UNLIMITED, UNLIMITED

    def set_limit(_limit: int) -> bool:
        """Sets the limit. Returns False if the system refuses."""
        return True

else:
    import resource

    def get_limits() -> tuple[int, int]:
        """Returns the present limit, and the highest that the system says that it allows."""
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        soft, hard = (UNLIMITED if limit == resource.RLIM_INFINITY else limit for limit in limits)
        return soft, min(hard, _kernel_limit())

    @functools.cache
    def _kernel_limit() -> int:
        """Returns macOS's limit for each process. Its newer versions accept a higher one, and keep to this one."""
        if not MACOS:
            return UNLIMITED
        import ctypes

        limit = ctypes.c_int()
        size = ctypes.c_size_t(ctypes.sizeof(limit))
        sysctl = ctypes.CDLL(None).sysctlbyname
        has_failed = sysctl(b"kern.maxfilesperproc", ctypes.byref(limit), ctypes.byref(size), None, ctypes.c_size_t(0))
        return UNLIMITED if has_failed else limit.value

    def set_limit(limit: int) -> bool:
        """Sets the limit. Returns False if the system refuses."""
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
        except (ValueError, OSError):
            return False
        return True


def set_nearest_limit(wanted: int) -> int:
    """Sets the limit to `wanted`, or to the highest below it that the system takes. Returns the new limit."""
    allowed, hard = get_limits()
    refused = min(wanted, hard)
    if set_limit(refused):
        return refused
    # Older versions of macOS report no hard limit, and yet refuse more than OPEN_MAX.
    while refused - allowed > 1:
        middle = (allowed + refused) // 2
        if set_limit(middle):
            allowed = middle
        else:
            refused = middle
    return allowed


def raise_descriptor_limit(enough: int) -> int:
    """Raises the limit as far as allowed, or up to `enough` if there is no hard limit. Returns the new limit."""
    _, hard = get_limits()
    return set_nearest_limit(enough if hard == UNLIMITED else hard)
