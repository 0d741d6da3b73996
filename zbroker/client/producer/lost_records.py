"""Words the warnings with which a producer or an outbox reports that acknowledged records are lost.

That happens if a disk is put back to an image, if a leader fails before it has replicated a record, or if a topic is
restored from an older backup. The producer no longer has these records, so it can only say so.
"""

from __future__ import annotations

from zbroker.client.lineage import Lineage
from zbroker.client.logger import log
from zbroker.protocol.messages import MetadataReply

DISK_WENT_BACK = "A disk has lost writes or was put back to an image: see `zbroker cluster status`"
LEADER_FAILED = 'Its leader has failed, which only acks="all" survives, or an image was put back'
OLDER_BACKUP = "The topic was restored from an older backup"


def describe_loss(tp: tuple[str, int], offset: int) -> str:
    """Returns the clause that a partition has lost the acknowledged record at an offset."""
    return f"{tp[0]}/{tp[1]} has lost acknowledged records, at least the one at offset {offset}"


def warn_of_loss(tp: tuple[str, int], offset: int, cause: str) -> None:
    """Warns that a partition has lost the acknowledged record at an offset."""
    log.warning("%s; they are not sent again. %s", describe_loss(tp, offset), cause)


def warn_of_repetition(tp: tuple[str, int]) -> None:
    """Warns that a partition can no longer recognise the records that were in flight when an outage began."""
    log.warning("%s/%d may get a few records twice, because their first attempt was over 7 days ago", *tp)


def warn_if_not_restored(
    metadata: MetadataReply | None, tp: tuple[str, int], offset: int, *, old_id: str, new_id: str
) -> None:
    """Warns if the topic `new_id` was restored from a backup of `old_id` that lacks an acknowledged offset."""
    for topic in metadata.topics if metadata else ():
        if topic.topic_id == new_id and Lineage(topic, tp[1]).has_lost(old_id, offset):
            warn_of_loss(tp, offset, OLDER_BACKUP)
