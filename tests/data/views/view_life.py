"""A view's whole life at random, and a model of its rows that remembers every record ever sent.

Three views have the same SQL and input. The worker of `steady` never stops, that of `restarted` starts anew after each
event, and that of `sleepy` is stopped for several events at a time. A site, simulated or real, carries the events out.
The model shares no code with zbroker.
"""

from __future__ import annotations

import itertools
import random
from dataclasses import dataclass, field, replace
from typing import NamedTuple

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
RETENTION = 4 * DAY
KEYS = "ab"
FOREVER = 2**62
EVENTS = {
    "send": 8, "send_late": 4, "send_ahead": 3, "pass_time": 7, "delete_records": 4, "correct": 3, "erase": 3,
    "back_up": 1, "restore": 1, "afresh": 1, "recreate": 0.5, "edit": 1,
}  # fmt: skip


class Sent(NamedTuple):
    """A record. `number` counts all records and erasures in the order in which they were made."""

    number: int
    key: str
    time: int
    n: int
    partition: int
    arrival: int = 0


class Erased(NamedTuple):
    number: int
    keys: str
    since: int | None
    until: int | None
    reopens: bool
    is_restored: bool = False

    @property
    def is_whole_key(self):
        return self.since is None and self.until is None

    @property
    def times(self):
        return -FOREVER if self.since is None else self.since, FOREVER if self.until is None else self.until

    def has_key(self, key):
        return not self.keys or key in self.keys

    def has(self, record):
        return record.number < self.number and self.has_key(record.key) and self.times[0] <= record.time < self.times[1]


@dataclass
class Past:
    """All that has happened to the input.

    Attributes:
        origin: changes when the topic is created again, but not with a restore.
        kept: the records at the log's offsets, even if they are erased.
        expired: those that retention or `delete-records` has taken.
        emptied: those that `--afresh` has taken.
    """

    origin: int
    kept: list[Sent] = field(default_factory=list)
    expired: list[Sent] = field(default_factory=list)
    emptied: list[Sent] = field(default_factory=list)
    erasures: list[Erased] = field(default_factory=list)

    def copy(self):
        return replace(self, **{name: list(found) for name, found in vars(self).items() if name != "origin"})

    def unerased(self, records):
        return [record for record in records if not any(erasure.has(record) for erasure in self.erasures)]


class Model:
    """What one view may show.

    Attributes:
        rows: by key and day, as of the last run.
        counted: the records of each row that the present input has given.
        complete_from: by origin, the highest such time that the view has been given.
        closed: the days that were over when the view found that they had lost a counted record.
    """

    def __init__(self, margin):
        self.margin = margin
        self.rows, self.counted, self.complete_from, self.closed = {}, {}, {}, set()
        self.early = []
        self.origin = None
        self.erasures = []
        self.checked = set()
        """The kinds of expectations that have been put to the test."""

    def on_loss(self, origin, complete_from):
        if origin in self.complete_from or origin == self.origin:
            self.complete_from[origin] = max(self.complete_from.get(origin, -FOREVER), complete_from)

    def check(self, found, past, complete_from, now, factor):
        """Raises `AssertionError` unless a run may have given these rows, and takes them as the view's."""
        if past.origin != self.origin:
            self.origin, self.counted, self.closed = past.origin, {}, set()
        self.on_loss(past.origin, complete_from)
        self._delete_covered(past, found)
        present = past.unerased(past.kept)
        self.early += [record.time for record in present if record.time > record.arrival]
        expired = set(past.unerased(past.expired))
        lost = [one.time for records in self.counted.values() for one in records if one in expired]
        days = {day for _, day in (*found, *self.rows)} | {record.time // DAY for record in present}
        self.closed |= {day for day in days if self._is_over(day, now) and any(self._sees(day, at) for at in lost)}
        for day, key in itertools.product(sorted(days), KEYS):
            place = key, day
            records = [one for one in present if (one.key, one.time // DAY) == place]
            old, new = self.rows.get(place), factor * sum(one.n for one in records) or None
            is_foreign = old is not None and place not in self.counted
            if is_foreign and not any(one.time // DAY == day for one in present):
                state = "stays"  # it is all that is left of a deleted topic
            elif (state := self._state(day, now)) != "open" and not is_foreign and self._is_reopened(place, past):
                state = "reopened"
                ever = past.unerased([*past.expired, *past.emptied, *past.kept])
                assert set(records) == {one for one in ever if (one.key, one.time // DAY) == place}
            allowed = {"open": [new], "reopened": [new], "doubtful": [old, new]}.get(state, [old])
            assert found.get(place) in allowed, f"{place} is {state}, and has {found.get(place)} and not {allowed}"
            self.checked |= {state} if old != new else set()
            if found.get(place) is None:
                self.counted.pop(place, None)
            elif found[place] != old:
                self.counted[place] = records
        self.rows = found

    def _sees(self, day, time):
        return day * DAY - self.margin <= time < (day + 1) * DAY + self.margin

    def _is_over(self, day, now):
        return now >= (day + 1) * DAY + self.margin + MINUTE

    def _state(self, day, now):
        complete_from, first = self.complete_from[self.origin], day * DAY - self.margin
        if not self._is_over(day, now):
            # The nodes' clock may be ahead of the worker's.
            return "doubtful" if day * DAY > now and first < complete_from > now + self.margin else "open"
        if first < complete_from:
            return "final"
        if day in self.closed:
            return "closed"
        # A view stores only roughly which days have records of a clock that was ahead.
        is_between = self.early and min(self.early) < first + DAY + 2 * self.margin and first <= max(self.early)
        return "doubtful" if is_between and complete_from > -FOREVER else "open"

    def _covers(self, erasure, place):
        (since, until), (key, day) = erasure.times, place
        return erasure.has_key(key) and since <= day * DAY - self.margin and (day + 1) * DAY + self.margin <= until

    def _delete_covered(self, past, found):
        numbers = [erasure.number for erasure in past.erasures]
        is_continued = not self.erasures or self.erasures[-1] in numbers
        for erasure in past.erasures:
            if erasure.number in self.erasures or not (erasure.is_whole_key or erasure.reopens):
                continue
            for place in [place for place in self.counted if self._covers(erasure, place)]:
                is_unproven = erasure.is_restored and not is_continued
                if (erasure.is_whole_key or not erasure.is_restored) and not (is_unproven and place in found):
                    del self.rows[place], self.counted[place]
                    self.checked.add("deleted")
        self.erasures = numbers

    def _is_reopened(self, place, past):
        for at, erasure in enumerate(past.erasures):
            if erasure.reopens and not erasure.is_restored and self._covers(erasure, place):
                is_whole = all(one.number < erasure.number for one in (*past.expired, *past.emptied))
                purges = [one.times for one in past.erasures[at:] if not (one.reopens or one.is_whole_key)]
                if is_whole and not any(
                    since < erasure.times[1] and erasure.times[0] < until for since, until in purges
                ):
                    return True
        return False


class Life:
    """One run of random events.

    Attributes:
        now: the workers' time.
    """

    def __init__(self, site, seed, now):
        self.dice = random.Random(seed)
        self.site = site
        self.now = now
        self.margin = self.dice.choice([0, 0, 2 * HOUR])
        self.partitions = self.dice.choice([1, 2])
        self.factor = 1
        self.numbers = itertools.count(1)
        self.past = Past(0)
        self.saved = None
        self.models = {name: Model(self.margin) for name in ("steady", "restarted", "sleepy")}
        self.story = []

    def live(self, steps):
        """Returns the kinds of expectations that have been put to the test."""
        self.site.begin(self.partitions, self.margin, lambda: self.now)
        sleeps_until = 0
        for step, event in enumerate(["send", "send_late", *self.dice.choices([*EVENTS], [*EVENTS.values()], k=steps)]):
            self.story.append((event, getattr(self, event)()))
            names = ["steady", "restarted"]
            if step >= sleeps_until:
                names.append("sleepy")
                sleeps_until = step + self.dice.choice([1, 2, 6])
            try:
                rows = {name: self.site.run(name, self.factor, restarts=name != "steady") for name in names}
                for name in names:
                    self.models[name].check(rows[name], self.past, self.site.complete_from(), self.now, self.factor)
                assert rows["steady"] == rows["restarted"], "a restart has changed a row"
            except AssertionError as error:
                story = "\n".join(map(str, self.story))
                raise AssertionError(f"{name}, margin {self.margin}, day {self.now / DAY}: {error}\n{story}") from error
        return set().union(*(model.checked for model in self.models.values()))

    def _send(self, *times, key=None):
        sent = []
        for time in times:
            number = next(self.numbers)
            n = 1000 * number + self.dice.randrange(1000)
            record = Sent(number, key or self.dice.choice(KEYS), time, n, self.dice.randrange(self.partitions))
            self.past.kept.append(record._replace(arrival=self.site.send(record)))
            sent.append((record.key, round(time / DAY, 2), n, record.partition))
        return sent

    def send(self):
        return self._send(*(self.now - self.dice.randrange(HOUR) for _ in range(2)))

    def send_late(self):
        return self._send(*(self.now - self.dice.randrange(8 * DAY) for _ in range(3)))

    def send_ahead(self):
        return self._send(self.now + self.dice.choice([MINUTE, 3 * HOUR, DAY, 2 * DAY, 6 * DAY, 3000 * DAY]))

    def pass_time(self):
        self.now += self.dice.choice([HOUR, 7 * HOUR, DAY, DAY, 3 * DAY])
        for number in range(self.partitions):
            own = [one for one in self.past.kept if one.partition == number]
            self._delete(number, sum(one.arrival < self.now - RETENTION for one in own))
        return self.now / DAY

    def delete_records(self):
        number = self.dice.randrange(self.partitions)
        return number, self._delete(number, self.dice.choice([1, 2, 3, 99]))

    def _delete(self, number, count):
        gone = [one for one in self.past.kept if one.partition == number][:count]
        if gone:
            self.past.kept = [one for one in self.past.kept if one not in gone]
            self.past.expired += gone
            self.site.delete(number, len(gone))
        return [one.n for one in gone]

    def _erase(self, keys, since, until, reopens):
        erasure = Erased(next(self.numbers), keys, since, until, reopens)
        self.past.erasures.append(erasure)
        self.site.erase(erasure)
        return keys, since and since / DAY, until and until / DAY, reopens

    def _some_days(self):
        since = (self.now // DAY - self.dice.randrange(9)) * DAY + self.dice.choice([0, 0, -3 * HOUR, 12 * HOUR])
        return since, since + self.dice.randrange(1, 5) * DAY + self.dice.choice([0, 6 * HOUR])

    def correct(self):
        key, (since, until) = self.dice.choice(["", *KEYS]), self._some_days()
        erased = self._erase(key, since, until, reopens=True)
        return erased, self._send(*(self.dice.randrange(since, until) for _ in range(2)), key=key)

    def erase(self):
        key, (since, until) = self.dice.choice(KEYS), self._some_days()
        kinds = [
            (key, None, None, True),
            (key, None, None, False),
            (key, since, until, False),
            ("", None, since, False),
        ]
        return self._erase(*self.dice.choice(kinds))

    def back_up(self):
        self.saved = self.past.copy()
        self.site.back_up()

    def restore(self):
        if self.saved is None:
            return "there is no backup"
        is_same = self.saved.origin == self.past.origin
        later = self.past.erasures[len(self.saved.erasures) :] if is_same else []
        if later and not self.site.can_choose_later_erasures:
            return self.back_up()
        later = later if self.dice.random() < 0.5 else []
        self.past = self.saved.copy()
        self.past.erasures = [one._replace(is_restored=True) for one in (*self.past.erasures, *later)]
        self.site.restore(with_later_erasures=bool(later))
        self.saved = None
        return len(later), self.send()

    def afresh(self):
        for model in self.models.values():
            model.on_loss(self.past.origin, self.site.complete_from())
        self.past.emptied += self.past.kept
        self.past.kept = []
        self.site.afresh()
        return self.send_late()

    def recreate(self):
        self.past = Past(next(self.numbers))
        self.site.recreate()
        return self.send_late()

    def edit(self):
        self.factor += 1
        return self.factor, self.send()
