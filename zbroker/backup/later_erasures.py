"""Finds the erasures that a cluster has made since a topic was saved, so that a restore can apply them too. Pure.

Without this, a restore from an older backup would bring erased records back. From `MANY_ERASURES_LEVEL` on, the cluster
keeps a topic's erasures even after the topic's deletion, as long as it has room for them (`DeletedTopic`). But each
restore makes a topic with a new id, so the erasures that a backup lacks may be spread over several topics:

    Monday      topic A is saved
    Tuesday     erasure 1 is made in A
    Wednesday   A is deleted, and restored as B from Monday's backup; erasure 2 is made in B
    Thursday    B is deleted, and Monday's backup is restored again: it has to get erasures 1 and 2

The erasures that count are those of the saved topic itself, and of every later topic with the same first ancestor. Such
a topic was restored either from the saved topic, or from another backup, such as that of an ancestor. The erasures of
earlier topics are not looked at: the saved topic has them already, unless its own restore has undone them on purpose
(`--undo-erasures`).

An erasure reaches only the offsets below its `ends`, and those are offsets of the topic in which it was made. When a
restored topic takes an erasure over, `Erasure.made_in` keeps that first topic's id and end offsets. `_end_in`
translates them into offsets of the saved topic.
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
"""How many different descriptions `describe_erasures` lists. The other erasures are only counted."""


def successors_of(saved: SavedTopic, cluster: MetadataReply) -> list[DeletedTopic]:
    """Returns the cluster's topics, deleted or not, whose erasures count for a saved topic. The oldest comes first.

    Among the topics with the saved topic's first ancestor, the list begins with the first one that is the saved topic
    itself or descends from it. It is empty if there is no such topic.
    """
    living = [DeletedTopic(one.name, one.topic_id, ancestors_of(one), one.erasures) for one in cluster.topics]
    related = [one for one in (*cluster.deleted_topics, *living) if _ids_of(one)[0] == _ids_of(saved)[0]]
    return list(dropwhile(lambda one: saved.topic_id not in _ids_of(one), related))


def _ids_of(topic: SavedTopic | DeletedTopic) -> list[str]:
    """Returns the ids of a topic's ancestors, the oldest first, and then its own id."""
    return [*(ancestor.topic_id for ancestor in topic.ancestors), topic.topic_id]


def later_erasures(saved: SavedTopic, successors: Sequence[DeletedTopic], *, is_same_cluster: bool) -> list[Erasure]:
    """Returns the erasures that a saved topic lacks, the oldest first, with their ends as offsets of that topic.

    Args:
        successors: the result of `successors_of`.
        is_same_cluster: whether they are in the cluster that was backed up.
    """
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
            # The topic in which it was made will be no ancestor of the restored topic, and an archive or a mirror may
            # never have seen that topic. `came_after` tells them that all records of the saved topic are older.
            if is_same_cluster and carried.made_in.topic_id not in _ids_of(saved):
                carried = replace(carried, made_in=replace(carried.made_in, came_after=saved.topic_id))
            ends = (_end_in(saved, number, carried, topic, is_same_cluster) for number in range(len(saved.partitions)))
            found.append(replace(carried, ends=tuple((end, MAX_INT64) for end in ends)))
    return found


def _end_in(saved: SavedTopic, number: int, erasure: Erasure, holder: DeletedTopic, is_same_cluster: bool) -> int:
    """Returns the offset below which an erasure from another topic reaches the saved partition `number`.

    Args:
        holder: the cluster's topic among whose erasures it was found. It may have been made in an earlier topic.
    """
    made_in = erasure.made_in
    assert made_in is not None
    end = made_in.end_offsets[number] if number < len(made_in.end_offsets) else 0
    if made_in.topic_id in _ids_of(saved):  # made in the saved topic or an ancestor: only shared offsets count
        return min(end, shared_ends(saved.ancestors, number).get(made_in.topic_id, end))
    if is_same_cluster:  # the saved topic had its last record before the other topic was made
        return MAX_INT64
    # The saved topic may have gone on in its own cluster, so only the offsets that `holder` shares with it count.
    return min(end, shared_ends(holder.ancestors, number).get(saved.topic_id, 0))


def for_ancestor(ancestor: SavedTopic, topic: SavedTopic, erasures: Iterable[Erasure]) -> list[Erasure]:
    """Returns those of a restored topic's erasures that the saved files of its deleted ancestor have to follow too.

    A backup may still have the ancestor's files, with the same records as the restored topic. The ancestor got its last
    record before any later topic was made, so an erasure that was made in a later topic reaches all its offsets. An
    erasure that was made in the ancestor itself keeps its original ends. Erasures that `ancestor.erasures` lists
    already are left out.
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
