"""A topic that a backup is restored into: what it takes, and who has to wait."""

from __future__ import annotations

from typing import Any

import pytest
from core.broker.simulated_node import SimulatedNode, batch, rows
from core.broker.test_requests import refused

from zbroker.core.broker.cluster.producer_ids import producer_id
from zbroker.protocol.batch import APPEND_TIME, HEADER_SIZE, STAMP_AT, BatchHeader, iter_batches, stamp
from zbroker.protocol.messages import (
    AlterTopic,
    CreateTopic,
    DeleteRecords,
    Fetch,
    ListOffsets,
    Produce,
    RestoreRecords,
)
from zbroker.protocol.restored_writers import writer_of

FROM = "f" * 32
WRITER = producer_id(0, 0)
LONG_AGO = 1_500_000_000_000


@pytest.fixture
def simulated() -> SimulatedNode:
    """A broker that serves, with a topic `t` that is being restored."""
    connections = SimulatedNode()
    connections.start()
    connections.ask(CreateTopic(name="t", restored_from=FROM, settings={"retention": "10s"}))
    return connections


def saved(offset: int, *values: bytes, time: int = LONG_AGO, **fields: Any) -> bytes:
    """A batch as another cluster stamped it."""
    connections = batch(values, fields.pop("producer", None))
    stamp(connections, base_offset=offset, append_time=time, run_time=10**12, leader_epoch=7, **fields)
    return bytes(connections)


def restore(simulated: SimulatedNode, *batches: bytes, after: int = 0) -> Any:
    return simulated.ask(RestoreRecords(topic="t", previous_end_offset=after), b"".join(batches))


def finish(simulated: SimulatedNode) -> None:
    simulated.ask(AlterTopic(name="t", restored=True))


def headers(simulated: SimulatedNode) -> list[BatchHeader]:
    number = simulated.send(Fetch(topic="t"))
    simulated.run()
    return [header for _, header in iter_batches(simulated.chunk(number))]


def test_records_keep_their_offsets_and_times(simulated: SimulatedNode) -> None:
    first = saved(0, b"a", b"b", stamp_attributes=APPEND_TIME)
    reply = restore(simulated, first, saved(2, b"c", time=LONG_AGO + 5))
    assert (reply.end_offset, reply.durability) == (3, "flushed")
    finish(simulated)
    assert simulated.read() == [(0, b"a"), (1, b"b"), (2, b"c")]
    assert [header.append_time for header in headers(simulated)] == [LONG_AGO, LONG_AGO + 5]
    assert headers(simulated)[0].visible_max_timestamp == LONG_AGO
    assert simulated.produce(b"d").base_offset == 3
    simulated.check_idle()


def test_a_request_is_repeated_as_often_as_one_likes(simulated: SimulatedNode) -> None:
    first, second, third = saved(0, b"a"), saved(1, b"b", b"c"), saved(3, b"d")
    restore(simulated, first)
    assert restore(simulated, first, second).end_offset == 3
    assert restore(simulated, first, second).end_offset == 3
    assert restore(simulated, second, third, after=1).end_offset == 4
    assert restore(simulated).end_offset == 4
    finish(simulated)
    assert simulated.read() == [(0, b"a"), (1, b"b"), (2, b"c"), (3, b"d")]
    simulated.check_idle()


def test_offsets_that_are_missing_stay_so_and_survive_a_power_loss(simulated: SimulatedNode) -> None:
    restore(simulated, saved(5_000_000_000, b"a"), saved(5_000_000_010, b"b"))
    restore(simulated, saved(5_000_000_020, b"c"), after=5_000_000_011)
    simulated.lose_power()
    simulated.start()
    assert restore(simulated).end_offset == 5_000_000_021
    deleted = simulated.ask(DeleteRecords(topic="t", before_offset=5_000_000_000))
    assert deleted.log_start_offset == 5_000_000_000
    finish(simulated)
    assert simulated.read() == [(5_000_000_000, b"a"), (5_000_000_010, b"b"), (5_000_000_020, b"c")]


def test_what_follows_on_records_that_never_came_is_refused(simulated: SimulatedNode) -> None:
    """A new leader may lack what an old one had taken: the next batch is no gap."""
    restore(simulated, saved(0, b"a"))
    reply = restore(simulated, saved(2, b"c"), after=2)
    assert refused(reply, "offset_out_of_range", "ends at offset 1").details["end"] == 1
    assert restore(simulated).end_offset == 1


def test_other_records_than_those_of_the_backup_are_refused(simulated: SimulatedNode) -> None:
    restore(simulated, saved(0, b"a", b"b"))
    refused(restore(simulated, saved(1, b"x", b"y")), "invalid_request", "other records")
    simulated.check_idle()


def test_a_producer_of_the_same_id_is_a_stranger(simulated: SimulatedNode) -> None:
    """Each cluster gives producer ids from 0 on: a new producer's records must not be taken for restored ones."""
    restore(simulated, saved(0, b"old", producer=(0, 0, 0)))
    finish(simulated)
    reply = simulated.produce(b"new", producer=(0, 0, 0))
    assert (reply.base_offset, reply.duplicate) == (1, False)
    assert simulated.read() == [(0, b"old"), (1, b"new")]


@pytest.mark.parametrize("saved_id", [WRITER, -WRITER], ids=["first restore", "second restore"])
@pytest.mark.parametrize("saved_epoch", [0, 5])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_restored_writer_is_neither_deduplicated_nor_fenced(simulated, saved_id, saved_epoch, restarts) -> None:
    restore(simulated, saved(0, b"old", producer=(saved_id, saved_epoch, 0)))
    finish(simulated)
    if restarts:
        simulated.lose_power()
        simulated.start()
    simulated.produce(b"new", producer=(WRITER, 0, 0))
    assert simulated.read() == [(0, b"old"), (1, b"new")]
    assert [(one.producer_id, writer_of(one)) for one in headers(simulated)] == [(-WRITER, WRITER), (WRITER, WRITER)]


def test_no_producer_can_send_a_restored_id(simulated: SimulatedNode) -> None:
    finish(simulated)
    refused(simulated.produce(b"new", producer=(-WRITER, 0, 0)), "invalid_batch")


def test_damage_is_noticed_in_a_batch_that_was_restored_before(simulated: SimulatedNode) -> None:
    damaged = bytearray(saved(0, b"old", producer=(-WRITER, 0, 0)))
    damaged[-2] ^= 1
    refused(restore(simulated, bytes(damaged)), "corrupt_batch")
    refused(restore(simulated, saved(0, b"old", producer=(-(2**63), 0, 0))), "invalid_batch")


def test_an_id_is_removed_if_other_clusters_have_it_too() -> None:
    simulated = SimulatedNode()
    simulated.start()
    simulated.ask(CreateTopic(name="t", restored_from=FROM))
    restore(simulated, saved(0, b"old", producer=(3, 0, 0)))
    finish(simulated)
    assert [header.producer_id for header in headers(simulated)] == [-1]


def test_nobody_else_reads_or_writes_before_it_is_whole(simulated: SimulatedNode) -> None:
    pushes = len(simulated.transport.pushes)
    restore(simulated, saved(0, b"a"))
    refused(simulated.produce(b"x"), "restoring")
    refused(simulated.ask(Fetch(topic="t")), "restoring")
    refused(simulated.ask(ListOffsets(topic="t")), "restoring")
    simulated.tick(5000)
    assert len(simulated.transport.pushes) == pushes
    finish(simulated)
    assert simulated.read() == [(0, b"a")]
    simulated.check_idle()


@pytest.mark.slow
def test_retention_counts_from_the_restore_and_not_before_it_is_done(simulated: SimulatedNode) -> None:
    def live(seconds: int) -> None:
        for _ in range(seconds * 10):
            simulated.tick()
            simulated.run()

    restore(simulated, saved(0, b"a"))
    live(30)
    restore(simulated, saved(1, b"b"), after=1)
    finish(simulated)
    live(5)
    assert simulated.read() == [(0, b"a"), (1, b"b")]
    live(30)
    assert simulated.read() == []


def test_only_a_topic_that_is_being_restored_takes_saved_batches(simulated: SimulatedNode) -> None:
    finish(simulated)
    refused(restore(simulated, saved(0, b"a")), "invalid_request", "not being restored")
    simulated.create("other")
    reply = simulated.ask(RestoreRecords(topic="other"), saved(0, b"a"))
    refused(reply, "invalid_request", "not being restored")
    refused(simulated.ask(RestoreRecords(topic="__groups"), saved(0, b"a")), "unknown_topic")


@pytest.mark.parametrize(
    ("at", "code"), [(0, "invalid_batch"), (STAMP_AT, "corrupt_batch"), (HEADER_SIZE + 2, "corrupt_batch")]
)
def test_damage_is_noticed_before_anything_is_appended(simulated: SimulatedNode, at: int, code: str) -> None:
    damaged = bytearray(saved(1, b"b"))
    damaged[at] ^= 1
    refused(restore(simulated, saved(0, b"a"), bytes(damaged)), code)
    refused(restore(simulated, saved(0, b"a"), saved(1, b"b")[:-1]), "invalid_batch", "cut short")
    refused(restore(simulated, saved(1, b"b"), saved(0, b"a")), "invalid_batch", "in order")
    assert restore(simulated).end_offset == 0
    simulated.check_idle()


def test_a_restore_that_begins_again_finds_its_topic(simulated: SimulatedNode) -> None:
    topic_id = next(iter(simulated.broker.metadata.topics))
    again = simulated.ask(CreateTopic(name="t", restored_from=FROM))
    assert (again.topic.topic_id, again.topic.restoring) == (topic_id, True)
    finish(simulated)
    again = simulated.ask(CreateTopic(name="t", restored_from=FROM))
    assert (again.topic.topic_id, again.topic.restoring) == (topic_id, False)
    refused(simulated.ask(CreateTopic(name="t", restored_from="e" * 32)), "topic_exists")


def test_it_stays_closed_over_a_restart_and_over_other_changes(simulated: SimulatedNode) -> None:
    simulated.ask(AlterTopic(name="t", settings={"partitions": 2}))
    simulated.stop()
    simulated.start()
    refused(simulated.ask(Produce(topic="t", partition=1), batch([b"x"])), "restoring")
    assert rows(saved(0, b"a")) == [(0, b"a")]
    assert restore(simulated, saved(0, b"a")).end_offset == 1
