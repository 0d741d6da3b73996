"""Notes how far the saved checkpoints of `produce --once` count a backup's rows, so that a load need not read the rest.

A cut counts all rows. Without a cut, the groups are read first, and count only the rows that were committed by then.
If a run cannot tell, an earlier run's note stays true, since the saved checkpoints only get newer.
"""

from __future__ import annotations

from collections.abc import Iterable

from zbroker.backup.manifest import SavedTopic
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.log_ends import Ends
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.admin.requests import AdminRequest, GroupCoordinator
from zbroker.client.loads import group_of
from zbroker.client.records import TopicPartition
from zbroker.errors import ZBrokerError
from zbroker.protocol import messages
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
