"""Says which records of a restored topic are those of the topics that it was restored from, its *ancestors*. Pure.

A restore creates a topic with a new id, and keeps the records' offsets. But the backup may lack the old topic's last
records, and new records then take their offsets. So an offset that was saved for an ancestor means the same record only
below the ancestor's *shared end*. Whoever keeps offsets, such as a consumer or a bridge, checks them with this.
"""

from __future__ import annotations

from zbroker.protocol.messages import Ancestor, Topic

NO_END = 2**63 - 1


def ancestors_of(topic: Topic) -> tuple[Ancestor, ...]:
    """Returns the topics that a topic continues, the oldest first.

    A restore below feature level 6 has left only the id of the last ancestor, which then has no end offsets.
    """
    if topic.restored_from and not topic.ancestors:
        return (Ancestor(topic.restored_from),)
    return topic.ancestors


def shared_ends(ancestors: tuple[Ancestor, ...], partition: int) -> dict[str, int]:
    """Returns the offset below which a partition has each ancestor's records, by topic id and the oldest first."""
    newest_first = {}
    end = NO_END
    for ancestor in reversed(ancestors):
        if partition < len(ancestor.end_offsets):
            end = min(end, ancestor.end_offsets[partition])
        elif ancestor.end_offsets:  # the partition was added later
            end = 0
        newest_first[ancestor.topic_id] = end
    return dict(reversed(newest_first.items()))


class Lineage:
    """Which offsets of a partition came from which topic.

    >>> lineage = Lineage(Topic(name="t", topic_id="new", ancestors=(Ancestor("old", end_offsets=(5,)),)), 0)
    >>> lineage.first_written_in(4), lineage.first_written_in(5), lineage.shared_ends["old"]
    ('old', 'new', 5)

    Attributes:
        shared_ends: by the id of each ancestor, the oldest first, and of the topic itself: the offset below which the
            partition has that topic's records. `NO_END` for the topic itself, and where the end is not known.
    """

    def __init__(self, topic: Topic, partition: int) -> None:
        self._topic_id = topic.topic_id
        self.shared_ends = shared_ends(ancestors_of(topic), partition) | {topic.topic_id: NO_END}
        self._known_ends = [(topic_id, end) for topic_id, end in self.shared_ends.items() if end != NO_END]

    @property
    def is_restored(self) -> bool:
        """Whether the topic has ancestors."""
        return len(self.shared_ends) > 1

    def has_lost(self, topic_id: str, offset: int) -> bool:
        """Returns whether the topic was restored without an offset that an earlier topic of its name had."""
        return self.is_restored and offset >= self.shared_ends.get(topic_id, 0)

    def first_written_in(self, offset: int) -> str:
        """Returns the id of the topic in which a record was first written. No restore changes it."""
        for topic_id, end in self._known_ends:
            if offset < end:
                return topic_id
        return self._topic_id
