"""The plain port without a node: its parser, its tokens, and when it answers."""

from __future__ import annotations

import asyncio
import base64
import random
import zlib
from time import monotonic
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace
from support.seeds import seeds

from zbroker import errors
from zbroker.errors import NotEnoughReplicas
from zbroker.gateways.plain import answers
from zbroker.gateways.plain.appends import describe_wait
from zbroker.gateways.plain.levels import ClusterLevel
from zbroker.gateways.plain.pieces import Piece
from zbroker.gateways.plain.reading import move_to_topic
from zbroker.gateways.plain.replies import refusal
from zbroker.gateways.plain.requests import envelope_length, parse_request
from zbroker.gateways.plain.tokens import (
    Cursor,
    Lock,
    Member,
    Range,
    Revision,
    Ticket,
    Worker,
    format_token,
    parse_token,
)
from zbroker.gateways.plain.writing import produce_reply
from zbroker.protocol.features import PLAIN_LEVEL
from zbroker.protocol.messages import Ancestor, Partition, ProduceReply, StatusReply, Topic

NOW = 1_800_000_000_000
TICKET = Ticket("t", "a", "c", 2, 7, 3, False)
CURSOR = Cursor("t", "a", 100, False, {0: (5, 9, 0, 1)}, Member("g", "n", 30, "m", [(4, 0)], 2, {0}), 6)
SHORT = format_token(TICKET)
LONG = format_token(replace(TICKET, is_long=True))
RANGE = Cursor("t", "a", 100, False, {0: (5, 9, 0, 1)}, range=Range({0: 8}, 1, 2))
WORKER = Worker("q", "t", "w", "n", False, True, 4, b"r")
REVISION = Revision("a", zlib.crc32(b"k"), 7, 1, "v")
LOCK = Lock("t", b"k", 30, "n", "x", 9)
PUT = [b"put", SHORT, b"k", format_token(REVISION), b"v"]
KEPT = 6
"""So many of the first requests have one outcome, however often they are sent."""
VALID = [
    PUT,
    [b"produce", SHORT, b"k", b"v"],
    [b"produce", LONG, b"5 deleted", b"k", b"", b"a=%00&b"],
    [b"fetch", format_token(CURSOR)],
    [b"lock", SHORT, b"k", b"ttl=500", b"name=n"],
    [b"hold", format_token(LOCK)],
    [b"produce", b"t", b"", b"v"],
    [b"ticket", b"t", b"form=long"],
    [b"consume", b"t", b"group=g", b"max=5", b"from=earliest", b"timeout=9"],
    [b"leave", format_token(CURSOR)],
    [b"consume", b"t", b"from=-1h", b"until=2027-01-01T00:00:00Z"],
    [b"consume", b"t", b"queue=q", b"until=empty"],
    [b"get", b"t", b"k"],
    [b"retry", format_token(WORKER), b"delay=5", b"error=x"],
]


def test_tokens_of_format_1_stay_readable():
    assert parse_token(b"ticket:1:xovnyZehdKFhoWMCBwPC", Ticket) == TICKET
    assert parse_token(b"cursor:1:twkOXJehdKFhZMKBAJQFCQABl6FnoW4eoW2RkgQAApEABg==", Cursor) == CURSOR
    assert parse_token(b"worker:1:0SXsSpmhcaF0oXehbsLDBMQBcsI=", Worker) == WORKER
    assert parse_token(b"revision:1:fdGfHJWhYc4IYlddBwGhdg==", Revision) == REVISION
    assert parse_token(b"lock:1:frTCzJahdMQBax6hbqF4CQ==", Lock) == LOCK


def test_only_a_range_has_a_format_that_older_ports_refuse():
    assert format_token(CURSOR).startswith(b"cursor:1:")
    assert format_token(RANGE).startswith(b"cursor:2:")
    assert parse_token(b"cursor:2:Bed/15qhdKFhZMKBAJQFCQABwADCgJOBAAgBAg==", Cursor) == RANGE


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
        ([b"consume", b"t", b"from=1h"], "invalid_request", "-1h"),
        ([b"consume", b"t", b"until=%d" % (NOW * 1000)], "invalid_request", "in the future"),
        ([b"consume", b"t", b"until=latest", b"group=g"], "invalid_request", "leave out until= or group="),
        ([b"consume", b"t", b"queue=q", b"max=5"], "invalid_request", "found max= with queue="),
        ([b"consume", b"t", b"queue=q", b"until=latest"], "invalid_request", "until=empty"),
        ([b"fetch", b"cursor:3:abcd"], "unsupported_version", "knows format 2"),
        ([b"get", b"t"], "malformed", "`get`, TABLE, KEY"),
        ([b"put", SHORT, b"k", b"v"], "malformed", "fourth frame is no revision"),
        ([b"put", b"t", *PUT[2:]], "malformed", "second frame is no ticket"),
        ([b"put", SHORT, b"other", *PUT[3:]], "invalid_request", "another key"),
        ([b"lock", SHORT, b"k", b"ttl=0"], "invalid_request", "from 1 to 86400"),
        ([b"lock", SHORT, bytes(70_000)], "too_large", "shorter key"),
        ([b"hold", format_token(CURSOR)], "malformed", "no cursor of a queue and no lock"),
        ([b"retry", format_token(CURSOR)], "malformed", "queue=NAME"),
        ([b"retry", format_token(WORKER), b"delay=5s"], "invalid_request", "whole number"),
        ([b"reject", format_token(WORKER), b"delay=5"], "invalid_request", "the options are error="),
        ([b"reject", format_token(WORKER), b"error=a", b"error=b"], "invalid_request", "twice"),
    ],
)
def test_a_wrong_request_is_told_what_to_send(frames, code, advice):
    with pytest.raises(errors.ZBrokerError, match=advice) as caught:
        parse_request(frames, NOW)
    assert refusal(caught.value)[:2] == [b"error", code.encode()]


def test_any_text_is_taken_as_the_error_of_a_job():
    request = parse_request([b"reject", format_token(WORKER), b"error=a\n\xff" + b"x" * 5000], NOW)
    assert request.error == "a\n\ufffd" + "x" * 997


@pytest.mark.parametrize("index", range(len(VALID)))
def test_only_requests_for_a_new_kind_of_token_wait_for_the_feature_level(index):
    own = AsyncMock()
    own.run.side_effect = lambda operation: operation.close() or StatusReply(cluster_feature_level=found)
    level, request = ClusterLevel(own), parse_request(VALID[index], NOW)
    found, reply = PLAIN_LEVEL - 1, []
    try:
        asyncio.run(level.check(request))
    except errors.ZBrokerError as error:
        reply = refusal(error)
    if VALID[index][0] in (b"get", b"lock") or VALID[index][-1].startswith(b"until="):
        assert (reply[0], reply[2].endswith(b"`zbroker cluster finish-upgrade`")) == (b"again", True)
    else:
        assert not own.run.called
    found = PLAIN_LEVEL
    for _ in range(3):
        asyncio.run(level.check(request))
    assert own.run.call_count == (2 if reply else 0)


def mutated(frame, chance):
    at = chance.randrange(len(frame) + 1)
    return frame[:at] + chance.randbytes(chance.randrange(3)) + frame[at + chance.randrange(3) :]


@pytest.mark.parametrize("seed", seeds(20))
def test_any_frames_are_a_request_or_an_error(seed):
    chance = random.Random(seed)
    for _ in range(3000):
        frames = list(chance.choice(VALID))
        at = chance.randrange(len(frames))
        kind, is_token, text = frames[at].partition(b":1:")
        if is_token and chance.random() < 0.7:  # forged, with a right checksum
            data = mutated(base64.b64decode(text)[4:], chance)
            frames[at] = kind + is_token + base64.b64encode(zlib.crc32(data).to_bytes(4) + data)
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
    assert performed == ([b"ann", b"bob"] if index < KEPT else [b"ann", b"ann", b"bob"])


@pytest.mark.parametrize(("later_s", "runs"), [(2.5, 1), (2.8, 2)])
def test_no_repetition_is_told_of_a_lock_that_may_have_expired(monkeypatch, later_s, runs):
    performed = []

    async def perform(_user, request):
        performed.append(request)
        return [b"ok"]

    async def run():
        port = answers.Answers(perform)
        for now in (0, later_s):
            monkeypatch.setattr(answers, "monotonic", lambda now=now: now)
            port.on_request(b"ann", [b"lock", SHORT, b"k", b"ttl=3"], lambda _: None)
            port.on_tick(now + 2)
            await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})

    asyncio.run(run())
    assert len(performed) == runs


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
