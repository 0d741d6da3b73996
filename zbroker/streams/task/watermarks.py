"""Computes a task's watermark: the event time up to which the task takes its input to be complete.

Windows close and timers fire when the watermark passes them. If it runs ahead, records become late. If it stands still,
as it would behind a partition without records, no result comes out.

The task has a *clock* (`InputClock`) for each input partition. Behind a `.key()`, it has a clock for each *sender*,
which is a task of the previous stage, and which reports its own watermark in markers. `Watermarks.least` is the lowest
of all clocks. The processor raises the watermark to that time, and never lowers it.

`idle`, `future` and `tick` below are durations from `TaskSettings`. A record is *from the future* if its time is more
than `future` ahead of its arrival at the broker.

================================================ ==================================================================
event                                            the clock
================================================ ==================================================================
a record                                         moves up to the record's time, unless that is from the future
only records from the future, for `future`       moves up to the present, as a right clock would have done at once
the leader confirms that nothing new is there    counts the silence; after `idle` it goes on at the wall clock's pace
the same while idle                              also moves up to the newest time that the task knew before it asked
a sender's marker                                moves up to the sender's watermark
a sender's marker that says idle                 also moves up to the newest time known at its previous such marker
a sender's promise holds (`idle_senders`)        goes on at the wall clock's pace, as far as the sender has promised
                                                 and up to the newest time that the task knew before it asked
a backfill has records left in the partition     holds the watermark back, whatever its time is
no leader, no marker                             stands still
================================================ ==================================================================

So an idle input only lets time pass that other inputs had reached *before* it was last seen empty. A burst on all
partitions of an idle app makes no record late, and neither does a sender that dies while it is idle.

For example, partition A is at 10:00:30 and partition B at 10:00:00, so the watermark is 10:00:00. B gets no record for
`idle`. The task remembers that its newest time is 10:00:30, and then asks B's leader, which confirms that B has nothing
new. Now B's clock is at 10:00:30 too. If A has meanwhile reached 10:05:00, B follows only after the next confirmation,
because B may have got records of those minutes at the same moment as A.

A partition's clock also knows the *present*: the broker's time at its last record, plus the silence since. Silence
moves no clock beyond the present, so the lead of a device with a fast clock does not last.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from zbroker.streams.events import END_OF_TIME, NO_TIME, Events
from zbroker.streams.task.clock_names import is_sender_to, sender_name
from zbroker.streams.task.progress import NO_GOAL, Goal, IdlePromise, InputClock, TaskSettings


class Marker(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A record in a repartition topic, by which a sender reports its watermark to a task of the next stage.

    Attributes:
        task: the sender's number.
        idle: whether the sender has found all its inputs idle, and has no result to come.
        ended: in a run with `until_end`, the end of the input that the sender has reached.
    """

    task: int
    watermark: int
    idle: bool = False
    ended: Goal = NO_GOAL


def spare_backfill(events: Events, end: int) -> None:
    """Keeps the records of a backfill, which lie before the offset `end`, from counting as late.

    `events.watermarks` has, for each record, the highest time that its partition had reached with that record.
    Operators decide by that time whether the record is late, so this function removes it.
    """
    if events.watermarks and events.origins[0].offset < end:
        rows = zip(events.watermarks, events.origins, strict=True)
        events.watermarks = [NO_TIME if origin.offset < end and mark != END_OF_TIME else mark for mark, origin in rows]


def cap_marks(events: Events) -> None:
    """Lowers each record's entry in `events.watermarks` to the time of the record's arrival at the broker.

    Otherwise a device whose clock is fast would make the following records of other devices late.
    """
    marks, origins = events.watermarks, events.origins
    if marks and max(marks) > origins[0].append_time:
        rows = zip(marks, origins, strict=True)
        events.watermarks = [mark if mark == END_OF_TIME else min(mark, origin.append_time) for mark, origin in rows]


class Watermarks:
    """The clocks of one task.

    A clock's *own time* comes from its own records or markers, and from its silence. While its input is idle, the clock
    may also have been lifted to a time of the other inputs. Its value is the higher of the two.

    Attributes:
        clocks: by name (`clock_names`). They are part of the task's `Progress`, and so are committed with it.
        backfilling: the names of the partitions with records left for a backfill, which may have any time.
    """

    def __init__(self, clocks: dict[str, InputClock], settings: TaskSettings) -> None:
        self.clocks = clocks
        self.backfilling: Collection[str] = ()
        self._settings = settings
        self._may_be_ahead = any(clock.ahead_since != NO_TIME for clock in clocks.values())

    def on_events(self, name: str, events: Events) -> bool:
        """Moves a partition's clock, and fills in `events.watermarks`. False if all events are from the future."""
        clock, times, origins = self.clocks[name], events.times, events.origins
        ahead = int(self._settings.future * 1000)
        appended = min(origins[0].append_time, origins[-1].append_time)
        if clock.highest <= times[0] and times[-1] <= appended + ahead and times == sorted(times):
            highest = times[-1]
        else:
            highest, events.watermarks = clock.highest, []
            for time, origin in zip(times, origins, strict=True):
                if time > origin.append_time + ahead:
                    events.watermarks.append(END_OF_TIME)
                else:
                    if time > highest:
                        highest = time
                    events.watermarks.append(highest)
            if min(events.watermarks) == END_OF_TIME:
                present = max(clock.present, origins[-1].append_time)
                since = appended if clock.ahead_since == NO_TIME else clock.ahead_since
                self.clocks[name] = msgspec.structs.replace(clock, present=present, ahead_since=since)
                self._may_be_ahead = True
                return False
        if self._may_be_ahead:
            for other in self.clocks.values():
                other.ahead_since = NO_TIME
        gained = self._own_time(clock) - highest if highest == clock.highest else 0
        self.clocks[name] = InputClock(highest, gained=gained, present=origins[-1].append_time)
        return True

    def follow_fast_clocks(self, *, has_timers: bool) -> bool:
        """Moves a clock to the present if its partition has had only records from the future for some time.

        Such records move no clock, so the clock would otherwise stand still for good.

        The wait is `future`. It gives a device with a slow clock the chance to send a record, which a move to the
        present would make late. If the pipeline has timers and no clock has a time yet, the wait is only `idle`,
        since no timer can fire until then.

        Returns:
            Whether a clock has moved.
        """
        if not self._may_be_ahead:
            return False
        wait = self._settings.idle if has_timers and self.newest() == NO_TIME else self._settings.future
        has_moved = False
        for clock in self.clocks.values():
            if NO_TIME < clock.ahead_since <= clock.present - wait * 1000:
                clock.ahead_since = NO_TIME
                present = clock.present - int(self._settings.tick * 1000)
                if self._own_time(clock) < present:
                    clock.highest, clock.gained = present, -self._settled(clock.silence) if clock.idle else 0
                    has_moved = True
        return has_moved

    def on_silence(self, name: str, seconds: float, newest: int, present: int) -> None:
        """Adds seconds to a partition's silence, after its leader has confirmed that it has no new record.

        Args:
            newest, present: the results of `newest` and `latest_present` from before the leader was asked.
        """
        clock = self.clocks[name]
        if clock.present != NO_TIME:
            clock.present += round((clock.silence + seconds) * 1000) - round(clock.silence * 1000)
        clock.silence += seconds
        clock.idle = clock.silence >= self._settings.idle
        if clock.idle:
            clock.lifted_to = newest
            clock.present = max(clock.present, present)

    def on_marker(self, source: str, marker: Marker, known: int) -> None:
        """Moves the clock of a sender to an input.

        The marker may be old. Only the clocks of the same input are as old as it is. `known` is a time that other
        inputs had reached before the marker was written.
        """
        clock = self.clocks[sender_name(source, marker.task)]
        clock.highest, clock.idle, clock.ended = max(clock.highest, marker.watermark), marker.idle, marker.ended
        clock.promise_held = 0.0
        if marker.idle:
            # The sender has looked at its input since its previous idle marker. So it may now follow the time that was
            # known then. The time that is known now is only offered, until the sender says again that it is idle.
            senders = (other.highest for name, other in self.clocks.items() if is_sender_to(source, name))
            clock.lifted_to, clock.offered = clock.offered, max(known, *senders)

    def on_promise_kept(self, name: str, promise: IdlePromise, seconds: float, newest: int) -> None:
        """Moves the clock of an idle sender whose promise has held for further seconds.

        `newest` is as in `on_silence`.
        """
        clock = self.clocks[name]
        clock.promise_held += seconds
        if promise.time != NO_TIME:
            clock.highest = max(clock.highest, min(promise.until, promise.time + int(clock.promise_held * 1000)))
        clock.lifted_to = max(clock.lifted_to, min(promise.until, newest))

    def _own_time(self, clock: InputClock) -> int:
        """Returns the time that a clock has reached by its own records, markers and silence."""
        time = clock.highest + clock.gained
        if clock.idle and clock.silence and clock.highest != NO_TIME:
            return max(time, min(time + self._settled(clock.silence), self._present(clock)))
        return time

    def _settled(self, silence: float) -> int:
        """Returns a silence in ms, less one tick, during which a record may be on its way from a producer."""
        return max(0, int((silence - self._settings.tick) * 1000))

    def _present(self, clock: InputClock) -> int:
        """Returns the broker's time up to which an input is read; `END_OF_TIME` if it is unknown or not to be used."""
        if clock.present == NO_TIME or self._settings.clock == "shared":
            return END_OF_TIME
        return clock.present - int(clock.silence * 1000) + self._settled(clock.silence)

    def latest_present(self) -> int:
        """Returns the latest time of the broker that an input knows."""
        return max((clock.present for clock in self.clocks.values()), default=NO_TIME)

    def present(self, ended: Collection[str]) -> int:
        """Returns the broker's time up to which all inputs are read. Inputs that have ended hold no others back."""
        times = [self._present(clock) for name, clock in self.clocks.items() if name not in ended]
        known = [time for time in map(self._present, self.clocks.values()) if time < END_OF_TIME]
        return min([*times, max(known, default=END_OF_TIME)])

    def _time(self, name: str) -> int:
        """Returns a clock's value: its own time, or the time of other inputs to which it was lifted while idle."""
        if name in self.backfilling:
            return NO_TIME
        return max(self._own_time(self.clocks[name]), self.clocks[name].lifted_to)

    def newest(self) -> int:
        """Returns the highest own time of all clocks."""
        return max(map(self._own_time, self.clocks.values()), default=NO_TIME)

    def least(self, ended: Collection[str]) -> int:
        """Returns the lowest of the clocks. Inputs that have `ended` hold no others back."""
        times = [self._time(name) for name in self.clocks if name not in ended]
        return min(times) if times else self.newest()

    def slowest(self) -> str:
        """Returns the name of the clock that holds the watermark back by more than `idle`; empty if none does."""
        name = min(self.clocks, key=self._time, default="")
        return name if name and self._time(name) + self._settings.idle * 1000 < self.newest() else ""
