"""Keeps a second bridge on this machine from recording the same feed into the same topic.

A publisher sends each message to all subscribers. So if a user starts the same `sub:` bridge twice, both work without
an error, and every message is stored twice. The first bridge therefore holds a *claim*, a lock on this machine that is
named after the address, the subscriptions, the cluster and the topic.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Iterator

from zbroker.base.system.claims import claiming
from zbroker.data.bridge.endpoint import BridgeError
from zbroker.data.bridge.settings import BridgeSettings


@contextlib.contextmanager
def claiming_feed(settings: BridgeSettings, cluster_id: str) -> Iterator[None]:
    """Holds the claim. Raises `BridgeError` if a bridge on this machine stores the same messages in the same topic."""
    with claiming(_name_of(settings, cluster_id)) as is_free:
        if not is_free:
            raise BridgeError(
                f"another bridge on this machine records {settings.source} in {settings.sink}, so each message would "
                "be stored twice; keep that bridge, or stop it first"
            )
        yield


def _name_of(settings: BridgeSettings, cluster_id: str) -> str:
    address = settings.source.address.replace("//localhost:", "//127.0.0.1:")
    if address.startswith("ipc://"):
        address = os.path.abspath(address.removeprefix("ipc://"))
    feed = (address, sorted(settings.subscribe), cluster_id, settings.sink.address)
    return f"zbroker-recorder-{hashlib.sha256(ascii(feed).encode()).hexdigest()}"
