"""Tells an app's own records in an output topic from those of other writers, by their producer ids.

An app may replace or withdraw its own earlier results, but never the data of others. For example, `.to_table()` may
name a topic that already has a sensor's history. The table's rows would hide all earlier records with their keys in
queries, so `check_new_table` refuses that topic.

Each task has its producer id in its commit log. Before a reset deletes that log, the id is added to the `FormerWriters`
in the app's registry topic. That record has the empty key, so no version takes it for a pipeline's entry. After a
restore from a backup, a task takes a new id, and its commit log has the earlier ids too.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Any

from zbroker.base.text import command_line
from zbroker.client.batch_records import records_of
from zbroker.client.lineage import Lineage
from zbroker.errors import Forbidden, InvalidApp, InvalidRecord
from zbroker.formats.row_versions import has_rows, has_updates, kind_in
from zbroker.protocol.batch import NO_PRODUCER, encode_batch
from zbroker.protocol.chunks import Batch
from zbroker.protocol.messages import Topic
from zbroker.protocol.restored_writers import FIRST_UNIQUE_ID, writer_of
from zbroker.streams.task.commit_log import FORMER_IDENTITY, IDENTITY, read_progress
from zbroker.streams.task.former_writers import FormerWriters, former_writers
from zbroker.streams.task.partition import RemotePartition, partitions_of
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.topology import Pipeline

WRITERS_MAX = 2000
"""How many of the latest ids are remembered."""
CHECKED_RECORDS = 1000
"""How many of a partition's last records show whose topic it is."""


async def read_writers(registry: str, logs: list[str], scheduler: Scheduler) -> list[int]:
    """Returns the producer ids that a registry remembers, and then those of some commit logs."""
    former = await former_writers(registry, scheduler)
    return list(dict.fromkeys(former.ids + await task_writers(logs, scheduler)))


async def remember_writers(
    registry: str, writers: list[int], scheduler: Scheduler, *, are_irreplaceable: bool = False
) -> None:
    """Adds producer ids to those that a registry remembers."""
    before = await former_writers(registry, scheduler)
    ids = list(dict.fromkeys(before.ids + writers))[-WRITERS_MAX:]
    irreplaceable = before.irreplaceable.union(writers if are_irreplaceable else ())
    after = FormerWriters(ids, irreplaceable.intersection(ids))
    if after == before:
        return
    records: list[Any] = [after.encode()]
    batch = encode_batch(records, base_timestamp=0, max_timestamp=0, with_crc=False)
    for partition in await partitions_of(scheduler, [registry]):
        await partition.writer().append(batch)


async def task_writers(logs: list[str], scheduler: Scheduler) -> list[int]:
    """Returns the producer ids of the tasks with some commit logs."""
    return [writer for log in await partitions_of(scheduler, logs) for writer in await _identity(log)]


async def check_new_table(pipeline: Pipeline, writers: Collection[int], scheduler: Scheduler) -> None:
    """Raises `InvalidApp` if a table's rows would replace the history that another writer has in the table's topic."""
    name = str(pipeline.output)
    # With at-least-once delivery, a last stage without state writes without a producer id.
    logs = [stage.commit_log for stage in pipeline.stages if not (stage.has_state or stage.repartitions)]
    for log in await partitions_of(scheduler, logs):
        if any(output.topic == name for output in (await read_progress(log)).outputs.values()):
            writers = {*writers, NO_PRODUCER}
    with suppress(Forbidden):  # an app needs no right to read its output
        for partition in await partitions_of(scheduler, [name]):
            if foreign := await _foreign_offsets(partition, writers, may_lack_id=bool(logs)):
                restored = restore_hint(partition.topic, partition.number, foreign[-1])
                raise InvalidApp(
                    f"nothing shows that app {pipeline.app} has written offset {foreign[-1]} of {name}/"
                    f"{partition.number}{restored}, and the rows of .to_table() would replace all earlier records "
                    "with their keys in queries and SQL tables; name a new topic, or if those records are needed "
                    f"nowhere, run `{command_line('topic delete-records', name, before='latest')}`"
                )


def restore_hint(topic: Topic, partition: int, offset: int) -> str:
    """Returns a remark for a message about a record's unknown writer, if a restore may have removed the writer's id."""
    is_restored = Lineage(topic, partition).first_written_in(offset) != topic.topic_id
    return ", which was restored from a backup" if is_restored else ""


async def _foreign_offsets(partition: RemotePartition, writers: Collection[int], *, may_lack_id: bool) -> list[int]:
    """Returns the offsets of other writers' values among a partition's last records.

    Records before a table's record do not count, since the topic was a table already then.
    """
    ends = await partition.offsets()
    end = min(ends.offset, ends.high_watermark)
    first = max(ends.log_start_offset, end - CHECKED_RECORDS)
    foreign: list[int] = []

    def take(batch: Batch) -> None:
        records = records_of(batch, partition.topic.name, partition.number, first)
        writer = writer_of(batch.header)
        is_result = may_lack_id and writer == NO_PRODUCER and (has_updates(records) or has_rows(records))
        for record in records:
            if kind_in(record.headers):
                foreign.clear()
            elif record.value is not None and writer not in writers and not is_result:
                foreign.append(record.offset)

    await partition.read(first, end, take)
    return foreign


async def _identity(log: RemotePartition) -> list[int]:
    """Returns a task's ids from before any restores, and then its present id if it has started.

    The first batch that the task writes has the id, and is never compacted away. Restored state comes before it.
    """
    ids: list[int] = []

    def take(batch: Batch) -> bool:
        if batch.header.producer_id >= 0:
            ids.append(batch.header.producer_id)
            return True
        with suppress(InvalidRecord, ValueError):  # a reset must work whatever the log contains
            ids.extend(_ids_in(batch))
        return False

    ends = await log.offsets()
    await log.read(ends.log_start_offset, ends.offset, take)
    return ids


def _ids_in(batch: Batch) -> list[int]:
    """Returns the producer ids in a restored batch of a commit log, unless another producer may have them here."""
    keys = (record.key or b"" for _, records in batch.slices(0) for record in records)
    ids = (int(key.partition(b"/")[2]) for key in keys if key.startswith((IDENTITY, FORMER_IDENTITY)))
    return [writer for writer in ids if writer >= FIRST_UNIQUE_ID]
