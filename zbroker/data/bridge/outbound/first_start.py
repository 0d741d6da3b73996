"""Decides where a bridge begins in a partition for which neither its sink nor its group has a position.

`--from` decides if it is given. Otherwise a bridge without a group begins at the end, and one with a group at the
start. There is one exception: an MQTT or ZeroMQ sink may pass on commands to a machine. If its group is new to a topic
that has records, neither sending nor skipping them is safe, so the user has to choose.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zbroker.client.admin.batch_client import BatchClient, count_records
from zbroker.client.admin.partition_history import find_topic
from zbroker.data.bridge.endpoint import BridgeError
from zbroker.data.bridge.settings import SOCKET_SINKS, BridgeSettings
from zbroker.errors import DataDamaged, UnknownGroup, UnknownTopic
from zbroker.protocol import messages

READ_BYTES = 16 << 10


def choose_start(settings: BridgeSettings, admin: BatchClient, topics: Sequence[str]) -> Any:
    """Returns the `start` of the bridge's consumer.

    Raises:
        BridgeError: the sink may be a machine, and the group is new to a topic with records. Old commands must not
            reach a machine unasked, and no record may be skipped unasked.
    """
    if settings.start is not None:
        return settings.start
    if settings.group is None:
        return "latest"
    if settings.sink.kind in ("mqtt", *SOCKET_SINKS) and (name := _find_unread(admin, settings.group, topics)):
        raise BridgeError(
            f"topic {name!r} has records, and the group {settings.group!r} has no position in it; add `--from "
            f"earliest` to send them to {settings.sink}, or `--from latest` to send only new records. In a file of "
            "bridges, write `from: earliest` or `from: latest`"
        )
    return "earliest"


def _find_unread(admin: BatchClient, group: str, topics: Sequence[str]) -> str | None:
    """Returns a topic that has records, and no offset of a group."""
    try:
        known = {one.topic_id for one in admin.committed(group) if one.offset >= 0}
    except UnknownGroup:
        known = set()
    for name in topics:
        try:
            topic = find_topic(admin, name)
            if topic.topic_id not in known and _has_records(admin, topic):
                return name
        except UnknownTopic:  # it was deleted meanwhile
            continue
        except DataDamaged:
            return name
    return None


def _has_records(admin: BatchClient, topic: messages.Topic) -> bool:
    """Returns whether a topic has records. Its offsets do not tell: an MQTT server begins with a blank batch."""
    for partition, offset in admin.offsets(topic.name, "earliest").items():
        while True:
            reply, batches = admin.read(topic, partition, offset, size=READ_BYTES)
            if count_records(batches):
                return True
            if reply.next_offset >= reply.high_watermark:
                break
            offset = reply.next_offset
    return False
