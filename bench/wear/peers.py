"""NATS JetStream and Redis Streams under the loads of the wear benchmark, at zbroker's durability.

Both flush as often as zbroker does, except that Redis cannot flush each minute, and leaves it to the kernel then. A
group and a queue are the same to them: a reader that acknowledges.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from bench import peers
from bench.peers.base import AdminProcess, Deployment
from bench.peers.installer import python_of
from bench.wear.loads import VALUE, Load, Send

NAMES = ("nats", "redis")
_FSYNC = {
    "nats": {None: "always", "1s": "interval", "1m": "minute"},
    "redis": {None: "always", "1s": "interval", "1m": "never"},
}
"""A peer's setting for each `Load.fsync_interval`."""


@contextlib.contextmanager
def running(name: str, folder: Path, load: Load) -> Iterator[Send]:
    """Runs a peer's server in a folder, and the load's client."""
    fsync = _FSYNC[name][load.fsync_interval]
    with (
        peers.known()[name].start(folder, Deployment(1, fsync)) as servers,
        contextlib.closing(AdminProcess(python_of(name), f"wear_{name}", servers=servers.servers)) as client,
    ):
        for topic in load.topic_names:
            servers.create(topic)
        if load.reader is not None:
            client.ask("subscribe", topic=load.topic_names[0])

        def send(topic: str) -> None:
            client.ask("send", topic=topic, value=VALUE.decode())
            if load.reader is not None:
                client.ask("read", topic=topic)

        yield send
