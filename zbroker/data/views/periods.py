"""Follows a view's copies and the clock: which records the view sees, and which of its periods are due or final."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence

from zbroker.client.periods import ALWAYS, EARLIEST, LATEST, Period
from zbroker.data.queries.expressions import may_read_clock
from zbroker.data.views import rules
from zbroker.data.views.calendar import Calendar
from zbroker.data.views.definition import Definition
from zbroker.data.views.feed import Feed
from zbroker.data.views.final_rows import FinalRows
from zbroker.data.views.live_query import LiveQuery, visible_at
from zbroker.data.views.schedule import CLOCK_S, Schedule, widened
from zbroker.formats.times import now_ms


class Periods:
    """The periods of one view.

    Attributes:
        calendar: None without `--each`.
        limited: the inputs of which a run sees only a part.
        visible: the timestamps of those inputs that `--from` leaves, as of the last plan.
    """

    def __init__(self, query: LiveQuery, definition: Definition) -> None:
        self.calendar = Calendar(query.connection, definition.each) if definition.each else None
        self.limited: list[str] = []
        self.visible = ALWAYS
        self._query = query
        self._definition = definition
        self.schedule = self._new_schedule()
        self._follows_clock = may_read_clock(definition.sql) or (definition.has_moving_start and not definition.each)
        self._ticked_at = -math.inf
        self._present = ALWAYS
        self._restored_floor = EARLIEST
        self._lacking: Period | None = None
        """The part of the present period whose deleted records have made it due."""
        self._taken_until = LATEST
        """The end of `visible` when the changes were last taken."""
        self._planned_deadline = self._deadline = math.inf
        """The next `Schedule.deadline` as of the last plan, and as of the last plan whose changes were taken."""

    @property
    def split_feeds(self) -> list[Feed]:
        """The inputs that `--each` splits."""
        return [self._query.inputs[name][0] for name in self.limited] if self.calendar else []

    def tick_at(self) -> float:
        """Returns when the clock makes all periods due."""
        return self._ticked_at + CLOCK_S if self._follows_clock else math.inf

    def latest_refresh_at(self) -> float:
        """Returns the monotonic time by which the changes have to be taken, since a period may then become final."""
        return time.monotonic() + (self._deadline - now_ms()) / 1000

    def final_before(self) -> int:
        """Returns the time before which rows with periods cannot be computed again."""
        if self.calendar is not None:
            return self.schedule.open_from()
        return max(self.visible.since, self._restored_floor, *(feed.floor for feed in self._query.feeds))

    def latest(self, count: int) -> list[Period]:
        """Returns `Schedule.latest` for the present time."""
        return self.schedule.latest(count, now_ms())

    def ready(self, complete: Period) -> list[Period]:
        """Returns `Schedule.ready` for the present time."""
        return self.schedule.ready(now_ms(), complete, time.monotonic())

    def plan(self, sources: Sequence[rules.Source], *, is_proven: bool) -> None:
        """Tells the feeds which records the view needs now."""
        definition = self._definition
        split = [one for one in sources if not rules.is_whole(definition, one)]
        self.limited = [one.name for one in split] if definition.each or definition.start else []
        now = now_ms()
        self.visible = visible_at(definition, now)
        urgent = kept = None
        if self.calendar is not None:
            kept = self._present = self.schedule.present(now)
            if definition.has_moving_start:
                self.visible = Period(min(self.visible.since, kept.since), self.visible.until)
            if is_proven:
                urgent = widened(self.calendar.period_at(now), definition.margin)
            self._planned_deadline = self.schedule.deadline(now, rules.lifetimes(definition, split))
        for name in self._query.inputs:
            self._query.ask(name, *((self.visible.since, urgent, kept) if name in self.limited else ()))

    def is_outdated(self, final_rows: FinalRows) -> bool:
        """Returns whether the periods have to be found again.

        They do after an input was copied again, and if final periods are not final after all, as after a restore or
        when the machine's clock was set back.
        """
        split = self.split_feeds
        is_reset = any(reader.is_reset for feed, reader in self._query.inputs.values() if feed in split)
        return is_reset or self._floor(final_rows) < self.schedule.floor

    def start_over(self) -> None:
        """Forgets the periods, and has those computed again that have records in the copies."""
        self.schedule = self._new_schedule()
        self._lacking = None
        for feed, reader in self._query.inputs.values():
            if feed.copy is not None:
                reader.add(feed.copy.all_spans())

    def raise_floor(self, final_rows: FinalRows) -> bool:
        """Makes the periods final that have lost records, and returns whether there are any new ones."""
        self._restored_floor = final_rows.restored_floor(self._query.feeds)
        before = self.schedule.open_from()
        self.schedule.raise_floor(self._floor(final_rows))
        return self.schedule.open_from() > before

    def take_changes(self) -> bool:
        """Makes the periods due that new records or the clock affect. Returns whether a final period has a change."""
        schedule = self.schedule
        split = self.split_feeds
        open_from = schedule.open_from()
        has_final_change = False
        for feed, reader in self._query.inputs.values():
            if feed in split:
                for oldest, newest in sorted(reader.spans.values(), reverse=True):
                    has_final_change |= oldest < open_from
                    schedule.touch(oldest, newest)
            elif reader.spans or reader.is_reset:
                schedule.touch_all()
            reader.spans.clear()
            reader.is_reset = False
        self._touch_lacking()
        if time.monotonic() >= self.tick_at():
            self._ticked_at = time.monotonic()
            schedule.touch_all()
        if split and self.visible.until != self._taken_until:
            schedule.touch_known(*sorted((self._taken_until, self.visible.until)))
        self._taken_until = self.visible.until
        self._deadline = self._planned_deadline
        return has_final_change

    def _touch_lacking(self) -> None:
        """Makes the present period due if the copies lack its deleted records, since it may have no other record."""
        copy_floor = max((feed.copy_floor for feed in self.split_feeds), default=EARLIEST)
        lacking = Period(self._present.since, min(self._present.until, copy_floor))
        if lacking.since < lacking.until and lacking != self._lacking:
            self._lacking = lacking
            self.schedule.touch(lacking.since, lacking.until - 1, is_copied=False)

    def _floor(self, final_rows: FinalRows) -> int:
        if not (split := self.split_feeds):
            return EARLIEST
        lost_until = max(final_rows.restored_floor(split), *(feed.floor for feed in split))
        return max(self.visible.since, min(lost_until, self._present.since))

    def _new_schedule(self) -> Schedule:
        if self.calendar is not None:
            return Schedule(self.calendar.period_at, self._definition.margin)
        schedule = Schedule(lambda _timestamp: ALWAYS, 0)
        schedule.touch(0, 0)
        return schedule
