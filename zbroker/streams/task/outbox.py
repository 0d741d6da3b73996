"""Delivers a task's committed outputs to their topics, each exactly once.

A task first stores its outputs in its commit log, with its state and positions (`stage`). Only when that commit is
acknowledged are they sent (`release`). A later commit deletes the delivered outputs from the log. If the worker dies in
between, the task's next owner finds the outputs there, and sends them again (`open`).

Every owner of a task sends a batch with the same producer id, epoch and sequence, so the broker drops repeats. For
example, an owner delivers a batch of 10 records with the sequence 50, and dies before its next commit. The next owner
sends it with the sequence 50 again, the partition answers that it has it, and the next batch gets 60.

One batch is in flight to each partition, in the order of the commits. `OutputProgress.sequence` is always that of the
partition's first batch that is not known to be delivered.

========================================= =====================================================================
the partition's answer                    what the outbox does
========================================= =====================================================================
appended, or a duplicate                  the batch is delivered
it expects a higher sequence              the batch is delivered: an earlier owner has got further
it expects a lower sequence               the partition has lost records: a warning, and a new epoch
it does not know the producer             the task has been silent there for a week: a new epoch
it knows a newer epoch                    the task has another owner
another refusal                           the task stops, until the cause is removed or the batch is skipped
========================================= =====================================================================

A new epoch lets the sequences begin at 0 again. It is committed before it is used, so that the next owner uses it too.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from itertools import count
from math import inf

import msgspec

from zbroker.base.text import format_count
from zbroker.client.lineage import Lineage
from zbroker.errors import (
    AppFailed,
    Forbidden,
    OutOfOrderSequence,
    ProducerFenced,
    UnknownProducer,
    ZBrokerError,
    is_schema_refusal,
)
from zbroker.protocol import messages
from zbroker.protocol.batch import Buffer, read_header
from zbroker.protocol.chunks import Batch
from zbroker.protocol.restored_writers import writer_of
from zbroker.shared.topics import DAY, is_repartition_topic
from zbroker.streams.state_store import Changes
from zbroker.streams.task.commit_log import OUTPUT, CommitLog, TaskMigrated, encode_records
from zbroker.streams.task.partition import RemotePartition, unreadable_topics
from zbroker.streams.task.progress import OutputProgress, Skip, Undelivered, failure
from zbroker.streams.task.scheduler import TOPIC_GONE, Scheduler
from zbroker.streams.topology import is_app_topic

SLOTS = 5
"""The most commits whose outputs wait for one partition. The task processes nothing while so many do."""
REMEMBERED_MS = 6 * DAY
"""The age up to which a broker surely recognises a repeated batch. It forgets a producer after seven days."""
PROBE_SEQUENCE = 1 << 62
"""No partition takes a batch with this sequence. The refusal says which sequence the partition expects."""

Outputs = dict[str, list[bytearray]]
"""Encoded batches, by the name of their partition."""


class Outbox:
    """The undelivered outputs of one task.

    Attributes:
        size: their bytes.
        needs_commit: whether a new epoch waits for a commit.
        error: why a partition cannot be written.
        unreadable: the outputs that the app may only write.
        delivered_at: when the last batch was delivered, or the outbox ceased to be empty.
    """

    def __init__(self, scheduler: Scheduler, log: CommitLog, outputs: dict[str, OutputProgress]) -> None:
        self.size = 0
        self.needs_commit = False
        self.error: AppFailed | None = None
        self.delivered_at = -inf
        self._scheduler = scheduler
        self._log = log
        self._outputs = outputs
        self._partitions: dict[str, RemotePartition] = {}
        self._batches: dict[bytes, list[Buffer]] = {}
        """Committed outputs, by their key in the commit log."""
        self._delivered_keys: list[bytes] = []
        self._committed_epochs: dict[str, int] = {}
        self.unreadable: set[str] = set()
        self._sending: set[str] = set()
        self._staged: tuple[dict[bytes, list[Buffer]], dict[str, int]] = ({}, {})

    @property
    def is_empty(self) -> bool:
        """Whether everything is delivered."""
        return not self.size

    @property
    def has_news(self) -> bool:
        """Whether outputs were delivered since the last commit."""
        return bool(self._delivered_keys)

    def has_room(self, limit: int) -> bool:
        """Whether the outputs of another commit fit."""
        return self.size <= limit and all(len(self._outputs[name].queue) < SLOTS for name in self._sending)

    # Taking over ---

    async def open(self, app: str, topics: Mapping[str, messages.Topic], skip: Skip | None) -> None:
        """Finds the outputs that earlier owners have left, and compares the sequences with those of the partitions."""
        foreign = [name for name in topics if not is_app_topic(name)]
        self.unreadable = await unreadable_topics(self._scheduler, app, foreign)
        queued = [undelivered for output in self._outputs.values() for undelivered in output.queue]
        found = await self._log.read_outputs(
            {undelivered.key for undelivered in queued},
            min((undelivered.offset for undelivered in queued), default=1 << 62),
        )
        for undelivered in queued:
            self._batches[undelivered.key] = list(found[undelivered.key][0])
            self.size += sum(map(len, self._batches[undelivered.key][undelivered.delivered :]))
        for output in self._outputs.values():
            if output.queue and output.topic in topics and output.topic not in self.unreadable:
                await self._drop_restored(output, topics[output.topic])
        self._follow_topics(topics)
        ages = {key: age for key, (_, age) in found.items()}
        await self._scheduler.gather(partial(self._open_partition, name, ages, skip) for name in self._partitions)

    async def _drop_restored(self, output: OutputProgress, topic: messages.Topic) -> None:
        """Forgets the queued batches that a restored output topic already has.

        The restored topic does not know the task's sequences, so it would not drop these batches as repeats.
        """
        shared_end = Lineage(topic, output.partition).shared_ends.get(output.topic_id, 0)
        if output.topic_id == topic.topic_id or not (topic.ancestors and 0 <= output.offset < shared_end):
            return
        own = self._log.checkpoint.producer_id, output.epoch

        def on_batch(batch: Batch) -> None:
            header = batch.header
            if (writer_of(header), header.producer_epoch) == own:
                while output.queue and output.sequence <= header.last_sequence:
                    output.sequence += self._pop(output)

        partition = RemotePartition(self._scheduler, topic, output.partition)
        with suppress(Forbidden):
            ends = await partition.offsets()
            await partition.read(max(output.offset, ends.log_start_offset), min(shared_end, ends.offset), on_batch)

    def _follow_topics(self, topics: Mapping[str, messages.Topic]) -> None:
        """Adds new partitions. The outputs for a deleted topic go to the topic that has its name now."""
        outputs = self._outputs
        stale = [
            name
            for name, written in outputs.items()
            if written.topic in topics and written.topic_id != topics[written.topic].topic_id
        ]
        replaced = [outputs.pop(name) for name in stale]
        for topic in topics.values():
            for number in range(len(topic.partitions)):
                partition = RemotePartition(self._scheduler, topic, number)
                self._partitions[partition.name] = partition
                outputs.setdefault(partition.name, OutputProgress(topic.name, topic.topic_id, number))
        for old in replaced:
            outputs[f"{old.topic}/{old.partition % len(topics[old.topic].partitions)}"].queue += old.queue

    async def _open_partition(self, name: str, ages: Mapping[bytes, int], skip: Skip | None) -> None:
        """Compares what a partition has of this task with what the commit log says, and applies a user's skip."""
        output = self._outputs[name]
        epoch, expected = await self._probe(name)
        queued = sum(
            read_header(batch).span
            for undelivered in output.queue
            for batch in self._batches[undelivered.key][undelivered.delivered :]
        )
        if (epoch, expected) > (output.epoch, output.sequence + queued):
            if skip != Skip("sequences"):
                raise failure(
                    f"{name} has results that the commit log {self._log.partition.name} does not know, so that log has "
                    "lost commits, and going on would write these results twice",
                    Skip("sequences"),
                )
            output.epoch, output.sequence = epoch + 1, 0
        elif skip == Skip("output", name, output.sequence) and output.queue and expected <= output.sequence:
            self._scheduler.host.warn(f"skipping {format_count(self._pop(output), 'result')} for {name}")
        elif output.queue and not is_repartition_topic(output.topic):  # the next stage drops repeats by itself
            if ages[output.queue[0].key] > REMEMBERED_MS:
                await self._search(name)
            elif not expected and 0 <= output.offset < (await self._ends(name)).log_start_offset:
                self._scheduler.host.warn(
                    f"{name} gets {queued} results that may be duplicates of records that have since been deleted"
                )
        if not output.queue or output.offset < 0:
            output.offset = (await self._ends(name)).offset

    async def _ends(self, name: str) -> messages.ListOffsetsReply:
        """A partition's start and end; -1 if the app may only write it."""
        if (topic := self._outputs[name].topic) not in self.unreadable:
            try:
                return await self._partitions[name].offsets()
            except Forbidden:
                self.unreadable.add(topic)
        return messages.ListOffsetsReply(offset=-1, log_start_offset=-1)

    async def _probe(self, name: str) -> tuple[int, int]:
        """The epoch and the sequence that a partition expects from this task."""
        epoch, batch = self._outputs[name].epoch, encode_records({b"": None})
        try:
            await self._partitions[name].writer(self._log.checkpoint.producer_id, epoch, PROBE_SEQUENCE).append(batch)
        except OutOfOrderSequence as error:
            return epoch, error.details["expected"]
        except ProducerFenced as error:
            return error.details["epoch"], 0
        except UnknownProducer:
            pass
        return epoch, 0

    async def _search(self, name: str) -> None:
        """Looks for old outputs in their partition, which may have forgotten that it has them."""
        output, partition = self._outputs[name], self._partitions[name]
        ends = await partition.offsets()
        offset, expected = max(output.offset, ends.log_start_offset), 0
        complete = output.offset < 0 or offset == output.offset

        def on_batch(batch: Batch) -> None:
            nonlocal expected, complete
            header = batch.header
            complete = complete and not header.is_compacted
            if (header.producer_id, header.producer_epoch) == (self._log.checkpoint.producer_id, output.epoch):
                expected, complete = header.last_sequence + 1, True

        await partition.read(offset, ends.offset, on_batch)
        while output.queue and output.sequence < expected:
            output.sequence += self._pop(output)
        # In a compacted topic a repeat changes no key's value, so what may be missing is sent again.
        while output.queue and not complete and partition.topic.settings["cleanup"] == "delete":
            self._scheduler.host.warn(
                f"{self._pop(output)} results for {name} are over six days old and count as delivered, because "
                "retention may have removed them there"
            )
        self._next_epoch(output)

    # Commits ---

    def stage(self, outputs: Outputs) -> Changes:
        """The records for a commit with these outputs. Nothing of them is sent before `release`."""
        records: Changes = dict.fromkeys(self._delivered_keys)
        self._delivered_keys, self.needs_commit = [], False
        staged: dict[bytes, list[Buffer]] = {}
        for name, batches in outputs.items():
            output = self._outputs[name]
            slots = (b"%b%b/%d/%d" % (OUTPUT, output.topic_id.encode(), output.partition, slot) for slot in count())
            key = next(key for key in slots if key not in self._batches)
            output.queue.append(Undelivered(key, self._log.checkpoint.offset))
            staged[key], records[key] = list(batches), msgspec.msgpack.encode(batches)
        self._staged = staged, {name: output.epoch for name, output in self._outputs.items()}
        return records

    def release(self) -> None:
        """Sends the staged outputs, now that they are committed."""
        staged, self._committed_epochs = self._staged
        self._staged = {}, self._committed_epochs
        if self.is_empty and staged:
            self.delivered_at = self._scheduler.host.clock()
        self._batches |= staged
        self.size += sum(len(batch) for batches in staged.values() for batch in batches)
        for name, output in self._outputs.items():
            if output.queue and name not in self._sending:
                self._sending.add(name)
                self._scheduler.spawn(self._deliver(name))

    async def send_uncommitted(self, outputs: Outputs) -> None:
        """For at-least-once: delivers outputs without a commit and without sequences."""

        async def send(name: str) -> None:
            for batch in outputs[name]:
                await self._partitions[name].writer().append(batch)

        await self._scheduler.gather(partial(send, name) for name in outputs)

    # Delivery ---

    async def _deliver(self, name: str) -> None:
        output = self._outputs[name]
        try:
            while (
                output.queue and output.queue[0].key in self._batches and output.epoch == self._committed_epochs[name]
            ):
                if await self._send_first(name):
                    output.sequence += self._pop(output)
                else:
                    self._next_epoch(output)
        except (ProducerFenced, *TOPIC_GONE) as error:
            raise TaskMigrated from error
        except ZBrokerError as error:
            sentence = f"{name} refuses committed results: {error}"
            if is_schema_refusal(error):
                sentence += "; they are from before the schema, so set it with --mode warn until they are delivered"
            self.error = failure(sentence, Skip("output", name, output.sequence))
        else:
            self._sending.remove(name)

    async def _send_first(self, name: str) -> bool:
        """Sends a partition's first batch. False: the partition cannot go on with this epoch."""
        output = self._outputs[name]
        batch = bytearray(self._batches[output.queue[0].key][output.queue[0].delivered])
        writer = self._partitions[name].writer(self._log.checkpoint.producer_id, output.epoch, output.sequence)
        try:
            output.offset = (await writer.append(batch)).base_offset + read_header(batch).span
        except UnknownProducer:
            if 0 <= (await self._ends(name)).offset < output.offset:
                self._scheduler.host.warn(f"{name} has lost results that it had acknowledged; continuing after them")
            return False
        except OutOfOrderSequence as error:
            if (lost := output.sequence - error.details["expected"]) > 0:
                self._scheduler.host.warn(
                    f"{name} has lost {format_count(lost, 'result')} that it had acknowledged; continuing after them"
                )
                return False
        return True

    def _pop(self, output: OutputProgress) -> int:
        """Forgets a partition's first batch, and returns the number of its records."""
        first = output.queue[0]
        batches = self._batches[first.key]
        batch = batches[first.delivered]
        first.delivered += 1
        if first.delivered == len(batches):
            del self._batches[first.key], output.queue[0]
            self._delivered_keys.append(first.key)
        self.size -= len(batch)
        self.delivered_at = self._scheduler.host.clock()
        return read_header(batch).span

    def _next_epoch(self, output: OutputProgress) -> None:
        output.epoch, output.sequence = output.epoch + 1, 0
        self.needs_commit = True
