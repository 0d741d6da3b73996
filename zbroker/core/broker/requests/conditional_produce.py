"""Carries out `produce_if`, which appends a batch only if the log still ends where its producer has read up to.

This is the compare-and-set on which tables and locks are built: of two clients that have read the same value, only the
first can write. The other gets `conflict`, reads on, and tries again.

With `by_key`, records of other keys may have followed, as far as the leader's `RecentKeys` know.

A *log version* is made of the leader's incarnation, its leader epoch and the log's start offset. Under one version, a
log only grows at its end. So a producer that sends the version need not ask first whether the log still has what it has
read: the write is refused if the version has changed. No version ever returns, not even from an old disk image, so such
a refusal stays true.

`conflict` is final for every attempt of a write, also for one that is still on its way. So it is answered only once the
records that contradict the request are committed, and only by a leader that is confirmed and has `min_insync` replicas
in sync. While a transaction is open, nobody can read to the log's end, and the producer is told to repeat.
"""

from __future__ import annotations

from collections.abc import Generator
from functools import partial

import msgspec

from zbroker.core.broker.interfaces import RequestContext, Respond, Response
from zbroker.core.broker.partitions.intake import Intake
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.broker.partitions.recent_keys import RecentKeys
from zbroker.core.broker.request_channel import RequestChannel
from zbroker.core.broker.requests.produce_handler import check_keys, produce, unpacking_cost
from zbroker.core.broker.requests.record_check import check_records
from zbroker.errors import Conflict, NotReady, ZBrokerError
from zbroker.protocol.batch import APPEND_TIME, Buffer, read_header, validate_batch
from zbroker.protocol.frames import Frame, to_error_reply
from zbroker.protocol.messages import ProduceIf, ProduceIfReply, ProduceReply


def log_version(incarnation: int, leader_epoch: int, log_start_offset: int) -> str:
    """Returns the version of a leader's log."""
    return f"{incarnation:x}.{leader_epoch:x}.{log_start_offset:x}"


def produce_if(
    partition: Partition,
    request: ProduceIf,
    batch: Frame,
    deadline: int,
    channel: RequestChannel,
    to: RequestContext,
    incarnation: int,
) -> Generator[int, None, int]:
    """Yields the cost of each step of one request, and returns how many records were appended.

    No other intake is open during a step, so the log has every batch that came before.
    """

    def as_own_reply(response: Response) -> Response:
        if isinstance(response, ProduceReply):
            is_stamped = bool(request.log_version and intake.attributes & APPEND_TIME)
            response = ProduceIfReply(**msgspec.structs.asdict(response), is_stamped=is_stamped)
        return response if to.screen is None else to.screen(response)

    yield from check_records(partition, batch, partition.settings.max_batch)
    if compacts := partition.settings.compacts:
        yield from check_keys(partition, batch, partition.settings.max_batch)
    yield unpacking_cost(batch)
    intake = Intake(partition, channel, channel.backlog.wall)
    producers = partition.log.producers
    if producers.transactions and producers.open_transactions() and _is_new(partition, batch):
        raise NotReady(f"a transaction is open in {partition.name}; try again when it has ended")
    epoch = intake.leader.epoch
    has_version = request.log_version in ("", log_version(incarnation, epoch, partition.log.start_offset))
    if (has_version and _condition_holds(partition, request, batch, epoch)) or not _is_new(partition, batch):
        records = produce(intake, batch, "all", deadline, msgspec.structs.replace(to, screen=as_own_reply), compacts)
        intake.end()
        return records
    validate_batch(batch, max_length=partition.settings.max_batch)  # a damaged duplicate may look new
    _refuse_once_committed(partition, request, deadline, partial(channel.reply, to))
    return 0


def _condition_holds(partition: Partition, request: ProduceIf, batch: Frame, leader_epoch: int) -> bool:
    """Returns whether the log has what the producer has read, and nothing behind it that the producer cares about."""
    log = partition.log
    expected = request.expected_end_offset
    if log.end_offset != expected:
        if not (request.by_key and partition.settings.compacts and log.start_offset <= expected):
            return False
        if partition.recent_keys is None:
            partition.recent_keys = RecentKeys(leader_epoch, log.end_offset)
        partition.recent_keys.follow(leader_epoch, log.end_offset)
        if not partition.recent_keys.are_unchanged(batch, read_header(batch), expected):
            return False
    epoch = request.last_fetched_epoch
    return epoch < 0 or expected == log.start_offset or log.epoch_at(expected - 1) == epoch


def _is_new(partition: Partition, batch: Frame) -> bool:
    """False for a duplicate, and for a batch out of sequence, which may be one: `produce` appends neither."""
    header = read_header(batch)
    try:
        return partition.log.producers.check(header) is None
    except ZBrokerError:
        return False


def _refuse_once_committed(partition: Partition, request: ProduceIf, deadline: int, respond: Respond) -> None:
    end, expected = partition.log.end_offset, request.expected_end_offset
    found = f"not at {expected}" if end != expected else "but has changed since it was read"
    conflict = Conflict(f"{partition.name} ends at offset {end}, {found}; read on and try again", end=end)

    def refuse() -> None:
        # With too few in sync, an earlier leader may be elected again, and commit an attempt that only its log has.
        is_final = partition.leader is not None and len(partition.leader.isr) >= partition.settings.min_insync
        respond(conflict if is_final else partition.not_enough_replicas_error())

    def on_committed(response: Response, body: Buffer | None = None) -> None:
        if isinstance(response, ZBrokerError):
            refusal = to_error_reply(response, 0)
            refusal.outcome_unknown = False  # that is said of the batches that were appended
            respond(refusal, body)
        else:
            partition.respond_as_leader(respond, refuse)

    partition.produce_purgatory.add(on_committed, ProduceReply(), end, deadline)
    partition.acknowledge()
