"""Reads a bridge's source topics, feeds a `Sink`, and commits only what the sink is done with.

Records that were polled and are not done with are the *backlog*. There is no poll while there is one, except that a
group's member whose backlog lasts pauses its partitions and polls on, so that the group can rebalance. With `--speed`,
records wait in a `Replay` until they are due. It pauses partitions itself, so polls go on. Polls also go on during a
`Gathering`, in which the backlog grows before the sink gets it.

To *place* a partition is to decide at which offset it goes on. A table or a mirror knows that better than the group,
since it stores its positions with its records. A partition is placed when it is assigned to such a sink, and again
after an erasure, or whenever the source or the sink may have lost records. Until then it is *unplaced*.

These always hold:

- The sink's `in_flight` records are the first of the backlog.
- The bridge never commits an offset beyond a record that waits in the backlog or in the `Replay`.
- An unplaced partition is paused, and its position is not committed. Only a closing bridge commits its earlier offset
  again, to tell the group why an erasure was not followed.

The reader hands two jobs to helpers, of which a bridge has one. For a sink that keeps a copy, such as a table or a
mirror, `Following` applies the source's erasures to that copy. For any other sink, `DeliveredPositions` remembers what
was delivered, and places the partitions.

The functions before `TopicReader` are shared with other parts of the bridges. They join the group while a sink is away,
and report deleted or unreadable records.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from math import inf
from time import monotonic
from typing import Any

from zbroker.base.text import format_count
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.consumer.consumer import BUFFER_BYTES, Consumer, RelayingConsumer, ResumableConsumer
from zbroker.client.consumer.erasure_watch import ErasureWatch
from zbroker.client.consumer.skipping import poll_skipping
from zbroker.client.records import Record, TopicPartition
from zbroker.data.bridge.client_links import commit_with, disconnects, read_positions, unread_partitions
from zbroker.data.bridge.endpoint import TICK_S, Away, BridgeError, BridgeRun, CopySink, PositionsMoved, Sink, Stopped
from zbroker.data.bridge.outbound.delivered_positions import DeliveredPositions
from zbroker.data.bridge.outbound.following import Following
from zbroker.data.bridge.outbound.gathering import Gathering
from zbroker.data.bridge.outbound.resuming import waiting_for_deleted
from zbroker.data.bridge.outbound.shared_group import client_id_of
from zbroker.data.bridge.reasons import takes_nothing
from zbroker.data.bridge.settings import BridgeSettings
from zbroker.data.bridge.speed.replay import Replay
from zbroker.data.bridge.waits import STALL_S
from zbroker.errors import (
    Diverged,
    InvalidRequest,
    MemberFenced,
    NotOwned,
    OffsetOutOfRange,
    RequestTimedOut,
    ServersUnreachable,
    TopicChanged,
    ZBrokerError,
)
from zbroker.protocol.messages import NO_TOPICS, Followed
from zbroker.protocol.unreadable import LogGap, describe_unreadable, find_gap

POLL_RECORDS = 5000
REPLAY_POLL_RECORDS = 1000
"""A replay polls between two records that are due, so a poll has to be short."""
COMMIT_INTERVAL_S = 1.0
PAUSE_AFTER_S = 1.0
"""Age of a backlog from which a member polls with paused partitions. Pausing drops what was fetched ahead."""
CHECK_AFTER_S = 1.0
"""Time after a loss of partitions in which a rebalance ends, or all nodes hear that their topic is deleted."""
SESSION_RANGE_S = (1.0, 3600.0)
MAX_POLL_INTERVAL_S = 86_400.0
"""The most that a group allows. A call of a database may hang, and another member would hang in it as well."""
SQL_BUFFER_BYTES = 2 << 20
"""A database is slower than a fetch, so the buffer is full during a backlog, and Python keeps much of that memory."""


def wait_for_sink(job: BridgeRun, open_sink: Callable[[], None]) -> None:
    """Tries until the sink is open. Meanwhile the bridge is a member of its group.

    So the group counts as in use, and does not make room at the limit of groups. That member has no partitions, so
    it keeps none from a bridge that reaches the sink.
    """
    settings = job.settings

    def call_sink() -> None:
        with job.calling("sink"):
            open_sink()

    if settings.group is None:
        job.persist(call_sink)
        return
    with contextlib.ExitStack() as stack:
        member: Consumer | None = None

        def attempt() -> None:
            nonlocal member
            try:
                call_sink()
            except (Away, ServersUnreachable, RequestTimedOut):
                if member is None:
                    options = {"key": settings.key, "client_id": client_id_of(settings), **membership(settings)}
                    member = Consumer(settings.servers, NO_TOPICS, **options)
                    stack.callback(member.close, COMMIT_INTERVAL_S)
                with contextlib.suppress(MemberFenced):
                    member.poll(0)
                raise

        job.persist(attempt)


def membership(settings: BridgeSettings) -> dict[str, Any]:
    """Returns the options of a consumer that is a member of the bridge's group."""
    return {
        "group": settings.group,
        "auto_commit": False,
        "session_timeout": min(max(settings.timeout, SESSION_RANGE_S[0]), SESSION_RANGE_S[1]),
        "max_poll_interval": MAX_POLL_INTERVAL_S,
    }


def report_deleted(job: BridgeRun, tp: TopicPartition, offsets: range) -> None:
    """Counts deleted records as dropped, and warns."""
    deleted = LogGap("deleted", offsets).describe(f"{tp.topic}/{tp.partition}")
    count = format_count(len(offsets), "record")
    cause = f"{deleted} before the bridge read them ({count}); a longer `retention` outlasts a longer outage"
    job.note_dropped(len(offsets), cause)
    job.warn(cause)


def poll_readable(job: BridgeRun, consumer: Consumer, timeout: float) -> list[Record]:
    """Returns the next records. Unreadable records end the bridge, or are dropped with `--skip-unreadable`."""
    count = POLL_RECORDS if job.pace is None else REPLAY_POLL_RECORDS
    return poll_skipping(consumer, timeout, count, partial(_drop_unreadable, job))


def _drop_unreadable(job: BridgeRun, tp: TopicPartition, offsets: range, error: ZBrokerError) -> None:
    problem = f"{describe_unreadable(*tp, offsets)} ({error})"
    if not job.settings.skip_unreadable:
        raise BridgeError(
            f"{problem}; to go on without them, add --skip-unreadable, or `skip_unreadable: true` in a file of bridges"
        ) from error
    if (tp, offsets) not in job.skipped:  # a sink's own position stays before them until a later record comes
        job.skipped.add((tp, offsets))
        job.note_dropped(len(offsets), problem)
        job.warn(f"{problem}; the bridge skips them")


def read_to_end(job: BridgeRun, take: Callable[[Sequence[Record]], None]) -> dict[TopicPartition, int]:
    """Hands over all records that the source has now. Returns the positions behind them."""
    settings = job.settings
    with Consumer(
        settings.servers, settings.source.address, key=settings.key, start="earliest", until_end=True
    ) as consumer:
        while not consumer.ended:
            take(job.persist(lambda: poll_readable(job, consumer, TICK_S)))
        return dict(consumer.position())


def _partitions_of(records: Sequence[Record]) -> set[TopicPartition]:
    return {TopicPartition(record.topic, record.partition) for record in records}


class TopicReader:
    """Runs a bridge whose source is a topic.

    Args:
        start: as for `Consumer`.
        check_source: warns if the source is gone. A group takes a deleted topic's partitions away without a word.
    """

    def __init__(
        self, job: BridgeRun, admin: BatchClient, sink: Sink, start: Any, check_source: Callable[[], None]
    ) -> None:
        settings = job.settings
        self._job = job
        self._sink = sink
        self._delivered = None if sink.keeps_positions else DeliveredPositions(job, admin)
        self._following = Following(job, admin, sink) if isinstance(sink, CopySink) else None
        self._offsets_before_poll: dict[TopicPartition, int] = {}
        self._read_partitions: set[TopicPartition] = set(start) if isinstance(start, dict) else set()
        self._compare_at = monotonic() + CHECK_AFTER_S  # a new consumer has no positions yet
        self._backlog: list[Record] = []
        self._gathering = Gathering(sink.write_interval_s if job.pace is None else 0.0)
        self._polled_at = 0.0
        self._catch_up_at = 0.0
        self._paused = False
        self._stalled_since: float | None = None
        """Since when the sink has had records to take and has finished none; None while it keeps up."""
        self._unplaced: set[TopicPartition] = set()
        """Paused until the sink has said where they go on."""
        self._placed: set[TopicPartition] = set()
        """The partitions whose start the sink has chosen."""
        self._unverified: set[TopicPartition] = set()
        """The partitions that the bridge had when a connection was lost. Each is placed again at its next records.

        Its leader may have come back from an old disk image with the same leader epochs, which the consumer cannot see.
        """
        self._disconnects = 0
        self._erasures = ErasureWatch()
        self._committed: dict[TopicPartition, tuple[int, Followed | None]] = {}
        self._uncommitted: set[TopicPartition] = set()
        """Newly assigned partitions, whose positions are committed as soon as they are known.

        Otherwise a bridge with `--from latest` that dies early would begin at a later end, and skip the records
        between.
        """
        self._commit_at = 0.0
        self._check_source, self._check_at = check_source, inf
        member: dict[str, Any] = {}
        if settings.group is not None:
            member = {
                **membership(settings),
                "on_assigned": self._on_assigned,
                "on_revoked": self._on_revoked,
                "on_lost": self._on_lost,
            }
        self._closing = False
        # With `--until`, a partition may have records that are too new before others that are not. A sink's stored
        # position must not pass those too new records, since the next run has to deliver them.
        open_consumer = ResumableConsumer if sink.keeps_positions else RelayingConsumer
        self._consumer = open_consumer(
            settings.servers,
            settings.source.address,
            key=settings.key,
            start=start,
            until_end=settings.until_end,
            until=None if settings.until is None else ("time", settings.until),
            on_out_of_range="raise",
            client_id=client_id_of(settings),
            buffer_bytes=SQL_BUFFER_BYTES if settings.sink.kind == "sql" else BUFFER_BYTES,
            **member,
        )
        self._replay = None if job.pace is None else Replay(job, job.pace, self._consumer)

    def run(self) -> list[TopicPartition]:
        """Delivers records until the end, or until the job is stopped. Closes the sink, and returns the assignment."""
        job = self._job
        try:
            with self._handling_errors():
                self._poll(0)  # `latest` counts from here
            job.ready()
            while not job.stopping.is_set() and not self._has_ended():
                with self._handling_errors():
                    self._step()
            self._write_gathered()
            with contextlib.suppress(Away):
                self._settle()
            self._finish_following()
            return self._consumer.assignment()
        except Exception:
            job.stop()  # what is queued gets the timeout; at the end of a topic it gets all the time that it needs
            self._write_gathered()
            raise
        finally:
            if self._replay is not None:
                self._replay.leave()
            if self._sink.in_flight or self._stalled_since is not None:
                has_begun = job.messages or self._sink.in_flight
                outcome = "has not taken the last records, which" if has_begun else "has taken no records; they"
                job.unfinished = f"{job.settings.sink} {outcome} stay in their topic"
            self._close()

    def _has_ended(self) -> bool:
        is_merging = self._replay is not None and self._replay.merge
        return not (self._backlog or is_merging or self._unplaced) and self._consumer.ended

    def _is_gathering(self) -> bool:
        return self._gathering.goes_on(monotonic()) and not self._consumer.ended

    def _step(self) -> None:
        if self._replay is not None:
            self._poll_for_replay(self._replay)
        elif not self._backlog or self._is_gathering():
            if self._paused:
                self._set_paused(False)
            self._poll(0 if self._unplaced else TICK_S)
        elif self._job.settings.group is not None and monotonic() >= self._polled_at + PAUSE_AFTER_S:
            self._set_paused(True)
            self._poll(0)
        if self._following is not None and (due := self._following.due(self._consumer) - self._unplaced):
            self._place_again(sorted(due))
        if self._unplaced:
            self._place()
        if self._job.settings.group is not None:
            self._commit_if_due()
        if self._replay is not None:
            self._take_due(self._replay)
        if self._backlog and not self._is_gathering():
            self._write(len(self._backlog))
        else:
            self._idle()
        if not self._backlog and monotonic() >= self._catch_up_at:
            self._notice_catching_up()

    def _finish_following(self) -> None:
        if self._following is None:
            return
        with contextlib.suppress(Away):  # the group then says that the copy has yet to follow
            self._following.advance(self._done_positions())
        if self._job.settings.has_end and self._following.obstacle:
            self._job.unfinished = self._following.obstacle

    def _idle(self) -> None:
        with self._job.calling("sink"):
            self._sink.idle()
        if monotonic() >= self._check_at:
            self._check_at = inf
            if not self._consumer.assignment():
                self._check_source()

    def _notice_catching_up(self) -> None:
        self._catch_up_at = monotonic() + TICK_S
        if self._consumer.assignment() and not unread_partitions(self._consumer):
            self._sink.on_caught_up()

    def _poll_for_replay(self, replay: Replay) -> None:
        pause = 0.0 if self._backlog or self._unplaced else replay.pause
        if self._consumer.ended:  # its poll returns at once
            self._job.stopping.wait(pause)
        self._poll(0 if self._consumer.ended else pause)
        replay.steer()

    def _take_due(self, replay: Replay) -> None:
        """Moves the records that are due to the backlog. Waits for a sink without a reader, and warns of it."""
        has_reader = self._sink.has_reader
        is_missing = bool(replay.merge or self._backlog) and not has_reader
        replay.note_reader(is_missing=is_missing)
        if not self._backlog:
            self._watch_reader(is_stalled=is_missing)
        if len(self._backlog) <= self._sink.in_flight:
            self._backlog += replay.take_due(self._unplaced, has_reader=has_reader)

    def _watch_reader(self, *, is_stalled: bool) -> None:
        if not is_stalled:
            self._stalled_since = None
        elif self._stalled_since is None:
            self._stalled_since = monotonic()
        else:
            self._watch_stall(self._stalled_since)

    @contextlib.contextmanager
    def _handling_errors(self) -> Iterator[None]:
        try:
            yield
        except PositionsMoved:
            self._place_again()
        except OffsetOutOfRange as error:
            self._skip_deleted(error)
        except Diverged as error:
            self._on_diverged(error)
        except TopicChanged as error:
            self._on_topic_changed(error)
        except MemberFenced:
            self._job.note_removed()
        except (Away, ZBrokerError) as error:
            self._job.wait_out(error)

    # Records ---

    def _poll(self, timeout: float) -> None:
        if self._delivered is not None:
            self._offsets_before_poll = read_positions(self._consumer)
            if self._replay is not None:
                self._offsets_before_poll |= self._backlog_starts()
            self._notice_deleted_topics()
        records = poll_readable(self._job, self._consumer, timeout)
        if self._replay is None:
            self._backlog += records  # not in one statement: a callback within the poll replaces the backlog
        else:
            self._replay.merge.add(records)
        self._polled_at = monotonic()
        self._gathering.add(records, self._polled_at)
        if self._erasures.take_new(self._consumer):
            self._sink.on_records_erased()
        if self._disconnects != (lost := disconnects(self._consumer)):
            self._disconnects = lost
            self._unverified = set(self._consumer.assignment())
        # A partition is placed again only once it has delivered records. Placing it earlier would seek, and a seek
        # drops the leader epoch by which the consumer would notice a rewritten log and raise `Diverged`.
        if self._unverified and (doubted := self._unverified & _partitions_of(records)):
            self._place_again(sorted(doubted))

    def _notice_deleted_topics(self) -> None:
        """Tells the sink if partitions are gone, since a pattern loses a deleted topic without an error."""
        self._read_partitions.update(self._offsets_before_poll)
        if len(self._read_partitions) > len(self._offsets_before_poll) and monotonic() >= self._compare_at:
            self._read_partitions = set(self._offsets_before_poll)
            self._sink.on_source_rewritten()

    def _write(self, count: int) -> None:
        backlog = self._backlog
        if self._stalled_since is None:
            self._stalled_since = monotonic()
        with self._job.calling("sink"):
            done = self._sink.write(backlog if count == len(backlog) else backlog[:count])
        if done:
            if self._job.diverged_at:
                for record in backlog[:done]:
                    self._job.diverged_at.pop((record.topic, record.partition), None)
            if self._delivered is not None:
                self._delivered.note(backlog[:done])
            del backlog[:done]
            if not backlog:
                self._gathering.on_written(monotonic())
            self._stalled_since = None
            self._job.note_working("away")
        elif monotonic() >= self._stalled_since + TICK_S:
            self._watch_stall(self._stalled_since)

    def _write_gathered(self) -> None:
        """Gives the sink the records that it would have by now without gathering. Else the next run reads them."""
        if not self._sink.write_interval_s or self._stalled_since is not None:
            return
        with contextlib.suppress(Away, PositionsMoved, ZBrokerError):
            while self._backlog and monotonic() < self._job.deadline:
                self._write(len(self._backlog))

    def _watch_stall(self, since: float) -> None:
        """Warns of a sink that takes nothing, unless a record is on its way over a slow link."""
        moved_at = self._sink.moved_at
        self._job.note_progress(moved_at)
        if not self._sink.refusal:
            since = max(since, moved_at)
        if monotonic() < since + STALL_S:
            return
        sink = self._job.settings.sink
        sentence = f"{sink} takes no records; the bridge waits for it"
        if self._job.pace is not None and self._job.pace.is_shared and not self._sink.has_reader:
            sentence += ", and so do all feeds that are replayed in step. Start its program, or take it out of the file"
        if sink.kind == "topic":  # its producer logs the cause
            self._job.waits.on_failure("away", sentence, monotonic(), self._job.messages, takes_nothing(sink))
        else:
            self._job.note_waiting("away", sentence, reason=takes_nothing(sink))

    def _settle(self) -> None:
        """Waits for the outcome of what the sink has sent, so that whoever goes on need not repeat it."""
        while self._sink.in_flight:
            if monotonic() >= self._job.deadline:
                raise Stopped
            in_flight = self._sink.in_flight
            try:
                self._write(in_flight)
            except PositionsMoved:
                self._place_again()
            if self._sink.in_flight < in_flight:
                self._job.note_progress(monotonic())

    def _on_diverged(self, error: Diverged) -> None:
        self._sink.on_source_rewritten()
        details: dict[str, Any] = error.details
        tp = TopicPartition(details["topic"], details["partition"])
        if self._delivered is not None:
            self._job.warn(str(error))
        elif details["first"] < details["next"]:
            self._job.diverged_at[tp] = details["first"]
        self._place_again([tp])

    def _on_topic_changed(self, error: TopicChanged) -> None:
        self._sink.on_source_rewritten()
        tp = TopicPartition(error.details.get("topic", ""), error.details.get("partition", -1))
        if self._delivered is not None and tp in self._offsets_before_poll:
            self._delivered.note_replacement(tp, self._offsets_before_poll[tp])
            self._place_again([tp])
            return
        self._job.warn(str(error))
        if self._delivered is None:
            self._place_again()  # the sink knows topics by their id

    def _skip_deleted(self, error: OffsetOutOfRange) -> None:
        details = error.details
        if not details.keys() >= {"topic", "partition", "offset"}:
            raise error
        tp = TopicPartition(details["topic"], details["partition"])
        if gap := find_gap(error, details["offset"]):
            if gap.is_loss:
                report_deleted(self._job, tp, gap.offsets)
            self._steer(self._consumer.seek, tp, gap.offsets.stop)
        elif tp in self._placed:  # the source has lost records since
            self._place_again([tp])
        else:
            raise BridgeError(
                f"the bridge should continue at offset {details['offset']} of {tp.topic}/{tp.partition}, which ends at "
                f"{details.get('end')}; choose an earlier --from, or a new sink if the topic has lost records"
            )

    # Partitions ---

    def _steer(self, call: Callable[..., None], tp: TopicPartition, *arguments: object) -> None:
        """Seeks, pauses or resumes. The group may take a partition at any time, and the next poll then says so."""
        with contextlib.suppress(InvalidRequest):
            call(*tp, *arguments)

    def _set_paused(self, paused: bool) -> None:
        self._paused = paused
        for tp in set(self._consumer.assignment()) - self._unplaced:
            self._steer(self._consumer.pause if paused else self._consumer.resume, tp)

    def _unplace(self, partitions: Sequence[TopicPartition]) -> None:
        self._forget(partitions)
        self._unplaced.update(partitions)
        for tp in partitions:
            self._steer(self._consumer.pause, tp)

    def _place_again(self, partitions: Sequence[TopicPartition] | None = None) -> None:
        """Drops the records of partitions, by default all, and has the sink say where they go on."""
        with contextlib.suppress(Away):
            self._settle()
        if partitions is None:
            partitions = sorted({*self._consumer.assignment(), *self._backlog_starts()})
        positions = read_positions(self._consumer)
        for tp, offset in self._backlog_starts().items():
            if tp in partitions and offset <= positions.get(tp, offset):  # a rewritten log has set the position back
                self._steer(self._consumer.seek, tp, offset)
        self._stalled_since = None
        self._unplace(partitions)

    def _place(self) -> None:
        if self._following is not None:
            if (topics := self._following.find_topics(self._consumer, self._unplaced)) is None:
                self._job.stopping.wait(TICK_S)
                return
            with waiting_for_deleted(topics):
                with self._job.calling("sink"):
                    starts = self._sink.starts(sorted(self._unplaced))
                self._following.apply(topics, sorted(self._unplaced))
        else:
            assert self._delivered is not None
            starts = self._delivered.starts(sorted(self._unplaced), read_positions(self._consumer))
            if starts:
                self._sink.on_source_rewritten()
        self._unverified -= self._unplaced
        self._placed -= self._unplaced
        self._placed |= {tp for tp, start in starts.items() if isinstance(start, int)}
        for tp in self._unplaced:
            if tp in starts:
                self._steer(self._consumer.seek, tp, starts[tp])
            if not self._paused:
                self._steer(self._consumer.resume, tp)
        self._unplaced.clear()

    def _on_assigned(self, partitions: list[TopicPartition]) -> None:
        self._uncommitted.update(partitions)
        if self._sink.keeps_positions:
            self._unplace(partitions)
        if self._paused:
            self._set_paused(True)

    def _on_revoked(self, partitions: list[TopicPartition]) -> None:
        if not self._closing:
            with contextlib.suppress(Away):
                self._settle()
            self._commit(self._job.time_left)
            self._on_lost(partitions)

    def _on_lost(self, partitions: list[TopicPartition]) -> None:
        self._forget(partitions)
        self._check_at = monotonic() + CHECK_AFTER_S
        if self._following is not None:
            self._following.forget(partitions)
        for tp in partitions:
            self._unplaced.discard(tp)
            self._uncommitted.discard(tp)
            self._committed.pop(tp, None)
            if self._delivered is not None:
                self._delivered.forget(tp)

    def _forget(self, partitions: Sequence[TopicPartition]) -> None:
        """Takes the partitions' records out of the backlog."""
        gone = set(partitions)
        if self._replay is not None:
            self._replay.merge.forget(gone)
        if not gone.isdisjoint(self._backlog_starts()):
            with contextlib.suppress(Away):
                self._settle()
            self._backlog = [record for record in self._backlog if (record.topic, record.partition) not in gone]
            self._stalled_since = None

    # Commits ---

    def _backlog_starts(self) -> dict[TopicPartition, int]:
        starts = {(record.topic, record.partition): record.offset for record in reversed(self._backlog)}
        ahead = {} if self._replay is None else self._replay.merge.starts()
        return ahead | {TopicPartition(*tp): offset for tp, offset in starts.items()}

    def _done_positions(self) -> dict[TopicPartition, int]:
        """Returns how far the sink is done with each partition for which it has said where to go on."""
        positions = self._consumer.position() | self._backlog_starts()
        return {tp: offset for tp, offset in positions.items() if tp not in self._unplaced}

    def _commit_if_due(self) -> None:
        known = self._uncommitted and self._uncommitted & self._consumer.position().keys()
        if known or monotonic() >= self._commit_at:
            self._uncommitted -= known
            if self._following is not None:
                self._following.advance(self._done_positions())
            self._commit(COMMIT_INTERVAL_S)
            self._commit_at = monotonic() + COMMIT_INTERVAL_S

    def _commit(self, timeout: float) -> bool:
        """False if the group may not have the positions."""
        positions = self._done_positions()
        states = {} if self._following is None else self._following.states
        if self._closing and self._following is not None:  # a sink that cannot follow leaves its partitions paused
            held = self._following.held_offsets()
            positions = {tp: self._committed.get(tp, (at,))[0] for tp, at in held.items()} | positions
        news = {tp: (at, states.get(tp)) for tp, at in positions.items()}
        news = {tp: one for tp, one in news.items() if self._committed.get(tp) != one}
        try:
            if news:
                commit_with(self._consumer, states)
                self._consumer.commit({tp: positions[tp] for tp in news}, timeout)
        except ZBrokerError as error:
            if not error.retriable and not isinstance(error, NotOwned | MemberFenced | Diverged):
                raise
            return False
        self._committed |= news
        return True

    def _close(self) -> None:
        job = self._job
        self._closing = True
        try:
            if not self._sink.close():
                job.unfinished = f"{job.settings.sink} has not taken all queued messages within --timeout"
            elif job.settings.group is not None:
                is_committed = self._commit(max(job.time_left, COMMIT_INTERVAL_S))
                if not is_committed and not self._sink.keeps_positions:
                    job.unfinished = "the last positions were not committed, so the group will repeat some records"
        finally:
            self._consumer.close(COMMIT_INTERVAL_S)
