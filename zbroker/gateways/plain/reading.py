"""The requests `consume`, `fetch` and `leave`."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from time import monotonic

from zbroker.client.lineage import Lineage
from zbroker.errors import InvalidRequest, ServersUnreachable, UnknownTopic
from zbroker.formats.message_parts import FRAME_HEADER, describe_omission
from zbroker.gateways.plain.client import UserClient
from zbroker.gateways.plain.leaders import Leaders, check_elected
from zbroker.gateways.plain.members import Membership, new_member_id
from zbroker.gateways.plain.reads import Read, Reader, Reads, fields_of, wake
from zbroker.gateways.plain.replies import Frames, add_records, warning
from zbroker.gateways.plain.requests import Consume
from zbroker.gateways.plain.tokens import Cursor, Member, format_token
from zbroker.gateways.reading.partitions import for_each
from zbroker.gateways.reading.positions import Position
from zbroker.gateways.reading.spans import Span
from zbroker.protocol.messages import Topic

WAIT_S = 1.0
REPLY_BYTES = 1 << 20
FETCH_BYTES_A_RECORD = 1000
FETCH_BYTES_MIN = 4 << 10
FETCH_ALL_EVERY = 256
"""Requests after which all partitions are fetched in any case, so that no partition starves."""
_BEGINNING = fields_of(Position(0))
_ALL_EXCUSED = 2**62
"""For a member, whose group keeps the tombstones that it has not read."""


async def consume(client: UserClient, request: Consume) -> Frames:
    """Answers `consume`. A member joins with its first fetch, so that a repeated `consume` leaves nobody behind."""
    topic = await client.look_up(request.topic, "read")
    cursor = Cursor(topic.name, topic.topic_id, request.records_max, request.is_long)
    starts = [(0, -1)] * len(topic.partitions)

    async def locate(number: int) -> None:
        reader = Reader(client, topic, number)
        ends = await reader.ends()
        if request.group:
            starts[number] = ends.offset, ends.last_fetched_epoch
        elif request.from_earliest:
            cursor.positions[number] = fields_of(Position(ends.log_start_offset))
        else:
            cursor.positions[number] = fields_of(await reader.position_at(ends.offset))

    wanted = set(range(len(starts)))
    if request.group:
        cursor.member = Member(
            request.group, request.name, request.timeout, new_member_id(), [] if request.from_earliest else starts
        )
        # A partition without a leader must not keep a restarted member from the other partitions.
        leaderless = [one.partition for one in topic.partitions if one.leader is None]
        reply = await Membership(client, topic, cursor, cursor.member).committed(leaderless)  # checks the group's right
        for one in reply.offsets:
            if one.offset >= 0 and not one.error:
                starts[one.partition] = one.offset, one.leader_epoch
                wanted.discard(one.partition)
    check_elected(topic, wanted)
    await for_each(sorted(wanted), locate)
    return [b"ok", format_token(cursor)]


async def leave(client: UserClient, cursor: Cursor) -> Frames:
    """Answers `leave`."""
    if cursor.member is None:
        return [b"ok"]
    topic = await client.topic(cursor.topic, "read", partial(_fits, cursor))
    if topic.topic_id != cursor.topic_id:
        cursor.positions = {}
    cursor.turn += 1
    return await Membership(client, topic, cursor, cursor.member).leave()


async def fetch(client: UserClient, cursor: Cursor, reads: Reads, leaders: Leaders) -> Frames:
    """Answers `fetch`."""
    # Rounded, so that many waiting readers wake the process only a few times a second.
    until = round(asyncio.get_running_loop().time() + WAIT_S, 1)
    topic = await client.topic(cursor.topic, "read", partial(_fits, cursor))
    cursor.turn += 1
    if topic.topic_id != cursor.topic_id:
        return move_to_topic(cursor, topic)
    if not _fits(cursor, topic):
        raise InvalidRequest(f"the cursor has partitions that {topic.name!r} lacks; get a new cursor with `consume`")
    epoch = _member_epoch(cursor)
    if cursor.member is None:
        for number in range(len(cursor.positions), len(topic.partitions)):
            cursor.positions[number] = _BEGINNING
    elif reply := await Membership(client, topic, cursor, cursor.member).renew():
        return reply
    own = _start_reads(client, topic, cursor, reads)
    if all(read.result is None for read in own):
        leaders.probe(topic, cursor.positions)
        await _wait(own, until)
        # `again` has no cursor, and a member that keeps an old epoch is fenced in the end.
        if epoch == _member_epoch(cursor) and not any(isinstance(read.result, Span) for read in own):
            leaders.check(topic, cursor.positions, monotonic())
    return await _reply(client, topic, cursor, own, reads)


def _start_reads(client: UserClient, topic: Topic, cursor: Cursor, reads: Reads) -> list[Read]:
    """Returns the reads at a cursor's positions. The partitions take turns to come first."""
    share = REPLY_BYTES // max(1, len(cursor.positions))
    size = max(FETCH_BYTES_MIN, min(share, cursor.records_max * FETCH_BYTES_A_RECORD))
    starts = [
        (number, (fields, _ALL_EXCUSED if cursor.member else cursor.excused.get(number, 0)))
        for number, fields in cursor.positions.items()
    ]
    first = cursor.turn % max(1, len(starts))
    starts = starts[first:] + starts[:first]
    # With little room, further fetches would push out records that were fetched, and not delivered yet.
    may_fetch = reads.has_room or cursor.turn % FETCH_ALL_EVERY == 0
    own = [] if may_fetch else reads.finished(client, topic, starts)
    return own or [reads.at(client, topic, number, start, size) for number, start in starts]


async def _reply(client: UserClient, topic: Topic, cursor: Cursor, own: Sequence[Read], reads: Reads) -> Frames:
    """Returns the reply for a cursor's reads, or finds out why a read has failed."""
    try:
        return _collect(cursor, own, reads)
    except UnknownTopic:
        present = await client.look_up(cursor.topic, "read")  # it may have been created again since the fetch failed
        if present.topic_id == cursor.topic_id:
            raise
        return move_to_topic(cursor, present)
    except ServersUnreachable:
        check_elected(topic, cursor.positions)  # names the cause, where the error blames nodes that are up
        raise


def _member_epoch(cursor: Cursor) -> int | None:
    return None if cursor.member is None else cursor.member.epoch


def _fits(cursor: Cursor, topic: Topic) -> bool:
    return topic.topic_id == cursor.topic_id and max(cursor.positions, default=0) < len(topic.partitions)


def move_to_topic(cursor: Cursor, topic: Topic) -> Frames:
    """Returns the warning for a cursor of another topic of the same name. Reading goes on behind what both share."""
    positions = {}
    if cursor.member is None:
        for number in range(len(topic.partitions)):
            shared_end = Lineage(topic, number).shared_ends.get(cursor.topic_id, 0)
            offset, fingerprint, since, _ = cursor.positions.get(number, _BEGINNING)  # a restore changes leader epochs
            position = Position(offset, fingerprint, since) if offset <= shared_end else Position(shared_end)
            positions[number] = fields_of(position)
        where = "with the first records that this cursor has not read"
    else:
        cursor.member.starts = []
        where = "at the group's offsets, or else at the beginning"
    cursor.positions = positions
    cursor.topic_id = topic.topic_id
    sentence = (
        f"the cursor is from another cluster, or topic {topic.name!r} was restored or created again; reading goes on "
        f"{where}"
    )
    return warning(format_token(cursor), "topic_changed", sentence)


async def _wait(reads: Sequence[Read], until: float) -> None:
    loop = asyncio.get_running_loop()
    waiter: asyncio.Future[None] = loop.create_future()
    timer = loop.call_at(until, wake, waiter)
    for read in reads:
        read.waiters.add(waiter)
    await waiter
    timer.cancel()
    for read in reads:
        read.waiters.discard(waiter)


def _warn_of_parts(cursor: Cursor, spans: Sequence[Span]) -> Frames | None:
    """Returns the warning for a reader of the short form, before its first record with further parts."""
    if cursor.is_long or cursor.is_warned:
        return None
    records = (entry.record for span in spans for entry in span.entries[: cursor.records_max] if entry.record.headers)
    sentence = describe_omission(records, "the short form", f"with form=long, they are the headers {FRAME_HEADER}")
    if not sentence:
        return None
    cursor.is_warned = True
    return warning(format_token(cursor), "parts_omitted", sentence)


def _collect(cursor: Cursor, own: Sequence[Read], reads: Reads) -> Frames:
    """Returns the reply with what has been read. Errors and gaps come first, so that busy partitions hide none."""

    def advance(read: Read, span: Span, taken: int) -> None:
        number = read.reader.partition
        cursor.positions[number], excused_below = reads.advance(read, span, taken)
        if cursor.member is not None:
            cursor.member.uncommitted.add(number)
        elif excused_below:
            cursor.excused[number] = excused_below
        else:
            cursor.excused.pop(number, None)

    spans = []
    for read in own:
        if isinstance(read.result, Exception):
            reads.forget(read)
            raise read.result
        if read.result is not None:
            spans.append((read, read.result))
    for read, span in spans:
        if span.gaps:
            advance(read, span, 0)
            return warning(format_token(cursor), span.gaps[0].reason, span.gaps[0].detail)
    if reply := _warn_of_parts(cursor, [span for _, span in spans]):
        return reply
    frames: Frames = []
    room, room_bytes = cursor.records_max, REPLY_BYTES
    for read, span in spans:
        taken, room_bytes = add_records(frames, span.entries[:room], cursor.is_long, room_bytes)
        advance(read, span, taken)
        room -= taken
        if not room or room_bytes <= 0:
            break
    return [b"ok", format_token(cursor), *frames]
