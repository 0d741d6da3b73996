"""Carries out the requests that read a partition at its leader: fetches, lookups of offsets, and statistics.

Nothing at or above the high watermark is served, since such records may still be lost. A reader with the isolation
`committed` ends at the last stable offset, and that is what the replies to fetches and lookups call `high_watermark`.

A reader sends the leader epoch of the last record that it has read. If the log no longer has a record of that epoch
there, it has lost records that the reader has seen. The fetch is then refused with `Diverged`, so that the reader does
not silently continue in another history.

A deposed leader may not know that it is deposed. So a lookup of an offset, and the refusal of an offset that does not
exist, wait until this node's leadership is confirmed (`respond_as_leader`). An ordinary reply to a fetch does not wait,
since committed records stay valid.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from zbroker.core.broker.interfaces import Respond, Response
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.broker.partitions.watermark_history import PastWatermark
from zbroker.core.broker.quotas import FetchQuota
from zbroker.core.log.events import OffsetFound, ReadDone
from zbroker.core.log.lost_offsets import LostOffsets
from zbroker.errors import DataDamaged, Diverged, NotReady, OffsetOutOfRange, StaleEpoch, ZBrokerError
from zbroker.protocol.batch import MAX_INT64, Buffer, iter_batches, read_header
from zbroker.protocol.erasures import last_erasure_id
from zbroker.protocol.markers import is_blank
from zbroker.protocol.messages import Fetch, FetchReply, Isolation, ListOffsets, ListOffsetsReply, PartitionStats
from zbroker.protocol.unreadable import VOID

OnFound = Callable[[OffsetFound], None]

EARLIER_EPOCHS_MAX = 32
STATS_MS = 500
"""How long stats wait for the leadership to be confirmed; without that they leave the partition out."""


class PendingFetch:
    """One fetch, until it is answered: it waits for a record, for room in the client's quota, and for the log."""

    __slots__ = ("_client", "_partition", "_quota", "_request", "_respond")

    def __init__(
        self, partition: Partition, request: Fetch, *, client: bytes, quota: FetchQuota, respond: Respond
    ) -> None:
        self._partition, self._request, self._respond = partition, request, respond
        self._client, self._quota = client, quota

    def start(self, now: int) -> None:
        """Answers with what is committed from the offset on, or waits for a record.

        Raises:
            ZBrokerError: nothing is read here, or not now; another try may find it otherwise.
        """
        partition, request = self._partition, self._request
        partition.check_readable()
        partition.check_not_restoring()
        if request.erasure:
            partition.check_knows_erasure(request.erasure)
        if not self._is_position_valid():
            return
        if request.offset < _readable_end(partition, request.isolation):
            self._acquire()
        elif request.max_wait and partition.state == "open":
            uncommitted = request.isolation == "uncommitted"
            partition.fetch_purgatory.add(request.offset, now + request.max_wait, uncommitted, self._resume)
        else:
            self._reply(request.offset, request.offset, b"")

    def _resume(self, error: ZBrokerError | None) -> None:
        """Goes on with a fetch that has waited: a record has come, its time is up, or it is refused with `error`."""
        request = self._request
        if error is not None:
            self._respond(error)
        elif request.offset >= _readable_end(self._partition, request.isolation):
            self._reply(request.offset, request.offset, b"")
        else:
            try:
                if self._is_position_valid():  # the log may have moved on from under it
                    self._acquire()
            except ZBrokerError as refused:
                self._respond(refused)

    def _is_position_valid(self) -> bool:
        """Whether the log has, or will have next, the offset, and still has what the reader read before it.

        Where it has not, the fetch is refused, as only the present leader may do.
        """
        partition, offset = self._partition, self._request.offset
        try:
            _check_position(partition, offset, self._request.last_fetched_epoch)
        except StaleEpoch as error:
            partition.when_epoch_confirmed(partial(self._refuse_later_epoch, error))
            return False
        except (OffsetOutOfRange, Diverged) as error:
            log = partition.log
            may_be_lost = offset > log.end_offset or 0 <= partition.lost_from < offset
            if isinstance(error, Diverged) and log.producers.transactions and not may_be_lost:
                self._pass_blanks(max(error.details["end"], log.start_offset), error)
            elif isinstance(error, Diverged):
                partition.respond_as_leader(self._respond, partial(self._refuse_diverged, error))
            else:
                partition.refuse_as_leader(self._respond, error)
            return False
        return True

    def _refuse_later_epoch(self, stale: StaleEpoch, doubt: ZBrokerError | None) -> None:
        """Answers a reader who has seen a later leader epoch: this leader is deposed, or the cluster has gone back."""
        if doubt is not None:
            self._respond(stale)
            return
        partition = self._partition
        # The reader has none of the records that were written since this node's start.
        end = min(self._request.offset - 1, partition.watermarks.opened_end)
        end = max(end, partition.log.start_offset)
        sentence = f"{stale}: the cluster has forgotten that epoch, as after a start from old disk images"
        self._refuse_diverged(Diverged(sentence, epoch=partition.log.epoch_at(end - 1), end=end))

    def _refuse_diverged(self, error: Diverged) -> None:
        """Records that the log has lost what this reader has read, and tells the reader."""
        partition, request = self._partition, self._request
        if request.topic_id is not None:  # a reader that goes by the name may have read an earlier topic
            first = min(error.details["end"], request.offset - 1)
            lost = LostOffsets(first, request.offset, partition.cluster_clock.run_time, is_reused=True)
            partition.log.checkpointer.record_loss(lost)
        self._respond(error)

    def _pass_blanks(self, offset: int, diverged: Diverged) -> None:
        """Serves the fetch if there are only blanks from an offset up to its own, and otherwise refuses it.

        Consumers of releases without transactions commit a position behind blanks with the epoch of the last record
        before them, which may be older.
        """
        partition, request = self._partition, self._request

        def on_read(response: Response, body: Buffer | None = None) -> None:
            if not isinstance(response, FetchReply):
                self._respond(response)
            elif not all(is_blank(one) or one.base_offset >= request.offset for _, one in iter_batches(body or b"")):
                partition.respond_as_leader(self._respond, partial(self._refuse_diverged, diverged))
            elif response.next_offset <= offset:
                self._respond(NotReady(f"offset {offset} of {partition.name} cannot be read yet; try again"))
            else:
                self._pass_blanks(response.next_offset, diverged)

        try:
            if offset < request.offset:
                between = Fetch(offset=offset, max_bytes=request.max_bytes)
                fetch = PendingFetch(partition, between, client=self._client, quota=self._quota, respond=on_read)
                fetch.start(partition.now)
            else:
                request.last_fetched_epoch = -1
                self.start(partition.now)
        except ZBrokerError as error:
            self._respond(error)

    def _acquire(self) -> None:
        self._quota.acquire(self._client, self._request.max_bytes, self._read)

    def _read(self) -> None:
        """Reads the chunk, now that the client's quota has room for it."""
        partition, request = self._partition, self._request
        try:
            partition.check_readable()  # its turn may have come late
        except ZBrokerError as error:
            self._respond(error)
            self._quota.release(self._client, request.max_bytes)
            return
        batches = partition.fetch_purgatory.committed
        if _are_answer(batches, request):
            self._on_read(ReadDone(None, request.offset, read_header(batches[-1]).next_offset, b"".join(batches)))
            return
        partition.pending_reads += 1
        end = _readable_end(partition, request.isolation)
        reader = partition.log.reader
        if request.since is None and request.until is None:
            reader.read(self._on_read, request.offset, request.max_bytes, end, request.isolation, packs=request.packs)
        else:
            times = _times(request)
            reader.read_period(
                self._on_read, request.offset, request.max_bytes, end, request.isolation, times, packs=request.packs
            )

    def _on_read(self, event: ReadDone) -> None:
        partition = self._partition
        error = _unreadable_error(partition) or event.error
        if error is None:
            self._reply(event.base_offset, event.next_offset, event.chunk)
        elif isinstance(error, DataDamaged) and partition.replica.should_resign():
            self._respond(NotReady(f"{error}; a replica that has them is about to lead {partition.name}"))
        elif error.retriable:
            self._respond(error)
        else:
            partition.refuse_as_leader(self._respond, error)
        self._quota.release(self._client, self._request.max_bytes)

    def _reply(self, base: int, following: int, chunk: Buffer) -> None:
        partition = self._partition
        log = partition.log
        reply = FetchReply(
            topic_id=partition.topic_id, partition=partition.number, leader_epoch=partition.replica.epoch,
            base_offset=base, next_offset=following,
            last_fetched_epoch=log.epoch_at(following - 1) if following > log.start_offset else -1,
            high_watermark=partition.high_watermark, log_start_offset=log.start_offset,
            tombstones_removed_below=log.cleaner.state.tombstones_removed_below, removed_until=log.removed_until,
        )  # fmt: skip
        if reply.tombstones_removed_below:
            reply.removed_tombstones_end = log.cleaner.state.removed_tombstones_end
        if following > reply.high_watermark:
            # The record before may still be truncated, and a reader with its epoch would then seem to prove a loss.
            reply.last_fetched_epoch = self._request.last_fetched_epoch
        if log.producers.transactions:
            _set_stable_end(partition, reply)
        reply.compacted_below = min(log.cleaner.state.compacted_below, reply.high_watermark)
        if self._request.with_epochs:
            reply.epochs = log.epochs.of_records(log.start_offset, self._request.offset)[-EARLIER_EPOCHS_MAX:]
        self._respond(reply, chunk)


def _are_answer(batches: Sequence[Buffer], request: Fetch) -> bool:
    """Returns whether batches begin at a fetch's offset and fit its reply, so that the log need not be read."""
    if not batches or read_header(batches[0]).base_offset != request.offset:
        return False
    return sum(map(len, batches)) <= request.max_bytes


def _times(request: Fetch) -> range:
    """Returns the timestamps that a fetch asks for."""
    since = -MAX_INT64 - 1 if request.since is None else request.since
    return range(since, MAX_INT64 + 1 if request.until is None else request.until)


def _readable_end(partition: Partition, isolation: Isolation) -> int:
    is_held = isolation == "committed" and partition.log.producers.transactions
    return partition.last_stable_offset if is_held else partition.replica.high_watermark


def _set_stable_end(partition: Partition, reply: FetchReply | ListOffsetsReply) -> None:
    if (stable := partition.last_stable_offset) < reply.high_watermark:
        reply.high_watermark, reply.replicated_end = stable, reply.high_watermark


def _unreadable_error(partition: Partition) -> ZBrokerError | None:
    """Returns the error if the partition can no longer be read here, as after a change of the leader; else None."""
    try:
        partition.check_readable()
    except ZBrokerError as error:
        return error
    return None


def _check_position(partition: Partition, offset: int, epoch: int) -> None:
    """Raises an error unless a reader can go on at an offset. `epoch` is that of the last record that it has read.

    Raises:
        OffsetOutOfRange, Diverged: with a sentence that says what is there; only the present leader may say so.
        StaleEpoch, NotEnoughReplicas: another try may find it otherwise.
    """
    log, high_watermark, ours = partition.log, partition.high_watermark, partition.replica.epoch
    if epoch >= 0 and offset > log.start_offset:  # asked first, for another history has another end
        if epoch > ours:
            raise StaleEpoch(f"{partition.name} is at leader epoch {ours} here, and the reader has seen {epoch}")
        found, end = log.end_of_epoch(epoch)
        if found != epoch or offset > end:
            raise Diverged(
                f"the record before offset {offset} of {partition.name} is not of epoch {epoch} any "
                f"more: that history ends with epoch {found} at offset {min(end, offset)}",
                epoch=found, end=min(end, offset),
            )  # fmt: skip
    if log.start_offset <= offset <= log.end_offset:
        return
    if offset > log.end_offset:
        check_end_known(partition)
    if high_watermark > log.start_offset:
        there = f"holds offsets {log.start_offset} to {high_watermark - 1}"
    else:
        there = f"is empty and begins at offset {log.start_offset}"
    error = OffsetOutOfRange(
        f"{partition.name} {there}; offset {offset} is not there",
        start=log.start_offset, end=partition.last_stable_offset,
    )  # fmt: skip
    if offset < log.start_offset and log.removed_until == VOID:
        error.details["void"] = True
    raise error


# Offsets ---


def list_offsets(
    partition: Partition, request: ListOffsets, respond: Respond, *, client: bytes, quota: FetchQuota, wall: int = 0
) -> None:
    """Answers with the offset of the first record kept, of the next to be committed, or by time.

    Args:
        wall: this node's clock, ms since the epoch. Only `errs_early` needs it.
    """
    partition.check_readable()
    partition.check_not_restoring()
    check_end_known(partition)
    search = partial(_search, partition, respond, client, quota)
    if request.ago and request.at == "latest":
        if request.errs_early and not partition.watermarks.covers(partition.clock() - request.ago):
            find = partial(_find_past_end, partition, request.ago // 1000 + 1, partition.cluster_clock.run_time, wall)
            partition.respond_as_leader(respond, lambda: search(find, is_measured=True))
        else:
            _list_past_end(partition, request.ago, respond)
    elif request.at == "time":
        find = partial(_find_by_time, partition, request.timestamp, request.isolation or "committed")
        partition.respond_as_leader(respond, lambda: search(find))
    else:
        # Stream apps name no isolation. To them, a partition that ends at an open transaction would seem idle.
        earliest, isolation = request.at == "earliest", request.isolation or "uncommitted"
        partition.respond_as_leader(
            respond,
            lambda: _reply_offset(
                partition, respond, partition.log.start_offset if earliest else _readable_end(partition, isolation)
            ),
        )


def _list_past_end(partition: Partition, ago: int, respond: Respond) -> None:
    """Answers with where the partition ended some time ago, µs."""
    asked = partition.clock()
    watermarks = partition.watermarks
    is_measured = watermarks.covers(asked - ago)
    if is_measured:
        ended = watermarks.as_of(asked - ago)
    else:
        # This node was started since, and all that its log had by then counts as old: a consumer that starts before
        # the node after a power cut must not act on the last commands again.
        ended = PastWatermark(_opened_end(partition), -1)

    def reply() -> None:
        unchanged = -1 if ended.since < 0 else ended.since + partition.clock() - asked
        offset = max(ended.offset, partition.log.start_offset)
        _reply_offset(partition, respond, offset, unchanged=unchanged, is_measured=is_measured)

    partition.respond_as_leader(respond, reply)


def _opened_end(partition: Partition) -> int:
    return min(partition.watermarks.opened_end, partition.last_stable_offset)


def _find_past_end(partition: Partition, ago_ms: int, run_time: int, wall: int, on_found: OnFound) -> None:
    partition.log.reader.find_past_end(on_found, _opened_end(partition), ago=ago_ms, run_time=run_time, wall=wall)


def _find_by_time(partition: Partition, timestamp: int, isolation: Isolation, on_found: OnFound) -> None:
    partition.log.reader.find_offset_by_time(on_found, timestamp, _readable_end(partition, isolation), isolation)


def _search(
    partition: Partition,
    respond: Respond,
    client: bytes,
    quota: FetchQuota,
    find: Callable[[OnFound], None],
    *,
    is_measured: bool = False,
) -> None:
    """Answers with the offset that a search of the log finds.

    A search may decode a million records on one of the few threads that read. It takes the client's whole quota, so
    that each client has one at a time.
    """

    def on_found(event: OffsetFound) -> None:
        error = _unreadable_error(partition) or event.error
        if error is not None:
            respond(error)
        else:
            _reply_offset(partition, respond, event.offset, event.timestamp, is_measured=is_measured)
        quota.release(client, quota.per_client)

    def start() -> None:
        if (error := _unreadable_error(partition)) is not None:  # its turn may have come late
            respond(error)
            quota.release(client, quota.per_client)
            return
        partition.pending_reads += 1
        find(on_found)

    quota.acquire(client, quota.per_client, start)


def _reply_offset(
    partition: Partition,
    respond: Respond,
    offset: int,
    timestamp: int = -1,
    *,
    unchanged: int = -1,
    is_measured: bool = False,
) -> None:
    log = partition.log
    reply = ListOffsetsReply(
        topic_id=partition.topic_id, partition=partition.number, offset=offset, timestamp=timestamp,
        unchanged_for=unchanged, last_fetched_epoch=log.epoch_at(offset - 1) if offset > log.start_offset else -1,
        leader_epoch=partition.replica.epoch, high_watermark=partition.high_watermark,
        log_start_offset=log.start_offset, is_measured=is_measured, removed_until=log.removed_until,
        erasure=last_erasure_id(partition.erasures),
    )  # fmt: skip
    _set_stable_end(partition, reply)
    respond(reply)


# Figures ---


def log_stats(partition: Partition, now: int) -> PartitionStats:
    """The figures of a partition's log on this node."""
    log, meter, stable = partition.log, partition.ingest_meter, partition.last_stable_offset
    meter.update_rates(now)
    return PartitionStats(
        partition=partition.number, leader_epoch=partition.replica.epoch, log_start_offset=log.start_offset,
        high_watermark=partition.high_watermark, log_end_offset=log.end_offset,
        flushed_offset=log.flushed_offset, size=log.stored_size, segments=len(log.segments),
        unpacked_size=log.size if log.packer.saved_bytes else 0,
        records_in=meter.records, bytes_in=meter.size, records_rate=meter.records_rate,
        bytes_rate=meter.size_rate, damaged=list(log.damaged), is_emptied=log.removed_until == VOID,
        last_stable_offset=stable if stable < partition.high_watermark else -1,
    )  # fmt: skip


def partition_stats(partition: Partition, on_stats: Callable[[PartitionStats | None], None]) -> None:
    """Passes on figures of a partition's log; None if this node may not lead it any more."""

    def on_confirmed(error: ZBrokerError | None) -> None:
        if error is not None or partition.leader is None or not partition.leader.knows_end:
            on_stats(None)
            return
        on_stats(log_stats(partition, partition.now))

    partition.when_leadership_confirmed(on_confirmed, STATS_MS)


def check_end_known(partition: Partition) -> None:
    """Raises an error if this node leads, but cannot tell yet where the committed records end.

    Raises:
        NotEnoughReplicas: too few are in sync to say.
    """
    if partition.leader is not None and not partition.leader.knows_end:
        raise partition.not_enough_replicas_error()
