"""Keeps a command that was given twice from recording a feed twice.

The claim is the name of an abstract socket, which only Linux has. All users of a machine share these names, and a name
is free again as soon as its process has ended.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import socket
import sys
from collections.abc import Iterator

from zbroker.bridge.endpoint import BridgeError
from zbroker.bridge.settings import BridgeSettings


@contextlib.contextmanager
def claiming_feed(settings: BridgeSettings, cluster_id: str) -> Iterator[None]:
    """Holds the claim. Raises `BridgeError` if a bridge on this machine stores the same messages in the same topic."""
    with contextlib.ExitStack() as stack:
        if sys.platform == "linux":
            try:
                stack.enter_context(socket.socket(socket.AF_UNIX)).bind(_name_of(settings, cluster_id))
            except OSError as error:
                if error.errno == errno.EADDRINUSE:  # after any other error, recording matters more than the claim
                    raise BridgeError(
                        f"another bridge on this machine records {settings.source} in {settings.sink}, so each message "
                        "would be stored twice; keep that bridge, or stop it first"
                    ) from None
        yield


def _name_of(settings: BridgeSettings, cluster_id: str) -> str:
    address = settings.source.address.replace("//localhost:", "//127.0.0.1:")
    if address.startswith("ipc://"):
        address = os.path.abspath(address.removeprefix("ipc://"))
    feed = (address, sorted(settings.subscribe), cluster_id, settings.sink.address)
    return f"\0zbroker-recorder-{hashlib.sha256(ascii(feed).encode()).hexdigest()}"
