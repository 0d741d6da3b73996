"""A topic and workers in simulated time. The workers do no I/O, and take each decision from the views' pure modules."""

from __future__ import annotations

import copy
import itertools
from collections import Counter
from dataclasses import dataclass, field

import msgspec
from data.views.view_life import DAY, FOREVER
from msgspec.structs import replace

from zbroker.client.periods import EARLIEST, Period
from zbroker.data.views import covered_rows, finality
from zbroker.data.views.covered_rows import Row
from zbroker.data.views.early_records import Early, joined
from zbroker.data.views.erasures import unfollowed
from zbroker.data.views.final_rows import FinalRows
from zbroker.data.views.grid import Grid
from zbroker.data.views.schedule import Schedule
from zbroker.protocol.copies import compaction_id
from zbroker.protocol.erasures import carried_over, last_erasure_id, make_erasure
from zbroker.protocol.messages import Ancestor, Erasure, Partition, Topic


@dataclass
class Log:
    """The input, as `final_rows.Input` describes it."""

    topic: Topic
    records: list[list]
    log_starts: dict[int, int]
    complete_from: int = EARLIEST
    emptyings: int = 0
    archive: str = ""
    emptied: set[int] = field(default_factory=set)
    erased: list = field(default_factory=list)

    @property
    def is_replaced(self):
        return bool(self.topic.ancestors or self.emptied)

    @property
    def erasure(self):
        return last_erasure_id(self.topic.erasures)

    def read(self, offsets):
        found = (
            one
            for number, start in self.log_starts.items()
            for one in self.records[number][max(start, offsets.get(number, 0)) :]
        )
        return [one for one in found if not any(erasure.has(one) for erasure in self.erased)]


class View:
    """What the cluster stores of a view: its rows with their offsets, the compactions of its topic, and its note."""

    def __init__(self):
        self.rows = {}
        self.end = 0
        self.committed = {}
        self.topic = Topic(name="view")
        self.note = msgspec.json.encode(FinalRows())

    @property
    def stored(self):
        return msgspec.json.decode(self.note, type=FinalRows)

    def write(self, place, n):
        if n != self.rows.get(place, (None,))[0]:
            self.rows[place] = n, self.end
            self.end += 1
            if n is None:
                del self.rows[place]


class Worker:
    """Takes the steps of `View.refresh`."""

    def __init__(self, view, grid, factor):
        self.view, self.grid, self.factor = view, grid, factor
        self.schedule = Schedule(grid)
        self.copied = None
        self.offsets = {}
        self.early = ()

    def refresh(self, log, now):
        grid, view, stored = self.grid, self.view, self.view.stored
        reopened = covered_rows.open_covers([log], grid, stored, EARLIEST)
        decided = finality.decide(grid, [log], stored, now, measured=self.early, reopened=reopened)
        copied = log.topic.topic_id, log.erasure, log.emptyings
        if is_new := copied != self.copied or decided.takes_back(self.schedule.finality):
            self.schedule, self.offsets, self.copied = Schedule(grid), {}, copied
        schedule = self.schedule
        schedule.follow(decided)
        may_have_lost_periods = is_new and (
            finality.may_have_emptied(log, stored, view.committed.get(log.topic.topic_id, {}))
            or unfollowed(log.topic, view.topic)
            or decided.lost_ahead()
        )
        if is_new:
            self._take_over(log)
        self.early = self._with_early(decided.early, log.read(self.offsets))
        for record in log.read(self.offsets):
            schedule.touch(record.time, record.time)
        self.offsets = dict(enumerate(map(len, log.records)))
        schedule.touch_shrunk(grid.present(now), lambda period: any(one.time in period for one in log.read({})))
        for period in list(schedule.due):
            self._compute(period, log)
            schedule.finish(period)
        for row in self._rows() if may_have_lost_periods else ():
            if row.is_own and not decided.is_final(row.time) and grid.period_at(row.time) not in schedule.periods:
                view.write((row.key.decode(), row.time // DAY), None)
        if decided.lost_ahead():
            known, lost = decided.forget_lost_ahead(self.early)
            self.early = self._with_early(known, [one for one in log.read({}) if any(one.time in at for at in lost)])
        if unfollowed(log.topic, view.topic):
            view.topic.erasures += (Erasure(compaction_id(log.topic.erasures[-1]), ()),)
        self._commit(log, early=self.early)
        view.committed = {log.topic.topic_id: self.offsets}

    def _with_early(self, known, records):
        found = [Early(one.time, one.time + 1, one.time - one.arrival) for one in records if one.time > one.arrival]
        return joined([*known, *found], self.schedule.finality.lost_until)

    def _commit(self, log, **changes):
        updated = self.view.stored.updated([log], self.view.end, "k", self.grid.margin, is_edited=False)
        self.view.note = msgspec.json.encode(replace(updated, **changes))

    def _take_over(self, log):
        erasures, _ = covered_rows.new_erasures(log, self.view.topic, self.view.stored)
        self._commit(log, erasure=log.erasure)
        covers = list(filter(None, (covered_rows.cover_of(one, self.grid, self.view.stored) for one in erasures)))
        reaches = [covered_rows.reach_of(one, self.grid) for one in unfollowed(log.topic, self.view.topic)]
        for row in self._rows() if covers or reaches else ():
            fate = self.schedule.finality.fate_of(row, covers, reaches)
            if fate == "deleted":
                self.view.write((row.key.decode(), row.time // DAY), None)
            elif fate == "computed" and self.schedule.finality.is_final(row.time):
                self.schedule.touch_row(row.time)

    def _rows(self):
        first = self.view.stored.first_offset
        return [_row(place, n, is_own=offset >= first) for place, (n, offset) in self.view.rows.items()]

    def _compute(self, period, log):
        day, schedule = period.since // DAY, self.schedule
        sums = Counter()
        for record in log.read({}):
            if record.time in period:
                sums[record.key] += self.factor * record.n
        shown = [row for row in self._rows() if row.time in period]
        if schedule.is_final(period):
            fresh = [_row((key, day), n) for key, n in sums.items()]
            covers = schedule.finality.reopened
            for name, _, value in covered_rows.reopened_changes(shown, fresh, covers, is_numbered=False):
                self.view.write((name[0], day), value and int(value))
            return
        gone = [row.name[0] for row in shown if row.is_own or schedule.has_records(period)]
        for key in sorted({*gone, *sums}):
            self.view.write((key, day), sums.get(key))


def _row(place, n, *, is_own=True):
    key, day = place
    return Row(f"{key} {day}", day * DAY, str(n), is_own, is_keyed=True, key=key.encode())


class SimulatedSite:
    can_choose_later_erasures = True

    def begin(self, partitions, margin, clock):
        self._partitions, self._clock = partitions, clock
        self._grid = Grid(lambda time: Period(time // DAY * DAY, time // DAY * DAY + DAY), margin)
        self._ids = map(str, itertools.count())
        self._views, self._workers = {}, {}
        self.recreate()

    def recreate(self):
        numbers = range(self._partitions)
        topic = Topic(name="input", topic_id=next(self._ids), partitions=[Partition(partition=n) for n in numbers])
        self._log = Log(topic, [[] for _ in numbers], dict.fromkeys(numbers, 0))

    def complete_from(self):
        return max(self._log.complete_from, -FOREVER)

    def send(self, record):
        self._log.records[record.partition].append(record._replace(arrival=self._clock()))
        return self._clock()

    def delete(self, number, count):
        log = self._log
        gone = log.records[number][log.log_starts[number] :][:count]
        log.log_starts[number] += count
        log.emptied.discard(number)
        log.complete_from = max(log.complete_from, min(max(one.time for one in gone), gone[-1].arrival) + 1)

    def erase(self, erased):
        log = self._log
        ends = [(len(records), 0) for records in log.records]
        erasure = make_erasure(next(self._ids), ends, map(str.encode, erased.keys), erased.since, erased.until)
        log.topic = replace(log.topic, erasures=(*log.topic.erasures, replace(erasure, reopens=erased.reopens)))
        log.erased.append(erased)

    def back_up(self):
        self._saved = copy.deepcopy(self._log)

    def restore(self, *, with_later_erasures):
        log, former = self._saved, self._saved.topic
        source = self._log if with_later_erasures else log
        erasures = tuple(carried_over(one, source.topic.topic_id) for one in source.topic.erasures)
        ancestors = (*former.ancestors, Ancestor(former.topic_id))
        log.topic = replace(former, topic_id=next(self._ids), ancestors=ancestors, erasures=erasures)
        log.erased = source.erased
        self._log = log

    def afresh(self):
        log = self._log
        for view in self._views.values():
            view.note = msgspec.json.encode(view.stored.with_loss(log.topic, log.complete_from))
        log.log_starts = dict(enumerate(map(len, log.records)))
        log.emptied = {number for number, start in log.log_starts.items() if start}
        log.complete_from = EARLIEST
        log.emptyings += 1

    def run(self, name, factor, *, restarts):
        view = self._views.setdefault(name, View())
        if restarts or name not in self._workers or self._workers[name].factor != factor:
            self._workers[name] = Worker(view, self._grid, factor)
        self._workers[name].refresh(self._log, self._clock())
        return {place: n for place, (n, _) in view.rows.items()}
