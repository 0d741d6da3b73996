"""Warns if an input topic was restored from a backup that lacks records which this worker has already processed.

The user should hear that acknowledged records are lost. A task's own position cannot always show it: a restore of the
whole cluster also sets the commit logs back to the backup. Only a worker that has kept running still knows how far it
had got.

So each task leaves its last processed offsets here when it closes, and the next task that opens compares them with the
topics. A restored topic has a new id, and knows up to which offset it has the records of its former ids. For example,
the worker has processed offset 900, and the restored topic has the former topic's records only below 800. That gives
one warning. Nothing here is stored.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from zbroker.client.lineage import Lineage
from zbroker.protocol import messages
from zbroker.streams.task.input import Input
from zbroker.streams.topology import is_app_topic


class ProcessedInputs:
    """The offset of the last processed record in each input partition.

    Outputs and internal topics are left out. A restore omits their newest records, but the app computes them again.
    """

    def __init__(self) -> None:
        self._offsets: dict[tuple[str, str, int], int] = {}

    def add(self, inputs: Iterable[Input]) -> None:
        """Remembers a task's last processed records. Its positions would not do, since they pass aborted records."""
        for source in inputs:
            position = source.position
            if source.last_processed >= 0 and not is_app_topic(position.topic):
                topic_id = Lineage(source.partition.topic, position.partition).first_written_in(source.last_processed)
                key = (position.topic, topic_id, position.partition)
                self._offsets[key] = max(source.last_processed, self._offsets.get(key, 0))

    def take_losses(self, topics: Mapping[str, messages.Topic]) -> list[str]:
        """Returns a warning for each partition that was restored without processed records, only once."""
        warnings = []
        for name, topic_id, partition in list(self._offsets):
            if name not in topics or topics[name].topic_id == topic_id:
                continue
            offset = self._offsets.pop((name, topic_id, partition))
            if Lineage(topics[name], partition).has_lost(topic_id, offset):
                warnings.append(
                    f"{name}/{partition} has lost acknowledged records that the app had processed, up to offset "
                    f"{offset}. The topic was restored from an older backup"
                )
        return warnings
