"""Lets a restored cluster continue in the backup folder of the cluster that it replaces (`--take-over`). Pure.

A folder belongs to one cluster, and a backup of any other cluster is refused. The new cluster may take the folder over
if it has a topic that was restored from it, unless such a restore is unfinished, or lacks an erasure that the backup
has.

The old cluster's topics then count as deleted, so that erasures in the restored topics reach their files. But `--prune`
removes deleted topics, and the folder may have the only copy of records that were not restored. So these topics are
also marked as *inherited*, which protects them from pruning. A topic loses that mark once its restored successor is
saved and was restored with all its records. It keeps the mark if it has an old copy, with records that its cluster had
lost.
"""

from __future__ import annotations

from collections.abc import Iterator

from zbroker.backup.manifest import Manifest, SavedTopic
from zbroker.client.lineage import ancestors_of, shared_ends
from zbroker.protocol.messages import MetadataReply, Topic


def _restored(manifest: Manifest, cluster: MetadataReply) -> Iterator[tuple[SavedTopic, Topic]]:
    saved = {topic.topic_id: topic for topic in manifest.topics}
    for topic in cluster.topics:
        yield from ((saved[one.topic_id], topic) for one in ancestors_of(topic) if one.topic_id in saved)


def find_obstacle(manifest: Manifest, cluster: MetadataReply) -> str:
    """Returns why a cluster cannot take over another cluster's backup, and what to do; empty if it can."""
    restored = list(_restored(manifest, cluster))
    if not restored:
        return "this cluster has no topic that was restored from it, so give another folder"
    for saved, topic in restored:
        if topic.restoring:
            return f"the restore of {topic.name} has not finished; repeat `zbroker restore` first"
        known = {erasure.id for erasure in topic.erasures}
        if not saved.deleted and any(not one.is_compaction and one.id not in known for one in saved.erasures):
            return (
                f"the other cluster has erased records of {topic.name} since the restore; delete the topic here and "
                "restore it again, or give another folder"
            )
    return ""


def take_over(manifest: Manifest, cluster: MetadataReply) -> list[str]:
    """Makes a manifest that of a cluster, and returns the names of the old cluster's topics that it lacks."""
    manifest.cluster_id, manifest.cluster_name = cluster.cluster_id, cluster.cluster_name
    present = {topic.topic_id for topic in cluster.topics}
    continued = present | {saved.topic_id for saved, _ in _restored(manifest, cluster)}
    lacking = [saved.name for saved in manifest.topics if not saved.deleted and saved.topic_id not in continued]
    for saved in manifest.topics:
        saved.deleted = saved.is_inherited = saved.topic_id not in present
    return lacking


def release_succeeded(manifest: Manifest, saved_ids: set[str]) -> None:
    """Lets pruning remove the inherited topics that were restored to their ends, once their successors are saved."""
    for successor in (topic for topic in manifest.topics if topic.topic_id in saved_ids):
        for saved in filter(None, (manifest.topic(one.topic_id) for one in successor.ancestors)):
            saved.is_inherited = saved.is_inherited and any(
                copy.earlier or shared_ends(successor.ancestors, copy.partition)[saved.topic_id] < copy.end_offset
                for copy in saved.partitions
            )
