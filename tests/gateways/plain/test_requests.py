"""The plain port without a node: its parser, its tokens, and when it answers."""

from __future__ import annotations

import asyncio
import base64
import random
import zlib
from time import monotonic

import pytest
from msgspec.structs import replace
from support.seeds import seeds

from zbroker import errors
from zbroker.errors import NotEnoughReplicas
from zbroker.gateways.plain import answers
from zbroker.gateways.plain.appends import describe_wait
from zbroker.gateways.plain.pieces import Piece
from zbroker.gateways.plain.reading import move_to_topic
from zbroker.gateways.plain.replies import refusal
from zbroker.gateways.plain.requests import envelope_length, parse_request
from zbroker.gateways.plain.tokens import Cursor, Member, Ticket, format_token, parse_token
from zbroker.gateways.plain.writing import produce_reply
from zbroker.protocol.messages import Ancestor, Partition, ProduceReply, Topic

NOW = 1_800_000_000_000
TICKET = Ticket("t", "a", "c", 2, 7, 3, False)
CURSOR = Cursor("t", "a", 100, False, {0: (5, 9, 0, 1)}, Member("g", "n", 30, "m", [(4, 0)], 2, {0}), 6)
SHORT = format_token(TICKET)
LONG = format_token(replace(TICKET, is_long=True))
VALID = [
    [b"produce", SHORT, b"k", b"v"],
    [b"produce", LONG, b"5 deleted", b"k", b"", b"a=%00&b"],
    [b"fetch", format_token(CURSOR)],
    [b"produce", b"t", b"", b"v"],
    [b"ticket", b"t", b"form=long"],
    [b"consume", b"t", b"group=g", b"max=5", b"from=earliest", b"timeout=9"],
    [b"leave", format_token(CURSOR)],
]


def test_tokens_of_format_1_stay_readable():
    assert parse_token(b"ticket:1:xovnyZehdKFhoWMCBwPC", Ticket) == TICKET
    assert parse_token(b"cursor:1:twkOXJehdKFhZMKBAJQFCQABl6FnoW4eoW2RkgQAApEABg==", Cursor) == CURSOR


@pytest.mark.parametrize(
    ("frames", "code", "advice"),
    [
        ([], "malformed", "expected produce"),
        ([b"produce t k v"], "malformed", "a frame of its own"),
        ([b"produce", b"t", b"v"], "malformed", "KEY, VALUE"),
        ([b"produce", LONG, b"k", b"v"], "malformed", "ABOUT, KEY"),
        ([b"produce", LONG, b"1800000000", b"", b"", b""], "invalid_timestamp", "1800000000000"),
        ([b"produce", LONG, b"deleted", b"k", b"v", b""], "invalid_request", "empty frame"),
        ([b"produce", SHORT[:-4], b"k", b"v"], "malformed", "damaged"),
        ([b"produce", format_token(replace(TICKET, partitions=0)), b"k", b"v"], "malformed", "damaged"),
        ([b"produce", b"ticket:2:abcd", b"k", b"v"], "unsupported_version", "upgrade"),
        ([b"produce", b"t", *[b""] * 20_002], "too_large", "several requests"),
        ([b"fetch", b"t"], "malformed", "`consume`"),
        ([b"fetch", SHORT], "malformed", "no cursor"),
        ([b"consume", b"t", b"max=0"], "invalid_request", "from 1 to 10000"),
        ([b"consume", b"t", b"name=n"], "invalid_request", "add group="),
        ([b"consume", b"t", b"start=0"], "invalid_request", "from=, max="),
    ],
)
def test_a_wrong_request_is_told_what_to_send(frames, code, advice):
    with pytest.raises(errors.ZBrokerError, match=advice) as caught:
        parse_request(frames, NOW)
    assert refusal(caught.value)[:2] == [b"error", code.encode()]


def mutated(frame, chance):
    at = chance.randrange(len(frame) + 1)
    return frame[:at] + chance.randbytes(chance.randrange(3)) + frame[at + chance.randrange(3) :]


@pytest.mark.parametrize("seed", seeds(20))
def test_any_frames_are_a_request_or_an_error(seed):
    chance = random.Random(seed)
    for _ in range(3000):
        frames = list(chance.choice(VALID))
        at = chance.randrange(len(frames))
        if b":1:" in frames[at] and chance.random() < 0.7:  # forged, with a right checksum
            data = mutated(base64.b64decode(frames[at][9:])[4:], chance)
            frames[at] = frames[at][:9] + base64.b64encode(zlib.crc32(data).to_bytes(4) + data)
        elif chance.random() < 0.7:
            frames[at] = mutated(frames[at], chance)
        else:
            frames[at : at + chance.randrange(3)] = chance.sample(chance.choice(VALID), chance.randrange(3))
        reply = [b"error"]
        try:
            parse_request(frames[envelope_length(frames) :], NOW)
        except errors.ZBrokerError as error:
            reply = refusal(error)
        assert reply[0] == b"error"


def test_a_write_that_may_be_stored_never_gets_error():
    doubted = errors.Forbidden("no right", outcome_unknown=True)
    assert produce_reply(b"t", {Piece(0): [0]}, {Piece(0): doubted})[:3] == [b"warning", b"t", b"outcome_unknown"]
    with pytest.raises(errors.NotReady):
        produce_reply(
            b"t", {Piece(0): [0], Piece(1): [1]}, {Piece(0): errors.InvalidRecord(), Piece(1): errors.NotReady()}
        )


def test_a_cursor_goes_on_behind_what_a_restored_topic_shares():
    partitions = [Partition(partition=number) for number in range(2)]
    topic = Topic(name="t", topic_id="b", partitions=partitions, ancestors=(Ancestor("a", end_offsets=(8, 8)),))
    reply = move_to_topic(Cursor("t", "a", 1, False, {0: (5, 9, 0, 1), 1: (12, 9, 0, 1)}), topic)
    assert parse_token(reply[1], Cursor).positions == {0: (5, 9, 0, -1), 1: (8, -1, 0, -1)}


@pytest.mark.parametrize("index", range(len(VALID)))
def test_slow_work_goes_on_and_only_its_own_repetition_gets_the_result(index):
    frames = VALID[index]
    performed = []
    replies = []

    async def perform(user, _request):
        performed.append(user)
        return [b"ok", user]

    async def run():
        port = answers.Answers(perform)
        port.on_request(b"ann", frames, replies.append)
        port.on_tick(monotonic() + 2)
        for user in (b"ann", b"bob", None):
            await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
            if user:
                port.on_request(user, frames, replies.append)

    asyncio.run(run())
    assert [reply[:2] for reply in replies] == [[b"again", b"timed_out"], [b"ok", b"ann"], [b"ok", b"bob"]]
    assert performed == ([b"ann", b"bob"] if index < 3 else [b"ann", b"ann", b"bob"])


def test_one_user_cannot_fill_the_port():
    async def perform(_user, _request):
        await asyncio.Future()

    async def run():
        port = answers.Answers(perform)
        refused = []
        frames = [b"produce", b"t", b"", bytes(7 << 20)]
        for user in ["ann"] * 6 + ["bob"]:
            port.on_request(user, frames, lambda reply, user=user: refused.append((user, *reply[:2])))
        return refused

    assert asyncio.run(run()) == [("ann", b"again", b"overloaded")]


def test_a_waiting_write_names_its_partition_and_the_cause():
    async def run():
        sent = {0: asyncio.Future(), 1: asyncio.Future()}
        sent[0].set_result(ProduceReply())
        assert describe_wait("t", sent).startswith("t/1 has not confirmed the write: its leader or")
        sent[1].set_result(NotEnoughReplicas("too few replicas"))
        assert describe_wait("t", sent).startswith("t/1 has not confirmed the write: too few replicas")

    asyncio.run(run())


def test_large_requests_are_bounded_and_leave_room_for_the_same_users_small_ones():
    async def perform(_user, _request):
        await asyncio.Future()

    async def run():
        port = answers.Answers(perform)
        refused = []
        large = bytes(32 << 20)
        for number, value in enumerate([large, large, large, b"small"]):
            port.on_request("ann", [b"produce", b"t", b"", value], lambda _, number=number: refused.append(number))
        return refused

    assert asyncio.run(run()) == [2]


@pytest.mark.slow
def test_the_kept_result_of_a_large_request_displaces_no_other_result():
    small, large, other = ([b"produce", SHORT, b"", value] for value in (b"v", bytes(17 << 20), b"x" * (17 << 20)))
    performed = []

    async def perform(_user, request):
        performed.append(request.rows[0][2][:1])
        return [b"ok"]

    async def run():
        port = answers.Answers(perform)
        for frames in (small, large, small, large, other):
            port.on_request("ann", frames, lambda _: None)
            port.on_tick(monotonic() + 2)
            await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})

    asyncio.run(run())
    assert performed == [b"v", b"\0", b"x"]
