"""Notes how far the saved checkpoints of `produce --once` count a backup's rows, so that a load need not read the rest.

A cut counts all rows. Without a cut, the groups are read first, and count only the rows that were committed by then.
If a run cannot tell, an earlier run's note stays true, since the saved checkpoints only get newer.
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
    """Returns the topics of which the user may see all names. A right on the names' common start covers them all."""
    try:
        find_topic(client, GROUPS_TOPIC)  # or the questions would create it, or would all go to the audit log
    except ZBrokerError:
        return []
    groups = [group_of(topic.name, "") for topic in topics]
    replies = client.ask_all([AdminRequest(messages.FetchOffsets(group=one), GroupCoordinator(one)) for one in groups])
    return [topic for topic, reply in zip(topics, replies, strict=True) if not isinstance(reply, Exception)]


def note_counted(topics: Iterable[SavedTopic], ends: Ends | None) -> None:
    """Notes that the groups count the rows below the last stable offsets of `ends`, or for None the saved rows."""
    for topic in topics:
        for copy in topic.partitions:
            if ends is None:
                # A later run may include the omitted rows, and fail before it saves their checkpoints.
                copy.counted_end = copy.omitted[0][0] if copy.omitted else copy.end_offset
            elif isinstance(unstable := ends.get(TopicPartition(topic.name, copy.partition)), range):
                copy.counted_end = min(unstable.start, copy.end_offset)


def check_resumable(folder: BackupFolder, saved: SavedTopic, begun: messages.Topic) -> None:
    """Raises if a later backup has uncounted rows where the loads of a topic that was begun before it will not look."""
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
