"""Carries out the requests that change a partition's records at its leader: produce, restore from a backup, and delete.

`produce` refuses a batch if there is no room for it, if too few replicas are in sync for its `acks`, or if it is
invalid or out of sequence. Otherwise it adds the batch to an `Intake`, which appends all batches of one turn together.
A producer repeats a batch whose answer was lost. If the log has that batch already, the producer gets its original
offsets, even if the topic's `max_batch`, its need for keys or its share of the disk would refuse the batch by now.

Each function answers now or later, or raises the error to answer with. One that returns a `Job` is an iterator, which
works in small steps and yields the cost of each, so that a large request does not hold up the node.
"""

from __future__ import annotations

from functools import partial

from zbroker.core.broker.backlog import BATCH_US, BYTES_A_US, ITEM_US, Job
from zbroker.core.broker.interfaces import RequestContext, Respond
from zbroker.core.broker.partitions.intake import Intake
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.broker.requests.fetch_handler import check_end_known
from zbroker.core.broker.requests.restored_batches import restamp, saved_batches
from zbroker.core.log.events import LogStartMoved
from zbroker.core.log.os_errors import full_error
from zbroker.core.replication.leader import Leader
from zbroker.errors import (
    InvalidRecord,
    InvalidRequest,
    InvalidTransactionState,
    MessageTooLarge,
    NotReady,
    OffsetOutOfRange,
    OutOfOrderSequence,
    Overloaded,
    UnknownProducer,
    ZBrokerError,
)
from zbroker.protocol.batch import (
    HEADER_SIZE,
    BatchHeader,
    check_batch,
    payload_intact,
    read_header,
    stamped,
    validate_batch,
)
from zbroker.protocol.compacted_batch import CHUNK_RECORDS, iter_key_checks, require_keys
from zbroker.protocol.frames import Frame
from zbroker.protocol.messages import Acks, DeleteRecords, DeleteRecordsReply, ProduceReply, RestoreRecordsReply
from zbroker.protocol.packs import may_pack
from zbroker.protocol.timestamps import check_timestamp_max
from zbroker.protocol.unreadable import VOID

EPOCHS_IN_ERROR = 16
"""How many leader epochs a refused producer gets, with their first offsets. They show whether its records were lost."""


def produce(
    intake: Intake,
    batch: Frame,
    acks: Acks,
    deadline: int,
    to: RequestContext,
    has_keys: bool = False,
    max_length: int = 0,
    any_sequence: bool = False,
) -> int:
    """Checks one batch, and adds it to an intake; answers when it is as safe as asked, and never for `acks` none.

    Args:
        deadline: ms, monotonic, by which it is answered in any case.
        has_keys: `check_keys` has passed the batch.
        max_length: most bytes of the batch; 0: the topic's `max_batch`.
        any_sequence: as in `Produce`.

    Returns:
        How many records were added: none for a duplicate, or for a batch that is out of sequence.
    """
    partition = intake.partition
    settings = partition.settings
    check_room(partition, len(batch))
    if partition.disk_share.baselines is not None and partition.disk_share.refuses(partition.topic):
        intake.append()
        if not is_in_log(partition, batch):  # the repetition of a stored batch needs no room, and must not fail
            raise partition.refuse_for_share()
    # Uncommitted batches stay in memory. A flood that has filled its followers' disks must not fill that too.
    if len(intake.leader.isr) < settings.min_insync and (acks == "all" or partition.full_followers):
        raise partition.not_enough_replicas_error()
    # Stamped before the checks, so that the header is read only once.
    own, header = stamped(
        batch, intake.next_offset, intake.append_time, intake.run_time, intake.epoch, intake.attributes
    )
    try:
        check_batch(own, header, max_length or settings.max_batch)
        if intake.needs_keys and not has_keys:
            require_keys(own, header)
    except (MessageTooLarge, InvalidRecord):
        # The topic's settings may have changed before the producer repeated a batch, and a producer that is refused
        # sends its records again.
        if not is_in_log(partition, batch):
            raise
    check_timestamp_max(header.max_timestamp)
    if header.producer_id < 0 or _is_next_in_sequence(intake, header, acks, deadline, to, any_sequence):
        intake.add(own, header, acks, deadline, to)
        return header.span
    return 0


def _is_next_in_sequence(
    intake: Intake, header: BatchHeader, acks: Acks, deadline: int, to: RequestContext, any_sequence: bool
) -> bool:
    """Returns whether to append an idempotent batch. A duplicate or a batch out of sequence is answered from here."""
    if acks != "all":
        raise InvalidRequest(f"an idempotent batch (producer_id {header.producer_id}) needs acks all, not {acks}")
    partition = intake.partition
    if header.producer_id in intake.producers:
        intake.append()  # only the log tells duplicates and gaps
    try:
        duplicate = partition.log.producers.check(header, any_sequence)
        if duplicate is None and partition.log.producers.transactions and not header.is_transactional:
            _check_not_open(partition, header.producer_id)
    except ZBrokerError as error:
        if isinstance(error, OutOfOrderSequence | UnknownProducer):
            error.details.update(epochs=partition.log.epochs.entries[-EPOCHS_IN_ERROR:])
        # To a producer it means that an earlier batch is not there, and it may send that once more.
        partition.refuse_as_leader(partial(intake.request_channel.reply, to), error)
        return False
    if duplicate is None:
        return True
    reply = ProduceReply(
        partition=partition.number,
        base_offset=duplicate.base_offset,
        append_time=duplicate.append_time,
        leader_epoch=duplicate.leader_epoch,
        duplicate=True,
        log_start_offset=partition.log.start_offset,
    )
    respond = partial(intake.request_channel.reply, to)
    partition.produce_purgatory.add(respond, reply, duplicate.base_offset + header.span, deadline)
    partition.acknowledge()
    return False


def _check_not_open(partition: Partition, producer_id: int) -> None:
    state = partition.log.producers.transactions.get(producer_id)
    if state is not None and state.is_open:
        raise InvalidTransactionState(
            f"producer {producer_id} has a transaction open in {partition.name}, and the request names none"
        )


def check_room(partition: Partition, size: int) -> None:
    """Raises an error if the log's disk is full, or if `size` more bytes would exceed the node's memory quota."""
    if partition.log.full:
        raise full_error(partition.log.limit_error)
    quota = partition.memory_quota
    if quota.used + size > quota.limit:
        raise Overloaded(
            f"{quota.used} bytes wait for the disk at this node, and the limit is {quota.limit} (limits: memory)"
        )


def is_in_log(partition: Partition, batch: Frame) -> bool:
    """Returns whether an intact batch is the repetition of one that the log has."""
    header = read_header(batch)
    return partition.log.producers.contains(header) and payload_intact(batch, 0, header)


def has_many_keys(batch: Frame) -> bool:
    """Whether a batch has too many records to check their keys at once. A few hundred bytes can hold a million."""
    return len(batch) >= HEADER_SIZE and read_header(batch).span > CHUNK_RECORDS


def unpacking_cost(batch: Frame) -> int:
    """What it costs to check a batch, in the unit of a `Job`."""
    return BATCH_US + read_header(batch).uncompressed_size // BYTES_A_US


def check_keys(partition: Partition, batch: Frame, max_length: int) -> Job:
    """Checks in steps that a batch for a compacted topic is valid and has keys, as `produce` would at once."""
    try:
        header = validate_batch(batch, max_length=max_length)
        yield unpacking_cost(batch)
        for size in iter_key_checks(batch, header):
            yield min(header.span, CHUNK_RECORDS) * ITEM_US + size * ITEM_US // 100
    except (MessageTooLarge, InvalidRecord):
        if not is_in_log(partition, batch):
            raise


def restore(
    partition: Partition,
    chunk: Frame,
    *,
    previous_end_offset: int,
    deadline: int,
    respond: Respond,
) -> Job:
    """Appends those batches of a backup that the log lacks; answers when all that the log has is committed.

    The answer to small batches also waits for packing, for up to half of the time that is left.

    Args:
        previous_end_offset: the end of the batches that were sent before these.
        deadline: ms, monotonic.
    """
    log, leader = partition.log, _check_restorable(partition)
    if previous_end_offset > log.end_offset:
        missing = OffsetOutOfRange(
            f"{partition.name} ends at offset {log.end_offset}, and the batches to restore begin at "
            f"{previous_end_offset}; send the missing batches first",
            start=log.start_offset, end=log.end_offset,
        )  # fmt: skip
        partition.refuse_as_leader(respond, missing)
        return
    checked = []
    for batch, saved in saved_batches(chunk, max_length=partition.settings.max_batch):
        checked.append((batch, saved))
        yield unpacking_cost(batch)
    end = previous_end_offset
    for batch, saved in checked:
        yield BATCH_US
        # Between two steps the log may have lost its end, which would pass for a gap that compaction has left.
        if _check_restorable(partition) is not leader or log.end_offset < end:
            raise NotReady(f"the log of {partition.name} has changed meanwhile; send the batches again")
        end = saved.next_offset
        if saved.next_offset <= log.end_offset:
            continue
        if saved.base_offset < log.end_offset:
            raise InvalidRequest(
                f"{partition.name} ends at offset {log.end_offset}, within a saved batch: it has other records than "
                "the backup; delete the topic and restore it again"
            )
        header = restamp(
            batch, saved, end_offset=log.end_offset, leader_epoch=log.last_epoch,
            run_time=partition.run_time(),
        )  # fmt: skip
        partition.append_stamped([batch], [header])
    reply = RestoreRecordsReply(partition=partition.number, end_offset=log.end_offset)
    if any(may_pack(batch, 0, saved) for batch, saved in checked):
        respond = partial(partition.respond_once_packed, respond, (partition.now + deadline) // 2)
    partition.produce_purgatory.add(respond, reply, log.end_offset, deadline)
    partition.acknowledge()


def _check_restorable(partition: Partition) -> Leader:
    leader = partition.check_writable()
    if not partition.restoring:
        raise InvalidRequest(f"topic {partition.topic!r} is not being restored: it takes records from producers")
    check_room(partition, 0)
    if partition.disk_share.refuses(partition.topic):
        raise partition.refuse_for_share()
    if len(leader.isr) < partition.settings.min_insync:
        raise partition.not_enough_replicas_error()
    return leader


def delete_records(partition: Partition, request: DeleteRecords, respond: Respond) -> None:
    """Moves the log start up; answers when that is on disk, and the in-sync replicas know it."""
    partition.check_writable()
    log = partition.log
    before_offset = request.before_offset
    if before_offset > partition.high_watermark:
        check_end_known(partition)
        error = OffsetOutOfRange(
            f"{partition.name} holds offsets {log.start_offset} to {partition.high_watermark - 1}; "
            f"records before {before_offset} cannot be deleted yet",
            start=log.start_offset, end=partition.high_watermark,
        )  # fmt: skip
        partition.refuse_as_leader(respond, error)
        return

    def on_moved(event: LogStartMoved) -> None:
        if event.error is not None:
            respond(event.error)
        else:
            reply = DeleteRecordsReply(log_start_offset=event.start_offset)
            partition.respond_as_leader(respond, lambda: respond(reply), is_done=True)

    # A restored log never had the removed records.
    is_copied = partition.restoring or request.removed_until == VOID
    if is_copied:
        log.retention.copy_removed_until(request.removed_until if log.retention.remembers_times else None)
    log.retention.delete_before(on_moved, before_offset, is_copied=is_copied)
