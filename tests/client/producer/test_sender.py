"""The producer's core: every rule of idempotence, in simulated time, against the broker's own producer table."""

from __future__ import annotations

import itertools
import random
from typing import Any

import pytest
from client.producer.sender_harness import TOPIC, TOPIC_ID, BrokerPartition, SenderHarness, outcome
from hypothesis import given
from hypothesis import strategies as st

from zbroker.client.logger import log
from zbroker.client.network.routed_request import UNKNOWN_GRACE
from zbroker.client.producer.sender import MAX_IN_FLIGHT, SenderContext
from zbroker.client.records import RecordMetadata
from zbroker.core.log.producer_state import ProducerStates
from zbroker.errors import (
    DeliveryTimeout,
    DiskFull,
    InvalidBatch,
    MessageTooLarge,
    NotEnoughReplicas,
    NotLeader,
    OutOfOrderSequence,
    UnknownPartition,
    UnknownTopic,
)
from zbroker.protocol import messages
from zbroker.protocol.batch import read_header


def big(number: int, size: int = 1500) -> bytes:
    """A value that fills most of a batch."""
    return b"%08d" % number + bytes(size)


def is_produce(request: Any) -> bool:
    return isinstance(request, messages.Produce)


def test_records_arrive_in_order_with_their_offsets() -> None:
    world = SenderHarness()
    deliveries = [world.send(b"%d" % n) for n in range(500)]
    world.run()
    assert [delivery.result(0).offset for delivery in deliveries] == list(range(500))
    assert deliveries[0].result(0).durability == "flushed"
    world.check()


def most_unacknowledged(world):
    """Sends twenty batches, and returns the most that were unacknowledged at a time."""
    for n in range(20):
        world.send(big(n))
    most = 0
    while world.accumulator.incomplete:
        world.step()
        most = max(most, *(len(stream.unacked) for stream in world.sender.queues.values()), 0)
        world.now += 0.0005
        world._arrivals()
    return most


def test_sequences_continue_and_at_most_a_window_is_unacknowledged() -> None:
    world = SenderHarness()
    assert most_unacknowledged(world) == MAX_IN_FLIGHT
    sequences = [read_header(body).base_sequence for _, body in world.sent]
    assert sequences == list(range(20))


@pytest.mark.parametrize("acks", ["leader", "none"])
def test_without_sequences_a_user_with_a_rate_has_one_batch_in_flight(acks, monkeypatch):
    monkeypatch.setattr(SenderContext, "has_rate", True)
    assert most_unacknowledged(SenderHarness(acks=acks)) == 1


def test_a_lost_connection_repeats_the_same_bytes() -> None:
    world = SenderHarness()
    for n in range(8):
        world.send(big(n))
    world.fate = lambda request: "deaf" if is_produce(request) else "ok"
    world.run(until=world.now + 0.5)
    world.fate = lambda _request: "ok"
    world.lose_connection()
    world.run()
    world.check()
    bodies: dict[int, set[bytes]] = {}
    for _, body in world.sent:
        bodies.setdefault(read_header(body).base_sequence, set()).add(body)
    assert all(len(versions) == 1 for versions in bodies.values())
    assert len(world.sent) > 8


def test_a_silent_node_is_asked_again_over_another_socket() -> None:
    world = SenderHarness(request_timeout=1.0)
    delivery = world.send(b"x")
    world.fate = lambda request: "lost" if is_produce(request) else "ok"
    world.run(until=world.now + 2.5)
    assert not delivery.done()
    world.fate = lambda _request: "ok"
    world.run()
    assert world.connection >= 1
    assert delivery.result(0).offset == 0


@pytest.mark.parametrize("error", [NotLeader(), NotEnoughReplicas(), DiskFull()])
def test_what_passes_by_itself_is_repeated(error: Exception) -> None:
    world = SenderHarness()
    refusals = iter([error] * 4)
    world.fate = lambda request: next(refusals, "ok") if is_produce(request) else "ok"
    for n in range(7):
        world.send(big(n))
    world.run()
    world.check()
    assert len(world.partitions[0].values) == 7
    assert world.sender.queues[TOPIC, 0].epoch == 0


def test_a_hole_in_the_window_is_filled_in_order() -> None:
    """The first of five is lost: the others are out of order, and all go again."""
    world = SenderHarness()
    lost = iter(["lost"])
    world.fate = lambda request: next(lost, "ok") if is_produce(request) else "ok"
    for n in range(12):
        world.send(big(n))
    world.run(until=world.now + 0.5)
    world.lose_connection()
    world.run()
    world.check()
    assert [value[:8] for value in world.partitions[0].values] == [b"%08d" % n for n in range(12)]
    assert world.sender.queues[TOPIC, 0].epoch == 0


def test_a_partition_that_forgot_the_producer_gets_a_new_epoch_from_zero() -> None:
    world = SenderHarness()
    world.send(b"before")
    world.run()
    world.partitions[0].table = ProducerStates(10**12)
    world.send(b"after")
    world.run()
    header = read_header(world.sent[-1][1])
    assert (header.producer_epoch, header.base_sequence) == (1, 0)
    assert world.partitions[0].values == [b"before", b"after"]


def test_a_log_that_lost_acknowledged_records_gets_a_new_epoch() -> None:
    world = SenderHarness()
    world.send(b"kept")
    world.run()
    world.send(b"lost by the log")
    world.run()
    partition = world.partitions[0]
    partition.table.rollback(1, 0)
    partition.values.pop()
    world.deliveries.pop()
    for n in range(8):
        world.send(big(n))
    world.run()
    assert len(partition.values) == 9
    world.check()
    assert world.sender.queues[TOPIC, 0].epoch == 1


def test_a_batch_that_was_never_sent_expires_for_certain() -> None:
    world = SenderHarness(delivery_timeout=5.0)
    world.leader = None
    delivery = world.send(b"x")
    world.run()
    error = outcome(delivery)
    assert isinstance(error, DeliveryTimeout)
    assert error.outcome_unknown is False
    assert "never sent" in str(error)
    world.check()


def test_a_batch_that_was_refused_until_its_time_was_up_is_not_in_the_log() -> None:
    world = SenderHarness(delivery_timeout=5.0)
    world.fate = lambda request: DiskFull("no room") if is_produce(request) else "ok"
    delivery = world.send(b"x")
    world.run()
    error = outcome(delivery)
    assert isinstance(error, DeliveryTimeout)
    assert error.outcome_unknown is False
    assert "it is not in the log" in str(error)


def test_what_keeps_records_waiting_is_said_long_before_their_time_is_up(
    caplog: pytest.LogCaptureFixture,
) -> None:
    world = SenderHarness(delivery_timeout=120.0)
    world.fate = lambda request: DiskFull("n1 has no room") if is_produce(request) else "ok"
    world.send(b"x")
    began = world.now
    world.run(until=began + 1)
    assert "n1 has no room" in world.sender.stall_reason(), "for whoever gives up waiting"
    assert log.flush(20)
    assert not caplog.messages, "it may pass"
    world.run(until=began + 8)
    assert world.sender.stall_reason() == "t/0 takes no records now: n1 has no room"
    assert log.flush(20)
    assert caplog.messages == [f"{world.sender.stall_reason()}; trying on"]
    world.fate = lambda _request: "ok"
    world.run()
    assert world.sender.stall_reason() == ""


@pytest.mark.parametrize(("acks", "unknown"), [("all", False), ("leader", True)])
def test_a_refusal_after_an_unanswered_attempt(acks: str, unknown: bool) -> None:
    """A leader knows an idempotent batch again, and refuses none that it has; of others it knows nothing."""
    world = SenderHarness(acks=acks)
    fates = iter(["deaf"])
    refusal = InvalidBatch("no")
    world.fate = lambda request: next(fates, refusal) if is_produce(request) else "ok"
    delivery = world.send(b"x")
    world.run()
    error = outcome(delivery)
    assert isinstance(error, InvalidBatch)
    assert error.outcome_unknown is unknown


def test_a_batch_that_was_sent_expires_with_its_outcome_unknown_and_the_epoch_moves_on() -> None:
    world = SenderHarness(delivery_timeout=5.0)
    world.fate = lambda request: "deaf" if is_produce(request) else "ok"
    first = world.send(b"sent")
    world.run()
    error = outcome(first)
    assert isinstance(error, DeliveryTimeout)
    assert error.outcome_unknown is True
    world.fate = lambda _request: "ok"
    world.send(b"later")
    world.run()
    world.check()
    header = read_header(world.sent[-1][1])
    assert (header.producer_epoch, header.base_sequence) == (1, 0)
    assert world.partitions[0].values == [b"sent", b"later"]


@pytest.mark.parametrize("arrives", [False, True])
def test_after_an_expired_batch_the_rest_is_resolved_before_anything_new(arrives: bool) -> None:
    """One expired that may or may not be in the log; what was sent behind it is never sent under a new identity while
    it may be there."""
    world = SenderHarness(delivery_timeout=5.0)
    fates = iter(["deaf" if arrives else "lost"])
    world.fate = lambda request: next(fates, "lost") if is_produce(request) else "ok"
    world.send(big(0))
    world.run(until=world.now + 4.5)
    for n in range(1, 12):
        world.send(big(n))
    world.run(until=world.now + 1.0)
    assert isinstance(outcome(world.deliveries[0][1]), DeliveryTimeout)
    world.fate = lambda _request: "ok"
    world.run()
    world.check()
    expected = [b"%08d" % n for n in range(0 if arrives else 1, 12)]
    assert [value[:8] for value in world.partitions[0].values] == expected


def test_copies_queued_at_a_node_that_stalled_are_not_doubled() -> None:
    """A and B wait in the node's queue of a former connection; A expires; B is found out of order over the new one, and
    only then the node takes the old copies: B must not go again under a new epoch."""
    world = SenderHarness(delivery_timeout=5.0)
    world.fate = lambda request: "late" if is_produce(request) else "ok"
    world.send(big(0))
    world.run(until=world.now + 4.0)
    world.send(big(1))
    world.run(until=world.now + 1.5)
    assert isinstance(outcome(world.deliveries[0][1]), DeliveryTimeout)
    answers = []

    def fate(request: Any) -> Any:
        if is_produce(request):
            answers.append(request)
            if len(answers) == 1:
                return OutOfOrderSequence("as seen before the queue of the old connection")
            world.deliver_late()
        return "ok"

    world.fate = fate
    world.run()
    world.check()
    assert [value[:8] for value in world.partitions[0].values] == [b"%08d" % n for n in range(2)]


def test_a_batch_that_is_refused_for_good_fails_alone() -> None:
    world = SenderHarness()
    refusals = iter(["ok", InvalidBatch("not like this")])
    world.fate = lambda request: next(refusals, "ok") if is_produce(request) else "ok"
    deliveries = [world.send(big(n)) for n in range(9)]
    world.run()
    world.check()
    assert isinstance(outcome(deliveries[1]), InvalidBatch)
    assert len(world.partitions[0].values) == 8
    assert world.sender.queues[TOPIC, 0].epoch == 1


def test_a_batch_too_large_for_the_node_is_divided_in_the_same_sequences() -> None:
    world = SenderHarness(batch_bytes=100_000)
    for partition in world.partitions:
        partition.batch_max = 5000
    deliveries = [world.send(b"%04d" % n + bytes(400)) for n in range(100)]
    stamped = world.send(b"stamped", timestamp=5, headers=(("h", None),))
    world.run()
    world.check()
    assert [delivery.result(0).offset for delivery in deliveries] == list(range(100))
    assert stamped.result(0).timestamp == 5
    assert world.sender.queues[TOPIC, 0].epoch == 0


def test_a_single_record_too_large_for_the_node_fails() -> None:
    world = SenderHarness(batch_bytes=100_000)
    world.partitions[0].batch_max = 500
    large, small = world.send(bytes(1000)), world.send(b"small")
    world.run()
    assert isinstance(outcome(large), MessageTooLarge)
    assert small.result(0).offset == 0
    world.check()


def test_an_explicit_timestamp_comes_through() -> None:
    world = SenderHarness()
    stamps = [7, 3, 1_800_000_000_000, 0]
    deliveries = [world.send(b"%d" % stamp, timestamp=stamp) for stamp in stamps]
    world.run()
    header = read_header(world.sent[-1][1])
    assert (header.base_timestamp, header.max_timestamp) == (7, 1_800_000_000_000)
    assert [delivery.result(0).timestamp for delivery in deliveries] == stamps


def test_a_topic_that_is_not_there_is_reported_soon() -> None:
    world = SenderHarness(known=False)
    delivery = world.send(b"x")
    start = world.now
    world.run()
    assert isinstance(outcome(delivery), UnknownTopic)
    assert world.now - start < 3


def test_a_topic_made_just_now_is_found() -> None:
    world = SenderHarness(known=False)
    delivery = world.send(b"x")
    world.run(until=world.now + 0.5)
    world.exists = True
    world.run()
    assert delivery.result(0).offset == 0


def test_records_sent_before_the_partitions_were_known_go_where_their_keys_say() -> None:
    from zbroker.client.producer.partitioner import partition_of

    world = SenderHarness(partitions=4)
    told: list[Any] = []
    keyed = [
        (b"k%d" % n, world.send(b"v%d" % n, key=b"k%d" % n, on_delivery=lambda *a: told.append(a))) for n in range(50)
    ]
    placed = world.send(b"placed", partition=2)
    nowhere = world.send(b"nowhere", partition=9)
    keyless = world.send(b"keyless")
    world.run()
    for key, delivery in keyed:
        assert delivery.result(0).partition == partition_of(key, 4)
    assert placed.result(0).partition == 2
    assert isinstance(outcome(nowhere), UnknownPartition)
    assert keyless.result(0).offset >= 0
    assert len(told) == 50
    assert all(metadata is not None and error is None for metadata, error in told)
    world.check()


@pytest.mark.parametrize("method", ["set_partitions", "seal_due", "take_sealed", "divide"])
@pytest.mark.parametrize("linger", [0.0, 0.005])
def test_no_record_overtakes_those_sent_before_the_partitions_were_known(method: str, linger: float) -> None:
    world = SenderHarness(linger=linger)
    values = [big(number) for number in range(30)]
    unsent = iter(values)

    def send_two_batches() -> None:
        for value in itertools.islice(unsent, 2):
            world.send(value)

    send_two_batches()
    world.interrupt_after(method, send_two_batches)
    world.run()
    assert len(world.deliveries) > 2
    assert world.partitions[0].values == values[: len(world.deliveries)]


def test_a_topic_that_was_found_deleted_is_looked_for_again_by_the_next_send() -> None:
    world = SenderHarness()
    assert isinstance(outcome_of(world, b"before"), RecordMetadata)
    world.exists = False
    world.metadata.request_refresh(world.now)
    while world.metadata.topics:
        world.step()
        world.now += 0.01
        world._arrivals()
    world.step()
    world.exists, world.topic_id = True, "0" * 31 + "2"
    world.partitions[0] = BrokerPartition()
    assert isinstance(outcome_of(world, b"after"), RecordMetadata)
    assert world.partitions[0].values == [b"after"]


@pytest.mark.parametrize("is_sent", [False, True], ids=["in the buffer", "on its way"])
@pytest.mark.parametrize("is_created", [False, True], ids=["deleted", "created again"])
def test_one_answer_that_a_topic_is_gone_fails_no_later_record(is_sent: bool, is_created: bool) -> None:
    world = SenderHarness()
    outcome_of(world, b"before")
    world.exists = False
    world.now += 1
    world.metadata.request_refresh(world.now)
    world.step()
    world.now += 0.001
    world._arrivals()
    assert [kind for _, _, kind, _ in world.in_flight] == ["reply"]

    world.exists, world.topic_id = is_created, "0" * 31 + "2"
    world.partitions[0] = BrokerPartition()
    world.fate = lambda request: UnknownTopic("gone") if is_produce(request) and request.topic_id == TOPIC_ID else "ok"
    delivery, sent_at = world.send(b"after"), world.now
    if is_sent:
        world.step()
    world.now += 0.001
    world._arrivals()
    world.run()
    assert isinstance(outcome(delivery), RecordMetadata if is_created else UnknownTopic)
    assert world.partitions[0].values == [b"after"] * is_created
    assert world.now - sent_at < 1.5 * UNKNOWN_GRACE


@pytest.mark.parametrize("tenths", range(15))
def test_a_record_waits_for_its_topic_whenever_that_was_deleted(tenths: int) -> None:
    def idle(seconds: float) -> None:
        for _ in range(round(seconds * 100)):
            world.step()
            world.now += 0.01
            world._arrivals()

    world = SenderHarness()
    outcome_of(world, b"before")
    world.exists = False
    world.fate = lambda request: UnknownTopic("gone") if is_produce(request) and not world.exists else "ok"
    world.metadata.request_refresh(world.now)
    idle(tenths / 10)
    delivery = world.send(b"after")
    idle(0.9 * UNKNOWN_GRACE)
    world.exists, world.topic_id, world.partitions = True, "0" * 31 + "2", [BrokerPartition()]
    world.run()
    assert (delivery.exception(0), world.partitions[0].values) == (None, [b"after"])


def test_a_record_fails_at_once_if_its_topic_comes_back_without_its_partition() -> None:
    world = SenderHarness(4)
    outcome_of(world, b"before")
    world.exists = False
    world.fate = lambda request: UnknownTopic("gone") if is_produce(request) else "ok"
    delivery = world.send(b"after", partition=3)
    world.run(until=world.now + 0.3)
    world.exists, world.topic_id, world.partitions = True, "0" * 31 + "2", [BrokerPartition()]
    world.run(until=world.now + 0.3)
    assert isinstance(outcome(delivery), UnknownPartition)


def outcome_of(world: SenderHarness, value: bytes) -> Any:
    delivery = world.send(value)
    world.run()
    return outcome(delivery)


def test_a_topic_made_again_gets_what_was_not_acknowledged() -> None:
    world = SenderHarness()
    world.send(b"old")
    world.run()
    world.topic_id = "f" * 32
    world.partitions = [BrokerPartition()]
    world.deliveries.clear()
    refusals = iter([UnknownTopic("gone")])
    world.fate = lambda request: next(refusals, "ok") if is_produce(request) else "ok"
    world.send(b"new")
    world.run()
    assert world.partitions[0].values == [b"new"]
    assert world.sent[-1][0].topic_id == "f" * 32


def test_acks_leader_carries_no_identity() -> None:
    world = SenderHarness(acks="leader")
    delivery = world.send(b"x")
    world.run()
    header = read_header(world.sent[0][1])
    assert (header.producer_id, header.base_sequence, header.producer_epoch) == (-1, -1, -1)
    assert delivery.result(0).offset == 0


def test_acks_none_is_done_when_the_socket_has_it() -> None:
    world = SenderHarness(acks="none")
    world.fate = lambda request: "lost" if is_produce(request) else "ok"
    delivery = world.send(b"x")
    world.run()
    metadata = delivery.result(0)
    assert (metadata.offset, metadata.durability) == (-1, "none")


def test_linger_collects_and_a_full_batch_goes_at_once() -> None:
    world = SenderHarness(linger=5.0)
    world.send(b"what is sent before the partitions are known does not linger")
    world.run()
    world.deliveries.clear()
    waiting = world.send(b"small")
    world.run(until=world.now + 1.0)
    assert not waiting.done()
    world.accumulator.expedite(waiting._batch)
    world.run()
    assert waiting.done()
    before = world.now
    for n in range(3):
        world.send(big(n))
    world.run(until=world.now + 1.0)
    assert [delivery.done() for _, delivery in world.deliveries] == [True, True, True, False]
    world.run()
    assert 4.9 < world.now - before < 5.2


def test_what_is_interrupted_as_it_wakes_the_client_keeps_nobody_waiting() -> None:
    world = SenderHarness(linger=5.0)
    world.send(b"makes the partitions known")
    world.run()
    accumulator = world.accumulator

    def interrupt(_by: float) -> None:
        accumulator.wake = lambda _by: None
        raise KeyboardInterrupt

    accumulator.wake = interrupt
    with pytest.raises(KeyboardInterrupt):
        world.send(b"interrupted")
    waiting = accumulator.expedite_all()
    settled: list[int] = []
    for number, batch in enumerate(waiting):
        batch.call_when_settled(lambda number=number: settled.append(number))  # type: ignore[misc]
    world.run(until=world.now + 1.0)
    assert settled == list(range(len(waiting)))
    assert not accumulator.incomplete
    assert accumulator.free_bytes == accumulator.buffer_bytes


def test_linger_is_measured_from_a_batchs_first_record() -> None:
    world = SenderHarness(linger=0.5)
    world.send(b"first")
    world.run()
    start = world.now
    delivery = world.send(b"x")
    world.run()
    assert delivery.done()
    assert 0.5 <= world.now - start < 0.6


@pytest.mark.slow
@given(seed=st.integers(0, 2**32))
def test_whatever_the_network_does_no_record_is_lost_doubled_or_reordered(seed: int) -> None:
    rng = random.Random(seed)
    delivery_timeout = rng.choice([3.0, 8.0, 60.0])
    world = SenderHarness(partitions=2, seed=seed, delivery_timeout=delivery_timeout, codec=rng.choice([0, 1]))
    trouble = rng.choice([0.05, 0.2, 0.5])
    errors = [NotLeader(), NotEnoughReplicas(), DiskFull()]

    def fate(request: Any) -> Any:
        if rng.random() >= trouble:
            return "ok"
        if is_produce(request):
            return rng.choice(["lost", "deaf", *errors])
        return rng.choice(["lost", "deaf"])

    world.fate = fate
    world.delay = lambda: rng.choice([0.001, 0.01, 0.2])
    number = 0
    for _ in range(rng.randrange(5, 25)):
        for _ in range(rng.randrange(1, 6)):
            number += 1
            world.send(big(number, rng.choice([5, 1500])), key=rng.choice([None, b"a", b"b"]))
        world.run(until=world.now + rng.random() * 2)
        if rng.random() < 0.2:
            world.lose_connection()
        if rng.random() < 0.05:
            world.leader = None
        elif rng.random() < 0.5:
            world.leader = "n1"
    trouble = 0.0
    world.leader = "n1"
    world.run()
    world.check()
    if delivery_timeout == 60.0:
        assert all(delivery.exception(0) is None for _, delivery in world.deliveries)


def test_a_batch_that_was_sent_before_its_topic_vanished_may_be_in_the_log() -> None:
    world = SenderHarness()
    world.fate = lambda request: "deaf" if isinstance(request, messages.Produce) else "ok"
    delivery = world.send(b"sent")
    for _ in range(20):
        world.step()
        world.now += 0.01
        world._arrivals()
    assert world.partitions[0].values == [b"sent"]
    world.exists = False
    world.metadata.request_refresh(world.now)
    world.run(until=world.now + UNKNOWN_GRACE + 0.2)
    error = outcome(delivery)
    assert isinstance(error, UnknownTopic)
    assert error.outcome_unknown


def test_a_topic_that_was_wrongly_called_unknown_takes_no_new_record_for_a_duplicate() -> None:
    world = SenderHarness()
    world.send(b"before")
    world.run()
    world.exists = False
    world.metadata.request_refresh(world.now)
    while world.sender.queues and world.now < 200:
        world.now += 0.1
        world.step()
        world._arrivals()
    assert not world.sender.queues
    world.exists = True
    world.send(b"after")
    world.run()
    assert world.partitions[0].values == [b"before", b"after"]
