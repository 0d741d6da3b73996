"""Removes the cached Parquet files whose records the cluster has deleted, expired or erased.

SQL readers keep converted records in the state folder. Without cleaning, records would stay on this machine's disk
after they have left the cluster. So a reader compares the folder with the cluster when it starts, for all topics and
not only for those that it reads.

A file is removed only on a definite answer. A topic that is missing from the metadata may just be hidden from this
user, so its files go only if the user sees all topics, or the cluster lists the topic as deleted. Other clusters' files
stay, and partitions without a live leader are not asked.
"""

from __future__ import annotations

from pathlib import Path

from zbroker.client.admin.operations import ask, optional_request, send_all
from zbroker.client.partition_reader import NamedPartition
from zbroker.protocol import messages
from zbroker.shared.column_files import topic_folders


async def remove_deleted(root: Path) -> messages.MetadataReply:
    """Cleans the folder `root`, and returns the cluster's metadata. An operation for `run_operation`."""
    folders = topic_folders(root)
    # The request names no topic, because a node reports a user who asks for a topic without the right to it.
    request = messages.Metadata(topics=None if folders else [], include_internal=True, include_deleted=bool(folders))
    reply = await ask(request, messages.MetadataReply)
    sees_all = reply.is_admin or not reply.user
    topics = {topic.name: topic for topic in reply.topics}
    nodes = {node.name: node for node in reply.nodes if node.alive}
    asked = []
    for folder in folders:
        if folder.cluster_id != reply.cluster_id:
            continue
        topic = topics.get(folder.name)
        if topic is None and not (sees_all or folder.topic_id in reply.deleted_ids):
            continue
        if topic is None or topic.topic_id != folder.topic_id:
            folder.remove()
            continue
        folder.remove_unfit(compacts=topic.settings["cleanup"] != "delete")
        folder.remove_erased(topic.erasures)
        numbers = {number for number, _ in folder.partitions()}
        for one in topic.partitions:
            if one.partition in numbers and one.leader in nodes:
                message = messages.ListOffsets(topic=topic.name, topic_id=topic.topic_id, partition=one.partition)
                asked.append((folder, one.partition, optional_request(message, nodes[one.leader])))
                if (end := folder.snapshot_end()) is not None:
                    fetch = NamedPartition.of(topic, 0).probe(end)
                    asked.append((folder, 0, optional_request(fetch, nodes[one.leader])))
    if asked:
        outcomes = await send_all(request for _, _, request in asked)
        for (folder, partition, _), outcome in zip(asked, outcomes, strict=True):
            if isinstance(outcome, messages.ListOffsetsReply) and outcome.log_start_offset:
                folder.remove_before(partition, outcome.log_start_offset)
            elif isinstance(outcome, messages.FetchReply):
                folder.remove_compacted(outcome.compacted_below)
    return reply
