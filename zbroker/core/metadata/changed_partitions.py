"""Notes which partitions have changed in the metadata since a reader last looked.

A cluster may have thousands of partitions, but usually one of them changes at a time. With these marks the reader looks
only at that one.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping


class ChangedPartitions(dict[str, set[int] | None]):
    """The changed partitions of each topic id; None if the whole topic changed."""

    def add(self, topic_id: str, partition: int | None = None) -> None:
        """Notes a change of one partition, or of the whole topic if `partition` is None."""
        if partition is None:
            self[topic_id] = None
        elif topic_id not in self:
            self[topic_id] = {partition}
        else:
            known = self[topic_id]
            if known is not None:
                known.add(partition)

    def add_topics(self, topic_ids: Iterable[str]) -> None:
        """Notes that whole topics changed."""
        self.update(dict.fromkeys(topic_ids))

    def merge(self, others: Mapping[str, set[int] | None]) -> None:
        """Adds the changes of another object."""
        for topic_id, partitions in others.items():
            if partitions is None:
                self[topic_id] = None
            else:
                for partition in partitions:
                    self.add(topic_id, partition)
