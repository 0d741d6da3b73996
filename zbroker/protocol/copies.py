"""Decides which erasures a copy of a topic has yet to follow. Pure.

A copy is what a reader keeps equal to a topic: an SQL table, a mirror, an archive, a view, or an app's state and
results. Each reader stores the id of the last erasure that it has applied. The readers, the nodes' finding
`erasure_pending` and `zbroker topic erase` all ask these functions what is left, so they agree.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from zbroker.protocol.erasures import FOLLOWING_PREFIX, last_erasure_id, short_digest, topics_before
from zbroker.protocol.messages import Erasure, Followed, Topic

TABLE, MIRROR, ARCHIVE, VIEW, APP = "table", "mirror", "archive", "view", "app"
"""The values of `Followed.kind`."""
EXCEPT_KEYS, ALWAYS = "except_keys", "always"
"""The values of `Followed.stops`, besides the empty text."""


def concerns(kind: str, erasure: Erasure) -> bool:
    """Returns whether a kind of copy has to follow an erasure, which may also be a compaction.

    Tables, mirrors and apps are often the long-term copy. So they keep what a *purge* removes, which is an erasure of
    all records before some time. They also keep what was erased before `FOLLOW_LEVEL`, when `topic erase` still said
    that it does not reach them.
    """
    return kind in (ARCHIVE, VIEW) or (erasure.reaches_copies and not erasure.is_purge)


def pending_erasures(kind: str, erasures: Sequence[Erasure], applied_id: str) -> list[Erasure] | None:
    """Returns the erasures that a copy has yet to follow, the oldest first.

    Args:
        applied_id: the last erasure that the copy has applied; empty if it has stored none.

    Returns:
        None if the topic lacks that erasure: the metadata are old, or the topic has got the erased records back.
    """
    pending: list[Erasure] = []
    for erasure in reversed(erasures):  # so the cost does not grow with those that are applied
        if erasure.id == applied_id:
            return pending[::-1]
        if concerns(kind, erasure):
            pending.append(erasure)
    return None if applied_id else pending[::-1]


def would_stop(copy: Followed, erasure: Erasure) -> bool:
    """Returns whether an app stops for an erasure of records that it has processed."""
    if erasure.is_compaction or not concerns(copy.kind, erasure):
        return False
    return copy.stops == ALWAYS or (copy.stops == EXCEPT_KEYS and not erasure.is_whole_keys)


def erased_ends(erasure: Erasure, topic: Topic, partition: int) -> dict[str, int]:
    """Returns the offset below which an erasure reaches a partition's copied records, by the topic that first had them.

    It reaches all records of the topics before the one in which it was made, also those that a restore has lost.
    """
    ancestor_ids = [one.topic_id for one in topic.ancestors]
    if topic.restored_from and not ancestor_ids:
        ancestor_ids = [topic.restored_from]
    made_in, ends = topic.topic_id, erasure.end_offsets
    if erasure.made_in is not None:
        made_in, ends = erasure.made_in.topic_id, erasure.made_in.end_offsets
    earlier = topics_before(erasure, ancestor_ids)
    return dict.fromkeys(earlier, 2**63 - 1) | {made_in: ends[partition] if partition < len(ends) else 0}


# Views ---


def compaction_id(erasure: Erasure) -> str:
    """Returns the id with which a view's topic shows that it has followed an erasure, and all before it.

    Once its rows are right, a view has its topic compacted, so that their earlier versions leave. That request stays
    among the erasures of the view's topic, which is how a view stores what it has applied.
    """
    return FOLLOWING_PREFIX + short_digest(msgspec.json.encode(erasure.id))


def is_views_compaction(erasure: Erasure) -> bool:
    """Returns whether a view has had its topic compacted, since it has followed an erasure of an input."""
    return erasure.is_compaction and erasure.id.startswith(FOLLOWING_PREFIX)


def applied_by_view(source: Sequence[Erasure], own: Sequence[Erasure]) -> str:
    """Returns the id of an input's last erasure that a view has applied, given those of the view's topic."""
    if not (source and own) or own[-1].id == compaction_id(source[-1]):
        return last_erasure_id(source) if own else ""
    followed = {erasure.id for erasure in own}
    return next((erasure.id for erasure in reversed(source) if compaction_id(erasure) in followed), "")
