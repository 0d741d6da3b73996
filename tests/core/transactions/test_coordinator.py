"""The coordinator's decisions, by script. Every change of state is held to the module's table."""

import itertools

import pytest
from support.transitions import CheckedState

from zbroker.core.transactions import coordinator as module
from zbroker.core.transactions.coordinator import EPOCH_MAX, EXPIRE_IDS_MS, TransactionCoordinator
from zbroker.core.transactions.records import decode
from zbroker.errors import (
    DiskFull,
    InvalidRequest,
    InvalidTransactionState,
    ProducerFenced,
    TransactionAborted,
    TransactionBusy,
    UnknownTransaction,
    UnsupportedVersion,
)
from zbroker.protocol import messages as m
from zbroker.protocol.peer_messages import GROUP, CheckTransaction, Marker, Unfinished

A, B, G = ("topic", 0), ("topic", 1), ("readers", GROUP)
TABLE = CheckedState(TransactionCoordinator)


class Bench:
    """A coordinator whose id `x` has the producer `self.first`, and a timeout of a second."""

    def __init__(self):
        self.ids, self.events, self.log, self.leader_epoch = itertools.count(7), [], [], 0
        self.c = None
        self.fail_over()
        self.first = self.init()

    def append(self):
        self.log += self.c.take_records() if self.c else []

    def fail_over(self, run_time=0, **options):
        """The next leader has only the records."""
        self.append()
        transactions = {}
        for _, key, value, _ in self.log:
            name, new = decode(key, value)
            old = transactions.pop(name, None)
            if new is not None:
                transactions[name] = new
                if old is not None and not old.is_ending:  # the step to idle may have no record
                    TABLE.check(old.state, new.state)
        self.leader_epoch += 1
        self.c = TransactionCoordinator(
            transactions, leader_epoch=self.leader_epoch, run_time=run_time, new_producer_id=lambda: next(self.ids),
            report=lambda event, **facts: self.events.append((event, facts)), **{"may_lack_records": False, **options},
        )  # fmt: skip

    def init(self, producer=(-1, -1), name="x", **fields):
        self.append()
        return self.c.init(m.InitProducerId(transaction_timeout=1000, **named(producer, name), **fields))

    def end(self, producer, commit, **fields):
        self.append()
        return self.c.end(m.EndTransaction(commit=commit, **named(producer), **fields))

    def check(self, producer, target, adds=False):
        return self.c.check(CheckTransaction("x", *producer, target, adds))

    def confirm(self, name="x"):
        """The markers arrive. Returns them."""
        self.append()
        marker = self.c.find(name).marker
        self.c.decided.remove(name)
        self.c.complete(name, marker)
        return marker

    def tick(self, run_time):
        self.append()
        self.c.run_time = run_time
        self.c.on_tick()


def named(producer, name="x"):
    return {"transactional_id": name, "producer_id": producer[0], "producer_epoch": producer[1]}


@pytest.fixture
def bench():
    bench = Bench()
    yield bench
    bench.fail_over()


@pytest.mark.parametrize("commit", [True, False])
def test_an_end_raises_the_epoch_and_can_be_repeated_but_not_changed(bench, commit):
    least = bench.check(bench.first, A, adds=True)
    bench.c.add("x", (7, 0), [B, G, A])
    assert bench.end((7, 0), commit) == (7, 1)
    assert bench.c.find("x").targets() == [A, B, G]
    with pytest.raises(TransactionBusy):
        bench.c.add("x", (7, 1), [A])
    bench.fail_over()
    assert bench.confirm() == Marker(7, 1, commit, least) == Marker(7, 1, commit, (1 << 32) + 1)
    assert bench.check((7, 1), A, adds=True) == (2 << 32) + 2
    for keep_epoch in (False, True):
        assert bench.end((7, 0), commit, keep_epoch=keep_epoch) == (7, 1)
        with pytest.raises(InvalidTransactionState, match="committed" if commit else "aborted"):
            bench.end((7, 0), not commit, keep_epoch=keep_epoch)
    with pytest.raises(ProducerFenced):
        bench.check((7, 0), B, adds=True)  # a late batch
    assert (bench.c.find("x").state, bench.c.find("x").targets()) == ("open", [A])


def test_a_client_of_the_older_protocol_keeps_its_epoch_and_adds_by_itself(bench):
    for number in (1, 2):
        with pytest.raises(InvalidTransactionState):
            bench.check((7, 0), A)
        bench.c.add("x", (7, 0), [A])
        with pytest.raises(InvalidTransactionState, match="group"):
            bench.check((7, 0), G)
        assert bench.check((7, 0), A) == (1 << 32) + number
        assert bench.end((7, 0), True, keep_epoch=True) == bench.end((7, 0), True) == (7, 0)
        with pytest.raises(InvalidTransactionState):
            bench.check((7, 0), A)  # held, it would fall into the next transaction
        assert bench.confirm() == Marker(7, 0, True, (1 << 32) + number)


def test_without_an_open_transaction_only_an_abort_that_raises_the_epoch_is_taken(bench):
    for commit, keep_epoch in (True, False), (True, True), (False, True):
        with pytest.raises(InvalidTransactionState):
            bench.end((7, 0), commit, keep_epoch=keep_epoch)
    assert bench.end((7, 0), False) == bench.end((7, 0), False) == (7, 1)
    with pytest.raises(ProducerFenced):
        bench.check((7, 0), A, adds=True)
    with pytest.raises(UnknownTransaction):
        bench.c.add("y", (7, 1), [A])


def test_a_new_instance_waits_for_the_abort_and_the_old_one_never_comes_back(bench):
    bench.c.add("x", (7, 0), [A])
    for _ in range(2):
        with pytest.raises(TransactionBusy):
            bench.init(request_id="new")
    assert bench.confirm()[:3] == (7, 1, False)
    assert bench.init(request_id="new") == (7, 1)
    for zombie in (bench.init, lambda old: bench.end(old, False), lambda old: bench.end(old, True)):
        with pytest.raises(ProducerFenced):
            zombie((7, 0))


def test_a_commit_is_confirmed_to_a_fenced_producer_without_its_successors_epoch(bench):
    bench.c.add("x", (7, 0), [A])
    bench.end((7, 0), True)
    bench.confirm()
    with pytest.raises(ProducerFenced):
        bench.init((7, 0))
    assert bench.init() == (7, 2)
    assert bench.end((7, 0), True) == (7, 0)


def test_a_repeated_or_late_init_fences_nobody(bench):
    assert bench.init((7, 0)) == bench.init((7, 0)) == (7, 1)
    assert bench.init(request_id="a") == (7, 2)
    assert bench.init(request_id="b") == bench.init(request_id="b") == (7, 3)
    with pytest.raises(ProducerFenced):
        bench.init(request_id="a")
    assert bench.c.find("x").producer == (7, 3)


@pytest.mark.parametrize("reason", ["timeout", "operator"])
@pytest.mark.parametrize("goes_on", [Bench.init, lambda bench, old: bench.end(old, False)])
def test_the_producer_and_the_log_are_told_who_has_aborted(bench, reason, goes_on):
    bench.tick(500)
    bench.c.add("x", (7, 0), [A])
    bench.tick(1499)
    assert bench.c.find("x").state == "open"
    for _ in range(2):
        bench.tick(1500) if reason == "timeout" else bench.c.abort(m.AbortTransaction(transactional_id="x"))
    assert [event for event, _ in bench.events] == [f"transaction_{'timed_out' if reason == 'timeout' else 'aborted'}"]
    bench.fail_over()
    assert bench.confirm()[:3] == (7, 1, False)
    for attempt in (lambda: bench.end((7, 0), True), lambda: bench.check((7, 0), A, adds=True)):
        with pytest.raises(TransactionAborted, match=reason) as raised:
            attempt()
        assert raised.value.details == {"reason": reason}
    bench.c.add("x", goes_on(bench, (7, 0)), [A])


def test_an_operator_aborts_neither_a_commit_nor_the_next_transaction(bench):
    bench.c.add("x", (7, 0), [A])
    bench.end((7, 0), True)
    with pytest.raises(InvalidTransactionState):
        bench.c.abort(m.AbortTransaction(transactional_id="x"))
    bench.confirm()
    bench.c.add("x", (7, 1), [A])
    with pytest.raises(InvalidTransactionState):
        bench.c.abort(m.AbortTransaction(**named((7, 0))))
    assert bench.c.find("x").state == "open"


def test_run_time_that_a_restart_has_lost_delays_no_timeout(bench):
    bench.tick(600_000)
    bench.c.add("x", (7, 0), [A])
    bench.fail_over(run_time=0)
    bench.tick(1000)
    assert bench.c.find("x").state == "aborting"


def test_the_last_epoch_ends_under_the_old_producer_id(bench, monkeypatch):
    assert EPOCH_MAX + 1 == 2**15 - 1
    monkeypatch.setattr(module, "EPOCH_MAX", 1)
    bench.c.add("x", bench.init(), [A])
    assert bench.end((7, 1), True) == bench.end((7, 1), True) == (8, 0)
    assert bench.confirm()[:3] == (7, 2, True)


def test_after_a_loss_the_next_instance_gets_a_producer_id_that_no_partition_fences(bench):
    bench.fail_over(may_lack_records=True)
    with pytest.raises(ProducerFenced, match="has lost"):
        bench.c.add("x", (7, 40), [A])
    assert [bench.init(), bench.init()] == [(8, 1), (8, 2)]


def test_after_a_disk_image_no_new_instance_reaches_the_epoch_of_a_running_instance(bench):
    bench.append()
    image = list(bench.log)
    running = bench.init()
    bench.append()
    bench.log = image
    bench.fail_over()
    assert bench.init() == (8, 1)
    with pytest.raises(ProducerFenced):
        bench.c.add("x", running, [A])


def test_a_transaction_whose_first_part_the_coordinator_has_lost_is_not_committed(bench):
    bench.c.add("x", bench.first, [B])
    with pytest.raises(TransactionAborted, match="has lost a part"):
        bench.end(bench.first, True, min_targets=2)
    with pytest.raises(TransactionBusy):
        bench.init(bench.first)
    assert not bench.confirm().commit


def test_what_cannot_be_written_changes_nothing(bench):
    bench.c.add("x", (7, 0), [A])
    before, bench.c.refusal = dict(bench.c.transactions), DiskFull()
    for change in bench.init, lambda: bench.end((7, 0), True), lambda: bench.check((7, 0), B, True):
        with pytest.raises(DiskFull):
            change()
    with pytest.raises(DiskFull):
        bench.tick(5000)
    assert (bench.c.transactions, bench.c.decided, bench.events) == (before, [], [])
    assert bench.check((7, 0), A)


def test_a_busy_producer_writes_two_records_for_a_transaction(bench):
    producer = bench.first
    bench.append()
    for step in range(5):
        bench.c.add("x", producer, [A])
        bench.c.add("x", producer, [B])
        producer = bench.end(producer, True)
        bench.confirm()
        bench.tick(100 * step)
    bench.append()
    assert len(bench.log) == 1 + 5 * 2
    bench.tick(2000)
    bench.fail_over()
    assert not bench.c.decided


@pytest.mark.slow
def test_idle_ids_are_listed_in_pages_and_expire_a_few_at_a_time(bench):
    names = [f"job-{number}" for number in range(1500)]
    for name in names:
        bench.init(name=name)
    bench.c.add("x", (7, 0), [A])
    bench.end((7, 0), True)
    first, after = bench.c.page(m.ListTransactions(include_idle=True))
    assert bench.c.page(m.ListTransactions(include_idle=True, after=after)) == (names[999:], -1)
    assert first == ["x", *names[:999]]
    assert bench.c.page(m.ListTransactions()) == (["x"], -1)
    bench.tick(EXPIRE_IDS_MS - 1)
    for left in range(1501, 1, -100):
        assert len(bench.c.transactions) == left
        bench.tick(EXPIRE_IDS_MS)
    bench.fail_over()
    assert list(bench.c.transactions) == bench.c.decided == ["x"]


def test_ids_of_one_transaction_each_do_not_pile_up_and_push_out_no_other(bench, monkeypatch):
    monkeypatch.setattr(module, "IDS_KEPT", 5)

    def transact(name, producer):
        bench.c.add(name, producer, [A])
        bench.append()
        bench.c.end(m.EndTransaction(commit=True, keep_epoch=True, **named(producer, name)))
        bench.confirm(name)

    transact("x", bench.first)
    transact("x", bench.first)
    bench.c.add("open", bench.c.init(m.InitProducerId(transactional_id="open", transaction_timeout=99_000)), [A])
    for number in range(30):
        transact(f"job-{number}", bench.init(name=f"job-{number}"))
        bench.tick((number + 1) * module.COMPLETE_MS)
    bench.fail_over()
    assert sorted(bench.c.transactions) == [*(f"job-{number}" for number in range(25, 30)), "open", "x"]


def test_a_transaction_has_a_limit_of_partitions(bench):
    bench.c.add("x", (7, 0), [(str(number), 0) for number in range(module.TARGETS_MAX)])
    with pytest.raises(InvalidRequest, match="at most 10000"):
        bench.c.add("x", (7, 0), [A])


def test_a_leader_is_told_only_the_outcome_of_the_transaction_that_it_has(bench):
    asked = [Unfinished(7, 0, A), Unfinished(7, 1, A), Unfinished(7, 0, B), Unfinished(99, 0, A)]
    bench.c.add("x", (7, 0), [A])
    assert bench.c.outcomes(asked) == {0: None, 2: None}
    bench.end((7, 0), True)
    marker = bench.confirm()
    assert bench.c.outcomes(asked) == {0: marker, 2: marker}  # the marker has epoch 1, but is not that one's end
    bench.c.add("x", (7, 1), [A])
    assert bench.c.outcomes(asked) == {0: marker, 1: None, 2: marker}
    bench.end((7, 1), True, keep_epoch=True)
    marker = bench.confirm()
    bench.c.add("x", (7, 1), [A])
    assert bench.c.outcomes([Unfinished(7, 1, A), Unfinished(7, 1, B)]) == {0: None, 1: marker}


def test_a_record_of_a_later_version_is_not_guessed_at():
    with pytest.raises(UnsupportedVersion, match="__transactions"):
        decode(b"x", b"\x01")


def test_a_commit_that_may_be_about_a_lost_transaction_is_reported(bench):
    bench.c.add("x", bench.first, [A])
    bench.end(bench.first, True, keep_epoch=True)
    bench.fail_over()
    bench.c.doubt_transactions()
    assert bench.end(bench.first, True, keep_epoch=True) == bench.first
    assert bench.events == [("transaction_unchecked", {"transactional_id": "x"})]


def test_a_producer_that_cannot_retry_commits_after_a_crash_with_a_warning(bench):
    bench.c.add("x", bench.first, [A])
    bench.c.doubt_transactions()
    assert bench.end(bench.first, True, keep_epoch=True, cannot_retry=True) == bench.first
    assert bench.events == [("transaction_unchecked", {"transactional_id": "x"})]
