"""`producer.transaction(consumer, records)`: what it commits, what it refuses, and what the next poll returns."""

# ruff: noqa: PT012 (it is the end of a block that raises)

from __future__ import annotations

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest
from client.producer.test_transactions_on_a_node import Place, expel
from support.patience import PATIENCE

from zbroker import (
    Admin,
    AsyncConsumer,
    AsyncProducer,
    Consumer,
    InvalidRequest,
    MemberFenced,
    Producer,
    TransactionAborted,
    WaitTimedOut,
)
from zbroker.client.consumer import consumer_coordinator, partition_fetcher
from zbroker.client.logger import log
from zbroker.testing.nodes import running_node, wait_for

VALUES = [b"0", b"1", b"2", b"3"]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as node, Admin(node.servers, PATIENCE) as admin:
        yield node, admin


@pytest.fixture
def place(node):
    return Place(*node)


@pytest.fixture
def producer(place):
    with place.producer() as producer:
        yield producer


@pytest.fixture
def consumer(place):
    with place.consumer(*VALUES, until_end=True, request_timeout=PATIENCE) as consumer:
        yield consumer


def take(consumer, count=4):
    records = []
    while len(records) < count:
        more = consumer.poll(PATIENCE, count - len(records))
        assert more, f"only {records} have come"
        records += more
    return records


def copy(place, producer, consumer, records, *, fails=False):
    with contextlib.suppress(ConnectionError), producer.transaction(consumer, records) as tx:
        tx.send_many(place.name, [record.value for record in records])
        if fails:
            raise ConnectionError


def logged(caplog):
    assert log.flush(PATIENCE)
    return caplog.text


def abort_upstream(place, count):
    with (
        Producer(place.servers, transactional_id=place.input) as upstream,
        contextlib.suppress(ValueError),
        upstream.transaction() as tx,
    ):
        tx.send_many(place.input, [b"aborted"] * count).result(PATIENCE)
        raise ValueError


def test_a_block_commits_exactly_its_records(place, producer, consumer):
    records = take(consumer)
    with producer.transaction(consumer, records[0]):
        pass
    assert consumer.committed() == {(place.input, 0): 1}
    copy(place, producer, consumer, [records[2], records[1]])
    copy(place, producer, consumer, [])
    assert consumer.committed() == {(place.input, 0): 3}


def test_an_iteration_has_a_block_for_each_record(place, producer, consumer):
    failures = {b"0", b"3"}
    for record in consumer:
        copy(place, producer, consumer, [record], fails=record.value in failures)
        failures.discard(record.value)
    assert place.read() == VALUES


@pytest.mark.parametrize(
    ("chosen", "words"),
    [([2], "leaves out the uncommitted offset 1"), ([1, 3], "offset 2"), ([0], "already"), ([1, 1], "twice")],
)
def test_a_gap_or_a_repeat_raises_before_the_block(place, producer, consumer, chosen, words):
    records = take(consumer)
    copy(place, producer, consumer, records[:1])
    with pytest.raises(InvalidRequest, match=words), producer.transaction(consumer, [records[at] for at in chosen]):
        pytest.fail("it has begun")
    assert take(consumer, 3) == records[1:]


def test_offsets_without_records_are_no_gap_and_hide_none(place, producer):
    place.consumer(b"0").close()
    abort_upstream(place, 3)
    with place.consumer(b"1", b"2") as consumer:
        records = take(consumer, 3)
        with pytest.raises(InvalidRequest, match="uncommitted offset 5"):
            copy(place, producer, consumer, records[::2])
        copy(place, producer, consumer, records)
    assert place.read() == [b"0", b"1", b"2"]


def test_a_record_that_fails_with_its_transaction_has_the_reason(place):
    with (
        place.producer(linger_ms=10_000) as producer,
        contextlib.suppress(ZeroDivisionError),
        producer.transaction() as tx,
    ):
        delivery = tx.send(place.name, b"late")
        raise ZeroDivisionError
    assert delivery.exception().details["reason"] == "application"


def test_after_an_abort_records_are_tried_again_or_come_again(place, producer, consumer):
    records = take(consumer)
    copy(place, producer, consumer, records, fails=True)
    copy(place, producer, consumer, records[:1])
    with pytest.raises(TransactionAborted, match="discard the current records"):
        copy(place, producer, consumer, records[2:])
    assert not consumer.ended
    assert take(consumer, 3) == records[1:]


def test_a_rewind_goes_to_the_first_uncommitted_record_though_a_seek_has_led_there(place, producer, consumer):
    copy(place, producer, consumer, take(consumer, 1))
    consumer.seek(place.input, 0, 3)
    records = take(consumer, 1)
    copy(place, producer, consumer, records, fails=True)
    with pytest.raises(InvalidRequest, match="would skip offset 3"):
        consumer.seek(place.input, 0, 4)
    assert take(consumer, 1) == records


def test_a_loop_that_repeats_a_hopeless_block_is_stopped(place, producer, consumer):
    records = take(consumer)
    expel(consumer)
    reasons = []
    with pytest.raises(InvalidRequest, match="cannot succeed"):
        for _ in range(100):
            try:
                copy(place, producer, consumer, records)
            except TransactionAborted as error:
                reasons.append(error.details["reason"])
    assert set(reasons) == {"not_owned"}


def test_a_loop_that_polls_on_and_keeps_its_refused_records_is_stopped(place, producer, consumer):
    held = take(consumer)
    copy(place, producer, consumer, held, fails=True)
    with pytest.raises(InvalidRequest, match="cannot succeed"):
        for _ in range(20):
            held += take(consumer)
            with contextlib.suppress(TransactionAborted):
                copy(place, producer, consumer, held)


def test_a_loop_that_forgets_its_refused_records_is_not_stopped(place, producer, consumer):
    for _ in range(20):
        records = take(consumer)
        copy(place, producer, consumer, records[:1], fails=True)
        with pytest.raises(TransactionAborted):
            copy(place, producer, consumer, records[1:])
    copy(place, producer, consumer, take(consumer))
    assert place.read() == VALUES


def test_a_partition_that_is_lost_within_the_block_aborts_it(place, producer, consumer):
    records = take(consumer)
    with pytest.raises(TransactionAborted), producer.transaction(consumer, records) as tx:
        tx.send(place.name, b"lost")
        expel(consumer)
    with pytest.raises(MemberFenced):
        consumer.poll(0)
    copy(place, producer, consumer, take(consumer))
    assert place.read() == VALUES


@pytest.mark.parametrize("mistake", ["poll", "append", "commit_offsets"])
def test_input_that_the_block_has_not_named_aborts_it(place, producer, consumer, mistake):
    records = take(consumer, 2)
    named = records[:1]
    with pytest.raises(InvalidRequest), producer.transaction(consumer, named) as tx:
        tx.send(place.name, b"twice")
        if mistake == "poll":
            take(consumer, 1)
        elif mistake == "append":
            named.append(records[1])
        else:
            tx.commit_offsets(consumer)
    assert (place.read(), consumer.committed()) == ([], {})


def test_wrong_arguments_are_refused_at_once(place, producer, consumer):
    with place.consumer(auto_commit=True) as automatic, Consumer(place.servers, place.input) as alone:
        for arguments, words in (
            ((consumer,), "list"),
            ((consumer, iter([])), "list"),
            ((consumer, [b"value"]), "not a bytes"),
            (([], consumer), "not of a list"),
            ((automatic, []), "auto_commit=False"),
            ((alone, []), "group="),
        ):
            with pytest.raises(InvalidRequest, match=words):
                producer.transaction(*arguments)


def test_an_unknown_outcome_is_awaited_through_an_outage(place, producer):
    with place.consumer(*VALUES, request_timeout=1, session_timeout=PATIENCE) as consumer:
        records = take(consumer)
        with contextlib.ExitStack() as stack:
            stack.enter_context(patch.object(producer._transactions, "settle", side_effect=WaitTimedOut("too slow")))
            with pytest.raises(WaitTimedOut):
                copy(place, producer, consumer, records[:2])
            stack.enter_context(place.frozen())
            assert consumer.poll(1.5) == []
        assert take(consumer, 2) == records[2:]
    assert place.read() == VALUES[:2]


def test_tasks_with_a_block_each_do_not_commit_past_a_failure(place):
    async def copy_one(producer, consumer, record, failures):
        async with producer.transaction(consumer, record) as tx:
            await tx.send(place.name, record.value)
            if record.value in failures:
                raise ConnectionError(failures.pop())

    async def main():
        failures = [b"1"]
        consumer = place.consumer(*VALUES, kind=AsyncConsumer, until_end=True)
        async with place.producer(AsyncProducer) as producer, consumer:
            while not consumer.ended:
                blocks = [copy_one(producer, consumer, record, failures) for record in await consumer.poll(PATIENCE)]
                errors = await asyncio.gather(*blocks, return_exceptions=True)
                assert InvalidRequest not in map(type, errors)

    asyncio.run(main())
    assert place.read() == VALUES


def test_records_of_a_deleted_topic_do_not_commit_those_of_its_successor(place, producer):
    with place.consumer(b"old") as consumer:
        old = take(consumer, 1)
        place.admin.delete_topic(place.input)
        place.admin.create_topic(place.input)
        place.consumer(b"new").close()
        take(consumer, 1)
        with pytest.raises(TransactionAborted, match="a different record"):
            copy(place, producer, consumer, old)
        copy(place, producer, consumer, take(consumer, 1))
    assert place.read() == [b"new"]


def test_a_block_in_another_thread_leaves_the_buffer_to_the_polling_thread(place, producer, consumer):
    records = take(consumer)
    with ThreadPoolExecutor(1) as thread, patch.object(consumer._collector, "take_positions") as take_positions:
        thread.submit(copy, place, producer, consumer, records).result(PATIENCE)
    take_positions.assert_not_called()
    assert consumer.committed() == {(place.input, 0): 4}


# The end of a job ---


@pytest.mark.parametrize("done", [0, 2])
def test_a_job_that_has_dropped_its_last_records_fails(place, producer, consumer, done):
    copy(place, producer, consumer, take(consumer, done))
    while not consumer.ended:
        consumer.poll(PATIENCE)
    with pytest.raises(InvalidRequest, match=f"no transaction has committed {4 - done} records"):
        consumer.close()
    with place.consumer(until_end=True) as successor:
        assert [record.value for record in successor] == VALUES[done:]


def test_a_job_that_fails_at_its_end_keeps_its_own_error(place, producer, consumer):
    with pytest.raises(ConnectionError), consumer, producer.transaction(consumer, list(consumer)):
        raise ConnectionError


def test_a_job_may_commit_its_last_records_as_it_closes(place, producer, caplog):
    held = []
    with place.consumer(
        *VALUES, until_end=True, on_revoked=lambda _: copy(place, producer, consumer, held)
    ) as consumer:
        copy(place, producer, consumer, take(consumer, 1))
        held += consumer
    assert place.read() == VALUES
    assert "no transaction has committed" not in logged(caplog)


def test_a_job_without_any_block_warns(producer, consumer, caplog):
    assert len(list(consumer)) == 4
    consumer.close()
    assert "no transaction has committed 4 records" in logged(caplog)


# Commits before the first block ---


def test_an_empty_block_protects_the_first_records_from_a_plain_commit(place, producer, consumer):
    copy(place, producer, consumer, [])
    take(consumer)
    consumer.commit()
    assert consumer.committed().get((place.input, 0), 0) == 0


def test_a_plain_commit_before_the_first_block_is_reported_even_after_a_rebalance(place, producer, consumer, caplog):
    records = take(consumer)
    consumer.commit()
    assert "no transaction has begun yet" in logged(caplog)
    expel(consumer)
    with pytest.raises(InvalidRequest, match=r"commit\(\) has committed offset 0"):
        copy(place, producer, consumer, records)


def test_a_refused_consumer_does_not_commit_automatically_what_it_has_handed_out(place, producer):
    with place.consumer(*VALUES, auto_commit=True) as consumer:
        records = iter(consumer)
        with pytest.raises(InvalidRequest, match="auto_commit=False"):
            copy(place, producer, consumer, [next(records)])
        with pytest.raises(InvalidRequest, match="auto_commit=False"):
            next(records)
    with place.consumer() as successor:
        assert [record.value for record in take(successor)] == VALUES


# Habits of programs, also with `commit_offsets` ---


def copy_by_offsets(place, producer, consumer, records, offsets=None, *, fails=False):
    with contextlib.suppress(ConnectionError), producer.transaction() as tx:
        tx.send_many(place.name, [record.value for record in records])
        if fails:
            raise ConnectionError
        tx.commit_offsets(consumer, offsets)


@pytest.mark.parametrize("done", [0, 2])
@pytest.mark.parametrize("block", [copy, copy_by_offsets])
def test_a_plain_commit_leaves_out_the_input_of_an_abort(place, producer, consumer, caplog, block, done):
    if done:
        block(place, producer, consumer, take(consumer, done))
    block(place, producer, consumer, take(consumer, 2), fails=True)
    consumer.commit()
    assert consumer.committed().get((place.input, 0), 0) == done
    assert "leaves out records" in logged(caplog)


@pytest.mark.parametrize("block", [copy, copy_by_offsets])
def test_a_consumer_of_another_cluster_is_refused(place, producer, consumer, block):
    records = take(consumer)
    with (
        patch.object(consumer._handler.metadata, "cluster_id", "another"),
        pytest.raises(InvalidRequest, match="another cluster"),
    ):
        block(place, producer, consumer, records)


def test_a_seek_to_the_earliest_record_after_an_abort_skips_nothing(place, producer, consumer, caplog):
    records = take(consumer)
    copy(place, producer, consumer, records, fails=True)
    consumer.seek(place.input, 0, "earliest")
    assert take(consumer) == records
    assert "not handed out again" not in logged(caplog)


def test_a_program_whose_blocks_never_name_its_consumer_commits_as_it_says(place, producer, consumer):
    for record in take(consumer):
        with contextlib.suppress(ValueError), producer.transaction() as tx:
            tx.send(place.name, record.value)
            if record.value == b"0":
                raise ValueError
    consumer.commit()
    assert (consumer.poll(PATIENCE), consumer.ended) == ([], True)
    assert consumer.committed() == {(place.input, 0): 4}


def test_the_block_of_one_record_of_a_poll_can_be_repeated(place, producer, consumer):
    for record in take(consumer):
        copy_by_offsets(place, producer, consumer, [record], record, fails=True)
        copy_by_offsets(place, producer, consumer, [record], record)
    assert place.read() == VALUES


def test_committing_a_whole_poll_in_the_block_of_one_record_warns(place, producer, consumer, caplog):
    first, second, *_ = take(consumer)
    copy_by_offsets(place, producer, consumer, [first])
    assert "would lose" not in logged(caplog)
    copy_by_offsets(place, producer, consumer, [second])
    assert "would lose" in logged(caplog)


@pytest.mark.parametrize("failures", [1, 3, 100])
def test_a_job_whose_first_blocks_fail_does_them_again_or_says_so(place, producer, consumer, caplog, failures):
    blocks = 0
    while not consumer.ended:
        if records := consumer.poll(PATIENCE):
            blocks += 1
            copy_by_offsets(place, producer, consumer, records, fails=blocks <= failures)
    consumer.close()
    is_done = failures < 100
    assert place.read() == (VALUES if is_done else [])
    assert ("no transaction has committed 4 records" in logged(caplog)) is not is_done


# Lag and waiting ---


@pytest.mark.parametrize("plainly", [False, True])
def test_aborted_input_leaves_no_lag_and_uncommitted_input_does(place, producer, plainly):
    def lag_after_a_poll():
        assert consumer.poll(0.02) == []
        return place.admin.describe_group(place.name).lag

    with place.consumer(b"0", b"1", commit_interval=0.01) as consumer:
        records = take(consumer, 2)
        copy(place, producer, consumer, records[:1])
        abort_upstream(place, 20)
        wait_for(lambda: not consumer.poll(0.02) and consumer.position(place.input) == 23, PATIENCE)
        assert [lag_after_a_poll() for _ in range(5)][-1] >= 22
        if plainly:
            consumer.commit(records[1])
        else:
            copy(place, producer, consumer, records[1:])
        abort_upstream(place, 20)
        wait_for(lambda: lag_after_a_poll() == 0 and consumer.position(place.input) == 44, PATIENCE)
        wait_for(lambda: consumer.committed() == {(place.input, 0): 44}, PATIENCE)


def test_a_consumer_without_an_end_says_that_a_transaction_holds_it_back(place, producer, caplog, monkeypatch):
    monkeypatch.setattr(partition_fetcher, "STALL_WARNING", 0.0)
    words = f"waiting for the transaction that is open at offset 1 of {place.input}/0"
    with place.consumer(b"before") as consumer:
        take(consumer, 1)
        with producer.transaction() as tx:
            tx.send(place.input, b"open").result(PATIENCE)
            wait_for(lambda: words in logged(caplog), PATIENCE)
        assert take(consumer, 1)[0].value == b"open"
    assert logged(caplog).count(words) == 1


def test_a_member_says_that_it_waits_for_offsets_in_a_transaction(place, producer, consumer, caplog, monkeypatch):
    monkeypatch.setattr(consumer_coordinator, "PENDING_WARNING", 0.0)
    take(consumer, 1)
    with place.consumer() as successor:
        with producer.transaction() as tx:
            tx.commit_offsets(consumer)
            consumer.close()
            wait_for(lambda: successor.poll(0.02) or "waiting for the offsets of group" in logged(caplog), PATIENCE)
        assert take(successor, 1)[0].value == b"1"
