"""Requests above `max_batch`, without a node."""

import asyncio
import random
from unittest.mock import AsyncMock, Mock

import pytest

from zbroker.errors import Conflict, InvalidRecord, MessageTooLarge, OutOfOrderSequence
from zbroker.gateways.plain import writing
from zbroker.gateways.plain.pieces import FORGOTTEN, Progress, cut, encode_rows
from zbroker.gateways.plain.requests import Produce
from zbroker.gateways.plain.tokens import Ticket
from zbroker.protocol.messages import ProduceReply

NOW = 1_800_000_000_000


@pytest.mark.parametrize("seed", range(5))
def test_every_piece_fits_at_any_time(seed):
    chance = random.Random(seed)
    rows = [
        (chance.choice([None, 5, NOW]), b"k", bytes(chance.randrange(300)), (("é", b"x"),) * chance.randrange(3))
        for _ in range(200)
    ]
    for count in cut(rows, 1000):
        piece, rows = rows[:count], rows[count:]
        assert len(encode_rows(piece, NOW, producer_id=2**62, producer_epoch=7, base_sequence=9)) <= 1000
    assert rows == []


def test_records_that_just_fit_stay_together():
    rows = [(None, b"k", b"v", ())] * 1000
    size = len(encode_rows(rows, NOW))
    assert cut(rows, size) == [1000]
    assert len(cut(rows, size - 1)) > 1


@pytest.mark.parametrize(("has_level", "count"), [(False, 3), (True, 1)])
def test_no_piece_is_sent_while_an_older_port_may_get_the_repetition(monkeypatch, has_level, count):
    topic = Mock(topic_id="i", partitions=[Mock(partition=0, leader="n1")], settings={"max_batch": "2KiB"})
    client = Mock(cluster_id="c", topic=AsyncMock(return_value=topic))
    request = Produce("t", Ticket("t", "i", "c", 1, 7, 0, False), [(None, None, bytes(1500), ())] * 3, 4500)
    append = AsyncMock(return_value=MessageTooLarge())
    monkeypatch.setattr(writing, "append", append)

    async def produce():
        await writing.Writing(client, Mock(is_reached=AsyncMock(return_value=has_level))).produce(client, request)

    with pytest.raises(MessageTooLarge):
        asyncio.run(produce())
    assert len(append.call_args.args[3]) == count


def outcomes(*replies):
    """Returns the indexes and the outcome of each piece of three, given the leader's replies."""
    rows = [(None, None, bytes(900), ())] * 3
    progress = Progress(Produce("t", None, rows, 2700), {0: [0, 1, 2]}, 1200)
    for reply in replies:
        outcome = Conflict() if isinstance(reply, OutOfOrderSequence) else getattr(reply, "base_offset", reply)
        progress.on_reply(progress.next_pieces()[0], reply, outcome)
    assert progress.next_pieces() == {}
    found = [(progress.indexes[piece], progress.outcomes[piece]) for piece in sorted(progress.indexes)]
    return [(indexes, outcome if isinstance(outcome, int) else outcome.code) for indexes, outcome in found]


def test_no_piece_overtakes_a_refused_one():
    assert outcomes(ProduceReply(base_offset=4), InvalidRecord()) == [([0], 4), ([1, 2], "invalid_record")]


def test_only_a_duplicate_vouches_for_pieces_that_the_leader_has_forgotten():
    forgotten, last = OutOfOrderSequence(), ProduceReply(base_offset=6)
    duplicate = ProduceReply(base_offset=5, duplicate=True)
    assert outcomes(forgotten, duplicate, last) == [([0], FORGOTTEN), ([1], 5), ([2], 6)]
    assert outcomes(forgotten, forgotten, last) == [([0], "conflict"), ([1], "conflict"), ([2], 6)]
