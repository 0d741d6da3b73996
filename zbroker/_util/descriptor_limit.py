"""The limit on open files of a server that has a connection for each of its clients."""

from __future__ import annotations

import contextlib
import sys


def raise_descriptor_limit(enough: int) -> int:
    """Raises the limit as far as allowed, or to `enough` if there is no hard limit. Returns the new limit."""
    if sys.platform == "win32":
        return enough
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = enough if hard == resource.RLIM_INFINITY else hard
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        return wanted
    return soft
