"""The subscriptions by which a `sub:` source tells a `pub:` sink which topic it records. Pure.

A subscription is all that a SUB can tell its peer, and proxies pass it on. An XPUB device sees these marks too. So they
are text, sort behind the usual prefixes, and are never cancelled.
"""

from __future__ import annotations

from collections.abc import Iterable

from zbroker.client.topic_patterns import matches

MARK = b"~zbroker-records "
FROM_ARCHIVE = "replay."
"""The topic `replay.imu` has old records of `imu`."""


def mark_of(topic: str, cluster_id: str = "") -> bytes:
    """Returns a recorder's mark. A recorder listens before it knows its cluster, and then adds a second mark."""
    return MARK + f"{topic} {cluster_id}".encode()


def is_recorder_of(source: str, cluster_id: str, marks: Iterable[bytes]) -> bool:
    """Returns whether a peer records a topic of the source, or may do so because its cluster is not known yet."""
    clusters: dict[str, set[str]] = {}
    for mark in marks:
        topic, _, cluster = mark.removeprefix(MARK).decode(errors="replace").partition(" ")
        if matches([source], topic) or matches([source], FROM_ARCHIVE + topic):
            clusters.setdefault(topic, set()).add(cluster)
    return any(cluster_id in named or named == {""} for named in clusters.values())
