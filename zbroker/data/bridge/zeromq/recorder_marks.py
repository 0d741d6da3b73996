"""Builds and reads the subscriptions by which a `sub:` source tells a `pub:` sink what it records. Pure.

A *recorder* is a bridge that stores a publisher's messages in a topic. If that topic is replayed on the device's
address while the recorder still runs, the old messages would be stored again as new ones. So a recorder subscribes to a
*mark*, such as `~zbroker-records imu CLUSTER_ID`, and the replaying sink sends it nothing.

A subscription is all that a SUB can tell its peer, and proxies pass it on. An XPUB device sees these marks too. So they
are text, sort behind the usual prefixes, and are never cancelled.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from zbroker.client.topic_patterns import matches

MARK = b"~zbroker-records "
DEVICE_MARK = MARK + b"!device"
"""The recorder has got a message from a PUB socket, which no replay uses. This mark sorts and arrives first."""
FROM_ARCHIVE = "replay."
"""The topic `replay.imu` has old records of `imu`."""


def mark_of(topic: str, cluster_id: str = "") -> bytes:
    """Returns a recorder's mark. A recorder listens before it knows its cluster, and then adds a second mark."""
    return MARK + f"{topic} {cluster_id}".encode()


def is_recorder_of(source: str, cluster_id: str, marks: Iterable[bytes]) -> bool:
    """Returns whether a peer records a topic of the source, or may do so because its cluster is not known yet."""
    return any(
        matches([source], topic) or matches([source], FROM_ARCHIVE + topic)
        for topic, clusters in _clusters_by_topic(marks).items()
        if _may_be_here(cluster_id, clusters)
    )


def records_a_device(cluster_id: str, marks: Collection[bytes]) -> bool:
    """Returns whether a peer has stored a device's live messages in this cluster, or may have."""
    return DEVICE_MARK in marks and any(_may_be_here(cluster_id, ids) for ids in _clusters_by_topic(marks).values())


def describe_recordings(cluster_id: str, marks: Iterable[bytes]) -> dict[str, str]:
    """Returns the topics that a peer records, each with its name for a sentence."""
    return {
        topic: f"topic:{topic}" if _may_be_here(cluster_id, clusters) else f"topic:{topic} of another cluster"
        for topic, clusters in _clusters_by_topic(marks).items()
    }


def _clusters_by_topic(marks: Iterable[bytes]) -> dict[str, set[str]]:
    clusters: dict[str, set[str]] = {}
    for mark in sorted(set(marks) - {DEVICE_MARK}):
        topic, _, cluster = mark.removeprefix(MARK).decode(errors="replace").partition(" ")
        clusters.setdefault(topic, set()).add(cluster)
    return clusters


def _may_be_here(cluster_id: str, clusters: set[str]) -> bool:
    return cluster_id in clusters or clusters == {""}
