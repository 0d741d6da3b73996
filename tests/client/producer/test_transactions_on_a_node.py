"""Transactions as programs and operators use them, on one real node."""

# ruff: noqa: PT012, SIM117 (it is the end of a block that raises)

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import logging
import traceback
from concurrent.futures import ThreadPoolExecutor

import pytest
from click.testing import CliRunner
from client.tracing import interrupted
from support.patience import PATIENCE

from zbroker import (
    Admin,
    AsyncConsumer,
    AsyncProducer,
    ClientClosed,
    Consumer,
    InvalidRequest,
    MemberFenced,
    MessageTooLarge,
    Producer,
    ProducerFenced,
    SerializationError,
    TransactionAborted,
    UnknownTransaction,
    WaitTimedOut,
)
from zbroker.cli.root import cli
from zbroker.testing.nodes import free_ports, running_node, wait_for

NAMES = (f"t{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as node, Admin(node.servers, PATIENCE) as admin:
        with pytest.raises(UnknownTransaction):
            admin.describe_transaction("nobody")
        assert admin.transactions() == []
        yield node, admin


class Place:
    """A topic, a transactional id and a group of one name, and a topic with input."""

    def __init__(self, node, admin):
        self.node, self.servers, self.admin, self.name = node, node.servers, admin, next(NAMES)
        self.input = f"{self.name}-in"
        admin.create_topics([self.name, self.input])

    def producer(self, kind=Producer, **options):
        return kind(self.servers, transactional_id=self.name, **options)

    def consumer(self, *values, kind=Consumer, auto_commit=False, **options):
        with Producer(self.servers) as plain:
            plain.send_many(self.input, values)
        return kind(self.servers, self.input, group=self.name, start="earliest", auto_commit=auto_commit, **options)

    def copy(self, producer, consumer, records, error=None):
        with contextlib.suppress(ValueError, TransactionAborted), producer.transaction() as tx:
            tx.send_many(self.name, [record.value for record in records])
            tx.commit_offsets(consumer)
            if error is not None:
                raise error
        return tx.outcome

    def read(self):
        with Consumer(self.servers, self.name, start="earliest", until_end=True) as consumer:
            return [record.value for record in consumer]

    def write(self, producer, value):
        with producer.transaction() as tx:
            tx.send(self.name, value)
        return tx

    @contextlib.contextmanager
    def frozen(self):
        self.node.freeze()
        try:
            yield
        finally:
            self.node.thaw()


@pytest.fixture
def place(shared_node):
    return Place(*shared_node)


@pytest.mark.parametrize(
    "options",
    [
        {"transactional_id": ""},
        {"transactional_id": 7},
        {"transactional_id": "a\ud800"},
        {"transactional_id": "a", "acks": "leader"},
        {"transactional_id": "a", "transaction_timeout": 0},
    ],
)
def test_wrong_options_are_refused_at_once(options):
    with pytest.raises(InvalidRequest, match="transaction"):
        Producer(f"127.0.0.1:{free_ports()}", **options)


def test_without_a_node_a_block_does_not_begin_and_says_why():
    port = free_ports()
    with Producer(f"127.0.0.1:{port}", transactional_id="a") as producer:

        def names_the_node():
            with pytest.raises(WaitTimedOut, match="could not begin") as raised, producer.transaction(timeout=0.05):
                pytest.fail("it has begun")
            assert not raised.value.outcome_unknown
            return str(port) in str(raised.value)

        wait_for(names_the_node, PATIENCE)


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
def test_a_block_commits_and_an_exception_aborts(place, error):
    with place.producer(linger_ms=100_000) as producer:
        assert place.write(producer, b"1").outcome == "committed"
        with pytest.raises(error), producer.transaction() as tx:
            tx.send_many(place.name, [b"2", b"3"]).result(PATIENCE)
            tx.send(place.name, b"4")
            raise error
        assert tx.outcome == "aborted"
        place.write(producer, b"5")
    assert place.read() == [b"1", b"5"]


def test_a_failed_send_aborts_though_nobody_looks(place):
    with place.producer() as producer:
        with pytest.raises(TransactionAborted, match="nowhere") as raised, producer.transaction() as tx:
            tx.send(place.name, b"1").result(PATIENCE)
            tx.send("nowhere", b"2")
        assert (raised.value.details["reason"], raised.value.outcome_unknown) == ("unknown_topic", False)
    assert place.read() == []


def test_a_record_that_send_refuses_leaves_the_block_open(place):
    with place.producer() as producer:
        with producer.transaction() as tx:
            tx.send(place.name, b"1").result(PATIENCE)
            with pytest.raises(SerializationError):
                tx.send(place.name, object())
            with pytest.raises(SerializationError):
                tx.send_many(place.name, [b"never", object()])
            with pytest.raises(MessageTooLarge):
                tx.send(place.name, bytes(20 << 20))
            tx.send(place.name, b"2")
        with pytest.raises(TransactionAborted), producer.transaction() as tx:
            with pytest.raises(MessageTooLarge):
                tx.send_many(place.name, [b"a part", bytes(20 << 20)])
    assert place.read() == [b"1", b"2"]


@pytest.mark.parametrize("kind", [Producer, AsyncProducer])
def test_a_number_as_the_first_argument_is_still_the_timeout(kind):
    async def enter():
        async with kind(servers, transactional_id="a") as producer, producer.transaction(0.05):
            pytest.fail("it has begun")

    servers = f"127.0.0.1:{free_ports()}"
    with pytest.raises(WaitTimedOut, match=r"after 0\.05 s"):
        if kind is AsyncProducer:
            asyncio.run(enter())
        with kind(servers, transactional_id="a") as producer, producer.transaction(0.05):
            pytest.fail("it has begun")


def test_misuse_is_refused_and_harms_nothing(place):
    with Producer(place.servers) as plain, pytest.raises(InvalidRequest, match="transactional_id"):
        plain.transaction()
    with place.producer() as producer:
        with producer.transaction() as tx:
            tx.send(place.name, b"1")
            for send in (producer.send, producer.send_many):
                with pytest.raises(InvalidRequest, match="only in transactions"):
                    send(place.name, b"2")
            with pytest.raises(InvalidRequest, match="nested"):
                place.write(producer, b"3")
        with producer.transaction(), pytest.raises(InvalidRequest, match="not open"):
            tx.send(place.name, b"4")
        with place.consumer(auto_commit=True) as consumer:
            for wrong, sentence in ((consumer, "auto_commit=False"), ("group", "of a Consumer.* not of a str$")):
                with pytest.raises(InvalidRequest, match=sentence), producer.transaction() as tx:
                    tx.commit_offsets(wrong)
    with place.producer(transaction_timeout=100_000) as producer:
        with pytest.raises(InvalidRequest, match="max_transaction_timeout"):
            place.write(producer, b"5")
    assert place.read() == [b"1"]


def test_threads_take_turns(place):
    def write(number):
        with contextlib.suppress(ValueError), producer.transaction() as tx:
            tx.send(place.name, b"%d" % number).result(PATIENCE)
            if number % 3 == 0:
                raise ValueError
            tx.send(place.name, b"%d" % number)

    with place.producer() as producer, ThreadPoolExecutor(4) as pool:
        list(pool.map(write, range(12)))
    values = [int(value) for value in place.read()]
    assert values[::2] == values[1::2]
    assert sorted(values[::2]) == [number for number in range(12) if number % 3]


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_ctrl_c_anywhere_in_a_block_leaves_a_true_outcome_and_a_usable_producer(place):
    def write():
        tx.__enter__()
        try:
            tx.send(place.name, b"%d" % at)
            tx.__exit__(None, None, None)
        except KeyboardInterrupt as error:
            frames = {frame.name for frame in traceback.extract_tb(error.__traceback__)[1:-1]}
            if "__exit__" not in frames or len(frames) == 1:  # no context manager can guard its first instruction
                tx.__exit__(KeyboardInterrupt, error, None)
            raise

    with place.producer() as producer:
        committed = [b"first"]
        place.write(producer, b"first")
        for at in itertools.count(2):
            tx = producer.transaction(PATIENCE)
            was_interrupted = interrupted(write, at)
            with producer.transaction(PATIENCE):
                assert tx.outcome in ("committed", "aborted")
            committed += [b"%d" % at] * (tx.outcome == "committed")
            if not was_interrupted:
                break
    assert at > 30
    assert place.read() == committed


def test_a_successor_fences(place):
    with place.producer() as old, contextlib.ExitStack() as stack:
        with pytest.raises(ProducerFenced, match="need different ids") as raised, old.transaction() as tx:
            tx.send(place.name, b"1").result(PATIENCE)
            new = stack.enter_context(place.producer())
            place.write(new, b"2")
        assert (tx.outcome, raised.value.outcome_unknown) == ("aborted", False)
        with pytest.raises(ProducerFenced):
            place.write(old, b"3")
        place.write(new, b"4")
    assert place.read() == [b"2", b"4"]


def test_an_expired_transaction_names_the_option(place):
    with place.producer(transaction_timeout=0.05) as producer:
        with pytest.raises(TransactionAborted, match="raise transaction_timeout"), producer.transaction() as tx:
            tx.send(place.name, b"1").exception(PATIENCE)
            wait_for(lambda: place.admin.describe_transaction(place.name).last_outcome == "aborted", PATIENCE)
    assert place.read() == []


def test_closing_aborts_an_open_block(place):
    producer = place.producer(transaction_timeout=3600)
    with pytest.raises(TransactionAborted, match="closed"), producer.transaction() as tx:
        tx.send(place.name, b"1").result(PATIENCE)
        producer.close()
    assert place.read() == []


@pytest.mark.parametrize("closes", [False, True])
def test_a_commit_that_takes_too_long_is_not_an_abort(place, closes):
    with place.producer() as producer:
        place.write(producer, b"1")
        with contextlib.ExitStack() as stack:
            with pytest.raises(WaitTimedOut) as raised, producer.transaction(timeout=0.2) as tx:
                tx.send(place.name, b"2").result(PATIENCE)
                stack.enter_context(place.frozen())
            if closes:
                wait_for(lambda: tx._state.is_sent, PATIENCE)
                with pytest.raises(ClientClosed, match="may be committed or not"):
                    producer.close(0.1)
            assert (tx.outcome, raised.value.outcome_unknown) == ("unknown", True)
        if not closes:
            producer.flush(PATIENCE)
            assert (tx.outcome, place.read()) == ("committed", [b"1", b"2"])


@pytest.mark.parametrize("retries", [False, True])
@pytest.mark.parametrize("fails", ["before", "after"])
@pytest.mark.parametrize("bad", [b"0", b"2"])
def test_a_loop_neither_skips_nor_repeats_the_input_of_an_abort(place, bad, fails, retries):
    values, failures = [b"%d" % number for number in range(4)], {(bad, fails)}

    def step(value, where):
        if (value, where) in failures:
            failures.clear()
            raise ValueError

    with place.producer() as producer, place.consumer(*values) as consumer:
        for record in consumer:
            while True:
                with contextlib.suppress(ValueError, TransactionAborted), producer.transaction() as tx:
                    tx.send(place.name, record.value)
                    step(record.value, "before")
                    tx.commit_offsets(consumer)
                    step(record.value, "after")
                if tx.outcome == "committed" or not retries:
                    break
            if tx.outcome == "committed" and record.value == values[-1]:
                break
        assert consumer.committed() == {(place.input, 0): 4}
    assert place.read() == values


@pytest.mark.parametrize("iterates", [False, True])
def test_repeating_a_later_block_does_not_skip_the_input_of_one_that_never_named_its_consumer(place, iterates):
    with place.producer() as producer, place.consumer(b"1", b"2") as consumer:
        records = iter(consumer) if iterates else iter(lambda: consumer.poll(PATIENCE, 1)[0], None)
        next(records)
        with contextlib.suppress(ValueError), producer.transaction():
            raise ValueError
        second = [next(records)]
        assert [place.copy(producer, consumer, second) for _ in range(2)] == ["aborted"] * 2
        assert place.copy(producer, consumer, [next(records), next(records)]) == "committed"
    assert place.read() == [b"1", b"2"]


def expel(consumer):
    """As if the application had made no call for longer than `max_poll_interval`."""
    consumer._subscription.idle_since -= 10**6
    consumer._connection.wake()
    wait_for(lambda: not consumer.assignment(), PATIENCE)


@pytest.mark.parametrize("polls_again", [False, True])
def test_records_of_a_lost_partition_never_commit_without_their_offsets(place, polls_again):
    with place.producer() as producer, place.consumer(b"1") as consumer:
        records = consumer.poll(PATIENCE)
        assert place.copy(producer, consumer, records, ValueError) == "aborted"
        if polls_again:
            records = consumer.poll(PATIENCE)
        expel(consumer)
        assert [place.copy(producer, consumer, records) for _ in range(3)] == ["aborted"] * 3
        assert place.copy(producer, consumer, consumer.poll(PATIENCE)) == "committed"
    assert place.read() == [b"1"]


def test_offsets_get_the_time_of_their_block_and_not_that_of_one_request(place):
    with place.producer() as producer, place.consumer(b"1") as consumer:
        records = consumer.poll(PATIENCE)
        consumer._group._request_timeout = 0.0  # every coordinator is slower than this
        assert place.copy(producer, consumer, records) == "committed"


def test_a_block_that_outlives_its_membership_is_aborted(place):
    with place.producer() as producer, place.consumer(b"1") as consumer:
        records = consumer.poll(PATIENCE)
        expel(consumer)
        with pytest.raises(MemberFenced):
            consumer.poll(0)
        assert place.copy(producer, consumer, records + consumer.poll(PATIENCE)) == "aborted"
        assert place.copy(producer, consumer, consumer.poll(PATIENCE)) == "committed"
    assert place.read() == [b"1"]


def test_a_partition_that_goes_after_its_commit_aborts_nothing(place):
    with place.producer() as producer, place.consumer(b"1") as consumer:
        assert place.copy(producer, consumer, consumer.poll(PATIENCE)) == "committed"
        expel(consumer)
        with pytest.raises(MemberFenced):
            consumer.commit()
        assert place.copy(producer, consumer, []) == "committed"


def test_going_back_to_an_offset_that_has_expired_goes_on_at_the_earliest_record(place):
    with place.producer() as producer:
        with place.consumer(b"1", b"2", b"3") as consumer:
            assert place.copy(producer, consumer, consumer.poll(PATIENCE, 1)) == "committed"
        place.admin.delete_records(place.input, 0, 2)
        with place.consumer() as consumer:
            assert place.copy(producer, consumer, consumer.poll(PATIENCE), ValueError) == "aborted"
            assert place.copy(producer, consumer, consumer.poll(PATIENCE)) == "committed"
    assert place.read() == [b"1", b"3"]


def test_a_topic_that_is_created_anew_takes_whole_transactions(place):
    def recreate():
        place.admin.delete_topic(place.name)
        place.admin.create_topic(place.name)

    with place.producer() as producer:
        with contextlib.suppress(TransactionAborted), producer.transaction() as tx:
            tx.send(place.name, b"1").result(PATIENCE)
            recreate()
            tx.send(place.name, b"2")
        assert place.read() == {"committed": [b"2"], "aborted": []}[tx.outcome]
        recreate()
        place.write(producer, b"3")
    assert place.read() == [b"3"]


def test_asyncio_and_cancellation(place):
    async def copy(producer, consumer, ready, stack):
        records = await consumer.poll(PATIENCE, 1)
        async with producer.transaction() as tx:
            await (await tx.send(place.name, records[0].value))
            await tx.commit_offsets(consumer)
            ready.set_result(tx)
            if stack is None:
                await asyncio.Event().wait()
            stack.enter_context(place.frozen())

    async def cancelled(producer, consumer, stack=None):
        ready = asyncio.get_running_loop().create_future()
        task = asyncio.create_task(copy(producer, consumer, ready, stack))
        tx = await asyncio.wait_for(ready, PATIENCE)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        return tx

    async def main():
        async with (
            place.producer(AsyncProducer) as producer,
            place.consumer(b"1", b"2", kind=AsyncConsumer) as consumer,
        ):
            with pytest.raises(InvalidRequest, match="only in transactions"):
                await producer.send(place.name, b"0")
            assert (await cancelled(producer, consumer)).outcome == "aborted"
            with contextlib.ExitStack() as stack:
                tx = await cancelled(producer, consumer, stack)
                assert tx.outcome == "unknown"
            assert [record.value for record in await consumer.poll(PATIENCE)] == [b"2"]
            async with producer.transaction() as following:
                assert tx.outcome == "committed"
                await following.send_many(place.name, [b"3"])

    asyncio.run(main())
    assert place.read() == [b"1", b"3"]


@pytest.mark.parametrize("buffer_bytes", [2000, 1 << 20], ids=["full buffer", "empty buffer"])
def test_gathered_calls_and_blocks_keep_their_order(place, buffer_bytes):
    values = [(b"%d" % number).ljust(300 if number % 7 == 0 else 10) for number in range(300)]

    async def write(producer, part):
        async with producer.transaction() as tx:
            await asyncio.gather(tx.send_many(place.name, part[:20]), *(tx.send(place.name, one) for one in part[20:]))

    async def main():
        async with place.producer(AsyncProducer, batch_bytes=1000, buffer_bytes=buffer_bytes) as producer:
            await asyncio.gather(*(write(producer, values[first : first + 100]) for first in (0, 100, 200)))

    asyncio.run(main())
    assert place.read() == values


def test_an_operator_finds_and_aborts_a_transaction(place, monkeypatch):
    monkeypatch.setattr(logging.getLogger("zbroker"), "handlers", [])  # a command puts its own there

    def run(*arguments, status=0, of="transaction"):
        done = CliRunner().invoke(cli, [of, *arguments, "--servers", place.servers, "--timeout", str(PATIENCE)])
        assert done.exit_code == status, done.output
        return done

    with place.producer() as producer:
        with pytest.raises(TransactionAborted, match=r"^[^:]* by an operator$"), producer.transaction() as tx:
            tx.send(place.name, b"1").result(PATIENCE)
            assert place.name in run("list").stdout.split()
            assert [[place.name, 0]] in [one["partitions"] for one in json.loads(run("list", "--json").stdout)]
            assert "from 0" in run("describe", place.name, of="topic").stdout
            place.admin.reset_group(place.name, "earliest", topics=[place.name])
            assert f"open at offset 0 of {place.name}/0" in run("describe", place.name, of="group").stdout
            assert f"{place.name}/0" in run("describe", place.name).stdout
            assert [one.open_from for one in place.admin.producers(place.name, 0)] == [0]
            assert [place.admin.offsets(place.name, isolation=one) for one in (None, "committed")] == [{0: 1}, {0: 0}]
            assert json.loads(run("abort", place.name, "--json").stdout)["partitions"] == [[place.name, 0]]
        place.write(producer, b"2")
    assert place.read() == [b"2"]
    assert "held back" not in run("describe", place.name, of="group").stdout
    assert "no open transaction" in run("abort", place.name, status=1).stderr
    assert "no transactional id" in run("describe", "nobody", status=1).stderr
    listed = {one["name"]: one for one in json.loads(run("list", "--all", "--json").stdout)}
    assert listed[place.name]["last_outcome"] == "committed"
