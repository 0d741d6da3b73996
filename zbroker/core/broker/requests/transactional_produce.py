"""Appends the batches and the markers of transactions at a partition's leader.

A delayed batch may arrive after its transaction's marker. If it were appended, it would open a transaction that nobody
ends, and readers would wait behind it for ever. So a transaction's first batch in a partition is held until the
coordinator has said that the transaction is open. It is appended only if no marker of that transaction has come
meanwhile. Further batches are appended at once while the transaction is open here.

The log flushes these batches and markers as it writes them. So what is committed is on the disk of every in-sync
replica, whatever `fsync` says.
"""

from __future__ import annotations

from zbroker.core.broker.coordinator.transaction_service import TransactionService
from zbroker.core.broker.interfaces import OnMarked, Respond, Response
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.broker.partitions.purgatory import HeldBatch
from zbroker.core.broker.requests.produce_handler import check_room
from zbroker.core.log.lost_offsets import LostOffsets
from zbroker.core.log.os_errors import full_error
from zbroker.errors import InvalidRequest, TransactionBusy, ZBrokerError
from zbroker.protocol.batch import TRANSACTIONAL, BatchHeader, Buffer, read_header, stamped, validate_batch
from zbroker.protocol.frames import Frame
from zbroker.protocol.messages import DescribeProducersReply, Produce, ProduceReply, ProducerInfo
from zbroker.protocol.peer_messages import CheckTransaction, Marker

MARKER_MS = 5000
"""How long a marker's sender waits for the commit before it is told to send it again."""


def produce_in_transaction(
    partition: Partition, request: Produce, batch: Frame, max_length: int, held: HeldBatch,
    transactions: TransactionService,
) -> None:  # fmt: skip
    """Has a batch appended at once if its transaction is open here, and otherwise once the coordinator agrees."""
    partition.check_writable()
    partition.check_not_restoring()
    header, purgatory = read_header(batch), partition.transaction_purgatory
    key = request.transaction, header.producer_id, header.producer_epoch
    state = partition.log.producers.transactions.get(header.producer_id)
    if state is not None and state.is_open and state.epoch == header.producer_epoch and key not in purgatory.waiting:
        held.append()
        return
    validate_batch(batch, max_length=max_length)  # or the question might be about a damaged producer id
    if header.producer_id < 0 or request.acks != "all":
        raise InvalidRequest("a batch of a transaction needs the producer id of its transactional id, and acks all")
    check_room(partition, held.size)
    queue = purgatory.add(key, held)

    def on_answer(answer: int | ZBrokerError, now: int, _wall: int) -> None:
        if purgatory.waiting.get(key) is queue:  # else their time was up, or the leadership has ended
            partition.wake(now)
            error = answer if isinstance(answer, ZBrokerError) else _refusal(partition, header, answer, transactions)
            purgatory.complete(key, error)

    if len(queue) == 1:
        question = CheckTransaction(*key, (partition.topic_id, partition.number), request.adds)
        transactions.check(question, on_answer, partition.now)


def _refusal(
    partition: Partition, header: BatchHeader, decision: int, transactions: TransactionService
) -> ZBrokerError | None:
    """Why a first batch is to be sent again, although the coordinator has agreed."""
    state, producer = partition.log.producers.transactions.get(header.producer_id), header.producer_id
    if state is not None and state.decision >= decision:
        return TransactionBusy(f"the transaction of producer {producer} was ended meanwhile; try again")
    if state is not None and state.is_open and state.epoch < header.producer_epoch:
        transactions.is_marker_missed = True
        return TransactionBusy(f"{partition.name} lacks the end of producer {producer}'s last transaction; try again")
    return None


def append_marker(
    partition: Partition, marker: Marker, on_done: OnMarked, now: int, wall: int, *, is_confirmed: bool = False
) -> None:
    """Appends a marker, unless the log has it or a later one. Calls back once that is committed, or with an error.

    Args:
        is_confirmed: this node has confirmed its leadership since the marker came.
    """

    def on_confirmed(error: ZBrokerError | None) -> None:
        if error is None:
            append_marker(partition, marker, on_done, partition.now, wall + partition.now - now, is_confirmed=True)
        else:
            on_done(error)

    def on_committed(response: Response, body: Buffer | None = None) -> None:  # noqa: ARG001
        on_done(response if isinstance(response, ZBrokerError) else None)

    producer_id, producer_epoch, commit, decision = marker
    try:
        partition.wake(now)
        log, epoch = partition.log, partition.check_writable().epoch
        state = log.producers.transactions.get(producer_id)
        # No transaction writes to an internal topic, or during a restore, whose offsets a marker would take.
        takes_markers = partition.listener is None and not partition.restoring
        is_needed = (state is None or state.decision < decision) and takes_markers
        if is_needed and log.full:
            raise full_error(log.limit_error)
    except ZBrokerError as error:
        on_done(error)
        return
    if is_needed:
        # An end raises the epoch by one at most. So this ends a later transaction, and the open one's marker is lost.
        if state is not None and state.is_open and state.epoch + 1 < producer_epoch:
            if not is_confirmed:  # a deposed leader lacks the markers that its successor has
                partition.when_leadership_confirmed(on_confirmed)
                return
            commit = False
            partition.reporter.on_transaction_lost(producer_id)
            record_lost_transaction(partition, producer_id)
        unstamped = log.producers.make_marker(producer_id, producer_epoch, decision, commit=commit)
        batch, header = stamped(unstamped, log.end_offset, wall, partition.run_time(), epoch, TRANSACTIONAL)
        partition.append_stamped([batch], [header])
    partition.produce_purgatory.add(on_committed, ProduceReply(), log.end_offset, now + MARKER_MS)
    partition.acknowledge()


def record_lost_transaction(partition: Partition, producer_id: int) -> None:
    """Raises the finding `records_lost` for an open transaction that is aborted because its outcome is lost."""
    log = partition.log
    first = log.producers.transactions[producer_id].first_offset
    log.checkpointer.record_loss(LostOffsets(first, first + 1, partition.cluster_clock.run_time))


def describe_producers(partition: Partition, only_open: bool, respond: Respond) -> None:
    """Answers with the producers that the partition remembers."""
    partition.check_readable()

    def reply() -> None:
        producers, found = partition.log.producers, []
        states = producers.open_transactions() if only_open else producers.transactions
        batches = {each: producers.last_batch(each) for each in states} if only_open else producers.last_batches()
        for producer in sorted({*batches, *states}):
            found.append(info := ProducerInfo(producer_id=producer))
            if last := batches.get(producer):
                info.producer_epoch, info.last_sequence = last.epoch, last.last_sequence
                info.last_append_time = last.append_time
            if state := states.get(producer):
                info.open_from = state.first_offset
                if state.epoch > info.producer_epoch:  # a marker has raised it
                    info.producer_epoch, info.last_sequence = state.epoch, -1
        respond(DescribeProducersReply(producers=found))

    partition.respond_as_leader(respond, reply)
