"""Consume-transform-produce loops as programs write them: each input record has its result exactly once."""

from __future__ import annotations

import asyncio
import contextlib
import random
from concurrent.futures import ThreadPoolExecutor

import pytest
from client.producer.test_transactions_on_a_node import Place, expel
from support.patience import PATIENCE

from zbroker import (
    Admin,
    AsyncConsumer,
    AsyncProducer,
    InvalidRequest,
    MemberFenced,
    Producer,
    TransactionAborted,
    WaitTimedOut,
)
from zbroker.testing.nodes import running_node, wait_for


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as node, Admin(node.servers, PATIENCE) as admin:
        yield node, admin


class Program:
    """Copies inputs to one topic. Its blocks fail as `faults` says, one entry each; later ones do not."""

    def __init__(self, node, stack):
        self.node, self.stack, self.place = node, stack, Place(*node)
        self.producer = stack.enter_context(self.place.producer())
        self.faults, self.values, self.done, self.blocks = [], [], set(), 0

    def consumer(self, count=6, **options):
        """Its input is transactional, with aborted records in between."""
        place = Place(*self.node)
        values = [f"{place.name}-{number}".encode() for number in range(count)]
        self.values += values
        with place.producer() as producer:
            for part in (values[:2], [b"aborted"], values[2:]):
                with contextlib.suppress(ValueError), producer.transaction() as tx:
                    tx.send_many(place.input, part).result(PATIENCE)
                    if part == [b"aborted"]:
                        raise ValueError
        return self.stack.enter_context(place.consumer(**options))

    def poll(self, consumer, count=1):
        """That many records, or with `until_end` all that are left, however the fetches arrive."""
        records = []
        with contextlib.suppress(MemberFenced):
            while len(records) < count and (more := consumer.poll(PATIENCE, count - len(records))):
                records += more
        return records

    def block(self, records, *consumers, offsets=None, producer=None):
        self.blocks += 1
        assert self.blocks < 100, "it aborts for ever"
        fault = self.faults.pop(0) if self.faults else None
        with contextlib.suppress(ValueError, TransactionAborted), (producer or self.producer).transaction() as tx:
            records = records() if callable(records) else records
            tx.send_many(self.place.name, [record.value for record in records])
            if fault == "expelled":
                expel(consumers[0])
            if fault == "before":
                raise ValueError
            for consumer in consumers:
                tx.commit_offsets(consumer, offsets)
                if fault == "after":
                    raise ValueError
        if tx.outcome == "committed":
            self.done |= {record.value for record in records}
        return tx.outcome == "committed"

    def finish(self, step):
        """Repeats a step until all input has results, which it then counts."""
        for _ in range(60):
            if self.done != set(self.values):
                step()
        assert sorted(self.place.read()) == sorted(self.values)


@pytest.fixture
def program(node):
    with contextlib.ExitStack() as stack:
        yield Program(node, stack)


def batches(program, one):
    return lambda: program.block(program.poll(one, 2), one)


def polling_inside(program, one):
    return lambda: program.block(lambda: program.poll(one, 2), one, one)


def a_block_for_each_record_of_a_poll(program, one):
    return lambda: [program.block([record], one, offsets=record) for record in program.poll(one, 3)]


def two_consumers_in_changing_order(program, one):
    both = [one, program.consumer(until_end=True)]

    def step():
        both.reverse()
        program.block([record for each in both for record in program.poll(each)], *both)

    return step


def two_consumers_that_each_collect(program, one):
    held = {one: [], program.consumer(until_end=True): []}
    held[one] += program.poll(one)

    def step():
        for each, records in held.items():
            records += (more := program.poll(each))
            if len(records) > 1 or not more:
                program.block(records, each)
                records.clear()

    return step


def two_producers_in_turn(program, one):
    other = program.stack.enter_context(Producer(program.place.servers, transactional_id=f"{program.place.name}-2"))
    return lambda: [program.block(program.poll(one), one, producer=each) for each in (program.producer, other)]


LOOPS = [
    batches, polling_inside, a_block_for_each_record_of_a_poll, two_consumers_in_changing_order,
    two_consumers_that_each_collect, two_producers_in_turn,
]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("first", [["before"], ["after"], [None, "before"]], ids=str)
@pytest.mark.parametrize("loop", LOOPS)
def test_a_loop_has_each_result_once(program, loop, first):
    later = random.Random(f"{loop.__name__}{first}").choices([None, "before", "after", "expelled"], [5, 2, 2, 1], k=4)
    program.faults = [*first, None, None, *later]
    program.finish(loop(program, program.consumer(until_end=True)))


@pytest.mark.parametrize("iterates", [False, True])
def test_a_block_with_explicit_offsets_can_be_repeated(program, iterates):
    consumer = program.consumer()
    record = next(iter(consumer)) if iterates else program.poll(consumer)[0]
    program.faults = ["before" if iterates else "after"]
    assert [program.block([record], consumer, offsets=record) for _ in range(2)] == [False, True]


def test_polling_after_commit_offsets_is_refused(program):
    consumer = program.consumer(until_end=True)
    program.poll(consumer)
    with pytest.raises(InvalidRequest, match="last poll"), program.producer.transaction() as tx:  # noqa: PT012
        tx.commit_offsets(consumer)
        tx.send(program.place.name, program.poll(consumer)[0].value)
    program.finish(batches(program, consumer))


def test_an_unrelated_consumer_neither_goes_back_nor_aborts(program):
    consumer, other = program.consumer(until_end=True), program.consumer(until_end=True)
    program.faults = [None, "before"]
    program.block(program.poll(consumer), consumer)
    first = program.poll(other)
    other.commit()
    assert [program.block(program.poll(consumer), consumer) for _ in range(2)] == [False, True]
    assert program.poll(other)[0].offset == first[0].offset + 1


def test_a_failure_in_another_thread_does_not_send_back_a_consumer_that_collects(program):
    consumer = program.consumer(until_end=True)
    program.faults = [None, "before"]
    program.block(program.poll(consumer), consumer)
    records = program.poll(consumer)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(program.block, []).result()
    program.block(records + program.poll(consumer), consumer)
    program.finish(batches(program, consumer))


@pytest.mark.parametrize("fault", ["before", "after"])
def test_a_block_that_fails_in_a_callback_is_done_again(program, fault):
    def flush(_partitions):
        if held:
            program.block(held, consumer)
            held.clear()

    held = []
    consumer = program.consumer(on_assigned=flush)
    held += program.poll(consumer, 2)
    program.faults = [fault]
    program.place.admin.alter_topic(held[0].topic, partitions=2)
    wait_for(lambda: len(consumer.assignment()) == 2, PATIENCE)
    program.finish(lambda: program.block(program.poll(consumer), consumer))


def test_a_block_in_the_callback_of_close_does_not_commit_results_without_their_offsets(program):
    consumer = program.consumer(on_revoked=lambda _partitions: program.block(held, consumer))
    held = program.poll(consumer, 2)
    consumer.close()
    assert (program.blocks, program.place.read()) == (1, [])


@pytest.mark.parametrize("to", ["back", "forward", "latest"])
def test_a_seek_does_not_take_a_partition_out_of_the_commit(program, to):
    consumer = program.consumer()
    first, second = program.poll(consumer, 2)
    consumer.seek(first.topic, 0, {"back": second.offset, "forward": second.offset + 1}.get(to, to))
    assert program.block([first] if to == "back" else [first, second], consumer)
    offset = consumer.committed()[first.topic, 0]
    assert offset == second.offset if to == "back" else offset > second.offset


def test_records_of_a_partition_that_is_just_being_given_back_do_not_commit(program):
    consumer = program.consumer()
    records = program.poll(consumer, 2)
    consumer._subscription.revoke(partitions := consumer.assignment())
    consumer._subscription.release(partitions)  # as a poll does; the client's thread removes them a moment later
    assert not program.block(records, consumer)


def test_a_task_that_waits_for_its_turn_does_not_commit_past_a_failed_block(program):
    async def copy(producer, consumer, record):
        async with producer.transaction() as tx:
            await tx.commit_offsets(consumer, record)
            if record.value == b"0":
                await tx.send("nowhere", b"")
                await producer.flush()
                await asyncio.sleep(0.05)  # a slow handler, whose transaction is over

    async def main():
        async with place.producer(AsyncProducer) as producer, place.consumer(b"0", b"1", kind=AsyncConsumer) as one:
            records = [(await one.poll(PATIENCE, 1))[0] for _ in range(2)]
            errors = await asyncio.gather(*(copy(producer, one, record) for record in records), return_exceptions=True)
            assert [type(error) for error in errors] == [TransactionAborted] * 2
            assert (await one.poll(PATIENCE))[0].value == b"0"

    place = Place(*program.node)
    asyncio.run(main())


def test_repeating_a_block_whose_outcome_was_unknown_does_not_double_its_results(program):
    consumer = program.consumer(until_end=True)
    records = program.poll(consumer, 2)
    with contextlib.ExitStack() as later, pytest.raises(WaitTimedOut):  # noqa: PT012, SIM117
        with program.producer.transaction() as tx:
            tx.send_many(program.place.name, [record.value for record in records])
            tx.commit_offsets(consumer)
            tx._timeout = 0
            later.enter_context(program.place.frozen())
    assert not program.block(records, consumer)
    assert tx.outcome == "committed"
    program.done |= {record.value for record in records}
    program.finish(batches(program, consumer))
