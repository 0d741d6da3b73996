"""What a leader knows of one follower: where their logs agree, what is on its way, when it was last heard.

Owns the bookkeeping of the follower's session, and the rule by which a follower counts as caught up. `leader` decides
the transitions.
"""

from __future__ import annotations

from collections import deque
from typing import Literal

import msgspec

from zbroker.core.replication.follower_link import NEVER, Append, FollowerLink, Queue

State = Literal["probing", "streaming", "waiting"]

RESEND_MS = 300
"""How long a fast follower may leave something unanswered before the leader asks again."""
RESEND_MAX_MS = 5000
"""The same where its answers are late: with thousands of partitions, or a slow link, they are all there, and queue."""


class FollowerProgress(msgspec.Struct):
    """One follower, in its present session.

    Attributes:
        node: the follower's name.
        incarnation: which start of the follower the session is with.
        link: the way to the follower's node, which all partitions share.
        session: the session's number; every probe and every answer of an older one is stale.
        state: see `leader`.
        next_offset: where the next append begins; a probe's base while probing.
        written, flushed: acknowledged in this session: all below equals the leader's log.
        durable_epoch: newest epoch that is known to have begun on its disk.
        sent_bytes: bytes of batches sent in this session. `send_limit`: how many may be, in all.
        is_reading: a catch-up read is under way. `copy_queue`: the queue that has admitted it.
        in_flight: the appends that it has not written yet. `in_flight_bytes`: their size.
        uses_bulk_lane: something may be on its way on that lane, which no message may overtake.
        bulk_at: when the partition last had too many bytes for the live lane.
        queued_at: when the link's queue last explained why the follower is behind.
        level_at: when it last lacked only batches that the leader had not flushed either.
        is_slow_alone: enough in-sync replicas are far faster, so its queue is no excuse.
        acked_high_watermark, acked_log_start: the newest that it acknowledged to know.
        acked_read_round: the newest read round that it confirmed.
        sent_at, heard_at: when something was last sent, and last heard; ms, monotonic.
        began_at: when the session began.
        asked_at: when the first thing was sent since it was last heard: heartbeats do not hide that none is answered.
        answered_at: when it last answered in any session. A stale answer still shows that the follower is alive.
        reply_timeout: how long it may leave something unanswered, ms: twice what its last answer took.
        retry_at: when a waiting follower is tried again. `gap_at`: when it last missed something.
        disk_full: its disk is full.
        is_packing: its last answer asked for no further copies until it has packed its segments.
        needs_resync: it has to discard what counts as committed, once it is out of the ISR.
        checked_offset: where it has last reported damage that the leader has looked for in its own log.
        damaged: the ranges of offsets that it knows to be damaged, and that are damaged at the leader too.
        needs_snapshot: its log ends before the leader's begins: it needs what only a snapshot has.
        caught_up_at: when it last had all that the leader had.
        has_caught_up: it did so in this session.
        target_end, target_at: the leader's log end offset that the follower is to reach next, and when it was that.
    """

    node: str
    incarnation: int
    link: FollowerLink
    session: int = 0
    state: State = "probing"
    next_offset: int = 0
    written: int = 0
    flushed: int = 0
    durable_epoch: int = -1
    sent_bytes: int = 0
    send_limit: int = 0
    is_reading: bool = False
    copy_queue: Queue = "copy"
    in_flight: deque[Append] = msgspec.field(default_factory=deque)
    in_flight_bytes: int = 0
    uses_bulk_lane: bool = False
    bulk_at: int = NEVER
    queued_at: int = NEVER
    level_at: int = NEVER
    is_slow_alone: bool = False
    acked_high_watermark: int = -1
    acked_log_start: int = 0
    acked_read_round: int = 0
    sent_at: int = 0
    began_at: int = 0
    asked_at: int = 0
    heard_at: int = 0
    answered_at: int = NEVER
    reply_timeout: int = RESEND_MS
    retry_at: int = 0
    gap_at: int = -1000
    disk_full: bool = False
    is_packing: bool = False
    needs_resync: bool = False
    checked_offset: int = -1
    damaged: list[tuple[int, int]] = []
    needs_snapshot: bool = False
    caught_up_at: int = 0
    has_caught_up: bool = False
    target_end: int = -1
    target_at: int = 0

    def counted_offset(self, *, flushed: bool) -> int:
        """The offset that counts."""
        return self.flushed if flushed else self.written

    def begin_session(self) -> None:
        """Ends the session; in the next nothing is acknowledged yet."""
        self.release_link()
        self.session += 1
        self.state = "probing"
        self.sent_bytes = self.send_limit = self.written = self.flushed = 0
        self.durable_epoch = self.acked_high_watermark = -1
        self.has_caught_up = False

    def wait_until(self, retry_at: int, next_offset: int | None = None) -> None:
        """Ends the session; the next one begins later, with a probe at `next_offset` if that is given."""
        self.release_link()
        self.session += 1  # whatever is on its way of the old one, a read among it, is stale
        self.state = "waiting"
        self.retry_at = retry_at
        if next_offset is not None:
            self.next_offset = next_offset

    def release_link(self) -> None:
        """Frees the room that the session has on the link."""
        self.end_read()
        while self.in_flight:
            self.link.forget(self.in_flight.pop())
        self.in_flight_bytes = 0

    def end_read(self) -> None:
        """Gives up the catch-up read, if there is any."""
        self.link.copies[self.copy_queue] -= self.is_reading
        self.is_reading = False

    def on_sent(self, end: int, size: int, now: int, is_copy: bool) -> None:
        """Counts batches that end at an offset as in flight."""
        append = Append(end, size, now, self.uses_bulk_lane, self.copy_queue if is_copy else None)
        self.in_flight.append(append)
        self.in_flight_bytes += size
        self.sent_bytes += size
        self.link.on_sent(append)

    def release_arrived(self, now: int) -> None:
        """Frees the room of the appends that the follower has written."""
        in_flight = self.in_flight
        while in_flight and in_flight[0].end <= self.written:
            append = in_flight.popleft()
            self.in_flight_bytes -= append.size
            self.link.on_arrived(append, now)
        if not in_flight:
            self.uses_bulk_lane = False

    def is_queued(self, end: int, now: int) -> bool:
        """Returns whether the batches that the follower lacks below an offset may still be in the link's queue."""
        if self.in_flight:
            return self.link.explains_wait(self.in_flight[0], now)
        return self.state == "streaming" and self.next_offset < end and self.link.explains_wait(None, now)

    def update_reply_timeout(self, now: int) -> None:
        """An answer came, be it to a session that was given up since: what is asked next may take as long."""
        took = now - self.asked_at if self.asked_at > self.heard_at else 0
        self.reply_timeout = RESEND_MS if 2 * took <= RESEND_MS else min(2 * took, RESEND_MAX_MS)

    def update_caught_up(self, now: int, durable: int, end: int) -> None:
        """An answer came: the follower is caught up as of the time at which the leader's log ended where it is now.

        A target stands until it is reached. The leader sends ahead, so in a steady flow over a slow link no answer
        covers all that the leader had at the answer before it.

        Args:
            durable: what the follower has.
            end: the leader's log end offset.
        """
        self.heard_at = now
        if durable >= end:
            self.caught_up_at, self.has_caught_up = now, True
        elif durable < self.target_end:
            return
        elif self.target_end >= 0:
            self.caught_up_at, self.has_caught_up = max(self.caught_up_at, self.target_at), True
        self.target_end, self.target_at = end, now
