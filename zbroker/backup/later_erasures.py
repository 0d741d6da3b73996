"""Decides which erasures a cluster has made in a saved topic since its backup, and describes them. Pure.

They are those of the topic itself, and of the topics that restores have made from it or beside it since. Those of
earlier topics never count: the saved topic has them, unless its own restore has undone them on purpose.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import dropwhile

from msgspec.structs import replace

from zbroker.backup.manifest import SavedTopic
from zbroker.base.iso_time import format_timestamp
from zbroker.base.text import format_count
from zbroker.client.lineage import ancestors_of, shared_ends
from zbroker.protocol.batch import MAX_INT64
from zbroker.protocol.erasures import carried_over, topics_before
from zbroker.protocol.messages import DeletedTopic, Erasure, MetadataReply

KINDS_LISTED = 20


def successors_of(saved: SavedTopic, cluster: MetadataReply) -> list[DeletedTopic]:
    """Returns what the cluster has of a saved topic, and of the later topics with the same origin, in their order."""
    living = [DeletedTopic(one.name, one.topic_id, ancestors_of(one), one.erasures) for one in cluster.topics]
    related = [one for one in (*cluster.deleted_topics, *living) if _ids_of(one)[0] == _ids_of(saved)[0]]
    return list(dropwhile(lambda one: saved.topic_id not in _ids_of(one), related))


def _ids_of(topic: SavedTopic | DeletedTopic) -> list[str]:
    return [*(ancestor.topic_id for ancestor in topic.ancestors), topic.topic_id]


def later_erasures(saved: SavedTopic, successors: Sequence[DeletedTopic], *, is_same_cluster: bool) -> list[Erasure]:
    """Returns the erasures that a saved topic lacks, in their order. Their ends count the saved topic's offsets."""
    known = {erasure.id for erasure in saved.erasures}
    found = []
    for topic in successors:
        for erasure in topic.erasures or ():
            if erasure.id in known:
                continue
            known.add(erasure.id)
            if topic.topic_id == saved.topic_id and erasure.made_in is None:
                found.append(erasure)
                continue
            carried = carried_over(erasure, topic.topic_id)
            assert carried.made_in is not None
            if is_same_cluster and carried.made_in.topic_id not in _ids_of(saved):  # copies may never have seen it
                carried = replace(carried, made_in=replace(carried.made_in, came_after=saved.topic_id))
            ends = (_end_in(saved, number, carried, topic, is_same_cluster) for number in range(len(saved.partitions)))
            found.append(replace(carried, ends=tuple((end, MAX_INT64) for end in ends)))
    return found


def _end_in(saved: SavedTopic, number: int, erasure: Erasure, holder: DeletedTopic, is_same_cluster: bool) -> int:
    """Returns the offset below which an erasure from another topic reaches a saved partition."""
    made_in = erasure.made_in
    assert made_in is not None
    end = made_in.end_offsets[number] if number < len(made_in.end_offsets) else 0
    if made_in.topic_id in _ids_of(saved):
        return min(end, shared_ends(saved.ancestors, number).get(made_in.topic_id, end))
    if is_same_cluster:  # the saved topic had its last record before the other topic was made
        return MAX_INT64
    # The saved topic may have gone on in its own cluster.
    return min(end, shared_ends(holder.ancestors, number).get(saved.topic_id, 0))


def for_ancestor(ancestor: SavedTopic, topic: SavedTopic, erasures: Iterable[Erasure]) -> list[Erasure]:
    """Returns a restored topic's erasures as they reach a deleted topic that it continues, apart from that topic's own.

    That topic had its last record before any later topic was made, so a later topic's erasure reaches all its offsets.
    """
    known = {erasure.id for erasure in ancestor.erasures}
    ancestor_ids = _ids_of(topic)[:-1]
    found = []
    for erasure in erasures:
        made_in = carried_over(erasure, topic.topic_id).made_in
        assert made_in is not None
        is_later = ancestor.topic_id in topics_before(erasure, ancestor_ids)
        if erasure.id not in known and (is_later or made_in.topic_id == ancestor.topic_id):
            ends = (MAX_INT64,) * len(ancestor.partitions) if is_later else made_in.end_offsets
            found.append(replace(erasure, ends=tuple((end, MAX_INT64) for end in ends)))
    return found


def describe_erasures(erasures: Sequence[Erasure]) -> str:
    """Returns what erasures select. Those that differ only in their keys are counted together."""
    kinds = Counter(_describe(erasure) for erasure in erasures)
    listed = [kind if count == 1 else f"{kind} ({count:,} times)" for kind, count in kinds.items()]
    others = sum(list(kinds.values())[KINDS_LISTED:])
    return "; ".join(listed[:KINDS_LISTED] + [f"and {others:,} more"] * bool(others))


def _describe(erasure: Erasure) -> str:
    words = [format_count(len(erasure.keys), "key") if erasure.keys else "all keys"]
    words += [] if erasure.since is None else [f"from {format_timestamp(erasure.since)}"]
    words += [] if erasure.until is None else [f"until {format_timestamp(erasure.until)}"]
    words += ["with --once, whose load has to be repeated"] if erasure.once else []
    return " ".join(words)
