"""Switches one node's copy of a partition between leading and following, and passes events to the present role.

A `Replica` has a log, and at most one `Leader` or `Follower`, which lasts for one leader epoch. It never decides who
leads. Its owner hands it each *appointment* (`LeaderAndIsr`), which comes from the controller or, for the metadata log,
from an election. Appointments take effect in the order of their epochs, and wait while the log opens or a follower
truncates it.

A leader *resigns* if it cannot go on in its epoch, or if another replica would serve better, as when records are
damaged here. It sets `has_resigned`, and the owner asks the controller for a new election. A *kept tail* is a copy of
what a follower has cut off to repair damage (`log.kept_tails`). The replica releases it once the log has all committed
records again, or cannot get them.

========= ======================================== ========= ===========================================================
state     on                                       next      effect
========= ======================================== ========= ===========================================================
opening   `LogOpened`                              idle      the newest `LeaderAndIsr` is applied
opening   `AppendFailed`: no room to open          opening   `has_resigned`, if another replica is in sync
idle      another node leads, and this one is up   following a `Follower` of that epoch
idle      this node is to lead                     beginning the epoch is begun in the log
idle      the same, but records are damaged        idle      `has_resigned`, if another in-sync replica is up
beginning the log has just opened, without files   leading   at once: no epoch has to be saved
beginning `EpochBegun` of that epoch               leading   a `Leader` of that epoch; followers are probed
beginning `AppendFailed`: no room for the epoch    beginning `has_resigned`, if another replica is in sync
beginning a newer epoch, or another leader         idle      that is applied
leading   the same                                 idle      the owner answers for what was not committed
following the same                                 idle      not before a truncation under way is done
leading   `AppendFailed` of batches that were sent idle      `has_resigned`: this epoch may not use those offsets again
leading   damage is found                          idle      `has_resigned`, if another in-sync replica is up
leading   an in-sync replica has less damage       idle      `has_resigned`, with that replica as the `successor`
leading   `resign_for`: the disk has no room       idle      the same
any       `close`                                  closing   the log is flushed and closed
closing   `LogClosed`                              closed
any       `LogFailed`                              failed    the node stops
========= ======================================== ========= ===========================================================
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Literal

import msgspec

from zbroker.core.log.events import (
    AppendFailed,
    EpochBegun,
    LogClosed,
    LogEvent,
    LogFailed,
    LogOpened,
    LogStartMoved,
    LogTruncated,
    ReadDone,
)
from zbroker.core.log.kept_tails import ALL_EPOCHS
from zbroker.core.log.log import Log
from zbroker.core.log.storage import Completion
from zbroker.core.replication import repairs
from zbroker.core.replication.follower import Follower
from zbroker.core.replication.follower_link import FollowerLink, SendAppendEntries
from zbroker.core.replication.leader import CatchUpRead, Leader, LeaderSettings
from zbroker.errors import DataDamaged, NotReady
from zbroker.protocol.frames import Frame
from zbroker.protocol.peer_messages import AppendEntries, AppendEntriesReply, Status

State = Literal["opening", "idle", "beginning", "leading", "following", "closing", "closed", "failed"]

REJOIN_WAIT_MS = 10_000
"""How long a leader lets readers of damaged records wait for a replica that is up, but not in sync."""


class LeaderAndIsr(msgspec.Struct, frozen=True, kw_only=True):
    """The leader and the replicas of a partition.

    Attributes:
        epoch: the leader epoch.
        leader: node name; None while there is none.
        isr: in-sync replicas, or the voters.
        elr: others that may be appointed next: they discard nothing that counts as committed.
        replicas: the nodes that keep a copy, each with its registered incarnation.
        metadata_offset: offset of the metadata record that says so.
        unclean: the leader may lack what was committed.
        unverified: in-sync replicas that have restarted, and cannot lead before they have caught up.
        unverified_epoch: the last epoch whose leader may have lost records of earlier epochs; -1 if there was none.
        former: the replicas from before a running move; empty if there is no move.
    """

    epoch: int
    leader: str | None
    isr: Sequence[str]
    replicas: Mapping[str, int]
    elr: Collection[str] = ()
    metadata_offset: int = -1
    unclean: bool = False
    unverified: Collection[str] = ()
    unverified_epoch: int = -1
    former: Collection[str] = ()


class Replica:
    """One node's copy of one partition. See the module for its roles.

    Attributes:
        high_watermark: all below it is committed, as far as is known here in any role.
        has_resigned: this leader must not go on under its epoch; the owner asks for another.
        successor: the replica that should lead then, if that matters.
        may_be_acknowledged: tells whether the records from an offset on must be set aside before they are truncated.
            None: the rule for partitions. A method of this object would make a reference cycle here.
        is_overruled: the metadata have lost a change of this partition's ISR or leader, so a leader may have been
            elected from replicas that were no longer in sync. It ends when this log has agreed with a leader's.
        run_time_at: converts a monotonic time to the cluster's run time, both in ms.
        reserved_for_repairs, lacks_room: see `Follower`.
    """

    def __init__(
        self,
        log: Log,
        settings: LeaderSettings,
        *,
        send: SendAppendEntries,
        answer: Callable[[str, AppendEntriesReply], None],
        links: Callable[[str], FollowerLink],
    ) -> None:
        self.log = log
        self.settings = settings
        self.state: State = "opening"
        self.leader: Leader | None = None
        self.follower: Follower | None = None
        self.leader_and_isr: LeaderAndIsr | None = None
        self.has_resigned = False
        self.successor: str | None = None
        self.may_be_acknowledged: Callable[[int], bool] | None = None
        self.is_overruled = False
        self.run_time_at: Callable[[int], int] = lambda now: now
        self.reserved_for_repairs: Callable[[], int] = lambda: 0
        self.lacks_room: Callable[[bool], bool] = lambda _: False
        self._resigned_for: list[tuple[int, int]] = []
        """The damage at the last resignation. If elected again with the same damage, the replica leads."""
        self._rejoin_deadline: int | None = None
        """Until when readers of damaged records are told to try again; None until the first such read of a leader."""
        self._high_watermark = 0
        self._recovered_below = 0
        """The records below this offset are from before the node's start."""
        self._send = send
        self._answer = answer
        self._links = links
        self._now = 0

    @property
    def high_watermark(self) -> int:
        """See the class."""
        if self.leader is not None and self.leader.high_watermark > self._high_watermark:
            return self.leader.high_watermark
        return self._high_watermark if self.follower is None else self.follower.high_watermark

    @property
    def epoch(self) -> int:
        """The newest epoch of which there was an appointment."""
        return -1 if self.leader_and_isr is None else self.leader_and_isr.epoch

    @property
    def is_settled(self) -> bool:
        """Whether the newest leader epoch is taken up here, as far as that is possible without others."""
        waits = self.state == "opening" and self.log.limit_error is not None
        return waits or self.state in ("leading", "following", "idle", "failed")

    @property
    def everyone_has_below(self) -> int:
        """The offset below which every follower has all records: tombstones above it must still be sent.

        No limit without followers: one that was away is told what it missed (`CleanerState.tombstones_removed_below`).
        """
        return 1 << 62 if self.leader is None else self.leader.everyone_has_below

    # Life ---

    def update_settings(self, **changes: int) -> None:
        """Changes some fields of the `LeaderSettings`."""
        self.settings = msgspec.structs.replace(self.settings, **changes)
        if self.leader is not None:
            self.leader.settings = self.settings

    def open(self, now: int) -> None:
        """Reads the log; the role is taken up once it is open."""
        self._now = now
        self.log.read_retries.awaits_leader = True
        self.log.open()

    def close(self) -> None:
        """Ends the role, and closes the log in order."""
        self._end_role()
        if self.state not in ("closing", "closed", "failed"):
            self.state = "closing"
            self.log.close()

    def apply_leadership(self, leader_and_isr: LeaderAndIsr, now: int) -> None:
        """What the newest metadata, or the newest election, say of this partition."""
        self._now = now
        before = self.leader_and_isr
        if before is not None and leader_and_isr.epoch < before.epoch:
            return
        self.leader_and_isr = leader_and_isr
        if self.has_resigned and before is not None and _members(before) != _members(leader_and_isr):
            # A change of the replicas may begin an epoch too. That is no sign that nobody else can lead, so this
            # replica may resign again for the same damage.
            self._resigned_for = []
        same = before is not None and leader_and_isr.epoch == before.epoch
        if same and before is not None and leader_and_isr.leader == before.leader:
            if self.leader is not None:
                self.leader.elr = leader_and_isr.elr
                self.leader.former = leader_and_isr.former
                if sorted(leader_and_isr.isr) != self.leader.isr:
                    self.leader.on_isr_committed(leader_and_isr.isr)
                self._set_followers()
                self.leader.advance()
            elif self.state == "idle" and leader_and_isr.leader != self.settings.node:
                self._take_role()  # this node is up again, under the leader that there was
            return
        self.has_resigned = False
        self.successor = None
        self._take_role()

    def _take_role(self, *, has_just_opened: bool = False) -> None:
        """Enters the role that the newest appointment gives, unless something has to end first."""
        if self.state in ("opening", "closing", "closed", "failed"):
            return
        if self.follower and self.follower.state == "truncating":
            return
        self._end_role()
        self.state = "idle"
        leader_and_isr = self.leader_and_isr
        if leader_and_isr is None or leader_and_isr.leader is None:
            return
        if leader_and_isr.leader == self.settings.node and self.should_resign():
            self._resign()
        elif leader_and_isr.leader == self.settings.node:
            self.state = "beginning"
            if has_just_opened and self.log.begin_first_epoch(leader_and_isr.epoch):
                self._lead()  # a new partition has nothing to save
            else:
                self.log.begin_epoch(leader_and_isr.epoch)
        elif self.settings.node in leader_and_isr.replicas:
            self.state = "following"
            leader = leader_and_isr.leader
            self.follower = Follower(
                self.log, topic_id=self.settings.topic_id, partition=self.settings.partition,
                epoch=leader_and_isr.epoch, send=partial(self._answer, leader),
                known_high_watermark=min(self._high_watermark, self.log.end_offset), unclean=leader_and_isr.unclean,
                may_be_acknowledged=self.may_be_acknowledged or self._may_be_lost_by_leader,
                keeps_tail=self._keeps_tail, run_time=lambda: self.run_time_at(self._now),
                reserved_for_repairs=self.reserved_for_repairs, lacks_room=self.lacks_room,
            )  # fmt: skip
            settings = self.settings
            ready = AppendEntriesReply(
                topic_id=settings.topic_id, partition=settings.partition, epoch=leader_and_isr.epoch,
                session=-1, status="ready",
            )  # fmt: skip
            self._answer(leader, ready)

    def _may_be_lost_by_leader(self, offset: int) -> bool:
        """Whether a leader that was elected without a valid comparison of the logs may have lost this record."""
        if self.is_overruled:
            return True
        return self.leader_and_isr is not None and self.log.epoch_at(offset) < self.leader_and_isr.unverified_epoch

    def _keeps_tail(self, offset: int) -> bool:
        """Returns whether a truncation at an offset first copies the discarded batches to the folder `cut-off`.

        A replica that has kept running and is in sync keeps no copy. The leader has all committed records, and a
        fail-over would wait for the copy.
        """
        appointed = self.leader_and_isr
        assert appointed is not None
        return offset < self._recovered_below or appointed.unclean or self.settings.node not in appointed.isr

    @property
    def is_damaged(self) -> bool:
        """Whether the log is known to have records that cannot be read."""
        return any(behind > self.log.start_offset for _, behind in self.log.damaged)

    def should_resign(self) -> bool:
        """Returns whether records are damaged here that another in-sync replica may have, which should lead then.

        A replica that is elected again with the same damage leads, since the others may be damaged too. It resigns
        again only for a follower that has more.
        """
        if self.settings.by_majority or not self.is_damaged or not self._others_in_sync():
            return False
        return self.log.damaged != self._resigned_for or self._find_successor() is not None

    def _find_successor(self) -> str | None:
        """Returns a follower that can lead, and has records which are damaged here."""
        if self.leader is None or self.leader_and_isr is None:
            return None
        verified = sorted(self._others_in_sync().difference(self.leader_and_isr.unverified))
        return next((node for node in verified if repairs.has_more(self.leader.followers[node], self.log)), None)

    def successor_among(self, nodes: Collection[str]) -> str | None:
        """Returns one of the nodes that can lead, if this replica leads and `min_insync` holds without it."""
        others = self._others_in_sync()
        if self.leader is None or self.leader_and_isr is None or len(others) < self.settings.min_insync:
            return None
        return min(others.difference(self.leader_and_isr.unverified).intersection(nodes), default=None)

    def resign_for(self, successor: str | None) -> None:
        """Ends the leadership. The owner asks the controller to elect the successor, or any other replica."""
        self.successor = successor
        self._end_role()
        self.state = "idle"
        self._resign()

    def _others_in_sync(self) -> set[str]:
        """Returns the other in-sync replicas that are up. Those that are unverified lead only after a comparison."""
        leader_and_isr = self.leader_and_isr
        if leader_and_isr is None:
            return set()
        return {node for node in leader_and_isr.isr if node != self.settings.node and node in leader_and_isr.replicas}

    def _delay_damage(self, event: ReadDone) -> None:
        """Lets a reader try again, and not skip records, while a replica that may have them is up."""
        leader = self.leader
        if leader is None or self.settings.by_majority:
            return
        if all(repairs.has_no_more(follower, self.log) for follower in leader.followers.values()):
            return
        if self._rejoin_deadline is None:
            self._rejoin_deadline = self._now + REJOIN_WAIT_MS
        if self._now < self._rejoin_deadline:
            event.error = NotReady("the records are damaged here, and another replica may have them; try again")

    @property
    def _has_all_committed(self) -> bool:
        return self.leader is not None or (self.follower is not None and self.follower.has_all_committed)

    def _release_tails(self) -> None:
        """Releases the kept tails once the log has everything that it will get."""
        appointed = self.leader_and_isr
        follower = self.follower
        # A follower that has agreed with its leader has no damage that a kept tail could mend.
        if appointed is None or (self.is_damaged and (follower is None or follower.state != "following")):
            return
        if self._has_all_committed:
            may_lack_any = appointed.unclean or self.is_overruled
            self.log.release_tails(ALL_EPOCHS if may_lack_any else appointed.unverified_epoch)
        elif follower is not None and follower.is_stuck:
            self.log.release_tails(ALL_EPOCHS)

    def _resign(self) -> None:
        self.has_resigned = True
        self._resigned_for = list(self.log.damaged)

    def _end_role(self) -> None:
        self._high_watermark = self.high_watermark
        if self.leader is not None:
            self.leader.set_followers({}, self._now)
        if self.leader is not None or (self.follower is not None and self.follower.state == "following"):
            self.is_overruled = False
        self.leader = self.follower = None
        self.log.packer.is_urgent = False

    def _lead(self) -> None:
        leader_and_isr = self.leader_and_isr
        assert leader_and_isr is not None
        self.state = "leading"
        self._rejoin_deadline = None
        # Only committed segments are packed, so they show how far the log is committed. With too few replicas in sync,
        # a restarted leader cannot find that out otherwise. The follower that has to catch up would then never hear
        # that its copy is committed, and could not pack it.
        packed_below = next((each.end_offset for each in reversed(self.log.segments) if each.packed_size), 0)
        self._high_watermark = max(self._high_watermark, packed_below)
        self.leader = Leader(
            self.log, self.settings, epoch=leader_and_isr.epoch, isr=leader_and_isr.isr,
            metadata_offset=leader_and_isr.metadata_offset, known_high_watermark=self._high_watermark, send=self._send,
            links=self._links, now=self._now,
        )  # fmt: skip
        self.leader.elr = leader_and_isr.elr
        self.leader.former = leader_and_isr.former
        self._set_followers()
        self.leader.advance()

    def _set_followers(self) -> None:
        assert self.leader is not None
        assert self.leader_and_isr is not None
        me = self.settings.node
        others = {node: at for node, at in self.leader_and_isr.replicas.items() if node != me}
        self.leader.set_followers(others, self._now)

    def set_committed(self, offset: int) -> None:
        """Sets the high watermark from another source than a leader, while the replica has no role.

        The earlier value does not count, even if it is higher: it may be of a log that was discarded.
        """
        assert self.leader is None
        assert self.follower is None
        self._high_watermark = offset

    # Messages ---

    def on_append_entries(self, sender: str, message: AppendEntries, batches: Sequence[Frame], now: int) -> None:
        """Passes a leader's message to the follower, or refuses it if this replica does not follow that leader."""
        self._now = now
        leader_and_isr, follower = self.leader_and_isr, self.follower
        if leader_and_isr is not None and message.epoch < leader_and_isr.epoch:
            self._reject(sender, message, stale=True)
        elif (
            follower is None
            or leader_and_isr is None
            or message.epoch != follower.epoch
            or sender != leader_and_isr.leader
        ):
            self._reject(sender, message, stale=False)
        else:
            follower.on_append_entries(message, batches)

    def _reject(self, sender: str, message: AppendEntries, *, stale: bool) -> None:
        status: Status = "stale" if stale else "not_ready"
        if not stale and self.state == "opening" and self.log.limit_error is not None:
            status = "full"  # it may last long, and must not delay the replicas that are in sync
            self.log.read_retries.awaits_leader = False
        answer = AppendEntriesReply(
            topic_id=message.topic_id, partition=message.partition, epoch=message.epoch,
            session=message.session, status=status, log_epoch=self.epoch,
        )  # fmt: skip
        self._answer(sender, answer)

    def on_append_entries_reply(self, sender: str, incarnation: int, answer: AppendEntriesReply, now: int) -> None:
        """A follower answers."""
        self._now = now
        if self.leader is not None:
            self.leader.on_append_entries_reply(sender, incarnation, answer, now)
            self.leader.advance()

    # Events and time ---

    def on_event(self, completion: Completion, now: int) -> LogEvent | None:
        """Passes a completion to the log, and acts on its event. Returns the event if the owner may need it too."""
        self._now = now
        event = self.log.on_event(completion, now)
        match event:
            case None:  # as after most writes
                pass
            case LogOpened():
                self._opened()
            case EpochBegun():
                self._epoch_begun(event)
            case LogTruncated():
                self._truncated(event)
            case AppendFailed():
                self._append_failed(event)
            case LogStartMoved(token=Follower() as follower):
                follower.on_start_moved(event)
                event = None
            case ReadDone(token=CatchUpRead()):
                if self.leader is not None:
                    self.leader.on_catch_up_read(event, now)
                event = None
            case ReadDone(error=DataDamaged()):
                self._delay_damage(event)
            case LogClosed():
                if self.state == "closing":
                    self.state = "closed"
            case LogFailed():
                self._end_role()
                self.state = "failed"
        self.advance(now)
        return event

    def advance(self, now: int) -> None:
        """The log's offsets may have moved: a follower tells its leader, and a leader commits."""
        self._now = now
        if self.follower is not None:
            self.follower.advance()
            if self.log.damaged and not self.settings.by_majority:
                self.follower.check_for_damage()
        if self.leader is not None:
            self.leader.advance()

    @property
    def is_idle(self) -> bool:
        """Whether `on_tick` has nothing to do until something else happens, or the log has something `due`."""
        if self.has_resigned or self.log.kept_tails.ends or self.log.packer.is_urgent or not self.log.is_idle:
            return False
        if self.log.resend_search is not None and self.log.resend_search.offset < self.log.end_offset:
            return False
        return self.leader is None or self.leader.is_idle

    def on_tick(self, now: int) -> None:
        """About every 100 ms."""
        self._now = now
        if self.log.state in ("opening", "open"):
            self.log.on_tick(now)
        if self.log.kept_tails.ends:
            self._release_tails()
        if self.log.resend_search is not None and self._has_all_committed:
            self.log.release_resent(self.high_watermark)
        if self.leader is not None and self.log.damaged and self.should_resign():
            self.resign_for(self._find_successor())
        if self.leader is not None:
            self.leader.on_tick(now)
            self.leader.advance()

    def _opened(self) -> None:
        if self.state == "closing":
            return
        self.state = "idle"
        log = self.log
        self._recovered_below = log.end_offset
        committed = log.start_offset
        if not log.cleaner.state.is_assumed:
            committed = max(committed, min(log.cleaner.state.compacted_below, log.end_offset))
        self._high_watermark = max(self._high_watermark, committed)
        self._take_role(has_just_opened=True)

    def _epoch_begun(self, event: EpochBegun) -> None:
        if self.state == "beginning" and event.epoch == self.epoch:
            self._lead()
        elif self.follower is not None:
            self.follower.on_epoch_begun(event)

    def _truncated(self, event: LogTruncated) -> None:
        self._recovered_below = min(self._recovered_below, event.end_offset)
        follower = self.follower
        if follower is None:
            return
        if follower.epoch == self.epoch:
            follower.on_truncated(event)
        else:  # a newer epoch began meanwhile
            self._end_role()
            self._take_role()

    def _append_failed(self, event: AppendFailed) -> None:
        if self.leader is not None:
            sent = self.leader.sent_beyond
            self.leader.on_append_failed(event.from_offset)
            if sent > event.from_offset:
                self._end_role()
                self.state = "idle"
                self.has_resigned = True
        elif self.follower is not None:
            self.follower.on_append_failed(event)
        elif self.state in ("opening", "beginning"):
            appointed = self.leader_and_isr
            leads = appointed is not None and appointed.leader == self.settings.node
            verified = self._others_in_sync().difference(appointed.unverified if appointed else ())
            self.has_resigned = leads and bool(verified)


def _members(leader_and_isr: LeaderAndIsr) -> tuple[set[str], set[str]]:
    return set(leader_and_isr.isr), set(leader_and_isr.replicas)
