"""Small requests that cost much are done in steps, between which other clients are served."""

import pytest
from core.broker.simulated_node import SimulatedNode
from core.broker.test_restore import FROM, saved

from zbroker.core.broker.backlog import BUDGET_US, Backlog
from zbroker.errors import InvalidRecord
from zbroker.protocol import compacted_batch, compression
from zbroker.protocol.batch import encode_batch, read_header, stamp
from zbroker.protocol.compacted_batch import CHUNK_RECORDS
from zbroker.protocol.messages import (
    CommitOffsets,
    CreateTopic,
    DeleteTopic,
    Fetch,
    GroupOffset,
    ListOffsets,
    Produce,
    RestoreRecords,
)


@pytest.fixture
def node():
    made = SimulatedNode()
    made.start()
    made.create("quiet")
    made.ask(CreateTopic(name="t", restored_from=FROM))
    made.create("table", cleanup="compact")
    return made


def packed(records, **fields):
    return encode_batch(records, base_timestamp=1, max_timestamp=2, codec=compression.ZSTD, **fields)


def dark_frames(count):
    chunk = bytearray()
    for offset in range(count):
        batch = packed([(0, None, bytes(3_000_000), ())])
        stamp(batch, base_offset=offset, append_time=1, run_time=1, leader_epoch=1)
        chunk += batch
    return chunk


def finish(node):
    """Runs the backlog to its end. Returns how many turns that took."""
    turns = 0
    while node.broker.request_channel.backlog.jobs:
        assert node.broker.due <= node.now + 1
        node.tick(1)
        node.run()
        turns += 1
    node.check_idle()
    return turns


@pytest.mark.slow
def test_a_restore_is_unpacked_a_few_batches_a_turn(node, monkeypatch):
    chunk, unpacked, real = dark_frames(12), [], compression.decompress
    monkeypatch.setattr(compression, "decompress", lambda *given: unpacked.append(node.now) or real(*given))
    number = node.send(RestoreRecords(topic="t"), chunk)
    assert node.ask(Produce(topic="quiet"), saved(0, b"x"), client=b"other").base_offset == 0
    assert node.answer(number) is None
    finish(node)
    assert node.answer(number).end_offset == 12
    assert max(map(unpacked.count, unpacked)) == 2


def test_a_restore_of_many_tiny_batches_is_done_in_steps_and_in_order(node):
    first = node.send(RestoreRecords(topic="t"), b"".join(saved(offset, b"x") for offset in range(600)))
    second = node.send(RestoreRecords(topic="t", previous_end_offset=600), saved(600, b"y"))
    assert finish(node) >= 5
    assert (node.answer(first).end_offset, node.answer(second).end_offset) == (600, 601)


@pytest.mark.slow
def test_a_restore_whose_topic_is_deleted_between_steps_is_refused(node):
    number = node.send(RestoreRecords(topic="t"), dark_frames(6))
    node.ask(DeleteTopic(name="t"), client=b"other")
    finish(node)
    assert node.answer(number).code == "unknown_topic"


@pytest.mark.slow
def test_requests_that_wait_for_their_steps_count_against_the_memory(node):
    chunk = dark_frames(6)
    node.broker.replica_manager.memory_quota.limit = len(chunk) * 3 // 2
    taken, refused = (node.send(RestoreRecords(topic="t"), chunk) for _ in range(2))
    assert node.answer(refused).code == "overloaded"
    finish(node)
    assert node.answer(taken).end_offset == 6


@pytest.mark.slow
def test_many_keys_are_checked_in_steps_and_later_batches_wait(node):
    count = 8 * CHUNK_RECORDS
    large = node.send(Produce(topic="table"), packed([(0, b"k", None, ())] * count))
    small = node.send(Produce(topic="table"), packed([(0, b"k", b"last", ())]))
    assert finish(node) >= 3
    assert (node.answer(large).base_offset, node.answer(small).base_offset) == (0, count)


def test_a_missing_key_in_the_last_step_refuses_the_whole_batch(node):
    records = [(0, b"k", None, ())] * (4 * CHUNK_RECORDS) + [(0, None, b"v", ())]
    number = node.send(Produce(topic="table"), packed(records))
    finish(node)
    assert node.answer(number).code == "invalid_record"
    assert node.read("table") == []


@pytest.mark.parametrize("topic", ["quiet", "table"])
@pytest.mark.parametrize("count", [1, 2 * CHUNK_RECORDS])
def test_each_batch_that_no_reader_could_decode_is_refused(node, topic, count):
    good = [(0, "key", "text", ())] * count
    batches = [good, [*good, (0, "key", 17.5, ())], good]
    numbers = [node.send(Produce(topic=topic), packed(records)) for records in batches]
    finish(node)
    first, refusal, last = map(node.answer, numbers)
    assert (first.base_offset, refusal.code, last.base_offset) == (0, "invalid_record", count)
    assert "got `float`" in refusal.message


def spy(monkeypatch, name):
    """The lengths of what a decoder returns."""
    lengths, real = [], getattr(compacted_batch, name)
    monkeypatch.setattr(compacted_batch, name, lambda data: lengths.append(len(found := real(data))) or found)
    return lengths


def test_a_search_by_time_decodes_a_batch_in_pieces(node, monkeypatch):
    node.ask(Produce(topic="quiet"), packed([(0, None, None, ())] * 2 * CHUNK_RECORDS + [(1, None, None, ())]))
    finish(node)
    lengths = spy(monkeypatch, "_decode_rows")
    assert node.ask(ListOffsets(topic="quiet", at="time", timestamp=2)).offset == 2 * CHUNK_RECORDS
    assert lengths == [CHUNK_RECORDS, CHUNK_RECORDS, 1]


def test_a_client_has_one_search_by_time_at_a_time(node):
    node.ask(Produce(topic="quiet"), packed([(0, None, None, ()), (1, None, None, ())]))
    partition = next(each for each in node.broker.replica_manager if each.topic == "quiet")
    for client in (b"busy", b"busy", b"busy", b"other"):
        node.send(ListOffsets(topic="quiet", at="time", timestamp=2), client=client)
    assert partition.pending_reads == 2
    node.check_idle()


@pytest.mark.slow
def test_compaction_decodes_many_headers_in_pieces_and_still_checks_them(monkeypatch):
    lengths, headers = spy(monkeypatch, "_decode_headers"), (("name", None),) * 50_000
    batch = packed([(0, b"k", None, headers)])
    assert list(compacted_batch.iter_keys(batch, read_header(batch))) == [[b"k"]]
    assert (sum(lengths), max(lengths)) == (50_000, CHUNK_RECORDS)
    batch = packed([(0, b"k", None, (*headers, 7))])
    with pytest.raises(InvalidRecord):
        list(compacted_batch.iter_keys(batch, read_header(batch)))


@pytest.mark.slow
def test_a_commit_of_more_positions_than_a_head_can_name_is_refused(node):
    number = node.send(CommitOffsets(group="g", offsets=[GroupOffset()] * 60_000))
    assert "length <= 10000" in node.answer(number).message


def test_clients_take_turns_in_the_backlog():
    backlog, done = Backlog(), []
    for client, count in ((b"busy", 4), (b"quiet", 1)):
        for _ in range(count):
            backlog.call(client, lambda client=client: done.append(client), BUDGET_US)
    assert done == [b"busy"]
    for now in range(4):
        backlog.on_tick(now, 0)
    assert done == [b"busy", b"busy", b"quiet", b"busy", b"busy"]
    assert backlog.due is None


def test_clients_that_use_up_all_unanswered_requests_do_not_shut_out_a_quiet_one():
    node = SimulatedNode(in_flight_total_max=50)
    node.start()
    node.create("empty")
    node.create("quiet")
    waiting = [node.send(Fetch(topic="empty", max_wait=5000), client=b"greedy") for _ in range(51)]
    assert [node.answer(number, b"greedy") for number in waiting[:50]] == [None] * 50
    assert node.answer(waiting[50], b"greedy").code == "overloaded"
    assert node.produce(b"x", topic="quiet").base_offset == 0
