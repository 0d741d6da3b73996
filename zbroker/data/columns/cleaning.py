"""Asks a cluster which of the shared files have records that it has deleted or erased, and removes these files."""

from __future__ import annotations

from pathlib import Path

from zbroker.client.admin.operations import ask, optional_request, send_all
from zbroker.client.partition_reader import NamedPartition
from zbroker.protocol import messages
from zbroker.shared.column_files import topic_folders


async def remove_deleted(root: Path) -> messages.MetadataReply:
    """Removes files only on a definite answer, and does not wait for a partition that is down."""
    folders = topic_folders(root)
    # A node would report a user who names another user's topic.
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
