"""Follows the leader of one replicated log: appends the batches that it pushes, and tells it how far the log has got.

The leader sends *appends* in numbered *sessions*. A session begins with a *probe*, which names an offset, its *base*,
and the leader epoch of the record before it. If this log has that record, the logs *agree* up to the base. The follower
discards what it has beyond, accepts the probe, and then appends what follows. Otherwise it answers `behind` or
`diverged`, and the leader probes at a lower offset. A lost append ends the session with the answer `gap`. The
follower's owner, `Replica`, decides whom it follows, and makes a new follower for each leader epoch.

For example, this log ends at 15, and has epoch 3 from offset 0 on. The leader has epoch 3 up to 12, and epoch 4 from
there to 14. Its probe at 14 names epoch 4, and gets `diverged`. Its probe at 12 names epoch 3, and agrees. The follower
discards its records from 12 on, and gets the leader's.

The follower truncates only at the beginning of a session. Committed records before the beginning of the leader's log
may go then. It discards other committed records only if the epoch is recorded as an unclean election, or in a *full
resync*, which the leader allows once this replica cannot be elected. Without an unclean election, it first sets aside
the committed records that the leader lacks.

Damage is repaired by such a resync: the log is cut before the damage, and copied again. The leader may turn out to be
damaged too, so what is cut off is first saved as a *kept tail*, except in the metadata log. If a session then delivers
no batch, which is a *stall*, the follower continues from its kept tail, or skips the offsets that are damaged at the
leader.

The state `truncating` stands for any work of the log for which a probe waits (`Work`).

=========== ======================================== =========== ======================================================
state       on                                       next        effect
=========== ======================================== =========== ======================================================
idle        a new session's probe agrees             following   acknowledged; epochs that begin here are made durable
idle        the same, and the log is longer          truncating  what is beyond the probe's base is discarded, fsynced
idle        the same, and an epoch begins at its end truncating  an epoch that led to nothing is forgotten
            that the leader does not know
idle        the probe disagrees                      idle        `behind` or `diverged`, from the epoch table
idle        the log knows a newer epoch              idle        `stale`
idle        it would discard what the leader may     truncating  a copy is set aside, fsynced; the probe is looked at
            have lost                                            again
idle        it would discard records behind damage   truncating  they become a kept tail; the probe is looked at again
idle        the last session delivered nothing       truncating  the log is continued from its kept tails, or else
                                                                 behind the leader's damage
idle        it would discard what is committed       idle        `full_resync`, unless that is allowed
idle        tombstones are gone that it never had,   truncating  the log is begun anew where the leader's begins, if
            or what is compacted would be cut                    that is allowed; else `full_resync`
idle        the leader's log is compacted where      truncating  that is noted, fsynced
            this one is to go on
idle        an empty append of the ended session     idle        `gap`
truncating  log Truncated                            idle        following at once if the logs agree now, else `behind`
truncating  a probe of a newer session               truncating  kept: looked at, as idle, once the log is cut
truncating  anything else                            truncating  dropped: the leader asks again
following   an append that continues the log         following   appended; acknowledged when written and when flushed
following   an append of what is there already       following   acknowledged again
following   the session's probe again                following   acknowledged again
following   an append behind a hole                  idle        `gap`
following   the leader compacted what is to come     idle        `gap`: the next probe tells
following   log AppendFailed                         idle        `full`
following   batches beyond its share of the disk     idle        `full`, and so is each probe until there is room
following   damage is found that the leader lacks    idle        `gap`: the next probe has the records copied again
any         a probe of a newer session               idle        the older session is over; the probe is looked at
any         an append of an older session            same        dropped: its leader has moved on
=========== ======================================== =========== ======================================================
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Literal

from zbroker.core.log.cleaner.state import CleanerState
from zbroker.core.log.damage import merge_ranges, subtract_ranges
from zbroker.core.log.events import AppendFailed, EpochBegun, LogStartMoved, LogTruncated
from zbroker.core.log.log import Log
from zbroker.core.log.lost_offsets import LostOffsets, with_loss
from zbroker.core.replication import repairs
from zbroker.core.replication.follower_link import SendAppendEntriesReply
from zbroker.errors import ZBrokerError
from zbroker.protocol.batch import BatchHeader, Buffer, are_as_stamped, split_batches
from zbroker.protocol.frames import Frame
from zbroker.protocol.peer_messages import AppendEntries, AppendEntriesReply, Status

State = Literal["idle", "truncating", "following"]
Work = Literal["changing", "setting_aside", "keeping", "reading"]
"""What the log does in the state `truncating`: it changes, sets records aside, keeps a tail, or reads kept tails."""

MAX_IN_FLIGHT_BYTES = 8 << 20
"""Bytes of batches that a leader may have on their way to one follower's disk."""
STALLS_MAX = 30
"""Sessions in a row without a new batch, after which kept tails are set aside. A leader tries once a second."""


class Follower:
    """Follows one leader in one leader epoch. The module's table has its states.

    Attributes:
        epoch: the leader's epoch.
        high_watermark: all below it is committed, as far as this follower was told.
        lacking_bytes: the disk space for which a repair waits.
    """

    def __init__(
        self,
        log: Log,
        *,
        topic_id: str,
        partition: int,
        epoch: int,
        send: SendAppendEntriesReply,
        known_high_watermark: int,
        unclean: bool = False,
        may_be_acknowledged: Callable[[int], bool] = lambda _: False,
        keeps_tail: Callable[[int], bool] = lambda _: False,
        run_time: Callable[[], int] = lambda: 0,
        reserved_for_repairs: Callable[[], int] = lambda: 0,
        lacks_room: Callable[[bool], bool] = lambda _: False,
    ) -> None:
        """A follower of the leader of an epoch.

        Args:
            send: reaches that leader.
            known_high_watermark: the high watermark as it was known here before.
            unclean: the epoch is of an unclean election: what was committed may be discarded.
            may_be_acknowledged: tells whether records from an offset on must be set aside before they are discarded.
            keeps_tail: tells whether records from an offset on are copied to `cut_off` when they are discarded.
            run_time: returns the cluster's run time in ms, which is saved with offsets that the leader has lost.
            reserved_for_repairs: returns the sum of `repair_bytes` on this node.
            lacks_room: tells whether the log has used up its share of the disk, given whether it had so before.
        """
        self.log = log
        self.state: State = "idle"
        self.epoch = epoch
        self.high_watermark = known_high_watermark
        self._topic_id = topic_id
        self._partition = partition
        self._send = send
        self._unclean = unclean
        self._may_be_acknowledged = may_be_acknowledged
        self._keeps_tail = keeps_tail
        self._run_time = run_time
        self._reserved_for_repairs = reserved_for_repairs
        self._lacks_room = lacks_room
        self._is_refusing = False
        """Whether the last batches were refused because the topic has used up its share of the disk."""
        self._repair_bytes = self.lacking_bytes = 0
        self._leader_damage: list[tuple[int, int]] = []
        self._may_discard = False
        """What the leader lacks is set aside, or is known to need no copy."""
        self._missing_from: int | None = None
        """What the leader lacked when this follower asked for its whole log."""
        self._work: Work = "changing"
        self._set_aside_from = 1 << 62
        """The records from this offset on were set aside for the present probe, so a kept tail ends there."""
        self._has_kept_tail = False
        """Whether the present repair has saved its kept tail, so that the log may now be cut."""
        self._accepted_at = -1
        """Where the log ended when the last probe was accepted."""
        self._backlog_from = 0
        """Segments from this offset on are packed before a copy goes on. An upgrade's old segments delay no copy."""
        self._copy_end = 0
        """The leader's high watermark at the last probe. Later records never wait, or a busy topic would stay ahead."""
        self._stalls = 0
        """How many sessions in a row have delivered no batch while the log has kept tails."""
        self._leader_high_watermark = -1
        self._session = -1
        self._has_agreed = False
        """The log is known to be a prefix of this leader's log, so later probes need not compare them."""
        self._durable_epoch = -1
        """The newest epoch whose start was saved in this session. Commits count this log once it is the leader's."""
        self._starting_epoch = False
        """Whether the log was asked in this session to save the start of the leader's epoch."""
        self._received = 0
        """The bytes of batches that have arrived in this session, from which the leader's `send_limit` follows."""
        self._probe: AppendEntries | None = None
        self._next_probe: AppendEntries | None = None
        """The probe that came while the log is cut for another one: its session is the one that counts."""
        self._reported = (-1, -1, -1)
        """The written offset, the flushed offset and the durable epoch at the last answer."""
        self._read_round = 0
        self._moving_start = False
        self._log_start = 0
        """Where the leader's log begins, as it last said."""
        self.has_diverged_committed = False
        """What counts as committed here is not in the leader's log. The metadata then need the leader's snapshot."""

    # Messages ---

    def on_append_entries(self, message: AppendEntries, batches: Sequence[Frame]) -> None:
        """The leader sends, or asks."""
        assert message.epoch == self.epoch, (message.epoch, self.epoch)
        if message.read_round > self._read_round:
            self._read_round = message.read_round
        newest = self._session if self._next_probe is None else self._next_probe.session
        if message.session < newest:
            return
        if self.state == "truncating":
            if message.probe and message.session > newest:
                self._next_probe = message
            return
        if message.probe:
            if message.session > self._session:
                self._begin_session(message)
            if self.state == "idle":
                self._on_probe(message)
            else:
                self._answer("ok", end=self.log.end_offset)  # the first acceptance may be lost
        elif message.session == self._session and self.state == "following":
            self._on_batches(message, batches)
        elif message.session == self._session and not batches:
            self._end_session("gap")  # the answer that has ended the session may be lost

    def _begin_session(self, message: AppendEntries) -> None:
        self._session = message.session
        self._received = 0
        self._durable_epoch = -1
        self._starting_epoch = False
        self.state = "idle"

    def _on_probe(self, message: AppendEntries) -> None:
        """Takes the next step towards accepting a probe: answers it, or has the log do work that must come first."""
        log, base = self.log, message.base_offset
        end, first = log.end_offset, log.first_offset
        self._leader_damage = message.damaged
        damaged_at = self._first_damaged()
        if log.last_epoch > self.epoch:
            # The metadata here are behind the log, as after a power failure: no leader of an older epoch may cut it.
            self._answer("stale", log_epoch=log.last_epoch)
        elif log.full:
            self._follow_start(message)  # what the leader has deleted makes room here too
            self._answer("full")
        elif self._still_refuses():
            self._update_watermarks(message)  # the logs have agreed in this epoch
            self._answer("full")
        elif damaged_at >= 0:
            self._discard_damage(message, damaged_at)
        elif self._has_agreed and base == end == self._accepted_at:
            self._on_stall(message)
        elif self._has_agreed and not (message.at_log_start and base > end):
            # A log that agreed in this epoch is the leader's, only shorter: nothing of it is discarded again.
            self._agree(message)
        elif base > end and not message.at_log_start:
            self._answer("behind", log_epoch=log.epoch_at(end - 1), end=end)
        elif not message.at_log_start and base > 0 and log.epoch_at(base - 1) != message.prev_epoch:
            epoch, its_end = log.end_of_epoch(message.prev_epoch)
            self._answer("diverged", log_epoch=epoch, end=min(its_end, base))
        elif base == end and first <= base and self._epochs_agree(message) and not self._may_differ_before(message):
            self._agree(message)
        elif self._must_set_aside(message):
            self._set_aside(message)
        elif base < self.high_watermark and not (self._unclean or message.full_resync):
            self.has_diverged_committed = True
            self._answer("full_resync", end=base)
        else:
            self._discard(message, base)

    def _still_refuses(self) -> bool:
        """Returns whether the last batches were refused, and still would be. Accepting the probe would flap the ISR."""
        self._is_refusing = self._is_refusing and self._lacks_room(True)
        return self._is_refusing

    def _discard_damage(self, message: AppendEntries, damaged_at: int) -> None:
        """Takes the next step to a log that ends before its damage."""
        log = self.log
        if not message.full_resync:
            self._answer("full_resync", end=damaged_at)
        elif self._must_set_aside(message):
            self._set_aside(message)
        elif not self._has_kept_tail and log.settings.lane != "metadata":
            self._keep_tail(message, damaged_at)
        elif damaged_at < max(log.first_offset, log.start_offset, message.log_start):
            # There is nothing whole to cut it down to: all of it is copied, from where the leader's log begins.
            self._request_full_resync(message)
        else:
            self._discard(message, damaged_at)

    def _keep_tail(self, message: AppendEntries, damaged_at: int) -> None:
        """Copies what the repair will cut off, if the disk has room for the whole repair."""
        log = self.log
        is_cut = damaged_at >= max(log.start_offset, log.cleaner.state.compacted_below)
        is_cut = is_cut and damaged_at >= message.tombstones_removed_below
        offset = max(damaged_at if is_cut else log.first_offset, message.log_start)
        end = min(log.end_offset, self._set_aside_from)
        self._repair_bytes = 0
        reserved = self._reserved_for_repairs()
        self._repair_bytes = repairs.bytes_for_repair(log, offset, has_kept_tail=end in log.kept_tails.ends)
        self._wait_for_log(message, "keeping")
        log.keep_tail(self, offset, end, repairs.room_to_begin(self._repair_bytes, reserved))

    @property
    def repair_bytes(self) -> int:
        """The disk space that a running repair has reserved."""
        return self._repair_bytes if self.state == "truncating" or self.log.kept_tails.ends else 0

    def _on_stall(self, message: AppendEntries) -> None:
        """Looks in the kept tails for the batches that the last session has not delivered, or else skips them.

        Batches with the same offset and epoch are equal, so the leader's epoch table tells which batches it has.
        """
        log = self.log
        end = log.end_offset
        self._stalls += bool(log.kept_tails.ends)
        self._accepted_at = -1
        # A kept batch could bring back a key whose tombstone is gone.
        if not log.kept_tails.ends or end < message.tombstones_removed_below:
            if not self._skip_damage(message):
                self._agree(message)
            return
        compacted_below = log.kept_tails.usable_compacted_below(end)
        if compacted_below > max(end, log.cleaner.state.compacted_below):
            self._wait_for_log(message)
            log.record_compacted_below(self, compacted_below)  # the next stall reads the batches
            return
        # A probe that names no later epoch vouches only for the next batch.
        limit = 1 << 62 if log.last_epoch == self.epoch else end + 1
        limit = min((start for _, start in message.epoch_starts if start > end), default=limit)
        self._wait_for_log(message, "reading")
        log.read_tails(self, limit)

    def _skip_damage(self, message: AppendEntries, limit: int = 1 << 62) -> bool:
        """Continues the log behind the leader's damage, at `limit` at most. Returns False if it does not end there."""
        end = self.log.end_offset
        ahead = merge_ranges(message.damaged, end, limit)
        if not (message.may_skip and ahead and ahead[0][0] == end):
            return False
        self._stalls = 0
        self._wait_for_log(message)
        self.log.skip_damage(self, ahead[0][1], message.epoch_starts)
        return True

    def _on_tails_read(self, probe: AppendEntries, later: AppendEntries | None) -> None:
        tails = self.log.kept_tails
        if later is not None or tails.batches or not self._skip_damage(probe, tails.next_intact):
            self._append_kept_batches()
            self._on_probe(later or probe)

    def _append_kept_batches(self) -> None:
        log = self.log
        for batch, header in log.kept_tails.batches:
            if not log.full and self._continues(header):
                log.append(batch, header)
                self._stalls = 0
        log.kept_tails.batches = []

    @property
    def is_stuck(self) -> bool:
        """Whether neither the leader nor a kept tail delivers the next batch."""
        return self._stalls >= STALLS_MAX and self.log.end_offset == self._accepted_at

    @property
    def has_all_committed(self) -> bool:
        """Whether the log has every record that this leader, or an earlier leader, has committed."""
        is_in_epoch = self.state == "following" and self._durable_epoch >= self.epoch
        return is_in_epoch and 0 <= self._leader_high_watermark <= self.log.end_offset

    def _first_missing(self, message: AppendEntries) -> int:
        """Returns the first offset of this log that a probe shows the leader to lack, without having deleted it."""
        log = self.log
        if message.at_log_start and message.base_offset > log.end_offset:
            return max(log.first_offset, message.log_start)  # the leader may have lost its first segments
        if self._may_differ_before(message):  # this log is begun anew, and the leader may have lost its whole folder
            return max(log.first_offset, min(message.log_start, message.base_offset))
        if self._may_differ_behind_damage(message):
            return max(log.first_offset, min(message.base_offset, self._first_damaged()))
        return max(log.first_offset, message.base_offset)

    def _may_differ_behind_damage(self, message: AppendEntries) -> bool:
        """Returns whether the leader may lack records that are discarded with the damage, before the probe's base.

        A damaged log is cut without a search for the offset at which the two logs part.
        """
        log = self.log
        last = min(message.base_offset, log.end_offset) - 1
        is_damaged = 0 <= self._first_damaged() <= last
        differs = is_damaged and log.epoch_at(last) != message.prev_epoch
        is_certain = message.base_offset <= log.end_offset  # otherwise the leader's epoch is that of a later record
        return differs and (self._may_be_acknowledged(last) or (is_certain and self._must_survive(last)))

    def _must_set_aside(self, message: AppendEntries) -> bool:
        if self._may_discard or self._has_agreed:
            return False
        offset = self._first_missing(message)
        if offset >= self.log.end_offset:
            return False
        # Offsets before the leader's first batch are missing only if the leader has neither deleted nor compacted them.
        is_removed = message.at_log_start and not self._skips_lost_offsets(message)
        return self._may_be_acknowledged(offset) or self._must_survive(message.base_offset if is_removed else offset)

    def _must_survive(self, offset: int) -> bool:
        """Returns whether a record is committed here, and the metadata record no loss of it.

        No leader should lack such a record, so this guards against mistakes of all other rules. Applied metadata are
        never truncated: a snapshot replaces them.
        """
        return offset < self.high_watermark and not self._unclean and self.log.settings.lane != "metadata"

    def _set_aside(self, message: AppendEntries) -> None:
        self._wait_for_log(message, "setting_aside")
        self.log.set_aside(self, self._first_missing(message), self.epoch)

    def _first_damaged(self) -> int:
        """Returns the first offset that is damaged here and not at the leader, or -1 if there is none."""
        log = self.log
        kept = min(log.first_offset, log.start_offset)
        own = subtract_ranges(log.damaged, merge_ranges(self._leader_damage, log.first_offset))
        return min((start for start, behind in own if behind > kept), default=-1)

    def check_for_damage(self) -> None:
        """A read or a compaction may have found damage that recovery had no reason to look for.

        The log agreed when the session began, and the leader would count this replica as in sync for ever.
        """
        if self.state == "following" and self.log.damaged and self._first_damaged() >= 0:
            self._end_session("gap")

    def _epochs_agree(self, message: AppendEntries) -> bool:
        """Whether the leader knows every epoch that begins at this log's end; epochs without records may be unknown."""
        end = self.log.end_offset
        return {*self.log.epochs.between(end, end)} <= {*message.epoch_starts}

    def _may_differ_before(self, message: AppendEntries) -> bool:
        """Whether this log may have diverged before the beginning of the leader's log.

        The leader has deleted these offsets, so the records cannot be compared, and must not be served from here.
        """
        log, base = self.log, message.base_offset
        return message.at_log_start and log.first_offset < base and log.epoch_at(base - 1) != message.prev_epoch

    def _discard(self, message: AppendEntries, base: int) -> None:
        """Truncates the log to an offset, or starts it again there; the session continues once that is on disk."""
        log = self.log
        if not log.start_offset <= base <= log.end_offset or self._may_differ_before(message):
            self._restart_log(message)
        elif base < min(log.end_offset, log.cleaner.state.compacted_below):
            self._request_full_resync(message)
        else:
            self._expect_truncation(message, base)
            log.truncate(self, base, keeps_tail=self._keeps_tail(base))

    def _request_full_resync(self, message: AppendEntries) -> None:
        """Discards everything, where that is allowed, once the leader asks where its own log begins."""
        log = self.log
        if not (message.full_resync or self._unclean or log.first_offset == log.end_offset):
            self._answer("full_resync", end=message.base_offset)
        elif message.at_log_start:
            self._restart_log(message)
        else:
            self._may_discard = True  # the next probe is at the leader's log start, whatever the leader has
            self._missing_from = self._first_missing(message)
            self._answer("behind", end=0)

    def _restart_log(self, message: AppendEntries) -> None:
        lost = None
        if self._skips_lost_offsets(message):
            # These offsets look deleted from now on, and so they will to the leader once it follows this log.
            lost = with_loss(self.log.lost, LostOffsets(message.log_start, message.base_offset, self._run_time()))
        keep_from = self._first_missing(message) if self._missing_from is None else self._missing_from
        self._missing_from = None
        self._expect_truncation(message, message.base_offset)
        leader_log = CleanerState(
            compacted_below=message.compacted_below, tombstones_removed_below=message.tombstones_removed_below,
            copied_in_epoch=self.epoch,
        )  # fmt: skip
        self.log.truncate_fully(self, message.base_offset, message.prev_epoch, leader_log, lost, keep_from)

    def _skips_lost_offsets(self, message: AppendEntries) -> bool:
        """Returns whether the leader has lost the offsets before a probe's base, at which this log is begun anew."""
        if not message.at_log_start or message.base_offset <= message.log_start:
            return False
        if message.prev_epoch < 0:
            return True  # the leader has lost its epoch table too, and so its whole folder
        return message.compacted_below < message.base_offset

    def _expect_truncation(self, message: AppendEntries, base: int) -> None:
        self._has_agreed = False
        self._has_kept_tail = False
        self._accepted_at = -1
        self._stalls = 0
        self.high_watermark = min(self.high_watermark, base)
        self._wait_for_log(message)

    def _wait_for_log(self, message: AppendEntries, work: Work = "changing") -> None:
        self._work = work
        self._probe = message
        self.state = "truncating"

    def _lacks_tombstones(self, message: AppendEntries) -> bool:
        """Whether the leader's log lacks tombstones that this one never had: what they deleted may be here.

        Not so where all of it was copied from this leader since it said so; it removes no others meanwhile.
        """
        missing, known = message.tombstones_removed_below, self.log.cleaner.state
        copied = self.epoch == known.copied_in_epoch and missing <= known.tombstones_removed_below
        return missing > self.log.end_offset and not copied

    def _is_compacted_beyond(self, message: AppendEntries) -> bool:
        """Whether the batches to come may be compacted, and this log has yet to save that in its `compacted_below`."""
        log = self.log
        return message.compacted_below > log.end_offset and message.compacted_below > log.cleaner.state.compacted_below

    def _agree(self, message: AppendEntries) -> None:
        """Accepts a probe once the logs agree up to this log's end, unless the leader's compaction needs work first."""
        if self._lacks_tombstones(message):
            self._request_full_resync(message)
        elif self._is_compacted_beyond(message):
            self._has_agreed = True
            self._wait_for_log(message)
            self.log.record_compacted_below(self, message.compacted_below)
        else:
            self._accept(message)

    def _accept(self, message: AppendEntries) -> None:
        self.state = "following"
        self._has_agreed = True
        self._has_kept_tail = False
        self.lacking_bytes = 0
        self._set_aside_from = 1 << 62
        if 0 <= self._accepted_at < self.log.end_offset:
            self._stalls = 0
        self._accepted_at = self.log.end_offset
        # The last session may have left two sealed segments plain.
        self._backlog_from = min((segment.base_offset for segment in self.log.segments[-3:]), default=0)
        self._copy_end = message.high_watermark
        self._begin_epochs(message.epoch_starts)
        self._make_epoch_durable()
        self._update_watermarks(message)
        self._answer("ok", end=self.log.end_offset)

    def _on_batches(self, message: AppendEntries, frames: Sequence[Frame]) -> None:
        log = self.log
        if message.base_offset > log.end_offset or self._is_out_of_step(message):
            self._end_session("gap")
            return
        self._is_refusing = bool(frames) and self._lacks_room(False)
        if log.full or self._is_refusing:
            self._end_session("full")
            return
        try:
            batches, headers = split_batches(frames)
        except ZBrokerError:
            self._end_session("gap")  # damaged on its way: sent again, it will be whole
            return
        end = log.end_offset
        self._received = max(self._received, message.sent_bytes + sum(map(len, frames)))
        if headers and self._is_live(message, headers):
            self._append_live(message, batches, headers)
        elif not self._append_each(message, batches, headers):
            self._end_session("gap")
            return
        self._update_watermarks(message)
        self.advance(always=log.end_offset == end)

    def _is_live(self, message: AppendEntries, headers: list[BatchHeader]) -> bool:
        """Whether batches are all new, not committed, and as the leader has stamped them in this epoch."""
        log, first = self.log, headers[0]
        is_in_epoch = first.leader_epoch == log.last_epoch == self._durable_epoch == self.epoch
        is_next = first.base_offset == log.end_offset and first.run_time >= log.last_run_time
        is_awaited = first.base_offset + first.span >= message.high_watermark
        return is_in_epoch and is_next and is_awaited and not message.epoch_starts and are_as_stamped(headers)

    def _append_live(self, message: AppendEntries, batches: list[Buffer], headers: list[BatchHeader]) -> None:
        log = self.log
        if len(batches) > 1:
            log.append_all(batches, headers)
        elif message.log_start <= log.start_offset and log.write_ahead(batches[0], headers[0]):
            log.append_written(headers[0])  # a lone batch with no other news was written at once
        else:
            log.append(batches[0], headers[0])

    def _append_each(self, message: AppendEntries, batches: list[Buffer], headers: list[BatchHeader]) -> bool:
        """Appends the batches that the log lacks, and the epochs among them. False if one does not continue it."""
        log = self.log
        for batch, header in zip(batches, headers, strict=True):
            if header.base_offset < log.end_offset:
                continue
            if not self._continues(header):
                return False
            if message.epoch_starts:
                self._begin_epochs(message.epoch_starts)
                self._record_epochs(message.epoch_starts, header.base_offset)
            # What was committed without this replica needs no flush of its own.
            log.append(batch, header, defer_flush=header.next_offset < message.high_watermark)
        self._begin_epochs(message.epoch_starts)
        self._make_epoch_durable()
        return True

    def _is_out_of_step(self, message: AppendEntries) -> bool:
        """Whether the leader has compacted what this log does not reach to yet, since the session began."""
        if not (message.compacted_below or message.tombstones_removed_below):
            return False
        return self._is_compacted_beyond(message) or self._lacks_tombstones(message)

    def _continues(self, header: BatchHeader) -> bool:
        log = self.log
        return (
            header.continues(log.end_offset)
            and log.last_epoch <= header.leader_epoch <= self.epoch
            and header.run_time >= log.last_run_time
        )

    def _begin_epochs(self, epochs: list[tuple[int, int]]) -> None:
        """Epochs that begin at the log's end are kept, records or not."""
        for epoch, start in epochs:
            if start == self.log.end_offset and self.log.last_epoch < epoch <= self.epoch:
                self._starting_epoch = epoch == self.epoch
                self.log.begin_epoch(epoch, as_leader=False)

    def _record_epochs(self, epochs: list[tuple[int, int]], offset: int) -> None:
        """Epochs that begin in a gap, before the batch at an offset, are kept where they begin."""
        log = self.log
        between = [
            (epoch, start)
            for epoch, start in epochs
            if log.end_offset < start <= offset and log.last_epoch < epoch <= self.epoch
        ]
        log.record_epochs(between)

    def _make_epoch_durable(self) -> None:
        """The leader's own epoch is begun on disk, also where it began before the first record that is kept here."""
        if self.log.last_epoch == self.epoch and self._durable_epoch < self.epoch and not self._starting_epoch:
            self._starting_epoch = True
            self.log.begin_epoch(self.epoch, as_leader=False)

    def _update_watermarks(self, message: AppendEntries) -> None:
        """Takes over the high watermark and the log start offset from a leader with whose log this log agrees."""
        log = self.log
        committed = message.high_watermark if message.high_watermark < log.end_offset else log.end_offset
        if committed > self.high_watermark:
            self.high_watermark = committed
        self._leader_high_watermark = message.high_watermark
        self._follow_start(message)

    def _follow_start(self, message: AppendEntries) -> None:
        """Takes over where the leader's log begins, and the time of the records that it has removed."""
        log = self.log
        self._log_start = message.log_start
        if message.removed_until != log.removed_until and message.log_start >= log.start_offset:
            log.retention.copy_removed_until(message.removed_until)
        if message.log_start > log.start_offset:
            self._move_start()

    def _move_start(self) -> None:
        """The log begins where the leader's does, as soon as it is written up to there."""
        log = self.log
        start = min(self._log_start, self.high_watermark, log.written_offset)
        if start > log.start_offset and not self._moving_start:
            self._moving_start = True
            log.retention.delete_before(self, start, is_copied=True)

    # Events ---

    def on_truncated(self, event: LogTruncated) -> None:
        """The log was truncated, in part or fully, or has done other `Work`."""
        assert self.state == "truncating"
        self.state = "idle"
        probe, self._probe = self._probe, None
        later, self._next_probe = self._next_probe, None
        assert probe is not None
        if later is not None:
            self._begin_session(later)
        self.lacking_bytes = 0 if event.error is None else event.error.details.get("lacking", 0)
        if event.error is not None:
            self._repair_bytes = 0
            self._answer("full")
        elif self._work == "keeping":
            self._has_kept_tail = True
            self._on_probe(later or probe)
        elif self._work == "reading":
            self._on_tails_read(probe, later)
        elif self._work == "setting_aside":
            self._may_discard = True
            self._set_aside_from = self._first_missing(probe)
            self._on_probe(later or probe)
        elif later is not None:
            self._on_probe(later)
        elif self._has_agreed or self.log.end_offset == probe.base_offset:
            self._agree(probe)
        else:
            self._answer("behind", log_epoch=self.log.epoch_at(self.log.end_offset - 1), end=self.log.end_offset)

    def on_epoch_begun(self, event: EpochBegun) -> None:
        """An epoch is on disk."""
        self._durable_epoch = max(self._durable_epoch, event.epoch)

    def on_append_failed(self, _: AppendFailed) -> None:
        """The disk is full; what was not kept will be sent again."""
        if self.state == "following":
            self._end_session("full")

    def on_start_moved(self, event: LogStartMoved) -> None:
        """The log start is where the leader had it; where it could not be moved, the leader is to say it again."""
        self._moving_start = False
        if event.error is not None:
            self._log_start = 0

    def advance(self, *, always: bool = False) -> None:
        """Tells the leader what is written and flushed, where that is news. Called after every completion."""
        if self.state != "following":
            return
        if self._log_start > self.log.start_offset:
            self._move_start()
        news = (self.log.written_offset, self.log.flushed_offset, self._durable_epoch)
        has_packed = self.log.packer.is_urgent and not self._is_packing()
        if always or news != self._reported or has_packed:
            self._answer("ok")

    def _is_packing(self) -> bool:
        """Returns whether a copy or a restore has sealed a segment that is not packed yet."""
        log = self.log
        is_filled = log.end_offset < self._copy_end or log.settings.is_restoring
        return is_filled and log.packer.backlog(max(self._backlog_from, log.start_offset), log.end_offset) > 0

    # Answers ---

    def _end_session(self, status: Status) -> None:
        self.state = "idle"
        self._answer(status, end=self.log.end_offset)

    def _answer(self, status: Status, *, log_epoch: int = -1, end: int = 0) -> None:
        log = self.log
        self._reported = (log.written_offset, log.flushed_offset, self._durable_epoch)
        agreed = self.state == "following"
        is_packing = agreed and self._is_packing()
        log.packer.is_urgent = is_packing
        answer = AppendEntriesReply(
            topic_id=self._topic_id, partition=self._partition, epoch=self.epoch,
            session=self._session, status=status, log_epoch=log_epoch, log_end=end,
            written=log.written_offset if agreed else 0,
            flushed=log.flushed_offset if agreed else 0,
            durable_epoch=self._durable_epoch if agreed else -1,
            # A large batch of an earlier session may still be pending, and a negative limit does not decode.
            send_limit=max(0, self._received - log.pending_bytes + MAX_IN_FLIGHT_BYTES),
            high_watermark=self.high_watermark, log_start=self._log_start, read_round=self._read_round,
            is_packing=is_packing,
        )  # fmt: skip
        if log.damaged:
            answer.damaged = list(log.damaged)
        self._send(answer)
