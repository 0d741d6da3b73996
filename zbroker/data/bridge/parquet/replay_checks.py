"""Finds the ways in which a replay's result differs from the archived topic. It never stops a replay.

A *replay* here sends an archive's Parquet files to a topic again. Users expect to get the old topic back. But the
target topic may replace timestamps or decode values differently, the archive may lack records of the period, and a
key's values may arrive in another order. Each of these gets a warning. `find_erased` also tells the replay which rows
to leave out, because the topic has erased them and the files still have them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.log_ends import take_ends
from zbroker.client.admin.partition_history import PartitionHistory, find_topic
from zbroker.client.lineage import Lineage
from zbroker.client.periods import Period, stamps_records
from zbroker.data.archive.erased_rows import ErasedRows
from zbroker.data.archive.files import DataFile, encoding_of
from zbroker.data.archive.folders import TopicFiles
from zbroker.data.archive.gaps import describe_gaps
from zbroker.data.archive.live_partition import LivePartition
from zbroker.errors import Forbidden, UnknownTopic, ZBrokerError
from zbroker.protocol.messages import Topic


def target_warnings(target: Topic, encodings: Collection[str]) -> Iterator[str]:
    """Yields how a topic changes replayed records. `encodings` are those of the files in which they matter."""
    if stamps_records(target):
        yield (
            f"topic {target.name} has timestamp=append, so the records get the time of their replay, and a repeated "
            "command stores them again; to keep their times, replay into a topic with timestamp=create"
        )
    for encoding in sorted(set(encodings) - {encoding_of(target)}):
        effect = "gives them no fields" if encoding == "protobuf" else "changes plain numbers"
        yield (
            f"values were archived as {encoding}, but topic {target.name} is read as {encoding_of(target)}, which "
            f"{effect}; give that topic a schema with `zbroker schema set --encoding {encoding}`"
        )


def spans_a_replacement(folder: TopicFiles, files: Sequence[DataFile]) -> bool:
    """Returns whether files come from both before and after their topic was recreated, or lost its last records."""
    runs = {(file.partition, file.generation): file for file in files}
    if len(runs) > len({file.partition for file in files}):
        return True
    footers = map(folder.footer, runs.values())
    ancestries = [set(footer.generations[-1].shared_ends) for footer in footers if footer.generations]
    return bool(ancestries) and not set.intersection(*ancestries)


def unarchived_warnings(
    client: BatchClient, name: str, folder: TopicFiles, partitions: Mapping[int, Sequence[DataFile]], period: Period
) -> Iterator[str]:
    """Yields the warnings about a period's records that the files lack, if the cluster has a topic of this name."""
    try:
        topic = find_topic(client, name)
        for (_, number), held in take_ends(client, [topic]).items():
            if isinstance(held, ZBrokerError):
                raise held
            history = PartitionHistory(client, topic, number)
            files = partitions.get(number, ())
            log = LivePartition(client, history, held, folder, files, period=period, all_versions=True)
            lost = [gap for gap in log.gaps if gap.reason in ("not_archived", "open_transaction") or not files]
            yield from describe_gaps(name, log.of_period(lost, period))
            *in_holes, in_tail = (log.has_records(offsets) for offsets, _ in log.reads)
            if any(in_holes):
                yield (
                    f"the replay leaves out earlier records of {name}/{number} that are only in the topic; "
                    f"a bridge from topic:{name} copies them"
                )
            if in_tail:
                yield (
                    f"the replay leaves out records of {name}/{number} that are not archived yet; to include them, "
                    "run the archive's bridge with --until-end, and replay into an empty topic"
                )
    except (UnknownTopic, Forbidden):
        return  # a replay needs neither the archived topic nor the right to read it
    except ZBrokerError as error:
        yield f"it is not known whether {name} has records of the period that are not archived yet: {error}"


def find_erased(
    client: BatchClient, name: str, folder: TopicFiles, partitions: Mapping[int, Sequence[DataFile]]
) -> dict[int, ErasedRows]:
    """Returns the rows that the files still have, by partition, if this cluster has the archived topic."""
    try:
        topic = find_topic(client, name)
    except (UnknownTopic, Forbidden):
        return {}
    footers = (folder.footer(files[-1]) for files in partitions.values() if topic.erasures)
    archived = {position.topic_id for footer in footers for position in footer.positions}
    if archived.isdisjoint(Lineage(topic, 0).shared_ends):  # another cluster's topic may have the same name
        return {}
    return {number: ErasedRows(folder, topic, files, None) for number, files in partitions.items()}


class MovedKeys:
    """Notices when a key's record is replayed after a newer record from another partition."""

    def __init__(self) -> None:
        self._last: dict[bytes, tuple[int, int]] = {}

    def goes_back(self, key: bytes, partition: int, timestamp: int) -> bool:
        """Notes a record, and returns whether it replaces a newer record from another partition."""
        last_partition, last_timestamp = self._last.get(key, (partition, timestamp))
        self._last[key] = (partition, timestamp)
        return partition != last_partition and timestamp < last_timestamp
