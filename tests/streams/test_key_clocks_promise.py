"""If each device sends its records in the order of their times, its results are right, whatever other devices do."""

from __future__ import annotations

import itertools
import json
from collections import defaultdict

import pytest
from streams import cold_chain_model as model
from streams.device_histories import HOUR, MINUTE, SECOND, TOPICS, History, Reading
from support.seeds import seeds

from zbroker.streams import App, Timer, count, greatest, hopping, mean, total, tumbling
from zbroker.streams.simulation import START

SILENCE = 15 * MINUTE + 30 * SECOND
"""When the watchdog's timer is due. No gap between two readings has just this length."""


def units_of(app, history):
    freezers, vans = (app.stream(topic, time="time" if history.has_time_field else None) for topic in TOPICS)
    return freezers.merge(vans)


def by_key(test, history, topic):
    found = {key: [] for key in history.by_key()}
    for record in test.read(topic):
        found.get(record.key, []).append(record)
    return found


def alarms_in(test, history, topic):
    return {
        key: [(record.timestamp, model.without_text(record.value)) for record in records]
        for key, records in by_key(test, history, topic).items()
    }


# Windows and alarms ---


def final_rows(test, history, topic):
    """Returns each device's rows as a table has them: the newest record for each header `zbroker.row`."""
    newest = {}
    for batch in test.broker.logs[topic][0].batches:
        for record in batch.records(0)[1]:
            newest[dict(record.headers)["zbroker.row"]] = record
    rows = defaultdict(list)
    for record in newest.values():
        rows[record.key.decode()].append(json.loads(record.value))
    return {key: sorted(rows[key], key=lambda row: row["start"]) for key in history.by_key()}


def results(history, **options):
    app = App("cold", **options)
    units = units_of(app, history)
    fields = {"n": count(), "mean": mean("celsius"), "high": greatest("celsius")}
    units.alarm("celsius", above=-15, after="20m").to("alarms")
    units.alarm("celsius", above=-15, after="20m", clear=-18).to("steady-alarms")
    units.window(tumbling("1h"), timestamp="start").aggregate(**fields).to("tumbling")
    units.window(hopping("30m", every="10m")).aggregate(**fields).to("hopping")
    parts = units.window(tumbling("10m")).aggregate(**fields)
    parts.window(tumbling("1h")).aggregate(n=total("n"), high=greatest("high"), parts=count()).to("chain")
    parts.window(hopping("1h", every="30m")).aggregate(n=total("n")).aggregate(n=total("n")).to("twice")
    with app.simulate(partitions=history.partitions) as test:
        history.play(test)
        found = {topic: final_rows(test, history, topic) for topic in ("tumbling", "hopping", "chain")}
        found |= {topic: alarms_in(test, history, topic) for topic in ("alarms", "steady-alarms")}
        totals = by_key(test, history, "twice")
        found["twice"] = {key: [record.value["n"] for record in records[-1:]] for key, records in totals.items()}
    return {(topic, key): found[topic][key] for topic in found for key in found[topic]}


def chained_rows(readings):
    parts = model.windows(readings, 10 * MINUTE)
    rows = list(model.windows(readings, HOUR).values())
    for row in rows:
        del row["mean"]
        row["parts"] = sum(row["start"] <= start < row["end"] for start in parts)
    return rows


def approximate(rows):
    return [row | {"mean": pytest.approx(row["mean"])} for row in rows.values()]


def plain_python(history):
    expected = {}
    for key, readings in history.by_key().items():
        expected["tumbling", key] = approximate(model.windows(readings, HOUR))
        expected["hopping", key] = approximate(model.windows(readings, 30 * MINUTE, 10 * MINUTE))
        expected["chain", key] = chained_rows(readings)
        expected["twice", key] = [2 * len(readings)]
        expected["alarms", key] = model.alarms(readings)
        expected["steady-alarms", key] = model.alarms(readings, clear=-18)
    return expected


def check_results(history, **options):
    found = results(history, **options)
    for name, expected in plain_python(history).items():
        assert found[name] == expected, name


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(60))
def test_each_devices_rows_and_alarms_equal_plain_python(seed):
    check_results(History.random(seed, runs_to_end=True))


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(60))
def test_a_device_with_any_clock_changes_no_other_devices_rows_or_alarms(seed):
    check_results(History.random(seed, runs_to_end=True).with_intruder(seed))


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(40))
def test_a_replay_gives_the_same_rows_and_alarms(seed):
    check_results(History.random(seed).with_intruder(seed).as_replay())


# Timers ---


def timer_results(history, **options):
    """Returns each device's fired timers, as the time when due and the broker's time, and its alarms with `hold`."""
    app = App("watchdog", **options)
    units = units_of(app, history)
    units.alarm("celsius", above=-15, after="20m", hold=True).to("held")

    def report(timer: Timer):
        yield timer.now, test.now

    @app.each(units, to="silent", on_timer=report)
    def watch(reading, timer: Timer):
        timer.at(reading["time"] + SILENCE)

    with app.simulate(partitions=history.partitions) as test:
        history.play(test)
        fired = {key: [record.value for record in records] for key, records in by_key(test, history, "silent").items()}
        return fired, alarms_in(test, history, "held")


def ordered_devices(history):
    """Yields the devices whose clocks were never set back. Any other device fires its own timers early."""
    for key, readings in history.by_key().items():
        if all(one.time <= later.time for one, later in itertools.pairwise(readings)):
            yield key, readings


def silences(readings):
    """Returns when the watchdog's timer is due in each long gap between the readings' times, and after the last."""
    gaps = [one for one, later in itertools.pairwise(readings) if later.time - one.time > SILENCE]
    return [one.time + SILENCE for one in (*gaps, readings[-1])]


def reached_at(readings, time):
    """Returns the broker's time at which a device's clock first shows a time, by a record or by running on."""
    for one, later in itertools.pairwise(readings):
        if (at := one.at + max(0, time - one.time)) <= later.at:
            return at
    return readings[-1].at + max(0, time - readings[-1].time)


def check_timers(history, **options):
    fired, _ = timer_results(history, **options)
    for key, readings in ordered_devices(history):
        for due, at in fired[key]:
            assert at >= reached_at(readings, due) - SECOND, f"a timer of {key} fired early"
        dues = [due for due, _ in fired[key]]
        assert set(silences(readings)) <= set(dues), f"a timer of {key} did not fire"


def is_never_held_up(readings):
    """Returns whether no silence of a device is longer than the gap in its times, as within an upload."""
    return all(later.at - one.at <= later.time - one.time for one, later in itertools.pairwise(readings))


def check_replayed_timers(history, applies=is_never_held_up, **options):
    fired, held = timer_results(history.as_replay(), **options)
    for key, readings in ordered_devices(history):
        dues = [due for due, _ in fired[key]]
        assert set(silences(readings)) <= set(dues), f"a timer of {key} did not fire"
        if applies(readings):
            assert dues == silences(readings), key
        assert held[key] == model.alarms(readings, hold=True), key


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(60))
def test_beside_a_right_clock_a_device_with_any_clock_fires_no_other_devices_timer_early(seed):
    check_timers(History.random(seed).with_intruder(seed).with_right_clocks())


@pytest.mark.parametrize("seed", seeds(60))
def test_timers_of_live_devices_and_whole_uploads_equal_plain_python_in_a_replay(seed):
    check_replayed_timers(History.random(seed).with_intruder(seed).with_right_clocks())


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(60))
def test_with_only_key_clocks_a_device_with_any_clock_fires_no_other_devices_timer_early(seed):
    check_timers(History.random(seed).with_intruder(seed), clock="key")


@pytest.mark.parametrize("seed", seeds(60))
def test_with_only_key_clocks_all_timers_equal_plain_python_in_a_replay(seed):
    check_replayed_timers(History.random(seed).with_intruder(seed), applies=lambda _: True, clock="key")


# Records that could also be old orders, whose timers other orders must fire ---

SLOW_THEN_RIGHT = [
    Reading(START, "vans", "unit-0", START - 2 * HOUR, -10),
    Reading(START + MINUTE, "vans", "intruder", START + MINUTE, -20),
    Reading(START + 2 * MINUTE, "vans", "unit-0", START - 2 * HOUR + 2 * MINUTE, -20),
]
TWO_UPLOADS = [
    Reading(START, "vans", "unit-0", START, -10),
    Reading(START + HOUR, "vans", "intruder", START + HOUR, -20),
    Reading(START + 2 * HOUR, "vans", "unit-0", START + MINUTE, -20),
]
AMBIGUOUS = {
    "the first right clock": History(SLOW_THEN_RIGHT, dict.fromkeys(TOPICS, 1)),
    "a replay of two uploads": History(TWO_UPLOADS, dict.fromkeys(TOPICS, 1)).as_replay(),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", AMBIGUOUS)
@pytest.mark.parametrize(("clock", "by_others"), [(None, 1), ("key", 0)])
def test_other_keys_fire_a_timer_in_old_data_unless_the_app_has_only_key_clocks(case, clock, by_others):
    fired, _ = timer_results(AMBIGUOUS[case], clock=clock)
    first, last = AMBIGUOUS[case].by_key()["unit-0"]
    assert [due for due, _ in fired["unit-0"]] == [first.time + SILENCE] * by_others + [last.time + SILENCE]


@pytest.mark.slow
@pytest.mark.parametrize("case", AMBIGUOUS)
def test_other_keys_never_raise_the_alarm_of_a_held_value(case):
    _, held = timer_results(AMBIGUOUS[case])
    assert held["unit-0"] == []


# The checks can fail ---

FREEZER = [Reading(at, "vans", "unit-0", at, -20) for at in range(START + 10 * MINUTE, START + HOUR, 10 * MINUTE)]
UPLOAD = [Reading(START + 2 * HOUR, "vans", "unit-1", one.time, -20) for one in FREEZER]
FAST_CLOCK = [Reading(START + 21 * MINUTE, "vans", "intruder", START + 76 * MINUTE, -20)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("check", "others"),
    [(check_results, UPLOAD), (check_results, FAST_CLOCK), (check_timers, FAST_CLOCK)],
    ids=["an upload is lost", "a fast clock spoils rows", "a fast clock fires a timer"],
)
def test_a_shared_clock_breaks_the_promise(check, others):
    freezer = History(FREEZER, dict.fromkeys(TOPICS, 1))
    check(freezer, clock="shared")
    check(freezer.with_events(others))
    with pytest.raises(AssertionError, match="unit-"):
        check(freezer.with_events(others), clock="shared")


@pytest.mark.slow
@pytest.mark.parametrize("check", [check_results, check_timers])
def test_the_random_histories_notice_a_shared_clock(check):
    with pytest.raises(AssertionError, match="unit-"):  # noqa: PT012
        for seed in range(4):
            check(History.random(seed).with_intruder(seed).with_right_clocks(), clock="shared")
