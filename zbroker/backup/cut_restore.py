"""Leaves the transactions that were open during a backup out of a restore, and words the notes about that. Pure.

In a cluster with transactions, a backup tries to end the partitions at a *cut*, a moment when no transaction was being
committed (`cut`). A transaction that was open then may have only some of its records in the files, and
`SavedPartition.omitted` lists their offsets. A restore sends blanks in their place, as if the transaction had been
aborted. If the chosen topics were not saved at the same cut, a transaction may still be restored in part, and a note
says so.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator

from zbroker.backup.app_logs import app_of
from zbroker.backup.manifest import OUTSIDE_CUT, SavedPartition, SavedTopic
from zbroker.base.text import format_count, join_names
from zbroker.protocol.batch import iter_batches
from zbroker.protocol.markers import blank
from zbroker.shared.mqtt.routes import STATE_TOPIC


def takes_part_in_cuts(topic: str) -> bool:
    """Returns False for the state of apps and of the MQTT server, which has to be older than the saved records."""
    return not app_of(topic) and topic != STATE_TOPIC


def abort_open(copy: SavedPartition, pieces: Iterable[tuple[memoryview, int]]) -> Iterator[tuple[memoryview, int]]:
    """Yields a partition's pieces with a blank for each omitted batch, as readers get them after an abort."""
    for piece, following in pieces:
        if not copy.omitted or following <= copy.omitted[0][0]:
            yield piece, following
            continue
        batches = (
            blank(header) if copy.omits(header.base_offset) else piece[at : at + header.size]
            for at, header in iter_batches(piece)
        )
        yield memoryview(b"".join(batches)), following


def note_cuts(topics: list[SavedTopic]) -> Iterator[str]:
    """Yields the notes about omitted transactions, and about topics that were not saved at the same cut."""
    names: dict[int, list[str]] = defaultdict(list)
    for topic in topics:
        if count := sum(end - first for copy in topic.partitions for first, end in copy.copies[-1].omitted):
            records = format_count(count, "record")
            yield f"topic {topic.name} is restored without {records} of transactions that were open during the backup"
        if takes_part_in_cuts(topic.name):
            cuts = {copy.cut for copy in topic.partitions}
            names[cuts.pop() if len(cuts) == 1 else OUTSIDE_CUT].append(topic.name)
    if outside := names.pop(OUTSIDE_CUT, None):
        yield f"the backup has no cut of {join_names(outside)}, so a transaction there may be restored in part"
    if len(names) > 1:
        listed = "; then ".join(join_names(names[cut]) for cut in sorted(names))
        yield f"different runs of the backup have saved {listed}. A transaction across them may be restored in part"
