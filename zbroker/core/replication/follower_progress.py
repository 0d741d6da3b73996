"""Keeps what a partition's leader knows of one follower: how far their logs agree, what is in flight, and its lag.

Unlike in Kafka, followers do not fetch. The leader pushes batches in messages called *appends*, without waiting for the
answer to the one before, and the follower answers how far it has written and flushed. So the leader has to remember
what it has sent and what was acknowledged. From that it decides what to send next, what is committed, and who stays in
the ISR. This is the counterpart of `Progress` in etcd's Raft.

Messages may be lost or late, and a follower may have to truncate its log. So the exchange is divided into numbered
*sessions*. A session begins with a *probe*: an append without batches, which asks whether the follower's log agrees
with the leader's below an offset. A problem, such as a lost append or a full disk, ends the session. Each message has
its session's number, so a late acknowledgement from an earlier session is not counted. `leader` moves a follower
between three states:

- `probing`: the leader looks for the offset up to which the logs agree, and sends no batches.
- `streaming`: the follower has accepted a probe, and gets the batches from `next_offset` on.
- `waiting`: the follower cannot go on for now. The leader probes again later, as a rule at `retry_at`.

While streaming, `written` and `flushed` only grow, and neither exceeds `next_offset`. `in_flight_bytes` is the sum of
the sizes in `in_flight`. The link to the follower's node counts these appends too, so a session that ends has to give
their room back (`release_link`).

A follower leaves the ISR if it has not been *caught up* for too long. In a steady flow it may never have the leader's
whole log, since newer batches are always on their way. So it counts as caught up as of the time when the leader's log
ended at an offset that it has reached now. For example, at 1000 ms the log ends at 100, and the follower has reached
80. The leader takes 100 as its *target*. At 1050 ms the follower answers 100, while the log ends at 130. So it was
caught up as of 1000 ms, and its next target is 130.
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
"""The longest such wait, for a follower whose answers are late. With thousands of partitions or a slow link, messages
are not lost but queued, and asking again would only lengthen the queue."""


class FollowerProgress(msgspec.Struct):
    """One follower, in its present session. Times are monotonic ms.

    Attributes:
        node: the follower's name.
        incarnation: the run of the follower's node with which the session is.
        link: the way to the follower's node, which all partitions share.
        session: the session's number, which only grows.
        state: see the module.
        next_offset: where the next append begins. While probing, the offset that the probe asks about.
        written, flushed: what the follower has acknowledged in this session. Below these offsets, it has written or
            flushed the leader's batches.
        durable_epoch: the newest leader epoch that the follower has saved on its disk. Its offsets count towards a
            commit only once that is the present epoch, since it could otherwise still follow an earlier leader.
        sent_bytes: the bytes of batches that were sent in this session.
        send_limit: how far the follower lets `sent_bytes` grow, so that its unwritten batches take limited memory.
        is_reading: the follower needs batches that the leader no longer has in memory, and a *catch-up read* of the
            leader's log is under way. The link calls such batches a *copy*.
        copy_queue: the link's queue that has admitted this read, and gets its place back afterwards.
        in_flight: the appends with batches that are sent, and that the follower has not written yet.
        in_flight_bytes: their size.
        uses_bulk_lane: appends may be in flight on the link's connection for large amounts. Later messages have to take
            the same connection, or they could overtake them.
        bulk_at: when the partition last had too many bytes in flight for the other connection, the live lane.
        queued_at: when the follower was last behind because its batches were queued on a busy link. Lag is counted from
            then on, since the follower is not at fault.
        level_at: when it last lacked only batches that the leader had not flushed either. That is no lag either.
        is_slow_alone: enough in-sync replicas have far faster links, so `queued_at` does not excuse this follower.
        acked_high_watermark, acked_log_start: the leader's high watermark and log start offset, as far as the follower
            has confirmed them. If they are outdated, the leader sends an empty append.
        acked_read_round: the newest read round that it has confirmed.
        sent_at: when the leader last sent it anything.
        heard_at: when it last answered in the session that was then the present one.
        began_at: when the session began.
        asked_at: when the leader sent the first message since `heard_at`. Silence is counted from then on, because
            `sent_at` moves with every heartbeat.
        answered_at: when it last answered in any session. Even an outdated answer shows that the follower is alive.
        reply_timeout: how many ms the leader waits for an answer before it asks again: twice what the last answer took,
            between `RESEND_MS` and `RESEND_MAX_MS`.
        retry_at: when a waiting follower is probed again.
        gap_at: when it last reported a lost append. After two such reports in quick succession, the leader pauses.
        disk_full: it has answered that its disk is full, so it has to leave the ISR.
        is_packing: its last answer asked for no further copies until it has packed its segments.
        needs_resync: it has to discard committed records and copy them again, as after damage. The leader allows that
            only once the follower cannot be elected.
        checked_offset: where it last reported damage. The leader reads its own log there once, to find out whether
            copying would help.
        damaged: the ranges of offsets that it reports as damaged. It accepts a probe only if the leader shares them.
        needs_snapshot: only for the metadata log: the leader's log cannot bring the follower up to date, so it needs a
            snapshot of the metadata.
        caught_up_at: the last time as of which it was caught up; see the module.
        has_caught_up: it has caught up at least once in this session.
        target_end, target_at: its target, and the time at which the leader's log ended there.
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
        """Returns the acknowledged offset that counts towards a commit. `flushed`: the topic requires a flush."""
        return self.flushed if flushed else self.written

    def begin_session(self) -> None:
        """Ends the session and begins the next, in which nothing is acknowledged yet. The caller sends the probe."""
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
        """Adapts `reply_timeout` to the time that an answer has taken, even if the answer is of an earlier session."""
        took = now - self.asked_at if self.asked_at > self.heard_at else 0
        self.reply_timeout = RESEND_MS if 2 * took <= RESEND_MS else min(2 * took, RESEND_MAX_MS)

    def update_caught_up(self, now: int, durable: int, end: int) -> None:
        """Updates `heard_at`, `caught_up_at` and the target after an answer, by the rule in the module's docstring.

        A target stays until it is reached. If each answer set a new target, a follower on a slow link would reach none,
        because the leader sends far ahead of the answers.

        Args:
            durable: the offset below which the follower has everything, as `counted_offset` counts it.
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
