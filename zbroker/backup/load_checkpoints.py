"""Records up to which offset the saved checkpoints of loads (`produce --once`) account for the saved rows.

A load commits its rows and its checkpoint, which is in a group, in one transaction. But a backup may read the groups
before the records, and so save rows that its saved checkpoint does not *count*. Repeated after a restore, the load
would store those rows twice, so it searches the restored topic for them. `SavedPartition.counted_end` is the offset
below which all rows are counted, so that the load has to read only the rest.

If the backup ends at a *cut*, where offsets and records are from one moment (`cut`), all restored rows are counted.
Without a cut, only the rows that were committed before the groups were read are. If a run cannot tell, the earlier
`counted_end` stays true, since the saved checkpoints only get newer.
"""

from __future__ import annotations

from collections.abc import Iterable

from zbroker.backup.backup_folder import BackupFolder
from zbroker.backup.joined_copies import READ_BYTES, read_batches
from zbroker.backup.manifest import SavedPartition, SavedTopic
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.log_ends import Ends
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.admin.requests import AdminRequest, GroupCoordinator
from zbroker.client.batch_records import records_of
from zbroker.client.loads import LABEL, group_of, uncounted_offsets
from zbroker.client.records import TopicPartition
from zbroker.errors import InvalidRequest, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.batch import iter_batches
from zbroker.protocol.chunks import single_batches
from zbroker.protocol.markers import is_blank
from zbroker.shared.topics import GROUPS_TOPIC


def with_visible_loads(client: BatchClient, topics: list[SavedTopic]) -> list[SavedTopic]:
    """Returns the topics for which the user may see the groups of all loads.

    These groups' names begin alike, and a right on that beginning covers them all.
    """
    try:
        find_topic(client, GROUPS_TOPIC)  # or the questions would create it, or would all go to the audit log
    except ZBrokerError:
        return []
    groups = [group_of(topic.name, "") for topic in topics]
    replies = client.ask_all([AdminRequest(messages.FetchOffsets(group=one), GroupCoordinator(one)) for one in groups])
    return [topic for topic, reply in zip(topics, replies, strict=True) if not isinstance(reply, Exception)]


def note_counted(topics: Iterable[SavedTopic], ends: Ends | None) -> None:
    """Sets `counted_end` in the partitions of some topics.

    Args:
        ends: the partitions' ends from before the groups were read. The rows below the last stable offsets are counted.
            None means that all saved rows are, up to the first transaction that was open at the cut.
    """
    for topic in topics:
        for copy in topic.partitions:
            if ends is None:
                # A later run may include the omitted rows, and fail before it saves their checkpoints.
                copy.counted_end = copy.omitted[0][0] if copy.omitted else copy.end_offset
            elif isinstance(unstable := ends.get(TopicPartition(topic.name, copy.partition)), range):
                copy.counted_end = min(unstable.start, copy.end_offset)


def check_resumable(folder: BackupFolder, saved: SavedTopic, begun: messages.Topic) -> None:
    """Raises `InvalidRequest` if an interrupted restore must not continue, because the backup has grown since.

    The topic that was `begun` says in which offsets loads have to search for uncounted rows, and that was fixed when it
    was created. The newer backup may have uncounted rows outside them, which would be stored twice.
    """
    for copy in saved.partitions:
        known = (one.stop for one in uncounted_offsets(begun, copy.partition) if copy.counted_end in one)
        first = next(known, copy.counted_end)
        if first < copy.end_offset and _has_label_from(folder, copy, first):
            raise InvalidRequest(
                f"the backup of {saved.name} has grown since its restore began, so `produce --once` might store rows "
                "twice; delete the topic and restore it again"
            )


def _has_label_from(folder: BackupFolder, copy: SavedPartition, first: int) -> bool:
    """Returns whether a load has written a record from an offset on. The backup may lack that load's group."""
    return any(
        name == LABEL
        for piece, _ in read_batches(folder, copy, first, READ_BYTES)
        for batch in single_batches(piece, iter_batches(piece))
        if batch.header.next_offset > first and not is_blank(batch.header) and not copy.omits(batch.header.base_offset)
        for record in records_of(batch, "", copy.partition, first)
        for name, _ in record.headers
    )
