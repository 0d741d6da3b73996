"""Random histories of devices with clocks and links of their own, and how a simulated app lives through them."""

from __future__ import annotations

import random
from typing import NamedTuple
from unittest import mock

from zbroker.client.producer.partitioner import partition_of
from zbroker.streams.simulation import START

SECOND, MINUTE, HOUR, DAY = 1000, 60_000, 3_600_000, 86_400_000
TOPICS = ("freezers", "vans")
READINGS = 24
TICKS = 8
"""The app runs for so many ticks at the end of each pause. The simulation's default would take four times as long."""

CLOCKS = {
    "right": [(0, 0)],
    "slow": [(error, error) for error in (-3 * SECOND, -7 * MINUTE, -2 * HOUR, -40 * DAY)],
    "fast": [(error, error) for error in (3 * SECOND, 7 * MINUTE, 55 * MINUTE)],
    "corrected": [(error, 0) for error in (-7 * MINUTE, -2 * HOUR, -40 * DAY, 7 * MINUTE, 55 * MINUTE)],
}
"""A clock's error before and after some moment of the history."""

ANY_ERRORS = (0, 10 * MINUTE, 59 * MINUTE, 3 * HOUR, 400 * DAY, -20 * MINUTE, -2 * DAY, -START)


class Reading(NamedTuple):
    """`at` is the broker's time of arrival, and `time` is what the device's clock showed."""

    at: int
    topic: str
    key: str
    time: int
    celsius: int | None


class Kill(NamedTuple):
    """The worker dies `steps` into its work on the newest records. Its successor starts `down` ms later."""

    at: int
    steps: int
    down: int


class RunToEnd(NamedTuple):
    """Somebody runs the app with `--until-end`."""

    at: int


def device(chance, key):
    """Returns the readings of a device to which the promise applies."""
    topic, moments = chance.choice(TOPICS), _moments(chance)
    before, after = chance.choice(CLOCKS[chance.choice(list(CLOCKS))])
    corrected = chance.choice(moments)
    # A clock that is set back breaks the device's order. Its records then count only if they arrive at once.
    link = "live" if before > after else chance.choice(["live", "delayed", "uploads", "uploads", "one upload"])
    arrivals = _arrivals(chance, moments, link)
    return [
        Reading(at, topic, key, moment + (before if moment < corrected else after), celsius)
        for at, moment, celsius in zip(arrivals, moments, _temperatures(chance), strict=False)
    ]


def intruder(chance):
    """Returns the readings of a device whose clock shows anything, and jumps at will."""
    topic, moments = chance.choice(TOPICS), _moments(chance)
    key, error = f"intruder-{chance.randrange(100)}", chance.choice(ANY_ERRORS)
    arrivals = _arrivals(chance, moments, chance.choice(["live", "live", "uploads"]))
    readings = []
    for at, moment, celsius in zip(arrivals, moments, _temperatures(chance), strict=False):
        if chance.random() < 0.2:
            error = chance.choice(ANY_ERRORS)
        readings.append(Reading(at, topic, key, moment + error, celsius))
    return readings


def _moments(chance):
    """Returns the true times of the measurements. Whole minutes hit the bounds of windows and of `after`."""
    unit = chance.choice([MINUTE, MINUTE + 137])
    moments = [START + chance.randrange(90) * unit]
    while len(moments) < READINGS:
        is_gap = chance.random() < 0.1
        moments.append(moments[-1] + unit * (chance.choice([25, 60, 61, 150]) if is_gap else chance.randrange(11)))
    return moments


def _arrivals(chance, moments, link):
    arrivals, back_at = [], moments[-1] + HOUR if link == "one upload" else 0
    for moment in moments:
        if link == "delayed":
            back_at = max(back_at, moment + chance.choice([0, 300, 4 * SECOND, 20 * SECOND, 12 * MINUTE]))
        elif link == "uploads" and moment > back_at and chance.random() < 0.3:
            back_at = moment + chance.choice([15 * MINUTE, 2 * HOUR, 9 * HOUR, 3 * DAY])
        elif link == "uploads":
            back_at += chance.choice([0, 0, 0, 50, 8 * SECOND])  # an upload can stall for longer than `idle`
        arrivals.append(max(moment, back_at))
    return arrivals


def _temperatures(chance):
    is_warm = chance.random() < 0.5
    while True:
        is_warm ^= chance.random() < 0.2
        celsius = chance.randint(-14, -5) if is_warm else chance.randint(-20, -15)
        yield None if chance.random() < 0.1 else celsius


class History(NamedTuple):
    events: list
    partitions: dict[str, int]
    has_time_field: bool = False
    """Whether the devices' times are in a field, as with MQTT, and the timestamps are the broker's."""

    @classmethod
    def random(cls, seed, *, runs_to_end=False):
        chance = random.Random(seed)
        readings = [one for number in range(chance.randint(2, 4)) for one in device(chance, f"unit-{number}")]
        events = [*readings]
        for reading in chance.sample(readings, chance.choice([0, 3, 8])):
            events.append(Kill(reading.at, chance.randrange(25), chance.choice([0, 0, 10 * SECOND, 2 * HOUR])))
        if runs_to_end and chance.random() < 0.3:
            events += [RunToEnd(reading.at) for reading in chance.sample(readings, 2)]
        partitions = dict.fromkeys(TOPICS, chance.choice([1, 1, 2, 3]))
        return cls([], partitions, chance.random() < 0.25).with_events(events)

    def with_events(self, events):
        return self._replace(events=sorted([*self.events, *events], key=lambda event: event.at))

    def with_intruder(self, seed):
        return self.with_events(intruder(random.Random(f"intruder {seed}")))

    def with_right_clocks(self):
        """Returns the history after one reading with the right time in each partition."""
        readings = []
        for topic, count in self.partitions.items():
            keys = {partition_of(f"clock-{n}".encode(), count): f"clock-{n}" for n in range(30)}
            readings += [Reading(START, topic, key, START, None) for key in keys.values()]
        return self._replace(events=[*readings, *self.events])

    def as_replay(self):
        """Returns the history for an app that first starts when all records have arrived."""
        readings = [event for event in self.events if isinstance(event, Reading)]
        return self._replace(events=[Kill(START, 0, readings[-1].at + MINUTE - START), *readings])

    def by_key(self):
        """Returns each device's readings in the order of sending, for the devices that `device` has made."""
        found = {}
        for event in self.events:
            if isinstance(event, Reading) and event.key.startswith("unit"):
                found.setdefault(event.key, []).append(event)
        return found

    def play(self, test):
        """Lets the history happen, and then a silence in which every window ends."""
        down_until = 0

        def wait_until(at):
            if test.now < down_until:
                test.host.seconds = (min(at, down_until) - START) / 1000
            if test.now < at:
                with mock.patch("zbroker.streams.simulation.TICKS_IN_FULL", TICKS):
                    test.advance(f"{at - test.now}ms")

        for event in self.events:
            wait_until(event.at)
            if isinstance(event, Reading):
                value = {"celsius": event.celsius, "time": event.time}
                timestamp = event.at if self.has_time_field else event.time
                test.send(event.topic, value, event.key, timestamp=timestamp, arrival=event.at, run=False)
            elif test.now < down_until:
                continue
            elif isinstance(event, Kill):
                for _ in range(event.steps):
                    test.step()
                test.crash()
                down_until = test.now + event.down
            else:
                test.finish()
        wait_until(max(test.now, down_until) + MINUTE)
        test.advance("4h")
