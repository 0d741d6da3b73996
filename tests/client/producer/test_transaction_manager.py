"""A transactional producer's core, against the real coordinator's decisions and a network that loses messages."""

from __future__ import annotations

from copy import deepcopy

import pytest
from client.producer.sender_harness import NODE, SenderHarness

from zbroker.core.transactions.coordinator import TransactionCoordinator
from zbroker.errors import (
    ClientClosed,
    Forbidden,
    InternalError,
    OutOfOrderSequence,
    ProducerFenced,
    UnknownProducer,
    UnsupportedVersion,
)
from zbroker.protocol import messages
from zbroker.protocol.batch import read_header


class Harness(SenderHarness):
    def __init__(self, **options):
        super().__init__(2, transactional_id="id", linger=5.0, **options)
        self.manager, self.software, self.ends = self.sender.transactions, "zbroker 0.28.0", []
        self.coordinator = TransactionCoordinator(
            {}, leader_epoch=0, run_time=0, may_lack_records=False, new_producer_id=lambda: 7,
            report=lambda *_, **__: None,
        )  # fmt: skip

    def _handle(self, request, body):
        for name, each in list(self.coordinator.transactions.items()):
            self.coordinator.complete(name, each.marker)
        match request:
            case messages.Hello():
                return messages.HelloReply(node="n1", software=self.software)
            case messages.FindCoordinator():
                return messages.FindCoordinatorReply(node="n1", host=NODE.host, port=NODE.port)
            case messages.InitProducerId():
                return messages.InitProducerIdReply(*self.coordinator.init(request))
            case messages.EndTransaction():
                self.ends.append(request.commit)
                return messages.EndTransactionReply(*self.coordinator.end(request))
            case messages.Produce():
                header = read_header(body)
                self.coordinator.add("id", (header.producer_id, header.producer_epoch), [("t", request.partition)])
        return super()._handle(request, body)

    def wait(self, condition, seconds=60.0):
        """Lets time pass, with steps only when the core has asked for them. Returns whether the condition came true."""
        end = self.now + seconds
        while True:
            wake_at = self.step()
            if condition():
                return True
            self.now = max(self.now, min([event[0] for event in self.in_flight] + [wake_at or end, end]))
            if self.now >= end:
                return False
            self._arrivals()

    def begin(self, *values):
        transaction = self.manager.begin()
        assert self.wait(lambda: self.manager.is_open(transaction))
        for number, value in enumerate(values):
            self.send(value, partition=number % 2)
        return transaction

    def commit(self, transaction):
        transaction.commit()
        assert self.wait(lambda: transaction.done)
        return transaction.outcome

    def meet(self, kind, *fates):
        """The next requests of a kind meet these fates."""
        left = list(fates)
        self.fate = lambda request: left.pop(0) if left and isinstance(request, kind) else "ok"

    def start_successor(self):
        self._answer(messages.InitProducerId("id", request_id="new"), None)


def test_each_transaction_has_a_new_epoch_and_no_commit_waits_for_the_linger():
    harness = Harness()
    assert [harness.commit(harness.begin(b"a%d" % n, b"b%d" % n)) for n in range(3)] == ["committed"] * 3
    headers = [read_header(body) for request, body in harness.sent if request.partition == 0]
    assert [(one.producer_epoch, one.base_sequence) for one in headers] == [(0, 0), (1, 0), (2, 0)]
    assert {(request.transaction, request.adds) for request, _ in harness.sent} == {("id", True)}
    assert harness.now < 101


def write_and_copy(harness, later):
    """Writes three batches to t/0. Returns the partition as it was before the last `later` batches, in a new epoch."""
    copies = [deepcopy(harness.partitions[0])]
    for value in b"a", b"b", b"c":
        harness.send(value, partition=0)
        assert harness.wait(lambda: not harness.accumulator.incomplete)
        copies.append(deepcopy(harness.partitions[0]))
    copy = copies[3 - later]
    copy.epoch += 1
    return copy


@pytest.mark.parametrize("sign", ["connection", "epoch", "connection and a lost answer"])
@pytest.mark.parametrize("lost", [0, 1, 2, 3])
def test_a_transaction_commits_after_a_restart_only_with_all_its_batches(lost, sign):
    harness = Harness()
    transaction = harness.begin()
    harness.partitions[0] = write_and_copy(harness, lost)
    if sign == "epoch":
        harness.metadata.update(harness._metadata(), harness.now)
    else:
        harness.lose_connection()
        harness.meet(messages.Produce, "ok" if sign == "connection" else "deaf")
    assert harness.commit(transaction) == ("aborted" if lost else "committed")
    assert harness.coordinator.find("id").marker.commit == (not lost)
    if lost:
        assert transaction.error.details["reason"] == "records_lost"
    else:
        harness.check()
    assert harness.commit(harness.begin(b"next")) == "committed"


@pytest.mark.parametrize(
    ("fate", "lost", "outcome"), [("lost", 2, "unknown"), ("lost", 0, "committed"), ("deaf", 0, "committed")]
)
def test_an_unanswered_commit_is_repeated_only_if_no_batch_is_lost(fate, lost, outcome):
    harness = Harness()
    transaction = harness.begin()
    copy = write_and_copy(harness, lost)
    harness.meet(messages.EndTransaction, fate)
    transaction.commit()
    assert not harness.wait(lambda: transaction.done, 0.5)
    harness.partitions[0] = copy
    harness.lose_connection()
    assert harness.wait(lambda: transaction.done)
    assert transaction.outcome == outcome
    assert harness.coordinator.find("id").marker.commit == (not lost)


def test_an_empty_transaction_asks_nobody():
    harness = Harness()
    assert (harness.commit(harness.begin()), harness.ends) == ("committed", [])


@pytest.mark.parametrize("fate", [Forbidden(), UnknownProducer(), OutOfOrderSequence(), ProducerFenced(), "lost"])
def test_a_failed_batch_aborts_and_the_producer_never_raises_its_own_epoch(fate):
    harness = Harness(delivery_timeout=10.0, batch_bytes=30)
    transaction = harness.begin(*(b"%020d" % n for n in range(20)))
    harness.fate = lambda request: fate if isinstance(request, messages.Produce) and len(harness.sent) > 2 else "ok"
    assert (harness.commit(transaction), harness.ends) == ("aborted", [False])
    assert {read_header(body).producer_epoch for _, body in harness.sent} == {0}
    assert not harness.accumulator.incomplete
    failed = [batch for _, delivery in harness.deliveries if (batch := delivery._locate()[0]).error]
    assert {len(batch.unreported.failure.indexes) for batch in failed} == {0}, (
        "the log would repeat the transaction's error"
    )
    harness.meet(messages.Produce)
    assert harness.commit(harness.begin(b"next")) == "committed"


@pytest.mark.slow
def test_a_commit_is_repeated_for_as_long_as_it_takes():
    harness = Harness()
    transaction = harness.begin(b"a")
    harness.meet(messages.EndTransaction, *["deaf"] * 100)
    transaction.commit()
    assert not harness.wait(lambda: transaction.outcome, 200)
    assert harness.wait(lambda: transaction.outcome == "committed", 1000)
    assert set(harness.ends) == {True}


@pytest.mark.parametrize("cause", ["closed", "fenced", "internal"])
def test_a_commit_that_may_have_got_through_is_never_called_aborted(cause):
    harness = Harness()
    transaction = harness.begin(b"a")
    harness.meet(messages.EndTransaction, "deaf", ProducerFenced() if cause == "fenced" else InternalError())
    transaction.commit()
    assert harness.wait(lambda: harness.ends)
    if cause == "closed":
        harness.sender.on_failure(ClientClosed())
    assert harness.wait(lambda: transaction.done)
    assert transaction.outcome == "unknown"


@pytest.mark.parametrize("is_flushed", [False, True])
def test_a_producer_goes_on_after_a_timeout_but_not_after_a_successor(is_flushed):
    harness = Harness()
    for fence in (False, True):
        transaction = harness.begin(b"a%d" % fence)
        assert harness.wait(lambda: not harness.accumulator.incomplete)
        if fence:
            harness.start_successor()
        else:
            harness.coordinator.run_time += 60_000
            harness.coordinator.on_tick()
        if not is_flushed:
            harness.send(b"late")
        assert harness.commit(transaction) == "aborted"
        assert bool(harness.manager.fenced) == fence
    successor = harness.coordinator.find("id").producer
    assert harness.commit(harness.manager.begin()) == "aborted"
    assert harness.coordinator.find("id").producer == successor


def test_a_call_that_is_under_way_keeps_its_record_out_of_the_next_transaction():
    harness = Harness()
    first, second = harness.begin(), harness.manager.begin()
    first.calls.add("thread")
    first.abort(ClientClosed())
    assert not harness.wait(lambda: harness.manager.is_open(second))
    harness.send(b"late")
    first.calls.clear()
    assert harness.wait(lambda: harness.manager.is_open(second))
    assert (harness.commit(second), harness.sent) == ("committed", [])


def test_an_old_node_is_named_and_gets_nothing_of_a_transaction():
    harness = Harness()
    transaction = harness.begin(b"a")
    harness.software = "zbroker 0.3.0"
    harness.lose_connection()
    transaction.commit()
    assert harness.wait(lambda: transaction.done)
    assert isinstance(transaction.error, UnsupportedVersion)
    assert "n1 runs zbroker 0.3.0" in str(transaction.error)
    assert (harness.sent, harness.ends) == ([], [])
    harness.software = "zbroker 0.28.0"
    assert harness.commit(harness.begin(b"b")) == "committed"


def test_a_commit_does_not_wait_for_a_deleted_topic():
    harness = Harness()
    transaction = harness.begin()
    write_and_copy(harness, 0)
    harness.exists = False
    harness.metadata._apply(harness._metadata(), None, harness.now)
    harness.lose_connection()
    assert harness.commit(transaction) == "committed"
