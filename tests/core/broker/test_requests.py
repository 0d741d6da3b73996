"""What a broker answers to each request, good and bad, and what it gives back."""

from __future__ import annotations

from typing import Any

import pytest
from core.broker.simulated_node import SimulatedNode, batch, rows
from support.segments import fill_up

from zbroker.protocol.batch import MAGIC, encode_batch
from zbroker.protocol.frames import encode
from zbroker.protocol.messages import (
    AlterTopic,
    CreateTopic,
    DeleteRecords,
    DeleteTopic,
    ErrorReply,
    Fetch,
    Hello,
    InitProducerId,
    ListOffsets,
    Metadata,
    Produce,
    Stats,
    Status,
)


@pytest.fixture
def simulated() -> SimulatedNode:
    """A broker that serves, with a topic `t` of one partition."""
    connections = SimulatedNode()
    connections.start()
    connections.create()
    return connections


def refused(reply: Any, code: str, *words: str) -> ErrorReply:
    """An error of that code, whose sentence names what is wrong."""
    assert isinstance(reply, ErrorReply), reply
    assert reply.code == code, reply
    for word in words:
        assert word in reply.message, (word, reply.message)
    return reply


# Records ---


def test_a_frame_above_the_limit_is_refused(simulated: SimulatedNode) -> None:
    refused(simulated.ask(Produce(topic="t"), bytes(65 << 20)), "too_large", "limits: frame")


def test_what_is_produced_is_pushed_and_read(simulated: SimulatedNode) -> None:
    first, second = simulated.produce(b"a", b"b"), simulated.produce(b"c")
    assert (first.base_offset, second.base_offset) == (0, 2)
    assert first.durability == "flushed"
    assert simulated.read() == [(0, b"a"), (1, b"b"), (2, b"c")]
    pushed = [push for push in simulated.transport.pushes if push[2] is not None]
    assert [subject for subject, *_ in pushed] == [b"t/0/"] * 2
    assert [row for *_, data in pushed for row in rows(data or b"")] == simulated.read()
    simulated.check_idle()


def test_nothing_is_answered_pushed_or_served_before_the_flush(simulated: SimulatedNode) -> None:
    pushes = len(simulated.transport.pushes)
    number = simulated.send(Produce(topic="t"), batch([b"a"]))
    waiting = simulated.send(Fetch(topic="t", offset=0, max_wait=5000))
    seen = 0
    while simulated.answer(number) is None:
        log = simulated.broker.partitions[next(iter(simulated.broker.partitions))][0].log
        assert simulated.answer(waiting) is None or log.flushed_offset > 0
        assert len(simulated.transport.pushes) == pushes or log.flushed_offset > 0
        assert simulated.step()
        seen += 1
    assert seen >= 2
    assert simulated.read() == [(0, b"a")]
    simulated.check_idle()


@pytest.mark.parametrize("fsync", ["always", "interval", "never"])
@pytest.mark.parametrize("acks", ["all", "leader"])
def test_a_reply_says_the_durability_that_was_reached(fsync: str, acks: Any) -> None:
    simulated = SimulatedNode()
    simulated.start()
    simulated.create(fsync=fsync)
    reply = simulated.produce(b"a", acks=acks)
    assert reply.durability == ("flushed" if fsync == "always" else "written")
    simulated.check_idle()


def test_acks_none_is_never_answered(simulated: SimulatedNode) -> None:
    simulated.send(Produce(topic="t", acks="none"), batch([b"a"]))
    simulated.asked.clear()
    simulated.send(Produce(topic="nowhere", acks="none"), batch([b"a"]))
    simulated.asked.clear()
    simulated.run()
    assert simulated.read() == [(0, b"a")]
    simulated.check_idle()


def test_a_fetch_at_the_end_waits_and_is_answered_empty_handed(simulated: SimulatedNode) -> None:
    simulated.produce(b"a")
    number = simulated.send(Fetch(topic="t", offset=1, max_wait=1000))
    simulated.run()
    assert simulated.answer(number) is None
    simulated.tick(1100)
    simulated.run()
    assert (simulated.answer(number).base_offset, simulated.answer(number).next_offset) == (1, 1)
    simulated.check_idle()


@pytest.mark.parametrize("max_bytes", [0, 1])
def test_fetches_of_no_size_get_a_batch_each(simulated: SimulatedNode, max_bytes: int) -> None:
    simulated.produce(b"a")
    simulated.produce(b"b")
    numbers = [simulated.send(Fetch(topic="t", offset=n, max_bytes=max_bytes)) for n in (0, 1, 0)]
    simulated.run()
    assert [rows(simulated.chunk(number)) for number in numbers] == [[(0, b"a")], [(1, b"b")], [(0, b"a")]]
    simulated.check_idle()


@pytest.mark.parametrize(
    "subject", [b"", b"/", b"t", b"t//", "t/\u00b2/".encode(), b"t/" + b"9" * 5000 + b"/", b"\xff/0/", b"t/7/"]
)  # fmt: skip
def test_odd_subscriptions_are_of_no_interest(simulated: SimulatedNode, subject: bytes) -> None:
    pushes = len(simulated.transport.pushes)
    simulated.broker.on_subscribe(subject)
    assert len(simulated.transport.pushes) == pushes
    simulated.broker.on_subscribe(b"t/0/")
    assert len(simulated.transport.pushes) == pushes + 1
    simulated.check_idle()


def test_a_partition_at_rest_is_told_the_time_again_once_somebody_waits(simulated: SimulatedNode) -> None:
    ((partition,),) = [[*kept.values()] for kept in simulated.broker.partitions.values()]
    simulated.tick()
    assert partition.is_idle
    number = simulated.send(Fetch(topic="t", offset=0, max_wait=1000))
    assert not partition.is_idle
    simulated.tick(1100)
    simulated.run()
    assert simulated.answer(number) is not None
    simulated.tick()
    assert partition.is_idle
    simulated.produce(b"a")
    assert not partition.is_idle, "a checkpoint is due in a while"
    simulated.check_idle()


def test_idempotence(simulated: SimulatedNode) -> None:
    opened = simulated.ask(InitProducerId())
    producer = (opened.producer_id, opened.producer_epoch, 0)
    first = simulated.produce(b"a", b"b", producer=producer)
    again = simulated.produce(b"a", b"b", producer=producer)
    assert (again.base_offset, again.duplicate) == (first.base_offset, True)
    hole = simulated.produce(b"d", producer=(producer[0], 0, 3))
    refused(hole, "out_of_order_sequence")
    assert simulated.produce(b"c", producer=(producer[0], 0, 2)).base_offset == 2
    assert simulated.produce(b"x", producer=(producer[0], 1, 0)).base_offset == 3
    refused(simulated.produce(b"y", producer=(producer[0], 0, 3)), "producer_fenced")
    refused(simulated.produce(b"z", producer=(99999, 0, 5)), "unknown_producer")
    refused(simulated.produce(b"z", producer=producer, acks="leader"), "invalid_request", "needs acks all")
    assert [value for _, value in simulated.read()] == [b"a", b"b", b"c", b"x"]
    simulated.check_idle()


def test_a_duplicate_waits_for_its_original(simulated: SimulatedNode) -> None:
    producer = (simulated.ask(InitProducerId()).producer_id, 0, 0)
    first = simulated.send(Produce(topic="t"), batch([b"a"], producer))
    again = simulated.send(Produce(topic="t"), batch([b"a"], producer))
    assert simulated.answer(again) is None
    simulated.run()
    assert simulated.answer(first).base_offset == simulated.answer(again).base_offset == 0
    assert simulated.read() == [(0, b"a")]


@pytest.mark.parametrize(
    ("settings", "code"), [({"max_batch": "1KiB"}, "too_large"), ({"cleanup": "compact"}, "invalid_record")]
)
def test_a_batch_that_was_taken_is_not_refused_under_other_settings(
    simulated: SimulatedNode, settings: dict[str, str], code: str
) -> None:
    """Its answer was lost, and the topic altered: a producer that is refused would send its records again."""
    producer = (simulated.ask(InitProducerId()).producer_id, 0, 0)
    taken = [b"a" * 1500, b"b" * 1500]
    first = simulated.produce(*taken, producer=producer)
    simulated.ask(AlterTopic(name="t", settings=settings))
    again = simulated.produce(*taken, producer=producer)
    assert (again.base_offset, again.duplicate) == (first.base_offset, True)
    refused(simulated.produce(*taken, producer=(producer[0], 0, 2)), code)
    refused(simulated.produce(*taken, producer=(producer[0], 0, 9)), code)
    assert len(simulated.read()) == 2


def test_offsets(simulated: SimulatedNode) -> None:
    for number in range(5):
        simulated.produce(b"%d" % number)
        simulated.tick(1000)
    ask = simulated.ask
    assert ask(ListOffsets(topic="t", at="earliest")).offset == 0
    assert ask(ListOffsets(topic="t", at="latest")).offset == 5
    assert ask(ListOffsets(topic="t", at="time", timestamp=0)).offset == 0
    assert ask(ListOffsets(topic="t", at="time", timestamp=2**50)).offset == 5
    assert ask(DeleteRecords(topic="t", before_offset=3)).log_start_offset == 3
    assert ask(ListOffsets(topic="t", at="earliest")).offset == 3
    assert [value for _, value in simulated.read()] == [b"3", b"4"]
    simulated.check_idle()


def test_where_the_log_ended_so_long_ago(simulated: SimulatedNode) -> None:
    for number in range(5):
        simulated.produce(b"%d" % number)
        simulated.tick(1000)

    def ended(seconds: float) -> int:
        found = simulated.ask(ListOffsets(topic="t", ago=int(seconds * 1_000_000)))
        assert found.high_watermark == 5
        return int(found.offset)

    assert [ended(seconds) for seconds in (0.5, 2.5, 4.5, 100)] == [5, 3, 1, 0]
    assert simulated.ask(DeleteRecords(topic="t", before_offset=2)).log_start_offset == 2
    assert ended(4.5) == 2, "an offset that is there"


def test_where_the_log_ended_before_the_node_was_started(simulated: SimulatedNode) -> None:
    """Its marks are gone, and timestamps may be wrong: what the log had at the start counts as old."""
    simulated.ask(AlterTopic(name="t", settings={"timestamp": "append"}))
    for number in range(5):
        simulated.produce(b"%d" % number)
        simulated.tick(10_000)
    simulated.stop()
    simulated.tick(60_000)
    simulated.start()

    def ended(seconds: float) -> int:
        return int(simulated.ask(ListOffsets(topic="t", ago=int(seconds * 1_000_000))).offset)

    assert ended(40) == 5, "the node was down, and nothing was committed since"
    simulated.produce(b"new")
    assert ended(40) == 5
    simulated.tick(100)
    assert ended(0.05) == 6
    assert ended(60 + 25) == ended(60 + 1000) == 5


BAD = [
    ("unknown_topic", ["'nowhere'"], Produce(topic="nowhere"), batch([b"a"])),
    ("unknown_topic", ["'nowhere'"], Fetch(topic="nowhere", offset=0), None),
    ("unknown_topic", ["'nowhere'"], Stats(topic="nowhere"), None),
    ("unknown_topic", ["'nowhere'"], AlterTopic(name="nowhere", settings={"retention": "1d"}), None),
    ("unknown_topic", ["'nowhere'"], DeleteTopic(name="nowhere", request_id="1"), None),
    ("unknown_topic", ["id"], Fetch(topic_id="f" * 32, offset=0), None),
    ("topic_changed", ["created again"], Fetch(topic="t", topic_id="f" * 32, offset=0), None),
    ("unknown_partition", ["0 to 0", "7"], Produce(topic="t", partition=7), batch([b"a"])),
    ("unknown_partition", ["0 to 0", "7"], ListOffsets(topic="t", partition=7), None),
    ("offset_out_of_range", ["offset 5"], Fetch(topic="t", offset=5), None),
    ("offset_out_of_range", ["before 9"], DeleteRecords(topic="t", before_offset=9), None),
    ("diverged", ["has seen 99", "forgotten"], Fetch(topic="t", offset=1, last_fetched_epoch=99), None),
    ("too_large", ["max_batch"], Produce(topic="t"), batch([bytes(5 << 20)])),
    ("corrupt_batch", ["CRC"], Produce(topic="t"), batch([b"a"])[:-1] + b"\xff"),
    ("invalid_batch", ["header"], Produce(topic="t"), bytearray(MAGIC)),
    ("unsupported_attribute", ["attributes"], Produce(topic="t"),
     encode_batch([(0, None, b"a", ())], base_timestamp=1, max_timestamp=1, attributes=0x20)),
    ("unsupported_attribute", ["attributes"], Produce(topic="t"),
     encode_batch([(0, None, b"a", ())], base_timestamp=1, max_timestamp=1, attributes=0x10)),
    ("invalid_timestamp", ["microseconds", "1767225600000"], Produce(topic="t"),
     encode_batch([(0, None, b"a", ())], base_timestamp=1, max_timestamp=1_767_225_600_000_000)),
    ("malformed", ["one batch"], Produce(topic="t"), None),
    ("malformed", ["none"], Fetch(topic="t", offset=0), batch([b"a"])),
    ("topic_exists", ["'t' exists"], CreateTopic(name="t", request_id="other"), None),
    ("topic_exists", ["only in case"], CreateTopic(name="T", request_id="other"), None),
    ("invalid_topic", ["'a/b'"], CreateTopic(name="a/b", request_id="1"), None),
    ("invalid_topic", ["system"], CreateTopic(name="__t", request_id="1"), None),
    ("invalid_setting", ["colour"], CreateTopic(name="u", settings={"colour": "red"}, request_id="1"), None),
    ("invalid_setting", ["one node"], CreateTopic(name="u", settings={"replicas": 3}, request_id="1"), None),
    ("invalid_setting", ["max_batch", "limits: frame"],
     CreateTopic(name="u", settings={"max_batch": "65MiB"}, request_id="1"), None),
    ("invalid_setting", ["max_batch"], AlterTopic(name="t", settings={"max_batch": "65MiB"}), None),
    ("invalid_setting", ["only grow"], AlterTopic(name="t", settings={"partitions": 0}), None),
    ("invalid_setting", ["named to change"], AlterTopic(name="t"), None),
    ("unsupported_version", ["version 1"], Hello(versions=[7]), None),
    ("cluster_mismatch", ["belongs to cluster"], Hello(cluster_id="other"), None),
]  # fmt: skip


@pytest.mark.parametrize(("code", "words", "request_", "body"), BAD)
def test_what_is_refused(
    simulated: SimulatedNode, code: str, words: list[str], request_: Any, body: bytearray | None
) -> None:
    simulated.produce(b"a")
    if words == ["only grow"]:
        request_ = AlterTopic(name="t", settings={"partitions": 1})
        simulated.ask(AlterTopic(name="t", settings={"partitions": 2}))
    reply = simulated.ask(request_, *([] if body is None else [body]))
    refused(reply, code, *words)
    assert simulated.read() == [(0, b"a")]
    simulated.check_idle()


HOSTILE = [
    [b""], [b"\xff"], [encode({"op": "fetch", "id": 3, "offset": "x"})], [b"", b""],
    [encode({"op": "dance", "id": 4})], [b"\x80"], [b"a"] * 9,
]  # fmt: skip


@pytest.mark.parametrize("frames", HOSTILE)
def test_frames_that_are_no_request(simulated: SimulatedNode, frames: list[bytes]) -> None:
    simulated.send_frames(*frames, client=b"hostile")
    (found,) = [replies for (client, _), replies in simulated.transport.replies.items() if client == b"hostile"]
    assert len(found) == 1
    reply = found[0][0]
    assert isinstance(reply, ErrorReply)
    assert reply.code in ("malformed", "unknown_operation")
    simulated.check_idle()


# Topics ---


def test_topics_are_described_and_their_stats(simulated: SimulatedNode) -> None:
    simulated.produce(b"a")
    reply = simulated.ask(Metadata())
    (topic,) = reply.topics
    assert (topic.name, topic.partitions[0].leader, topic.partitions[0].isr) == ("t", "node1", ["node1"])
    missing = simulated.ask(Metadata(topics=["nowhere", "t"])).topics
    assert [found.error for found in missing] == ["unknown_topic", None]
    (stats,) = simulated.ask(Stats(topic="t")).partitions
    assert (stats.log_start_offset, stats.high_watermark, stats.records_in) == (0, 1, 1)
    status = simulated.ask(Status())
    assert (status.topics, status.partitions, status.leading) == (1, 1, 1)
    simulated.check_idle()


def test_the_same_creation_twice_is_one(simulated: SimulatedNode) -> None:
    request = CreateTopic(name="u", request_id="same")
    first = simulated.send(request)
    second = simulated.send(CreateTopic(name="u", request_id="same"))
    simulated.run()
    assert simulated.answer(first).topic.topic_id == simulated.answer(second).topic.topic_id
    simulated.check_idle()


def test_the_same_deletion_twice_is_one(simulated: SimulatedNode) -> None:
    simulated.create("u")
    first = simulated.send(DeleteTopic(name="u", request_id="same"))
    second = simulated.send(DeleteTopic(name="u", request_id="same"))
    simulated.run()
    assert simulated.answer(first).topic_id == simulated.answer(second).topic_id
    simulated.check_idle()


def test_everyone_who_waits_hears_of_a_deletion(simulated: SimulatedNode) -> None:
    topic_id = next(iter(simulated.broker.partitions))
    simulated.produce(b"a")
    producing = simulated.send(Produce(topic="t"), batch([b"b"]))
    waiting = simulated.send(Fetch(topic="t", offset=2, max_wait=5000))
    reading = simulated.send(Fetch(topic="t", offset=0))
    finding = simulated.send(ListOffsets(topic="t", at="time", timestamp=5))
    deleting = simulated.send(DeleteTopic(name="t", request_id="1"))
    simulated.check_idle()
    assert simulated.answer(deleting).topic_id == topic_id
    for number in (producing, waiting, reading, finding):
        reply = simulated.answer(number)
        assert not isinstance(reply, ErrorReply) or reply.code in ("unknown_topic", "not_ready")
    assert simulated.disk.list("topics") == []
    assert simulated.create() != topic_id
    assert simulated.read() == []
    refused(simulated.ask(Fetch(topic="t", topic_id=topic_id, offset=0)), "topic_changed")


@pytest.mark.parametrize("seed", range(40))
def test_a_deletion_among_reads_in_any_order(seed: int) -> None:
    simulated = SimulatedNode(seed)
    simulated.start()
    simulated.create()
    simulated.produce(b"a" * 2000)
    for _ in range(6):
        simulated.send(Fetch(topic="t", offset=0, max_bytes=100))
        simulated.send(ListOffsets(topic="t", at="time", timestamp=5))
        for _ in range(simulated.rng.randrange(4)):
            simulated.step()
    simulated.send(DeleteTopic(name="t", request_id="1"))
    for _ in range(3):
        simulated.send(Fetch(topic="t", offset=0, max_bytes=100))
        simulated.send(Produce(topic="t"), batch([b"x"]))
        simulated.step()
    simulated.check_idle()
    assert simulated.disk.list("topics") == []


# Limits ---


def test_a_client_may_have_so_many_unanswered() -> None:
    simulated = SimulatedNode(in_flight_max=3)
    simulated.start()
    simulated.create()
    numbers = [simulated.send(Fetch(topic="t", offset=0, max_wait=5000)) for _ in range(4)]
    refused(simulated.answer(numbers[3]), "overloaded", "unanswered")
    assert simulated.ask(Status(), client=b"other").node == "node1"
    simulated.tick(6000)
    simulated.check_idle()


def test_records_that_wait_for_the_disk_are_bounded() -> None:
    simulated = SimulatedNode(memory_max=100_000)
    simulated.start()
    simulated.create()
    numbers = [simulated.send(Produce(topic="t"), batch([bytes(20_000)])) for _ in range(5)]
    refused(simulated.answer(numbers[4]), "overloaded", "limits: memory")
    simulated.check_idle()
    assert not isinstance(simulated.produce(b"a"), ErrorReply)


def test_a_stop_finishes_what_is_under_way(simulated: SimulatedNode) -> None:
    number = simulated.send(Produce(topic="t"), batch([b"a"]))
    waiting = simulated.send(Fetch(topic="t", offset=1, max_wait=60_000))
    simulated.broker.stop()
    late = simulated.send(Produce(topic="t"), batch([b"b"]))
    simulated.run()
    assert simulated.broker.state == "stopped"
    assert simulated.answer(number).durability == "flushed"
    assert not isinstance(simulated.answer(waiting), ErrorReply)
    refused(simulated.answer(late), "shutting_down")
    simulated.start()
    assert simulated.read() == [(0, b"a")]


def test_before_it_serves_it_says_so() -> None:
    simulated = SimulatedNode()
    simulated.start(serve=False)
    refused(simulated.answer(simulated.send(Status())), "not_ready", "starting")


def test_a_full_disk_refuses_records_and_serves_reads(simulated: SimulatedNode) -> None:
    simulated.produce(b"a")
    fill_up(simulated.disk)
    refused(simulated.produce(bytes(200_000)), "disk_full", "disk")
    refused(simulated.produce(b"b"), "disk_full")
    assert simulated.read() == [(0, b"a")]
    simulated.disk.free_bytes = None
    simulated.tick(2000)
    simulated.run()
    assert simulated.produce(b"c").base_offset == 1
    simulated.check_idle()


def test_a_failed_fsync_stops_the_node(simulated: SimulatedNode) -> None:
    simulated.produce(b"a")
    simulated.disk.fail_flushes = 1
    number = simulated.send(Produce(topic="t"), batch([b"b"]))
    simulated.run()
    assert simulated.broker.state == "failed"
    reply = refused(simulated.answer(number), "storage_failed")
    assert reply.outcome_unknown
