"""`produce_if` at one node: what counts as the log's end, and what comes before the condition."""

from __future__ import annotations

from core.broker.simulated_node import batch
from core.broker.test_turns import outcomes, record, started, turn

from zbroker.core.broker.partitions import recent_keys
from zbroker.protocol.batch import encode_batch
from zbroker.protocol.compacted_batch import CHUNK_RECORDS
from zbroker.protocol.messages import ProduceIf, ProduceIfReply


def conditional(client, end, sequence=None, body=None, **fields):
    body = body or batch([b"if"], None if sequence is None else (client, 0, sequence))
    return b"%d" % client, ProduceIf(topic="t", expected_end_offset=end, **fields), body


def by_key(end, *keys, **fields):
    body = encode_batch([(0, key, b"", ()) for key in keys], base_timestamp=1, max_timestamp=1)
    return conditional(1, end, body=body, by_key=True, **fields)


def test_by_key_only_records_with_the_batchs_keys_count():
    node = started(cleanup="compact")
    # The leader begins to note keys at the first request that comes too late.
    assert outcomes(turn(node, by_key(0, b"a"), by_key(0, b"b"), by_key(1, b"b"))) == [0, "conflict", 1]
    requests = (
        by_key(1, b"a"),
        by_key(1, b"b"),
        by_key(1, b"c", b"a"),
        by_key(2, b"b"),
        by_key(0, b"c"),
        by_key(9, b"c"),
    )
    assert outcomes(turn(node, *requests)) == [2, "conflict", "conflict", 3, "conflict", "conflict"]
    assert outcomes(turn(node, by_key(1, b"c", last_fetched_epoch=2**31 - 1))) == ["conflict"]


def test_keys_that_the_leader_does_not_know_count_as_changed(monkeypatch):
    monkeypatch.setattr(recent_keys, "KEYS_MAX", 2)
    monkeypatch.setattr(recent_keys, "BATCH_RECORDS_MAX", 2)
    node = started(cleanup="compact")
    turn(node, by_key(0, b"a"), by_key(0, b"a"))
    assert outcomes(turn(node, *(by_key(1, key) for key in (b"b", b"c", b"d", b"b", b"e", b"f", b"b")))) == [
        *(1, 2, 3, "conflict"),
        *(4, 5, "conflict"),
    ]
    requests = by_key(3, b"d"), by_key(3, b"b"), by_key(7, b"x", b"y", b"z"), by_key(7, b"x")
    assert outcomes(turn(node, *requests)) == ["conflict", 6, 7, "conflict"]


def test_batches_of_the_same_turn_count_as_the_logs_end():
    node = started()
    requests = record(1, b"a"), conditional(2, 0), conditional(3, 1), conditional(4, 1), record(1, b"b")
    replies = turn(node, *requests, conditional(5, 9))
    assert outcomes(replies) == [0, "conflict", 1, "conflict", 2, "conflict"]
    assert type(replies[2]) is ProduceIfReply
    assert [(each.details["end"], each.outcome_unknown) for each in replies[1::2]] == [
        (end, False) for end in (1, 2, 3)
    ]
    assert node.read() == [(0, b"a"), (1, b"if"), (2, b"b")]


def test_a_conflict_waits_until_its_cause_is_committed():
    node = started(fsync="always")
    numbers = [node.send(*request) for _, *request in (record(1, b"a", acks="leader"), conditional(1, 0))]
    assert node.answer(numbers[1]) is None
    node.run()
    assert outcomes([node.answer(number) for number in numbers]) == [0, "conflict"]


def test_the_same_end_of_another_epoch_is_a_conflict():
    node = started()
    epoch = node.produce(b"a").leader_epoch
    requests = (conditional(1, 1, last_fetched_epoch=each) for each in (epoch + 1, epoch))
    assert outcomes(turn(node, *requests)) == ["conflict", 1]


def test_what_is_or_may_be_a_duplicate_is_no_conflict():
    node = started()
    assert outcomes(turn(node, conditional(1, 0, 0), conditional(1, 0, 0), conditional(1, 0, 1))) == [0, 0, "conflict"]
    damaged = batch([b"if"], (1, 0, 0))
    damaged[36] ^= 2  # the producer id
    assert outcomes(turn(node, conditional(1, 0, body=damaged))) == ["corrupt_batch"]
    for end in range(1, 9):
        assert outcomes(turn(node, conditional(1, end, end))) == [end]
    assert outcomes(turn(node, conditional(1, 0, 0))) == ["out_of_order_sequence"]


def test_batches_are_checked_as_those_of_produce():
    node = started(cleanup="compact")
    many = encode_batch([(0, b"k", b"", ())] * 3 * CHUNK_RECORDS, base_timestamp=1, max_timestamp=1)
    requests = conditional(1, 0), conditional(1, 0, body=b"short"), conditional(1, 0, body=many)
    assert outcomes(turn(node, *requests, conditional(1, 0, body=many))) == [
        "invalid_record", "invalid_batch", 0, "conflict",
    ]  # fmt: skip
    assert node.ask(ProduceIf(topic="t")).code == "malformed"
    assert node.ask(ProduceIf(topic="missing"), many).code == "unknown_topic"
