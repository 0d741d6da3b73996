"""A leader's part in transactions, at one node. The tests play the coordinator."""

from __future__ import annotations

import msgspec
import pytest
from core.broker.simulated_node import SimulatedNode, batch, rows
from core.broker.test_retention_clock import pass_time
from core.broker.test_turns import outcomes, record, turn

from zbroker.core.broker.requests.transactional_produce import append_marker
from zbroker.errors import TransactionAborted
from zbroker.protocol.batch import encode_batch
from zbroker.protocol.compacted_batch import CHUNK_RECORDS
from zbroker.protocol.messages import (
    DeleteRecords,
    DeleteTopic,
    DescribeProducers,
    Fetch,
    ListOffsets,
    Produce,
    ProduceIf,
    Stats,
)
from zbroker.protocol.peer_messages import CheckTransaction, Marker


class Node(SimulatedNode):
    def __init__(self, limits=None, **topic):
        super().__init__(**limits or {})
        self.questions = []
        self.start()
        self.topic_id = self.create(**{"partitions": 1, "fsync": "never", **topic})

    def start(self):
        super().start().transactions.check = lambda *question: self.questions.append(question)

    @property
    def partition(self):
        return self.broker.replica_manager.find(self.topic_id, 0)

    def offer(self, value, sequence=0, *, producer=7, epoch=0, body=None, **fields):
        request = Produce(topic="t", transaction=f"id-{producer}", adds=True, **fields)
        return self.send(request, body or batch([value], (producer, epoch, sequence)))

    def decide(self, answer=1 << 40):
        self.questions.pop(0)[1](answer, self.now, self.wall)

    def write(self, value, sequence=0, **fields):
        number = self.offer(value, sequence, **fields)
        if self.questions:
            self.decide()
        self.run()
        return self.answer(number)

    def mark(self, decision=1, *, commit=True, producer=7, epoch=1):
        done = []
        append_marker(self.partition, Marker(producer, epoch, commit, decision), done.append, self.now, self.wall)
        return done

    def end(self, decision=1, **fields):
        done = self.mark(decision, **fields)
        self.run()
        assert done == [None]

    def outcomes(self, *numbers):
        self.check_idle()
        return outcomes([self.answer(number) for number in numbers])

    def pushed(self):
        pushes, self.transport.pushes = self.transport.pushes, []
        return [(body and rows(body), head.high_watermark, head.replicated_end) for _, head, body in pushes]


# First batches ---


def test_one_question_admits_the_first_batch_and_those_behind_it():
    node = Node()
    numbers = [node.offer(b"a"), node.offer(b"b", 1), node.offer(b"a")]
    assert [question[0] for question in node.questions] == [CheckTransaction("id-7", 7, 0, (node.topic_id, 0), True)]
    assert node.produce(b"plain").base_offset == 0
    node.decide()
    assert node.outcomes(*numbers, node.offer(b"c", 2)) == [1, 2, 1, 3]
    assert not node.questions


def test_a_transactions_batch_keeps_its_place_in_a_turn():
    node = Node()
    node.write(b"a")
    requests = record(1, b"b"), record(7, b"c", 1, transaction="id-7"), record(1, b"d")
    assert outcomes(turn(node, *requests)) == [1, 2, 3]


def test_batches_that_are_checked_in_steps_are_in_the_transaction_too():
    node = Node(cleanup="compact")
    many, one = (
        encode_batch(
            [(0, b"k", b"", ())] * count, base_timestamp=1, max_timestamp=1,
            producer_id=7, producer_epoch=0, base_sequence=sequence,
        )
        for count, sequence in ((3 * CHUNK_RECORDS, 0), (1, 3 * CHUNK_RECORDS))
    )  # fmt: skip
    numbers = node.offer(b"", body=many), node.offer(b"", body=one), node.offer(b"no key", 3 * CHUNK_RECORDS + 1)
    while node.broker.request_channel.backlog.jobs:
        node.tick(1)
    node.decide()
    assert node.outcomes(*numbers) == [0, 3 * CHUNK_RECORDS, "invalid_record"]
    assert node.read() == []


def test_the_coordinators_refusal_reaches_every_batch_even_behind_the_marker():
    node = Node()
    node.write(b"a")
    node.end(commit=False)
    numbers = node.offer(b"b", 1), node.offer(b"c", 2)
    node.decide(TransactionAborted("it took too long"))
    assert node.outcomes(*numbers) == ["transaction_aborted"] * 2


@pytest.mark.parametrize(("decision", "outcome"), [(4, 1), (5, "transaction_busy"), (6, "transaction_busy")])
def test_only_its_own_or_a_later_marker_voids_the_answer(decision, outcome):
    node = Node()
    number = node.offer(b"late")
    node.end(decision, epoch=0)
    node.decide(5)
    assert node.outcomes(number) == [outcome]


def test_a_higher_epoch_never_joins_the_open_transaction():
    node = Node()
    node.write(b"aborted")
    assert node.write(b"early", epoch=1).code == "transaction_busy"
    number = node.offer(b"next", epoch=1)
    node.end(commit=False)
    node.decide()
    assert node.outcomes(number) == [2]
    node.end(2, epoch=2)
    assert node.read() == [(2, b"next")]


def test_held_batches_expire_together_and_their_answer_admits_no_others():
    node = Node()
    numbers = node.offer(b"a", timeout=1000), node.offer(b"b", 1, timeout=60_000)
    for _ in range(10):
        assert node.answer(numbers[0]) is None
        node.tick()
    assert node.outcomes(*numbers) == ["not_ready"] * 2
    assert not node.answer(numbers[0]).outcome_unknown
    again = node.offer(b"a")
    node.decide()
    node.run()
    assert node.answer(again) is None
    node.decide()
    assert node.outcomes(again) == [0]


def test_held_batches_count_against_the_memory():
    node = Node({"memory_max": 200_000})
    numbers = [node.offer(bytes(40_000), sequence) for sequence in range(3)]
    node.decide()
    assert node.outcomes(*numbers) == [0, 1, "overloaded"]


def test_held_batches_and_markers_are_refused_when_the_topic_goes():
    node = Node()
    number, partition, done = node.offer(b"a"), node.partition, []
    node.ask(DeleteTopic(name="t", request_id="delete"))
    node.decide()
    assert node.outcomes(number) == ["unknown_topic"]
    append_marker(partition, Marker(7, 1, True, 1), done.append, node.now, node.wall)
    assert [error.code for error in done] == ["unknown_topic"]


def test_the_coordinator_is_not_asked_about_a_bad_batch():
    node = Node()
    damaged = batch([b"a"], (7, 0, 0))
    damaged[36] ^= 2  # the producer id
    bodies = damaged, b"short", batch([b"no producer"])
    numbers = [*(node.offer(b"", body=body) for body in bodies), node.offer(b"a", acks="leader")]
    assert node.outcomes(*numbers) == ["corrupt_batch", "invalid_batch", "invalid_request", "invalid_request"]
    assert not node.questions


def test_an_open_producer_cannot_write_outside_its_transaction():
    node = Node()
    node.write(b"a")
    assert node.produce(b"b", producer=(7, 0, 1)).code == "invalid_transaction_state"
    assert node.produce(b"c", producer=(8, 0, 0)).base_offset == 1


# Markers ---


def test_batches_and_markers_are_flushed_before_they_are_confirmed():
    node = Node()
    node.produce(b"plain")
    assert node.write(b"a").durability == "flushed"
    first, repeated = node.mark(), node.mark()
    while not (first or repeated):
        assert node.step()
    assert first == repeated == [None]
    assert node.partition.log.flushed_offset == node.partition.log.end_offset == 3
    node.lose_power()
    node.start()
    assert node.read() == [(0, b"plain"), (1, b"a")]


def test_a_late_marker_does_not_end_the_next_transaction():
    node = Node()
    node.end(5, epoch=0)
    node.write(b"next")
    node.end(5, epoch=0)
    node.end(4, epoch=9, commit=False)
    assert (node.partition.last_stable_offset, node.partition.log.end_offset) == (1, 2)
    node.end(6, epoch=0)
    assert node.read() == [(1, b"next")]


def test_a_marker_takes_no_offset_of_a_restore():
    node = Node()
    node.partition.alter(node.partition.settings, restoring=True)
    node.end()
    assert node.partition.log.end_offset == 0


# Reading ---


def mixed():
    node = Node()
    node.write(b"aborted")
    node.write(b"committed", producer=8)
    node.end(commit=False)
    node.end(producer=8)
    node.write(b"open", producer=9)
    node.produce(b"behind")
    return node


@pytest.mark.parametrize(
    ("isolation", "values", "end"),
    [("committed", [b"committed"], 4), ("uncommitted", [b"aborted", b"committed", b"open", b"behind"], 6)],
)
def test_what_a_fetch_gets(isolation, values, end):
    node = mixed()
    reply = node.ask(Fetch(topic="t", isolation=isolation))
    assert [value for _, value in rows(node.chunk(reply.id))] == values
    assert (reply.next_offset, reply.high_watermark, reply.replicated_end) == (end, 4, 6)


@pytest.mark.parametrize(("fsync", "served"), [("always", [[], [(3, b"next")]]), ("interval", ["diverged"] * 2)])
def test_a_position_behind_blanks_may_have_the_epoch_of_the_record_before_them(fsync, served):
    """But not where the reader may have had other records, which the crash has lost."""
    node = Node(fsync=fsync)
    epoch = node.produce(b"read").leader_epoch
    node.kill()
    node.start()
    node.write(b"aborted")
    node.end(commit=False)
    node.produce(b"next")

    def fetch(offset):
        reply = node.ask(Fetch(topic="t", offset=offset, last_fetched_epoch=epoch, max_bytes=1))
        node.check_idle()
        return getattr(reply, "code", None) or rows(node.chunk(reply.id))

    assert [fetch(offset) for offset in (2, 3, 4, 5)] == [*served, "diverged", "diverged"]


def test_each_fetch_wakes_when_its_own_end_moves():
    node = Node()
    committed = node.send(Fetch(topic="t", max_wait=9000))
    uncommitted = node.send(Fetch(topic="t", max_wait=9000, isolation="uncommitted"))
    node.write(b"a")
    beyond = node.send(Fetch(topic="t", offset=1, max_wait=9000))
    node.run()
    assert [node.answer(number) for number in (committed, beyond)] == [None, None]
    assert rows(node.chunk(uncommitted)) == [(0, b"a")]
    node.end()
    assert [rows(node.chunk(number)) for number in (committed, beyond)] == [[(0, b"a")], []]


@pytest.mark.parametrize(
    ("fields", "offset"),
    [
        ({"at": "latest"}, 6),
        ({"at": "latest", "isolation": "committed"}, 4),
        ({"at": "latest", "isolation": "uncommitted"}, 6),
        ({"at": "latest", "ago": 1}, 4),
        ({"at": "time", "timestamp": 1}, 1),
        ({"at": "time", "timestamp": 1, "isolation": "uncommitted"}, 0),
        ({"at": "time", "timestamp": 1 << 60}, 4),
        ({"at": "time", "timestamp": 1 << 60, "isolation": "uncommitted"}, 6),
    ],
)
def test_offsets_by_isolation(fields, offset):
    node = mixed()
    node.tick()
    reply = node.ask(ListOffsets(topic="t", **fields))
    assert (reply.offset, reply.high_watermark, reply.replicated_end) == (offset, 4, 6)


@pytest.mark.parametrize("restarts", [False, True])
def test_latest_is_before_a_transaction_that_was_open_at_the_first_poll(restarts):
    node = mixed()
    if restarts:
        node.stop()
        node.start()
    node.tick(200)
    node.end(producer=9)
    assert node.ask(ListOffsets(topic="t", at="latest", ago=100_000)).offset == 4


def test_a_past_end_before_a_restart_is_before_the_transactions_that_were_open_then():
    node = Node()
    node.produce(b"old")
    node.write(b"in a transaction")
    node.produce(b"held back")
    node.tick(2000)
    node.end()
    node.stop()
    node.start()
    node.tick(200)
    reply = node.ask(ListOffsets(topic="t", ago=1_000_000, errs_early=True))
    assert (reply.offset, reply.high_watermark, reply.is_measured) == (1, 4, True)


def test_pushes_follow_the_last_stable_offset_without_a_tick():
    node = Node()
    for value in (b"first", b"fast"):
        node.produce(value)
    assert node.pushed()[-1] == ([(1, b"fast")], 2, -1)
    node.write(b"a")
    for value in (b"behind", b"fast and behind"):
        node.produce(value)
    node.end()
    for value in (b"after", b"fast again"):
        node.produce(value)
    assert node.pushed() == [
        (None, 2, 3), (None, 2, 4), (None, 2, 5), (None, 6, -1), ([(6, b"after")], 7, -1),
        ([(7, b"fast again")], 8, -1),
    ]  # fmt: skip


def test_a_transaction_that_is_committed_in_one_step_is_not_pushed():
    node = Node()
    node.send(Produce(topic="t"), batch([b"plain"]))  # its write makes the next two share one
    node.offer(b"aborted")
    node.decide()
    node.end(commit=False)
    pushed = node.pushed()
    assert [found for found, _, _ in pushed if found] == [[(0, b"plain")]]
    assert pushed[-1][1:] == (3, -1)
    assert all(replicated_end < 0 for _, _, replicated_end in pushed), "it was never seen open"


def test_readers_go_on_when_the_log_start_passes_an_open_transaction():
    node = mixed()
    waiting = node.send(Fetch(topic="t", offset=5, max_wait=9000))
    node.ask(DeleteRecords(topic="t", before_offset=5))
    assert rows(node.chunk(waiting)) == [(5, b"behind")]
    assert node.pushed()[-1] == (None, 6, -1)


# Retention, conditional writes, figures ---


@pytest.mark.slow
def test_age_counts_from_when_a_record_could_be_read():
    node = Node(retention="10m")
    node.write(b"a")
    node.produce(b"behind")
    pass_time(node, 30)
    node.end()
    pass_time(node, 9)
    assert node.read() == [(0, b"a"), (1, b"behind")]
    pass_time(node, 5)
    assert node.partition.log.start_offset == 3


def test_size_does_not_wait_for_a_transaction():
    node = Node(retention_size="1MiB")
    node.write(b"a")
    for _ in range(8):
        node.produce(bytes(400_000))
    pass_time(node, 2)
    assert node.partition.log.start_offset > 1


def test_a_conditional_write_is_to_be_repeated_while_a_transaction_is_open():
    node = Node()

    def conditional(end, sequence):
        return node.send(ProduceIf(topic="t", expected_end_offset=end), batch([b"if"], (1, 0, sequence)))

    assert node.outcomes(conditional(0, 0)) == [0]
    node.write(b"a")
    assert node.outcomes(conditional(1, 1), conditional(2, 1), conditional(0, 0)) == ["not_ready", "not_ready", 0]
    node.end(commit=False)
    assert node.outcomes(conditional(1, 1), conditional(3, 1)) == ["conflict", 3]


def test_producers_and_stats_name_what_is_open():
    node = mixed()
    node.produce(b"a", b"b", producer=(1, 3, 0))
    described = map(msgspec.structs.astuple, node.ask(DescribeProducers(topic="t")).producers)
    wall = node.wall
    assert list(described) == [(1, 3, 1, wall, -1), (7, 1, -1, wall, -1), (8, 1, -1, wall, -1), (9, 0, 0, wall, 4)]
    assert [each.producer_id for each in node.ask(DescribeProducers(topic="t", only_open=True)).producers] == [9]
    (stats,) = node.ask(Stats(topic="t")).partitions
    assert (stats.last_stable_offset, stats.high_watermark) == (4, 8)
    node.end(producer=9)
    assert node.ask(Stats(topic="t")).partitions[0].last_stable_offset == -1
