"""Uploads one topic's records from an outbox, in order and each exactly once. Does no I/O.

The upload goes in *rounds*. A round turns some waiting records into batches. It begins when the last round's batches
are all *settled*, which means stored by the cluster or set aside as refused. So a key's records stay in order even if
partitions are added. A record can be stored twice if the topic is restored from a backup while the record's batch has
no answer, which is logged.

A batch is written to the file before it is sent. Even after a crash it is thus repeated byte for byte, and the leader
recognises the duplicate. `plan` says what has to be written, `apply` is called once that is on disk, and only then does
`send` see the new batches. Each partition has one batch in flight, whose answer has this effect:

================================ ======================================================================================
answer                           effect
================================ ======================================================================================
produce reply                    stored
`producer_fenced`                stored: a later batch was sent, which happens only after this one is settled
a fault of the records           the culprits are set aside, and the partition's other records are encoded anew
any other error, or none         the batch is sent again, for as long as it takes
the topic or cluster is another  all batches are encoded anew
================================ ======================================================================================

A stored batch is deleted from the file before its partition's next batch is sent. So of a partition's batches in the
file, only the first can be in the log, and the others may be encoded anew without causing duplicates. If no batch
follows it, a stored batch is deleted with the next write, or after `DELETE_DELAY`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from math import inf

import msgspec

from zbroker.base.units import Address
from zbroker.client.lasting_warning import LastingWarning
from zbroker.client.logger import log
from zbroker.client.network.backoff import RetryBackoff, is_leadership_change
from zbroker.client.network.metadata import MetadataCache, TopicView
from zbroker.client.network.network_client import Body, InFlightRequest, NetworkClient, ReplyOrError
from zbroker.client.outbox.clock_check import ClockCheck
from zbroker.client.outbox.contents import Backlog, Batch, BatchEncoder, Change, Chunk, SavedRecord
from zbroker.client.producer.lost_records import DISK_WENT_BACK, warn_if_not_restored, warn_of_loss
from zbroker.client.producer.sender import REPLY_MARGIN
from zbroker.client.producer.stalled_partitions import WARN_AFTER
from zbroker.errors import (
    InvalidBatch,
    InvalidRecord,
    InvalidTimestamp,
    MessageTooLarge,
    NotLeader,
    NotReady,
    ProducerFenced,
    RequestTimedOut,
    ServersUnreachable,
    ZBrokerError,
)
from zbroker.protocol.messages import Produce, ProduceReply

ROUND_SECONDS = 2.0
"""How long a round should take. A batch that is cut off begins again, so it has to fit a short stay on a weak link."""
ROUND_BYTES_MIN = 16 << 10
DELETE_DELAY = 1.0
"""Seconds that a stored batch waits for a write to share. It should not stay: a copy of the file would repeat it."""
REFUSED_PAUSE = 30.0
"""Seconds between attempts after an error that only a person can mend. New metadata end the pause."""
REMIND_S = 3600.0
"""Seconds between two warnings of one trouble. For a device with an outbox, waiting is usual."""

RECORD_FAULTS = (InvalidBatch, InvalidRecord, InvalidTimestamp, MessageTooLarge)


class UploadContext(msgspec.Struct):
    """What the topics of one outbox share. `round_bytes_max` limits the size of rounds on a fast link."""

    network: NetworkClient
    metadata: MetadataCache
    encoder: BatchEncoder
    random: Callable[[], float]
    request_timeout: float
    round_bytes_max: int
    clock_check: ClockCheck


class _Partition(msgspec.Struct):
    """A partition's batches that are not settled. All other fields are about the first batch."""

    backoff: RetryBackoff
    batches: deque[Batch]
    request: InFlightRequest | None = None
    error: ZBrokerError | None = None
    retry_at: float = 0.0
    failed_version: int = -1
    """The version of the metadata with which the last attempt has failed."""
    follows_stored: bool = False
    """Whether the batch before it is still in the file."""

    @property
    def refusal(self) -> ZBrokerError | None:
        """The last error, if the records are to blame."""
        return self.error if isinstance(self.error, RECORD_FAULTS) else None


class TopicUpload:
    """One topic's part of an outbox.

    Attributes:
        end: the number that the next saved record will get.
        settled_end: all records below this number are stored or set aside.
        trouble: why the records wait, if anything is wrong.
    """

    def __init__(self, name: str, backlog: Backlog, context: UploadContext) -> None:
        self.name = name
        self.end = backlog.end
        self.settled_end: float = -inf
        self.trouble: ZBrokerError | None = None
        self._first = backlog.first
        self._context = context
        self._partitions: dict[int, _Partition] = {}
        self._stored: list[int] = []
        """The ids of the settled batches that are still in the file."""
        self._delete_at = inf
        self._round_bytes = min(ROUND_BYTES_MIN, context.round_bytes_max)
        """The size from which a round takes no more chunks."""
        self._round_sent_at = inf
        self._acknowledged: dict[int, tuple[str, int]] = {}
        """By partition, the topic id and the last offset of the newest acknowledged batch."""
        self._trouble_since = inf
        self._warning = LastingWarning(REMIND_S)
        self._enqueue(backlog.batches)

    @property
    def count(self) -> int:
        """The number of records that are not settled. Any thread may ask."""
        batches = [batch for partition in list(self._partitions.values()) for batch in list(partition.batches)]
        return self.end - self._first + sum(batch.count for batch in batches)

    @property
    def is_idle(self) -> bool:
        """Whether the file has nothing of the topic to upload or to delete."""
        return self.settled_end == self.end and not self._stored

    # The file ---

    def write_due(self) -> float:
        """Returns when `plan` has something to write even without new records."""
        view = self._view()
        if view is not None and (self._replaced(view) or (not self._partitions and self._first < self.end)):
            return -inf
        return -inf if any(partition.follows_stored for partition in self._partitions.values()) else self._delete_at

    def plan(self, fresh: list[Chunk], read_waiting: Callable[[str, int], Iterable[Chunk]]) -> Change:
        """Returns the change that saves new chunks, and does all else that is possible now.

        Args:
            read_waiting: returns a topic's first chunks, up to so many bytes.
        """
        change = self.plan_deletions()
        for chunk in fresh:
            chunk.number = change.end
            change.end += chunk.count
        view = self._view()
        if view is not None and self._partitions:
            self._plan_replacements(view, change)
        elif view is not None and self._first < self.end:
            self._plan_round(read_waiting(self.name, self._round_bytes), view, change)
        elif view is not None and fresh:  # they skip the waiting table, which halves the writes
            self._plan_round(fresh, view, change)
        change.saved = [chunk for chunk in fresh if chunk.number >= change.first]
        return change

    def plan_deletions(self) -> Change:
        """Returns the change that only removes the stored batches."""
        return Change(self.name, self._first, self.end, removed=list(self._stored))

    def _view(self) -> TopicView | None:
        """Returns the topic's metadata if batches can be encoded now."""
        view = self._context.metadata.topics.get(self.name)
        return view if view is not None and view.leaders and self._context.encoder.is_ready else None

    def _plan_round(self, chunks: Iterable[Chunk], view: TopicView, change: Change) -> None:
        records: list[SavedRecord] = []
        size = 0
        change.first = self.end  # so that no round is due again if the file has lost rows
        for chunk in chunks:
            records += chunk.records()
            change.first = chunk.number + chunk.count
            size += len(chunk.data)
            if size >= self._round_bytes:
                break
        change.damaged = change.first - self._first - len(records)
        self._context.encoder.spread(records, view, change)

    def _is_outdated(self, batch: Batch, view: TopicView) -> bool:
        return (batch.cluster_id, batch.topic_id) != (self._context.metadata.cluster_id, view.topic_id)

    def _replaced(self, view: TopicView) -> list[_Partition]:
        """Returns the partitions whose batches have to be encoded anew."""
        partitions = self._partitions.values()
        return [each for each in partitions if each.refusal or self._is_outdated(each.batches[0], view)]

    def _plan_replacements(self, view: TopicView, change: Change) -> None:
        encoder = self._context.encoder
        moved: list[SavedRecord] = []
        for partition in self._replaced(view):
            change.removed += [batch.id for batch in partition.batches]
            first, *later = partition.batches
            if partition.refusal is None or self._is_outdated(first, view):
                moved += [record for batch in partition.batches for record in batch.records()]
                continue
            encoder.add_without_culprits(first, partition.refusal, view, change)
            for batch in later:  # their epochs have to stay above those before them
                encoder.add(batch.records(), batch.partition, view, change)
        if moved:
            encoder.spread(moved, view, change)

    def apply(self, change: Change) -> None:
        """Notes that a change is on disk."""
        self._first, self.end = change.first, change.end
        self._stored.clear()
        self._delete_at = inf
        doubtful = 0
        for number, partition in list(self._partitions.items()):
            partition.follows_stored = False
            first = partition.batches[0]
            if first.id in change.removed:
                self._cancel(partition)
                del self._partitions[number]
                doubtful += first.count if first.may_be_stored and partition.refusal is None else 0
        if doubtful:
            log.warning(
                "topic %r is not the topic that %d of the outbox's records were sent to without an answer, so they are "
                "sent anew; if the topic was restored from a backup, it may then have them twice", self.name, doubtful,
            )  # fmt: skip
        self._enqueue(change.added)

    def _enqueue(self, batches: Iterable[Batch]) -> None:
        for batch in batches:
            if batch.partition not in self._partitions:
                self._partitions[batch.partition] = _Partition(RetryBackoff(self._context.random), deque())
            self._partitions[batch.partition].batches.append(batch)
        if not self._partitions:
            self.settled_end = self._first

    # The cluster ---

    def send(self, now: float) -> float:
        """Sends each partition's first batch if that is due. Returns when to call again."""
        view = self._context.metadata.topics.get(self.name)
        due = inf
        if view is not None:
            for number, partition in self._partitions.items():
                if not (partition.follows_stored or partition.refusal or self._is_outdated(partition.batches[0], view)):
                    due = min(due, self._send_first(number, partition, now))
        return min(due, self._note_trouble(now))

    def _send_first(self, number: int, partition: _Partition, now: float) -> float:
        metadata = self._context.metadata
        leader = metadata.leader(self.name, number)
        if leader is None or leader.address is None:
            partition.error = NotLeader(f"partition {number} has no leader")
            metadata.refresh_urgently(now)
            return inf
        if partition.request is not None and partition.request.address != leader.address:
            self._cancel(partition)  # the former leader may never answer
        if partition.request is not None:
            return inf
        if now < partition.retry_at and partition.failed_version == metadata.version:
            if partition.error is not None and is_leadership_change(partition.error):
                metadata.refresh_urgently(now)
            return partition.retry_at
        if self._context.network.free_slots(leader.address) > 0:
            self._request(partition, leader.address, now)
        return inf

    def _request(self, partition: _Partition, address: Address, now: float) -> None:
        batch, timeout = partition.batches[0], self._context.request_timeout
        self._round_sent_at = min(self._round_sent_at, now)
        departure = self._context.clock_check.depart(address, self.name, now)

        def answered(_request: InFlightRequest, outcome: ReplyOrError, _body: Body, at: float) -> None:
            partition.request = None
            if isinstance(outcome, ProduceReply):
                self._check_offsets(batch, outcome)
                if outcome.append_time >= 0 and not outcome.duplicate:
                    self._context.clock_check.on_node_time(departure, outcome.append_time, at)
            if isinstance(outcome, ZBrokerError) and not isinstance(outcome, ProducerFenced):
                self._on_error(partition, outcome, at)
            else:
                self._on_stored(partition, at)

        message = Produce(
            topic=self.name, topic_id=batch.topic_id, partition=batch.partition, timeout=int(timeout * 1000)
        )
        partition.request = self._context.network.send(
            address, message, answered, now=now, timeout=timeout + REPLY_MARGIN, body=batch.data
        )

    def _cancel(self, partition: _Partition) -> None:
        if partition.request is not None:
            self._context.network.cancel(partition.request)
            partition.request = None
            partition.batches[0].may_be_stored = True

    def abandon(self) -> None:
        """Gives up all records, because the file is damaged."""
        for partition in self._partitions.values():
            self._cancel(partition)
        self.settled_end = inf

    def _on_stored(self, partition: _Partition, now: float) -> None:
        batch = partition.batches.popleft()
        self._stored.append(batch.id)
        self._delete_at = min(self._delete_at, now + DELETE_DELAY)
        partition.error = None
        partition.retry_at = 0.0
        partition.backoff.reset()
        partition.follows_stored = True
        if not partition.batches:
            del self._partitions[batch.partition]
        if not self._partitions:
            self.settled_end = self._first
            self._resize_rounds(now - self._round_sent_at)
            self._round_sent_at = inf

    def _resize_rounds(self, seconds: float) -> None:
        """Fits the next round to the time that the last round has taken. The size doubles at most."""
        fitting = int(self._round_bytes * ROUND_SECONDS / max(seconds, ROUND_SECONDS / 2))
        self._round_bytes = min(max(fitting, ROUND_BYTES_MIN), self._context.round_bytes_max)

    def _on_error(self, partition: _Partition, error: ZBrokerError, now: float) -> None:
        metadata, batch = self._context.metadata, partition.batches[0]
        batch.may_be_stored |= error.outcome_unknown
        partition.error = error
        partition.retry_at = now + (partition.backoff.after(error) if error.retriable else REFUSED_PAUSE)
        partition.failed_version = metadata.version
        if isinstance(error, NotLeader):
            metadata.on_not_leader(self.name, batch.partition, error.details, now)
        if is_leadership_change(error):
            metadata.refresh_urgently(now)

    # Warnings ---

    def _check_offsets(self, batch: Batch, reply: ProduceReply) -> None:
        """Warns if an acknowledgement shows that the partition has lost the batch before it."""
        topic_id, offset = self._acknowledged.get(batch.partition, (batch.topic_id, -1))
        self._acknowledged[batch.partition] = (batch.topic_id, reply.base_offset + batch.count - 1)
        tp = (self.name, batch.partition)
        if topic_id != batch.topic_id:
            warn_if_not_restored(self._context.metadata.last_reply, tp, offset, old_id=topic_id, new_id=batch.topic_id)
        elif reply.base_offset <= offset and not reply.duplicate:  # a copy of the file repeats batches of long ago
            warn_of_loss(tp, offset, DISK_WENT_BACK)

    def _find_trouble(self) -> ZBrokerError | None:
        metadata = self._context.metadata
        if self.settled_end == self.end:
            return None
        if self.name in metadata.unknown_topics:
            return metadata.unknown_topics[self.name]
        if metadata.update_count and not self._context.encoder.is_ready:
            return NotReady("the cluster gives out no producer id; see `zbroker cluster status`")
        return next((each.error for each in self._partitions.values() if each.error and not each.refusal), None)

    def _note_trouble(self, now: float) -> float:
        """Logs why the records wait, and returns when to call again. The metadata warn if no node answers."""
        metadata = self._context.metadata
        self.trouble = self._find_trouble()
        if self.trouble is None:
            self._trouble_since = inf
            self._warning.end(f"topic {self.name!r} takes the outbox's records again", now)
            return inf
        self._trouble_since = min(self._trouble_since, now)
        is_silence = isinstance(self.trouble, ServersUnreachable | RequestTimedOut)
        if metadata.unreachable_reason or (is_silence and metadata.answered_at < self._trouble_since + WARN_AFTER):
            return inf
        warn_at = max(self._trouble_since, metadata.recovered_at) + WARN_AFTER
        if now < warn_at:
            return warn_at
        sentence = f"the records for {self.name!r} wait in the outbox: {self.trouble}"
        grace_s = metadata.usual_gap_s if is_silence or isinstance(self.trouble, NotLeader) else 0.0
        self._warning.note(sentence, now, self._trouble_since, grace_s=grace_s)
        return inf
