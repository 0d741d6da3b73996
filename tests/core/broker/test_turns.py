"""Many requests in one turn: each is judged by itself, and a partition's batches are appended together."""

from __future__ import annotations

import random
from typing import Any

import pytest
from core.broker.simulated_node import SimulatedNode, batch
from support.segments import fill_up

from zbroker.core.broker.partitions.intake import INTAKE_MAX
from zbroker.core.log import file_names
from zbroker.core.log.write_requests import Write
from zbroker.protocol import frames as wire
from zbroker.protocol.batch import HEADER_SIZE, encode_batch, iter_batches
from zbroker.protocol.compacted_batch import CHUNK_RECORDS
from zbroker.protocol.messages import DeleteTopic, Produce

Sent = tuple[Any, ...]
"""A client, its request, and the batch if it has one."""


def started(limits: dict[str, int] | None = None, **settings: int | str) -> SimulatedNode:
    node = SimulatedNode(**limits or {})
    node.start()
    node.create(**{"partitions": 1, **settings})
    return node


def record(client: int, value: bytes, sequence: int | None = None, **fields: Any) -> Sent:
    producer = None if sequence is None else (client, 0, sequence)
    return b"%d" % client, Produce(**{"topic": "t", **fields}), batch([value], producer)


def turn(node: SimulatedNode, *requests: Sent) -> list[Any]:
    """The replies, once everything is done."""
    for _, request, *_ in requests:
        request.id = next(node.ids)
    arrived = [(client, [wire.encode(request), *bodies], node.key) for client, request, *bodies in requests]
    node.broker.requests.on_turn(arrived, node.now, node.wall)
    node.run()
    while node.broker.request_channel.backlog.jobs:
        node.tick(1)
        node.run()
    node.check_idle()
    return [node.answer(request.id, client) for client, request, *_ in requests]


def outcomes(replies: list[Any]) -> list[int | str | None]:
    return [reply.code if hasattr(reply, "code") else reply and reply.base_offset for reply in replies]


def writes_of(node: SimulatedNode, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """How many batches each write has from now on."""
    counts, submit = [], node.storage.submit

    def counted(request: Any) -> None:
        if isinstance(request, Write):
            counts.append(len(request.buffers))
        submit(request)

    monkeypatch.setattr(node.storage, "submit", counted)
    return counts


@pytest.mark.parametrize("fsync", ["always", "interval"])
def test_a_turn_has_one_write_for_each_partition(fsync: str, monkeypatch: pytest.MonkeyPatch) -> None:
    node = started(partitions=2, fsync=fsync)
    turn(node, record(0, b"first"), record(0, b"first", partition=1))
    writes = writes_of(node, monkeypatch)
    node.transport.pushes.clear()
    replies = turn(node, *(record(n, b"%d" % n, 0, partition=n % 2) for n in range(100)))
    assert writes == [50, 50]
    assert outcomes(replies) == [1 + n // 2 for n in range(100)]
    assert {reply.durability for reply in replies} == {"flushed" if fsync == "always" else "written"}
    pushed = [[header.base_offset for _, header in iter_batches(body)] for *_, body in node.transport.pushes]
    assert pushed == 2 * [[offset] for offset in range(1, 51)], "a push has one batch"
    assert node.read(partition=1)[1:] == [(1 + n // 2, b"%d" % n) for n in range(1, 100, 2)]


def test_a_refused_request_takes_no_offset_and_harms_no_other() -> None:
    node = started(max_batch="2KiB")
    corrupt = record(2, b"corrupt")
    corrupt[2][-2] ^= 1
    replies = turn(
        node,
        record(1, b"a"),
        corrupt,
        record(3, bytes(3000)),
        record(4, b"b", acks="none"),
        record(5, b"nowhere", topic="u"),
        (b"6", Produce(topic="t"), b"short"),
        record(7, b"unknown", 5),
        record(8, b"c", acks="leader"),
    )
    refusals = ["unknown_topic", "invalid_batch", "unknown_producer"]
    assert outcomes(replies) == [0, "corrupt_batch", "too_large", None, *refusals, 2]
    assert node.read() == [(0, b"a"), (1, b"b"), (2, b"c")]


def test_sequences_count_within_a_turn() -> None:
    node = started()
    sent = [(1, 0), (2, 0), (1, 0), (1, 1), (2, 2), (2, 1), (1, 1)]
    replies = turn(node, *(record(client, b"%d.%d" % (client, sequence), sequence) for client, sequence in sent))
    assert outcomes(replies) == [0, 1, 0, 2, "out_of_order_sequence", 3, 2]
    assert [n for n, reply in enumerate(replies) if getattr(reply, "duplicate", False)] == [2, 6]
    assert [value for _, value in node.read()] == [b"1.0", b"2.0", b"1.1", b"2.1"]


def test_order_holds_however_requests_name_the_partition() -> None:
    node = started()
    topic_id = node.broker.metadata.topic_ids["t"]
    names = 3 * [{}, {"topic": None, "topic_id": topic_id}, {"topic_id": topic_id}]
    assert outcomes(turn(node, *(record(1, b"%d" % n, **name) for n, name in enumerate(names)))) == list(range(9))
    assert node.read() == [(n, b"%d" % n) for n in range(9)]


def test_order_holds_around_a_batch_that_is_checked_in_steps() -> None:
    node = started(cleanup="compact")

    def keyed(client: bytes, count: int) -> Sent:
        rows = count * [(0, b"key", b"", ())]
        return client, Produce(topic="t"), encode_batch(rows, base_timestamp=1000, max_timestamp=1000)

    many = CHUNK_RECORDS + 1
    replies = turn(node, keyed(b"1", 1), keyed(b"2", 1), keyed(b"1", many), keyed(b"1", 1))
    assert outcomes(replies) == [0, 1, 2, 2 + many]


def test_batches_are_appended_before_a_later_request_of_another_kind(monkeypatch: pytest.MonkeyPatch) -> None:
    node = started()
    (partition,), ends = node.broker.replica_manager, []
    apis = node.broker.requests.apis
    delete = apis[DeleteTopic]

    def noted(*args: Any) -> None:
        ends.append(partition.log.end_offset)
        delete.handle(*args)

    monkeypatch.setitem(apis, DeleteTopic, delete._replace(handle=noted))
    turn(node, record(1, b"a"), record(1, b"b"), (b"1", DeleteTopic(name="t")), record(1, b"c"))
    assert ends == [2]


def test_a_full_disk_refuses_the_whole_write_and_its_sequences_can_be_sent_again() -> None:
    node = started()
    turn(node, record(0, b"kept"))
    fill_up(node.disk, 500)
    assert outcomes(turn(node, *(record(n, b"lost", 0) for n in range(20)))) == 20 * ["disk_full"]
    node.disk.free_bytes = None
    node.tick(1100)
    node.run()
    replies = turn(node, *(record(n, b"again", 0) for n in range(20)))
    assert outcomes(replies) == list(range(1, 21))
    assert not any(reply.duplicate for reply in replies)
    assert [value for _, value in node.read()] == [b"kept", *20 * [b"again"]]


def test_a_full_disk_refuses_only_those_of_a_turn_whose_batches_it_did_not_take() -> None:
    """The turn's batches take two writes, since the segment is rolled between them."""
    node = started(segment_size="32KiB")
    turn(node, record(0, bytes(25_000)))
    fill_up(node.disk, 9000)
    assert outcomes(turn(node, *(record(n, bytes(3000)) for n in range(5)))) == [1, 2, *3 * ["disk_full"]]
    assert len(node.read()) == 3


def test_each_producer_of_a_turn_has_its_own_deadline() -> None:
    node = started()
    timeouts = [50, 30_000, 50, 30_000, 50]
    heads = [Produce(id=1000 + number, topic="t", timeout=timeout) for number, timeout in enumerate(timeouts)]
    arrived = [(b"c", [wire.encode(head), batch([b"x"])], node.key) for head in heads]
    node.broker.requests.on_turn(arrived, node.now, node.wall)
    node.tick(100)
    node.run()
    assert outcomes([node.answer(head.id) for head in heads]) == ["timed_out", 1, "timed_out", 3, "timed_out"]
    assert not node.broker.request_channel.in_flight


def test_the_limit_on_memory_counts_what_the_turn_has_taken() -> None:
    node = started({"memory_max": 2 * 3 * len(batch([bytes(1000)]))})
    assert outcomes(turn(node, *(record(n, bytes(1000)) for n in range(5)))) == [0, 1, 2, "overloaded", "overloaded"]


def test_a_large_batch_does_not_wait_for_the_end_of_the_turn() -> None:
    node = started()
    (partition,), ends = node.broker.replica_manager, []

    def arriving() -> Any:
        for size in (1, INTAKE_MAX - HEADER_SIZE, 1):
            yield b"1", [wire.encode(Produce(topic="t", acks="none")), batch([bytes(size)])], node.key
            ends.append(partition.log.end_offset)

    node.broker.requests.on_turn(arriving(), node.now, node.wall)
    assert [*ends, partition.log.end_offset] == [0, 2, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("timestamp", ["create", "append"])
def test_batches_and_indexes_are_those_of_one_request_a_turn(timestamp: str) -> None:
    """Through rolls of the segment. Only the flush marks differ, since there are fewer writes."""
    found = []
    for together in (True, False):
        node, rng = started(segment_size="32KiB", timestamp=timestamp), random.Random(1)
        for sequence in range(12):
            requests = []
            for client in range(rng.randint(1, 60)):
                at = rng.randrange(1000 * (sequence + 1))
                body = encode_batch([(0, None, bytes(rng.randrange(400)), ())], base_timestamp=at, max_timestamp=at)
                requests.append((b"%d" % client, Produce(topic="t"), body))
            for some in [requests] if together else [[each] for each in requests]:
                turn(node, *some)
            node.tick(10)
        (partition,) = node.broker.replica_manager
        folder = partition.log.folder
        node.stop()
        files = {name: node.disk.read(f"{folder}/{name}", 0, 1 << 20) for name in node.disk.list(folder)}
        for name in [name for name in files if name.endswith(file_names.LOG)]:
            files[name] = [(at, header.header_crc) for at, header in iter_batches(files[name])]
        found.append(files)
    assert sum(name.endswith(file_names.INDEX) for name in found[0]) > 2
    assert found[0] == found[1]
