"""Leads one replicated log: pushes batches to the followers, takes their answers, and moves the high watermark.

It owns the batches that are not committed yet, and a `FollowerProgress` for each follower. It reads no clock, and
decides neither the leader nor the ISR: it proposes changes of the ISR to the controller, and is told the result.

Unlike in Kafka, followers do not fetch. The leader sends *appends*: new batches from memory, or *copies* that it reads
from its log for a follower that is behind. Messages may be lost or late, so they belong to a *session*, which is named
by the leader epoch, both nodes' incarnations and a number. A session begins with a *probe*, an append without batches
that asks whether the logs agree below an offset. No batch is sent until the follower's log ends at an offset up to
which they agree. A problem ends the session, and the next one begins with a new probe. Acknowledgements of earlier
sessions do not count.

The table shows one follower's states. The quoted words that begin the column `on` are its answers
(`AppendEntriesReply`). In a *resync*, a follower discards committed records and copies them again. An *observer*
follows the metadata log without being a voter.

========== =============================== ========== =================================================================
state      on                              next       effect
========== =============================== ========== =================================================================
probing    `ok`                            streaming  sends what follows
probing    `behind`, `diverged`            probing    probes where the two epoch tables agree, or at the log start
probing    no answer for `reply_timeout`   probing    probes again
streaming  `ok`                            streaming  sends on, within the follower's limit and the link's window
streaming  `ok` with `is_packing`          streaming  copies nothing from packed segments; asks with empty appends
streaming  `gap`                           probing    a new session, at the follower's end
streaming  `gap` again at once             waiting    the same after `RETRY_MS`
streaming  no answer for `reply_timeout`   streaming  an empty append, whose answer is `gap` if something was lost
streaming  no answer for much longer       probing    a new session, at what was acknowledged
any        `not_ready`                     waiting    probes again after `reply_timeout`
waiting    `ready`                         probing    the follower has taken up the leader epoch
any        `full`                          waiting    probes again after `FULL_MS`
any        `full_resync` for new damage    waiting    reads there, so that the next probe names the leader's damage
any        `full_resync`                   waiting    out of the ISR with it; then a probe that allows the resync
any        `full_resync` by an observer    waiting    `needs_snapshot` is set: applied metadata are never cut
any        `stale`                         waiting    `newer_epoch` is set: the owner waits for the metadata that say so
any        a new incarnation               probing    a new session, from the start
any        a probe below the log start     waiting    metadata only: `needs_snapshot` is set; `resume` once it is there
========== =============================== ========== =================================================================

A missing answer is usually just late. So the leader asks again in the same session, since a new session would make the
answers on their way stale. Only a long silence ends a session.
Time in the link's queue (`follower_link`) ends no session. It does not count as lag either,
unless the follower alone is slow, or its link is stalled.

The high watermark moves to the offset below which every member of the ISR, and every follower that is proposed for it,
has all records: flushed with `fsync: always`, and else written. It does not move before each of them has saved the
beginning of this epoch, and never moves back. Nothing new is committed while the ISR is smaller than `min_insync`. In
the metadata log, a majority of the voters is enough, but only for an offset beyond the beginning of this epoch, so that
no record of an older epoch is committed by counting replicas (Raft, section 5.4.2).

The high watermark also waits for a follower outside the ISR that keeps up. To join, a follower needs all committed
records, and in a steady flow a follower that is a little slower than the others would never have them.

For example, the leader has written up to offset 12, and its two in-sync followers up to 12 and 9. The high watermark is
then 9. If the second follower lags for too long, the leader proposes an ISR without it. The high watermark moves to 12
only once the controller has committed that ISR, since the follower could be elected until then.

All partitions share one *link* to each other node. Small appends go at once, on its *live lane*. Larger amounts are
*bulk*, and wait in the link's queue, as copies do. A follower is *slow alone* if its link is far slower than those of
the other in-sync followers, and `min_insync` holds without it.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Collection, Mapping
from itertools import islice
from operator import attrgetter, itemgetter

import msgspec

from zbroker.core.log.damage import merge_ranges
from zbroker.core.log.events import ReadDone
from zbroker.core.log.log import Log
from zbroker.core.replication import repairs
from zbroker.core.replication.follower_link import SMALL_COPY_MAX, FollowerLink, Queue, SendAppendEntries
from zbroker.core.replication.follower_progress import FollowerProgress
from zbroker.core.replication.high_watermark import in_sync_offset, is_majority, majority_offset
from zbroker.protocol.batch import BatchHeader, Buffer
from zbroker.protocol.peer_messages import METADATA_TOPIC_ID, AppendEntries, AppendEntriesReply

RETRY_MS = 100
"""The pause before the next probe, after a problem that may be over at once."""
FULL_MS = 1000
"""The pause before the next probe, after a follower's disk was full or the leader's own read has failed."""
EPOCH_START_FACTOR = 10
"""The factor by which a follower may exceed `max_lag_ms` while its node works through thousands of partitions, to save
their new epochs or to create the files for their first records."""
REMINDER_MS = 100
"""How long a follower that is idle may not know the newest high watermark."""
BULK_FOR_MS = 1000
"""How long a partition's batches count as bulk after it had too many. Each change to that lane costs a round trip."""
MAX_APPEND_BYTES = 1 << 20
"""Bytes that one append carries at most, unless a batch alone is larger."""
MAX_APPEND_BATCHES = 64
"""Batches that one append carries at most, each in a frame of its own."""
JOINED_MAX = 64 << 10
"""Batches with so many bytes in all go in one frame, however many they are. No node's limit for a frame is lower."""


class LeaderSettings(msgspec.Struct, frozen=True, kw_only=True):
    """What a leader goes by.

    Attributes:
        node: the leader's own name.
        topic_id, partition: what it leads.
        by_majority: a majority of the voters commits, not the in-sync replicas.
        flushed: what counts is flushed, not only written.
        min_insync: how many in-sync replicas there must be for the high watermark to move.
        max_lag_ms: ms that an in-sync replica may be behind before it leaves the ISR.
        shares_damage: followers may lack the records that are damaged here; see `repairs`. Not in the metadata log.
    """

    node: str
    topic_id: str = METADATA_TOPIC_ID
    partition: int = 0
    by_majority: bool = False
    flushed: bool = True
    min_insync: int = 1
    max_lag_ms: int = 3000
    shares_damage: bool = False


class CatchUpRead(msgspec.Struct, frozen=True):
    """The token of a read for a follower that is behind."""

    node: str
    epoch: int
    session: int


class Leader:
    """The leader of one log. See the module for its sessions with followers.

    Attributes:
        epoch: its leader epoch. `epoch_start`: the offset at which that began.
        high_watermark: all below it is committed; -1 until the followers' answers in this epoch have shown it.
        isr: the in-sync replicas as committed, or the voters of the metadata partition.
        joining: those whose joining of the ISR was proposed. Commits wait for them already, since the controller may
            have accepted them.
        awaited: followers outside the ISR that keep up; the high watermark waits for them, so that they can join.
        elr: the eligible leader replicas, which are outside the ISR and may lead next.
        former: the replicas from before a running move; empty if there is no move.
        proposed: the ISR that is proposed, None where none is.
        sent_beyond: the offset below which something was sent to a follower in this epoch. If a full disk takes such
            batches back, their offsets must not be used again in this epoch, so the leader resigns.
        newer_epoch: an epoch that is newer than this one, of which a follower knew; -1 otherwise.
    """

    def __init__(
        self,
        log: Log,
        settings: LeaderSettings,
        *,
        epoch: int,
        isr: Collection[str],
        metadata_offset: int,
        known_high_watermark: int,
        send: SendAppendEntries,
        links: Callable[[str], FollowerLink],
        now: int,
    ) -> None:
        """A leader whose epoch has begun in its own log, on disk.

        Args:
            isr: in-sync replicas, the leader among them; the voters of the metadata partition.
            metadata_offset: offset of the record that appointed it.
            known_high_watermark: the high watermark as it was known here before.
            links: returns the link to a node.
        """
        assert log.last_epoch == epoch, (log.last_epoch, epoch)
        self.log = log
        self.settings = settings
        self.epoch = epoch
        self.epoch_start = log.epochs.start_of(epoch)
        self.high_watermark = -1
        self.isr: list[str] = sorted(isr)
        self.joining: set[str] = set()
        self.awaited: Collection[str] = ()
        self.elr: Collection[str] = ()
        self.former: Collection[str] = ()
        self.proposed: list[str] | None = None
        self.followers: dict[str, FollowerProgress] = {}
        self.uncommitted: deque[tuple[int, int, Buffer]] = deque()
        """Batches (where the log ended before, next offset, bytes) that are not committed; live followers get them."""
        self.sent_beyond = 0
        self.newer_epoch = -1
        self._metadata_offset = metadata_offset
        self._known_high_watermark = max(known_high_watermark, log.start_offset)
        self._send = send
        self._links = links
        self._now = now
        self._read_round = 0
        self._sessions: dict[str, int] = {}

    # Followers ---

    def set_followers(self, replicas: Mapping[str, int], now: int) -> None:
        """Takes the replicas and their registered incarnations; new followers are probed."""
        self._now = now
        for node in [node for node in self.followers if node not in replicas]:
            gone = self.followers.pop(node)
            gone.release_link()
            self._sessions[node] = gone.session  # if it comes back, it ignores sessions with lower numbers
        for node, incarnation in sorted(replicas.items()):
            known = self.followers.get(node)
            if known is None or known.incarnation != incarnation:
                if known is not None:
                    known.release_link()
                session = self._sessions.get(node, 0) if known is None else known.session
                follower = self.followers[node] = FollowerProgress(
                    node, incarnation, self._links(node), session, caught_up_at=now, heard_at=now
                )
                self._begin_session(follower, self.log.end_offset)

    # Appending ---

    def set_time(self, now: int) -> None:
        """Takes the time of the appends that follow. The links' speeds are measured from it."""
        if now > self._now:
            self._now = now

    def append(self, batch: Buffer, header: BatchHeader, *, is_written: bool = False) -> None:
        """Appends a stamped batch, and sends it to the followers. `is_written`: `Log.write_ahead` has written it."""
        end = self.log.end_offset  # before the batch's own offset, where there is a gap
        if is_written:
            self.log.append_written(header)
        else:
            self.log.append(batch, header)
        self.uncommitted.append((end, self.log.end_offset, batch))
        for follower in self.followers.values():
            self._send_pending(follower)

    def append_all(self, batches: list[Buffer], headers: list[BatchHeader]) -> None:
        """Appends stamped batches as `Log.append_all` does, and sends them to each follower together."""
        self.log.append_all(batches, headers)
        offsets = [header.base_offset for header in headers]
        self.uncommitted.extend(zip(offsets, [*offsets[1:], self.log.end_offset], batches, strict=True))
        for follower in self.followers.values():
            self._send_pending(follower)

    def commit_ahead(self, header: BatchHeader) -> bool:
        """Commits the batch that `Log.write_ahead` has just written, if this is the only replica.

        If this returns True, the caller appends the batch to the log itself. The result is then that of `append`,
        `advance` and `take_committed_batches`.
        """
        if self.followers or self.joining or self.uncommitted or self.high_watermark != self.log.end_offset:
            return False
        if self.settings.flushed or not self.settings.min_insync <= len(self.isr) == 1:
            return False
        self.high_watermark = header.base_offset + header.span
        return True

    def on_append_failed(self, from_offset: int) -> None:
        """Nothing that was appended at an offset or later was kept: the disk is full, or the log failed.

        A follower may have it already. It is not acknowledged to anyone, and the offsets will be given again, in
        the same epoch: so the owner must not go on as the leader of this epoch where followers were told of it.
        """
        while self.uncommitted and self.uncommitted[-1][1] > from_offset:
            self.uncommitted.pop()

    # Hearing ---

    def on_append_entries_reply(self, node: str, incarnation: int, answer: AppendEntriesReply, now: int) -> None:
        """Takes a follower's answer."""
        if now > self._now:
            self._now = now
        if answer.status == "stale" and answer.log_epoch > self.epoch:
            self.newer_epoch = max(self.newer_epoch, answer.log_epoch)
        follower = self.followers.get(node)
        if follower is None or follower.incarnation != incarnation or answer.epoch != self.epoch:
            return
        if answer.status == "ready":
            waits = follower.disk_full or follower.needs_resync or follower.needs_snapshot
            if follower.state == "waiting" and not waits:
                self._begin_session(follower, follower.next_offset)
            return
        follower.update_reply_timeout(self._now)
        follower.link.heard_at = self._now
        follower.answered_at = self._now
        if answer.session != follower.session:
            return
        if follower.acked_read_round < answer.read_round <= self._read_round:  # what was never asked confirms nothing
            follower.acked_read_round = answer.read_round
        match answer.status:
            case "ok":
                self._on_ok(follower, answer)
            case "behind" | "diverged":
                if follower.state == "probing":
                    self._probe_common_epoch(follower, answer.log_epoch, answer.log_end)
            case "gap":
                self._on_gap(follower, answer)
            case "not_ready":  # the follower answers `ready` once it has taken up the epoch
                follower.wait_until(self._now + follower.reply_timeout)
            case "full":
                follower.wait_until(self._now + FULL_MS)
                follower.disk_full = True
            case "full_resync" if self._is_unchecked_damage(follower, answer):
                self._check_own_log(follower, answer.log_end)
            case "full_resync":
                follower.wait_until(self._now + RETRY_MS)
                # What a node has applied of the metadata is not cut off: it takes a snapshot.
                follower.needs_snapshot = self.settings.by_majority and not self._may_lead_next(node)
                follower.needs_resync = not follower.needs_snapshot
            case "stale":
                follower.wait_until(self._now + RETRY_MS)
        follower.heard_at = self._now

    def _is_unchecked_damage(self, follower: FollowerProgress, answer: AppendEntriesReply) -> bool:
        return bool(answer.damaged) and answer.log_end != follower.checked_offset and self.settings.shares_damage

    def _check_own_log(self, follower: FollowerProgress, offset: int) -> None:
        """Reads where a follower wants to cut its log, and probes again when the read has ended.

        A checkpoint hides damage until a read finds it. If it is here too, the follower would cut its log in vain.
        """
        follower.checked_offset = offset
        follower.wait_until(self._now + FULL_MS)
        if self.log.first_offset <= offset < self.log.written_offset:
            self.log.reader.read_for_replica(CatchUpRead(follower.node, self.epoch, follower.session), offset, 1)
        else:
            self._begin_session(follower, follower.next_offset)

    def _on_ok(self, follower: FollowerProgress, answer: AppendEntriesReply) -> None:
        if follower.state == "waiting":
            return
        if follower.state == "probing":
            if answer.log_end > self.log.end_offset:
                self._probe_common_epoch(follower, answer.log_epoch, answer.log_end)
                return
            follower.state = "streaming"
            # Only the acceptance has `log_end`. If it was lost, this is a later answer, and a probe at offset 0 would
            # have the follower discard committed records after its next restart.
            follower.next_offset = max(answer.log_end, min(answer.written, self.log.end_offset))
            follower.disk_full = follower.needs_resync = False
            follower.checked_offset = -1
        self._update_progress(follower, answer)
        if follower.next_offset < self.log.end_offset:
            self._send_pending(follower)

    def _on_gap(self, follower: FollowerProgress, answer: AppendEntriesReply) -> None:
        """Starts a new session where the follower's log ends: at once, but only once within `RETRY_MS`."""
        soon = self._now - follower.gap_at < RETRY_MS
        follower.gap_at = self._now
        if soon:
            follower.wait_until(self._now + RETRY_MS, min(answer.log_end, self.log.end_offset))
        else:
            self._begin_session(follower, answer.log_end)

    def _update_progress(self, follower: FollowerProgress, answer: AppendEntriesReply) -> None:
        """Notes what an answer says of the part of the log that is known to agree."""
        if answer.written and not follower.written:
            follower.link.first_write_at = self._now
        # A probe's acceptance says where the logs agree; nothing behind what was sent can be acknowledged.
        # Every answer comes here, and `min` and `max` cost several times as much as a comparison.
        sent = follower.next_offset
        written = answer.written if answer.written < sent else sent
        flushed = answer.flushed if answer.flushed < sent else sent
        if written > follower.written:
            follower.written = written
        if flushed > follower.flushed:
            follower.flushed = flushed
        if answer.durable_epoch > follower.durable_epoch:
            follower.durable_epoch = answer.durable_epoch
        if answer.high_watermark > follower.acked_high_watermark:
            follower.acked_high_watermark = answer.high_watermark
        if answer.send_limit > follower.send_limit:
            follower.send_limit = answer.send_limit
        follower.acked_log_start = answer.log_start
        follower.is_packing = answer.is_packing
        follower.damaged = answer.damaged
        follower.release_arrived(self._now)
        caught_up = self._caught_up_offset(follower)
        follower.update_caught_up(self._now, caught_up, self.log.end_offset)

    def _caught_up_offset(self, follower: FollowerProgress) -> int:
        """Returns the offset up to which a follower has caught up, or -1 until it has stored the epoch's start."""
        if follower.durable_epoch < self.epoch:
            return -1
        return follower.flushed if self.settings.flushed else follower.written

    def _waits_for_own_disk(self, follower: FollowerProgress) -> bool:
        """Returns whether a follower lacks only batches that the leader has not flushed either."""
        return self.settings.flushed and self.log.flushed_offset <= follower.flushed < self.log.end_offset

    def _is_unanswered(self, follower: FollowerProgress) -> bool:
        """Returns whether a follower has yet to acknowledge batches, the epoch's start, or a heartbeat."""
        owes_batches = follower.counted_offset(flushed=self.settings.flushed) < follower.next_offset
        owes_epoch = follower.durable_epoch < self.epoch and follower.next_offset >= self.epoch_start
        owes_heartbeat = follower.asked_at > follower.heard_at
        return not follower.is_reading and (owes_batches or owes_epoch or owes_heartbeat)

    # Time ---

    def on_tick(self, now: int) -> None:
        """About every 100 ms: repeats what was not answered, and tells followers the high watermark and log start."""
        if now > self._now:
            self._now = now
        if not self.followers:
            return
        now = self._now
        log_start = self._log_start
        for node, follower in self.followers.items():
            is_queued = False
            if self._caught_up_offset(follower) >= self.log.end_offset:
                follower.caught_up_at = now
                follower.is_slow_alone = False
            elif not self.settings.by_majority:
                is_queued = follower.is_queued(self.log.end_offset, now)
            if is_queued:
                follower.is_slow_alone = self._is_slow_alone(follower)
                if not follower.link.is_stalled:
                    follower.queued_at = now
            if not self.settings.by_majority and self._waits_for_own_disk(follower):
                follower.level_at = now
            silent = now - (follower.heard_at if follower.heard_at > follower.asked_at else follower.asked_at)
            if follower.state == "waiting":
                waits = follower.needs_snapshot or (follower.needs_resync and self._may_lead_next(node))
                if now >= follower.retry_at and not waits:
                    self._begin_session(follower, follower.next_offset)
            elif follower.state == "probing":
                if now - follower.sent_at >= follower.reply_timeout:
                    self._probe_again(follower)
            elif silent >= follower.reply_timeout and self._is_unanswered(follower):
                is_explained = is_queued or now - follower.level_at < self.settings.max_lag_ms
                if silent >= self._silence_max(follower) and not is_explained:
                    self._begin_session(follower, follower.written)
                elif now - follower.sent_at >= follower.reply_timeout:
                    self._send_append(follower, [], follower.next_offset)
            elif (
                follower.acked_high_watermark < min(self.high_watermark, follower.next_offset)
                or follower.acked_log_start < log_start
                or follower.is_packing  # the answer that ends the wait may be lost
            ) and now - follower.sent_at >= (
                follower.reply_timeout if follower.asked_at > follower.heard_at else REMINDER_MS
            ):
                self._send_append(follower, [], follower.next_offset)
            elif follower.next_offset < self.log.end_offset:
                self._send_pending(follower)

    @property
    def is_idle(self) -> bool:
        """Whether every replica is in sync and knows all there is, so that no passing of time calls for anything."""
        if not self.followers:
            return self.proposed is None and len(self.isr) == 1
        end = self.log.end_offset
        if self.high_watermark != end or self.proposed is not None or len(self.isr) != 1 + len(self.followers):
            return False
        for node, follower in self.followers.items():
            knows_all = (
                follower.acked_high_watermark >= end
                and node in self.isr
                and follower.state == "streaming"
                and not follower.is_reading
                and not follower.is_packing
                and self._caught_up_offset(follower) >= end
                and follower.acked_log_start >= self._log_start
                and follower.asked_at <= follower.heard_at
            )
            if not knows_all:
                return False
        return True

    def heartbeat(self, now: int) -> None:
        """Sends something to every follower, so that it hears its leader and answers."""
        self._now = max(self._now, now)
        for follower in self.followers.values():
            if follower.state == "streaming" and follower.sent_at < now:
                self._send_append(follower, [], follower.next_offset)
            elif (
                follower.state != "streaming" and not follower.needs_snapshot and now - follower.sent_at >= REMINDER_MS
            ):
                self._probe_again(follower)

    def announce(self, now: int) -> None:
        """Tells every follower the high watermark at once, where it is news."""
        self._now = max(self._now, now)
        for follower in self.followers.values():
            if follower.state == "streaming" and follower.acked_high_watermark < self.high_watermark:
                self._send_append(follower, [], follower.next_offset)

    def start_read_round(self, now: int) -> int:
        """Asks the in-sync replicas whether they still follow; `confirmed_read_round` grows to the number once all have
        said so.

        A new leader would be one of these replicas, and could commit only once all of them follow it. So what this
        leader knew when it asked was still the newest. Of the voters a majority is enough, because a new leader needs
        the vote of one of them (Ongaro's dissertation, section 6.4).
        """
        self._now = max(self._now, now)
        self._read_round += 1
        for node, follower in self.followers.items():
            if follower.state == "streaming" and (node in self.isr or node in self.joining):
                self._send_append(follower, [], follower.next_offset)
        return self._read_round

    @property
    def confirmed_read_round(self) -> int:
        """Up to which number of `start_read_round` all other in-sync replicas, or a majority of the voters, have
        answered.
        """
        if self.settings.by_majority:
            stamps = {node: follower.acked_read_round for node, follower in self.followers.items()}
            return majority_offset({**stamps, self.settings.node: self._read_round}, self.isr)
        others = [node for node in {*self.isr, *self.joining} if node != self.settings.node]
        if not all(node in self.followers for node in others):
            return -1
        return min((self.followers[node].acked_read_round for node in others), default=self._read_round)

    @property
    def knows_end(self) -> bool:
        """Whether all that was committed before this epoch is known to be committed."""
        return self.high_watermark >= self.epoch_start

    @property
    def _log_start(self) -> int:
        """Below which offset followers may delete. Nodes delete metadata by their own snapshots instead."""
        return 0 if self.settings.by_majority else self.log.start_offset

    @property
    def everyone_has_below(self) -> int:
        """The offset below which every follower has all records; 0 while any follower is not streaming."""
        return min(
            (each.written if each.state == "streaming" else 0 for each in self.followers.values()), default=1 << 62
        )

    # Sessions ---

    def _begin_session(self, follower: FollowerProgress, base: int) -> None:
        """Begins a follower's next session, with a probe that asks whether the logs agree below an offset."""
        follower.begin_session()
        follower.began_at = self._now
        self._probe(follower, base)

    def _probe_again(self, follower: FollowerProgress) -> None:
        """Repeats a probe: in a new session, unless the follower may still answer in this session."""
        if follower.state == "probing" and self._now - follower.began_at < self._silence_max(follower):
            self._probe(follower, follower.next_offset)
        else:
            self._begin_session(follower, follower.next_offset)

    def _silence_max(self, follower: FollowerProgress) -> int:
        """Returns the ms of silence that end a session: late, but in time for the follower to stay in the ISR."""
        return follower.reply_timeout + follower.link.allowance + self.settings.max_lag_ms // 2

    def resume(self, node: str, offset: int, now: int) -> None:
        """Probes a follower again that has got everything below an offset from a snapshot of the metadata."""
        self._now = max(self._now, now)
        self._begin_session(self.followers[node], offset)

    def mark_heard(self, node: str, now: int) -> None:
        """Counts a follower as heard, after another message than an acknowledgement from its present incarnation."""
        self._now = max(self._now, now)
        follower = self.followers[node]
        follower.heard_at = self._now
        follower.answered_at = self._now

    def _probe(self, follower: FollowerProgress, base: int) -> None:
        follower.needs_snapshot = self.settings.by_majority and base < self.log.first_offset
        if follower.needs_snapshot:
            follower.state = "waiting"
            return
        follower.next_offset = max(min(base, self.log.end_offset), self.log.first_offset)
        self._send_append(follower, [], follower.next_offset, probe=True)

    def _probe_common_epoch(self, follower: FollowerProgress, epoch: int, end: int) -> None:
        """Probes at the end of the newest epoch that both know (KIP-101, KIP-279)."""
        found, ours = self.log.end_of_epoch(epoch)
        base = min(end, ours) if found == epoch else ours
        self._probe(follower, min(base, end))

    # Sending ---

    def _send_pending(self, follower: FollowerProgress) -> None:
        """Sends what a follower has not been sent, as far as it lets the leader go."""
        while follower.state == "streaming" and not follower.is_reading and follower.next_offset < self.log.end_offset:
            if follower.sent_bytes and follower.sent_bytes >= follower.send_limit:
                return
            if not self.uncommitted or follower.next_offset < self.uncommitted[0][0]:
                self._read_catch_up(follower)
                return
            if not self._send_uncommitted(follower):
                return

    def on_link_free(self, node: str, now: int) -> None:
        """Sends the next append to a follower, because it is this partition's turn."""
        self.set_time(now)
        follower = self.followers.get(node)
        if follower is not None:
            self._send_pending(follower)

    @property
    def sent_below(self) -> int:
        """The offset from which on batches wait for their turn on a link. Their writers have to wait too."""
        offset = self.log.end_offset
        for node, follower in self.followers.items():
            is_held = follower.next_offset < offset and follower.state == "streaming"
            if is_held and node in self.isr and not follower.is_slow_alone and not follower.link.is_stalled:
                offset = follower.next_offset
        return offset

    def waits_for_link(self, now: int) -> bool:
        """Returns whether commits are late only because batches are queued for an in-sync replica."""
        since = now - self.settings.max_lag_ms
        return any(follower.queued_at >= since for node, follower in self.followers.items() if node in self.isr)

    def _admit(self, follower: FollowerProgress, queue: Queue) -> bool:
        """Returns whether bulk may be sent now, or a copy be read. Neither may overtake appends on the live lane."""
        if follower.in_flight and not follower.uses_bulk_lane:
            return False
        return follower.link.admit(self, follower.node, self._now, queue)

    def _send_uncommitted(self, follower: FollowerProgress) -> bool:
        """Sends one append out of memory. Returns False if it has to wait."""
        is_bulk = follower.uses_bulk_lane or self._now - follower.bulk_at < BULK_FOR_MS
        if is_bulk and not self._admit(follower, "bulk"):
            return False
        batches: list[Buffer] = []
        size, following = 0, follower.next_offset
        uncommitted, at = self.uncommitted, len(self.uncommitted) - 1
        if uncommitted[at][0] != following:  # usually the last
            at = bisect_left(uncommitted, following, 0, at, key=itemgetter(0))
        if uncommitted[at][0] != following:
            # The follower said that its log ends within a batch. It is asked again, at where one begins.
            follower.wait_until(self._now + RETRY_MS, uncommitted[at][0])
            return False
        for _, behind, batch in islice(uncommitted, at, None):
            more = size + len(batch)
            if more > JOINED_MAX and batches and _is_too_large(more, len(batches) + 1, follower.link):
                break
            batches.append(batch)
            size, following = more, behind
        if self._exceeds_live_lane(follower, size):
            follower.bulk_at = self._now
            if not is_bulk and not self._admit(follower, "bulk"):
                return False
            is_bulk = True
        follower.uses_bulk_lane = is_bulk
        is_joined = size <= JOINED_MAX and len(batches) > 1
        self._send_append(follower, [b"".join(batches)] if is_joined else batches, following)
        follower.on_sent(following, size, self._now, False)
        return True

    def _exceeds_live_lane(self, follower: FollowerProgress, size: int) -> bool:
        """Returns whether so many more bytes are bulk. The metadata log has only the lane of the heartbeats."""
        return follower.link.is_bulk(follower.in_flight_bytes + size) and not self.settings.by_majority

    def _read_catch_up(self, follower: FollowerProgress) -> None:
        """Asks for what a follower that is behind needs next; `on_catch_up_read` sends it."""
        if follower.next_offset >= self.log.written_offset or self._waits_for_packing(follower):
            return
        queue = self._copy_queue(follower)
        if not self._admit(follower, queue):
            return
        follower.copy_queue = queue
        follower.is_reading = True
        token = CatchUpRead(follower.node, self.epoch, follower.session)
        self.log.reader.read_for_replica(token, follower.next_offset, follower.link.copy_size)

    def _waits_for_packing(self, follower: FollowerProgress) -> bool:
        """Returns whether a copy waits until the follower has packed its segments.

        Only batches that are packed here wait, since only they take more room there. So the log's end never waits.
        """
        if not follower.is_packing or follower.node in self.isr or follower.node in self.awaited:
            return False
        segments = self.log.segments
        at = bisect_right(segments, follower.next_offset, key=attrgetter("base_offset"))
        return at > 0 and segments[at - 1].packed_size > 0

    @property
    def has_packing_follower(self) -> bool:
        """Whether a follower has segments to pack before a restore goes on."""
        return any(each.is_packing and each.state == "streaming" for each in self.followers.values())

    def _copy_queue(self, follower: FollowerProgress) -> Queue:
        """Returns the queue for a follower's next copy, which is urgent if nothing is committed without it."""
        if self.log.reader.estimate_bytes_from(follower.next_offset) <= SMALL_COPY_MAX:
            return "small_copy"
        is_urgent = follower.node in self.isr or len(self.isr) < self.settings.min_insync
        return "urgent_copy" if is_urgent else "copy"

    def on_catch_up_read(self, event: ReadDone, now: int) -> None:
        """The log has read for a follower."""
        self._now = max(self._now, now)
        token: CatchUpRead = event.token
        follower = self.followers.get(token.node)
        if follower is None or (token.epoch, token.session) != (self.epoch, follower.session):
            return
        if follower.state == "waiting":  # for `_check_own_log`
            self._begin_session(follower, follower.next_offset)
        elif event.error is not None:
            follower.wait_until(self._now + FULL_MS)
        elif event.chunk:
            if event.base_offset != follower.next_offset:
                follower.wait_until(self._now + RETRY_MS, event.base_offset)
                return
            follower.is_reading = False
            follower.uses_bulk_lane |= self._exceeds_live_lane(follower, len(event.chunk))
            self._send_append(follower, [event.chunk], event.next_offset)
            follower.on_sent(event.next_offset, len(event.chunk), self._now, True)
            self._send_pending(follower)
        else:
            follower.end_read()

    def _send_append(
        self, follower: FollowerProgress, batches: list[Buffer], following: int, *, probe: bool = False
    ) -> None:
        log, settings, base = self.log, self.settings, follower.next_offset
        compacted = log.cleaner.state
        is_within_epoch = self.epoch_start < base <= log.end_offset
        # By the later epochs, a follower knows which batches of its kept tails can replace damaged ones.
        until = log.end_offset if probe and log.damaged else following
        message = AppendEntries(
            topic_id=settings.topic_id, partition=settings.partition, epoch=self.epoch,
            session=follower.session, base_offset=base,
            prev_epoch=self.epoch if is_within_epoch else log.epoch_at(base - 1),
            high_watermark=self.high_watermark, metadata_offset=self._metadata_offset,
            log_start=self._log_start, removed_until=log.removed_until,
            compacted_below=compacted.compacted_below, tombstones_removed_below=compacted.tombstones_removed_below,
            epoch_starts=[] if is_within_epoch else log.epochs.between(base, until), sent_bytes=follower.sent_bytes,
            read_round=self._read_round,
        )  # fmt: skip
        if probe:  # not passed above, because a call with over 15 keywords takes three times as long
            message.probe = True
            message.at_log_start = base == (0 if settings.by_majority else log.first_offset)
            message.full_resync = follower.needs_resync and not self._may_lead_next(follower.node)
            if log.damaged and settings.shares_damage:
                in_memory_from = self.uncommitted[0][0] if self.uncommitted else log.end_offset
                message.damaged = merge_ranges(repairs.confirmed_damage(log), end=in_memory_from)
                message.may_skip = self._may_skip(follower.node)
        follower.next_offset = following
        if following > self.sent_beyond:
            self.sent_beyond = following
        follower.sent_at = self._now
        if follower.asked_at <= follower.heard_at:
            follower.asked_at = self._now
        self._send(follower.node, message, batches, follower.uses_bulk_lane)

    def _may_skip(self, node: str) -> bool:
        """Returns whether a follower may skip the offsets that are damaged here.

        A replica that a move adds may not, as long as a former replica may have these records. The move would
        otherwise end, and delete their only intact copy.
        """
        others = (self.followers.get(each) for each in self.former if each != self.settings.node)
        return node in self.former or all(repairs.has_no_more(follower, self.log) for follower in others)

    # Committing ---

    def advance(self) -> bool:
        """Moves the high watermark as far as the rules allow, and returns whether it moved."""
        if self.high_watermark == self.log.end_offset:
            return False  # as far as it goes
        offset = self._new_high_watermark()
        if offset <= self.high_watermark:
            return False
        self.high_watermark = offset
        return True

    def take_committed_batches(self) -> list[tuple[int, Buffer]]:
        """Takes the batches (where the log ended before, bytes) that the high watermark has passed."""
        uncommitted, passed = self.uncommitted, []
        while uncommitted and uncommitted[0][1] <= self.high_watermark:
            base, _, batch = uncommitted.popleft()
            passed.append((base, batch))
        return passed

    def _new_high_watermark(self) -> int:
        """Returns the offset below which all is committed, or -1 while the module's rules hold the high watermark."""
        settings = self.settings
        own = self.log.flushed_offset if settings.flushed else self.log.written_offset
        has_news = own > self.high_watermark or self._known_high_watermark > self.high_watermark
        if not has_news and not settings.by_majority:
            return -1  # the ISR includes the leader
        offsets = {settings.node: own}
        for node, follower in self.followers.items():
            if follower.durable_epoch >= self.epoch:
                offsets[node] = follower.flushed if settings.flushed else follower.written
        if settings.by_majority:
            offset = majority_offset(offsets, self.isr)
            return offset if offset > self.epoch_start else -1
        members = [*self.isr, *self.joining] if self.joining else self.isr
        for node in members:
            if node not in offsets:
                return -1
        offset = in_sync_offset(offsets, members)
        if offset < self.epoch_start:
            return -1
        for node in self.awaited:
            offset = min(offset, offsets.get(node, offset))
        # With too few in sync nothing new is committed; what is known to be committed is served all the same.
        return self._known_high_watermark if len(self.isr) < settings.min_insync else offset

    def heard_majority_since(self, since: int) -> bool:
        """Whether a majority of the voters, the leader counted in, answered since a time (check-quorum)."""
        heard = [node for node, each in self.followers.items() if max(each.heard_at, each.answered_at) >= since]
        return is_majority([*heard, self.settings.node], self.isr)

    # In-sync replicas ---

    def isr_to_propose(self, eligible: Collection[str], now: int) -> list[str] | None:
        """The ISR to ask the controller for; None if the present one is right, or an answer is awaited.

        Args:
            eligible: nodes that are registered and not fenced, under the incarnations of `set_followers`.
        """
        if self.settings.by_majority:
            return None
        if self._has_all_in_sync(now):
            self.awaited = ()
            return None
        outside = [follower for node, follower in self.followers.items() if node in eligible and node not in self.isr]
        self._note_too_slow(now)
        if len(self.isr) >= self.settings.min_insync:
            outside = [follower for follower in outside if not follower.link.is_too_slow(now)]
        self.awaited = [follower.node for follower in outside if self._keeps_up(follower, now)]
        if self.proposed is not None:
            return None
        wanted = {node for node in self.isr if not self._must_leave(node, now)}
        wanted.update(follower.node for follower in outside if self._may_join(follower))
        if wanted == set(self.isr):
            return None
        self.proposed = sorted(wanted)
        self.joining = wanted - set(self.isr)
        return self.proposed

    def _has_all_in_sync(self, now: int) -> bool:
        """Returns whether the ISR consists of the leader and all followers, and none has to leave it."""
        for node in self.followers:
            if node not in self.isr or self._must_leave(node, now):
                return False
        return len(self.isr) == 1 + len(self.followers)

    def on_isr_committed(self, isr: Collection[str]) -> None:
        """The metadata name another ISR; what was proposed is settled with it."""
        self.isr = sorted(isr)
        self.proposed = None
        self.joining = set()

    def on_isr_refused(self) -> None:
        """The controller definitely refused what was proposed."""
        self.proposed = None
        self.joining = set()

    def has_caught_up(self, node: str) -> bool:
        """Whether a follower has had the leader's whole log at some time in its present session."""
        follower = self.followers.get(node)
        return follower is not None and follower.state == "streaming" and follower.has_caught_up

    def _must_leave(self, node: str, now: int) -> bool:
        """Returns whether a member has to leave the ISR: it is gone, cannot append, or has lagged for too long."""
        if node == self.settings.node:
            return False
        follower = self.followers.get(node)
        if follower is None or follower.needs_resync or follower.disk_full:
            return True
        lag_max = self.settings.max_lag_ms
        if now - follower.caught_up_at <= lag_max:
            return False
        caught_up = self._caught_up_offset(follower)
        if follower.state == "streaming" and caught_up >= self.log.end_offset:
            return False
        if follower.state != "streaming" and now - follower.link.heard_at < lag_max:
            lag_max *= EPOCH_START_FACTOR  # its node answers for other partitions, and will reach this one
        elif not follower.written and now - follower.link.first_write_at < lag_max:
            lag_max *= EPOCH_START_FACTOR  # its node creates other partitions' files, and will reach this one
        since = follower.caught_up_at if follower.is_slow_alone else max(follower.caught_up_at, follower.queued_at)
        return now - max(since, follower.level_at) > lag_max + self._lag_allowance(follower)

    def _is_slow_alone(self, follower: FollowerProgress) -> bool:
        """Returns whether the other in-sync followers are far faster, and `min_insync` holds with them.

        If this node's own cable is full, all its links are slow. Without another follower, any link shows that.
        """
        speeds = [each.link.speed for node, each in self.followers.items() if node in self.isr and each is not follower]
        if 1 + len(speeds) < self.settings.min_insync:
            return False
        return follower.link.is_far_slower_than(min(speeds, default=follower.link.fastest_speed))

    def _note_too_slow(self, now: int) -> None:
        """Marks the link of a slow follower that has to leave the ISR, and renews the mark while the follower lags.

        The mark keeps the node out of every ISR. Otherwise its partitions would catch up and fall behind in turn.
        """
        for node, follower in self.followers.items():
            if not follower.is_slow_alone or follower.queued_at < now:
                continue
            still_lags = follower.link.is_too_slow(now) and not self._keeps_up(follower, now)
            if self._must_leave(node, now) if node in self.isr else still_lags:
                follower.link.too_slow_at = now

    def _lag_allowance(self, follower: FollowerProgress) -> int:
        """Returns how much longer a follower may lag, ms: no longer if enough healthy replicas can go on without it."""
        others = len(self.isr) - (follower.node in self.isr)
        if follower.link.pauses_alone and others >= self.settings.min_insync:
            return 0
        return follower.link.allowance

    def _keeps_up(self, follower: FollowerProgress, now: int) -> bool:
        """Whether a follower lags so little that it would stay in the ISR, with room to spare."""
        if self.high_watermark < 0 or follower.state != "streaming" or not follower.has_caught_up:
            return False
        return now - follower.caught_up_at <= (self.settings.max_lag_ms + self._lag_allowance(follower)) // 2

    def _may_join(self, follower: FollowerProgress) -> bool:
        """Returns whether a follower is in this epoch, and has everything that is committed (KIP-966, KIP-320).

        All that was committed before this epoch lies below its start, for the leader was in sync when it was
        appointed; all since lies below the high watermark.
        """
        durable = follower.counted_offset(flushed=self.settings.flushed)
        return (
            follower.state == "streaming"
            and follower.durable_epoch >= self.epoch
            and 0 <= self.high_watermark <= durable
            and durable >= self.epoch_start
        )

    def _may_lead_next(self, node: str) -> bool:
        """Returns whether a follower could be elected next. Such a follower must not discard committed records."""
        return node in self.isr or node in self.joining or node in self.elr


def _is_too_large(size: int, count: int, link: FollowerLink) -> bool:
    """Returns whether so many bytes, in so many batches, are too much for one append."""
    return count > MAX_APPEND_BATCHES or size > min(MAX_APPEND_BYTES, link.window)
