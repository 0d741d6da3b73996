"""Requests above `max_batch`, without a node."""

import random

import pytest

from zbroker.errors import Conflict, InvalidRecord, OutOfOrderSequence
from zbroker.gateways.plain.pieces import FORGOTTEN, Progress, cut, encode_rows
from zbroker.gateways.plain.requests import Produce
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
