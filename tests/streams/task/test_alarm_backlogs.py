"""`Stream.alarm` with readings that are out of order."""

import random
from itertools import groupby

import pytest
from support.seeds import seeds

from zbroker.streams import App, greatest, simulation
from zbroker.streams.operators import alarm_backlogs
from zbroker.streams.simulation import START

SECOND, MINUTE = 1000, 60_000
COLD, WARM = -20, -5
both_kinds = pytest.mark.parametrize("hold", [False, True])


@pytest.fixture(autouse=True)
def few_ticks(monkeypatch):
    monkeypatch.setattr(simulation, "TICKS_IN_FULL", 1)


def simulate(prepare=lambda app, readings: readings, *, partitions=1, clock=None, **arguments):
    app = App("cold", clock=clock)
    prepare(app, app.stream("live")).alarm("celsius", **{"above": -15, "after": "5m", **arguments}).to("alarms")
    return app.simulate(partitions=partitions)


def merged(app, readings):
    return readings.merge(app.stream("old"))


def keyed(app, readings):
    return readings.key("unit")


def go_to(test, minute):
    test.advance(f"{max(0, round(START + minute * MINUTE) - test.now)}ms")


def send(test, minutes, warm=(), key="van"):
    for minute in minutes:
        value = {"celsius": WARM if minute in warm else COLD, "unit": "van"}
        test.send("live", value, key, timestamp=START + round(minute * MINUTE), arrival=test.now, run=False)
    test.run()


def live(test, minutes, warm=(), behind=0):
    for minute in minutes:
        go_to(test, minute + behind)
        send(test, [minute], warm)


def periods(test):
    """Returns `since` of each new alarm, and `since` and `until` of each new all-clear, in minutes."""
    values = [record.value for record in test.read("alarms")]
    return [tuple((value[name] - START) / MINUTE for name in ("since", "until") if name in value) for value in values]


@both_kinds
@pytest.mark.parametrize("clock", [None, "shared"])
@pytest.mark.parametrize("prepare", [merged, keyed])
def test_a_backlog_gets_its_own_alarm_and_does_not_clear_the_live_alarm(hold, clock, prepare):
    warm = {*range(10, 20), *range(38, 50)}
    with simulate(prepare, hold=hold, clock=clock) as test:
        live(test, [0, *range(40, 48)], warm)
        assert periods(test) == [(40,)]
        send(test, range(1, 40), warm)
        test.crash()
        for _ in range(4):
            test.advance("10s")
        found = [((one.timestamp - START) / MINUTE, one.value["worst"]) for one in test.rows("alarms")]
        assert found == [(45, WARM), (15, WARM), (20, WARM)]
        live(test, range(48, 53), warm)
        assert periods(test) == [(10,), (10, 20), (40, 50)]


def test_old_readings_between_live_readings_do_not_hide_the_alarm():
    with simulate() as test:
        for minute in range(100, 106):
            live(test, [minute], [minute])
            send(test, [minute - 90])
        assert periods(test) == [(100,)]


def test_a_long_backlog_does_not_put_off_the_alarm_of_a_value_that_holds():
    with simulate(hold=True, after="1m") as test:
        live(test, [100], [100])
        for minute in range(24):
            test.advance("3s")
            send(test, [minute])
        assert periods(test) == [(100,)]


@both_kinds
def test_a_backlog_moves_the_start_of_the_live_count_back(hold):
    with simulate(hold=hold) as test:
        live(test, [0, 20, 21], range(18, 30))
        send(test, range(1, 20), range(18, 30))
        live(test, [22, 23], range(18, 30))
        test.advance("10s")
        assert periods(test) == [(18,)]


def test_late_peaks_with_allowed_readings_between_them_raise_nothing():
    with simulate() as test:
        live(test, [minute for minute in range(20) if minute not in (3, 15)])
        send(test, [3, 15], [3, 15])
        test.finish()
        assert periods(test) == []


@both_kinds
def test_the_end_of_the_input_ends_the_wait(hold):
    with simulate(hold=hold) as test:
        live(test, [100])
        send(test, range(20), range(10, 20))
        test.finish()
        assert periods(test) == [(10,), (10, 100)]


@both_kinds
@pytest.mark.parametrize(("before", "after"), [(-30, 0), (0, 60)], ids=["was fast", "becomes slow"])
def test_a_clock_that_is_set_back_clears_and_raises_alarms(hold, before, after):
    with simulate(hold=hold) as test:
        live(test, range(100, 108), range(100, 108), behind=before)
        first = 108 + before - after
        live(test, range(first, first + 12), range(first + 3, first + 10), behind=after)
        assert periods(test) == [(100,), (100, 107), (first + 3,), (first + 3, first + 10)]


def test_a_clock_that_is_set_back_is_noticed_without_a_pause():
    with simulate(after="3s") as test:
        live(test, [100])
        minutes = [40 + second / 60 for second in range(1, 15)]
        live(test, minutes, minutes, behind=60)
        assert periods(test) == [(pytest.approx(minutes[0]),)]


@pytest.mark.parametrize("opens", [False, True])
def test_a_contact_whose_fast_clock_is_set_between_two_changes_keeps_the_second(opens):
    warm = [0.03] if opens else [0.06]
    with simulate(hold=True) as test:
        send(test, [0.06], warm)
        live(test, [0.03], warm)
        test.advance("10m")
        assert periods(test) == [(0.03,)] * opens


@pytest.mark.parametrize("minutes", [[10, 10, 10], [10, 24, 30]], ids=["stuck", "uneven delays"])
def test_a_clock_that_falls_back_and_does_not_catch_up_clears_the_alarm(minutes):
    with simulate(after="0s") as test:
        live(test, [100], [100])
        for minute in minutes:
            test.advance("10m")
            send(test, [minute])
        test.advance("10s")
        assert periods(test) == [(100,), (100, 100)]


def test_a_backlog_at_its_original_pace_between_live_readings_hides_no_alarm():
    with simulate() as test:
        live(test, [99])
        for minute in range(100, 106):
            live(test, [minute], [minute])
            live(test, [minute - 90 + part / 4 for part in (1, 2, 3)], behind=90)
        assert periods(test) == [(100,)]


def test_an_upload_that_never_pauses_gets_its_alarm_meanwhile():
    with simulate() as test:
        go_to(test, 100)
        send(test, [1, 0])
        for minute in range(3, 23):
            test.advance("2s")
            send(test, [minute], [minute])
        assert periods(test) == [(3,)]


def test_an_upload_without_keys_is_sorted_and_live_readings_do_not_wait():
    with simulate(keyed, partitions=3) as test:
        go_to(test, 40)
        send(test, range(40), range(10, 20), key=None)
        for minute in range(41, 47):
            go_to(test, minute)
            send(test, [minute], [minute], key=None)
        assert periods(test) == [(10,), (10, 20), (41,)]


def test_an_upload_that_turns_out_to_be_shuffled_raises_no_false_alarm():
    with simulate() as test:
        go_to(test, 40)
        send(test, [1, 0, 3, 20, *range(4, 20), 2, 21], [3, 20])
        test.finish()
        assert periods(test) == []


def test_the_values_of_a_running_aggregate_count_in_their_own_order():
    with simulate(lambda app, readings: readings.aggregate(celsius=greatest("celsius")), after="0s") as test:
        live(test, [100])
        send(test, [50], [50])
        assert [len(period) for period in periods(test)] == [1]


def test_a_failure_behind_a_backlogs_alarm_sets_only_that_result_aside():
    app = App("cold", on_error="failed")
    app.stream("live").alarm("celsius", above=-15).map(lambda row: {"until": row["until"]}).to("alarms")
    with app.simulate() as test:
        live(test, [10])
        send(test, range(10), [3])
        test.advance("1m")
        assert periods(test) == [(4,)]
        assert [record.value["since"] for record in test.read("failed")] == [START + 3 * MINUTE]


@pytest.mark.slow
def test_a_long_backlog_is_reported_in_parts_and_leaves_little_state():
    count = 2 * alarm_backlogs.SORTED_MAX + 10
    with simulate(after="0s") as test:
        live(test, [count])
        send(test, range(count), range(1, count, 2))
        test.advance("1m")
        assert periods(test) == [one for since in range(1, count, 2) for one in ((since,), (since, since + 1))]
        (task,) = test.manager.tasks.values()
        assert task.progress.counts.state_bytes < 10_000


# Against a model ---


def random_device(rng):
    """Returns readings as time, celsius and arrival. Those of two outages arrive after later readings."""
    values = []
    while len(values) < 90:
        values += [COLD] * rng.randint(1, 7) + [rng.randint(-14, -1) for _ in range(rng.randint(1, 11))]
    values = [*values[:90], COLD]
    times = [START + (minute + 1) * MINUTE - rng.randrange(500) for minute in range(len(values))]
    arrivals = [START + (minute + 1) * MINUTE for minute in range(len(values))]
    for earliest in (1, 45):
        # An outage begins while it is cold. Else nothing tells a live alarm what happens in the gap.
        first = next(at for at in range(earliest + rng.randrange(5), 90) if values[at - 1] == COLD)
        missed = list(range(first, first + rng.randint(3, 26)))
        begin = arrivals[missed[-1]] + rng.randint(1, 12) * MINUTE + 10 * SECOND
        order = rng.choice(["oldest first", "in parts", "newest first", "shuffled"])
        if order == "newest first":
            missed.reverse()
        elif order == "shuffled":
            rng.shuffle(missed)
        for place, at in enumerate(missed):
            arrivals[at] = begin + place + (place // 4 * 20 * SECOND if order == "in parts" else 0)
    return list(zip(times, values, arrivals, strict=True))


def excursions(readings, after, hold):
    """Yields each run of warm readings that needs an alarm, and the reading behind it."""
    runs = [list(run) for _, run in groupby(readings, lambda reading: reading[1] != COLD)]
    for run, following in zip(runs[1::2], runs[2::2], strict=True):
        if (following[0] if hold else run[-1])[0] - run[0][0] >= after:
            yield run, following[0]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(40))
def test_each_excursion_is_reported_once_through_backlogs_merges_and_crashes(seed):
    rng = random.Random(seed)
    hold, after, prepare = seed % 2 == 1, rng.choice([0, 150, 330]) * SECOND, rng.choice([merged, merged, keyed])
    devices = {key: random_device(rng) for key in "abc"}
    sent = sorted((arrival, key, time, value) for key in devices for time, value, arrival in devices[key])
    is_running = rng.random() < 0.7
    with simulate(prepare, partitions=2, hold=hold, after=f"{after}ms") as test:
        for arrival, key, time, value in sent:
            if is_running and arrival >= test.now + SECOND:
                test.advance(f"{arrival - test.now}ms")
            topic = "old" if prepare is merged and arrival > time + SECOND else "live"
            test.send(topic, {"celsius": value, "unit": key}, key, timestamp=time, arrival=arrival, run=False)
            if is_running and rng.random() < 0.03:
                for _ in range(rng.randrange(8)):
                    test.step()
                test.crash()
        test.advance("1m")
        test.advance("2h")
        records = test.read("alarms")
    for key, readings in devices.items():
        found = sorted((one.value for one in records if one.key == key), key=lambda value: value["since"])
        expected = list(excursions(readings, after, hold))
        assert ["alarm" in value for value in found] == [True, False] * len(expected)
        for (run, following), alarm, cleared in zip(expected, found[::2], found[1::2], strict=True):
            assert (cleared["since"], cleared["until"]) == (alarm["since"], following[0])
            # An alarm may be written before the backlog with its beginning has arrived.
            first_live = next((time for time, _, arrival in run if arrival < time + SECOND), run[0][0])
            assert alarm["since"] in (run[0][0], first_live)
            assert cleared["worst"] == max(value for time, value, _ in run if time >= alarm["since"])


@pytest.mark.parametrize("behind", [0, 20, -20])
@pytest.mark.parametrize("prepare", [lambda app, readings: readings, keyed], ids=["direct", "keyed"])
@pytest.mark.parametrize("ends_in_time", [False, True])
def test_an_old_reading_does_not_raise_a_held_alarm_early(prepare, behind, ends_in_time):
    with simulate(prepare, hold=True) as test:
        live(test, [30], warm=[30], behind=behind)
        go_to(test, 32 + behind)
        send(test, [1])
        go_to(test, 34.5 + behind)
        if ends_in_time:
            send(test, [34.5])
        assert periods(test) == []
        # Behind `.key()` the watermark counts, and silence does not move it beyond the broker's time.
        go_to(test, 35.5 + (max(0, behind) if prepare is keyed else behind))
        assert periods(test) == ([] if ends_in_time else [(30,)])


def test_a_held_value_ends_by_a_reading_in_another_partition_while_the_app_catches_up():
    with simulate(keyed, partitions=2, hold=True) as test:
        go_to(test, 120)
        for minute in range(0, 60, 10):
            for partition, celsius in enumerate([WARM, COLD]):
                time = START + (minute + partition) * MINUTE
                value = {"celsius": celsius, "unit": "van"}
                test.send("live", value, partition=partition, timestamp=time, arrival=time, run=False)
        go_to(test, 130)
        assert periods(test) == []


def test_with_the_shared_clock_another_keys_timestamp_raises_no_held_alarm():
    with simulate(hold=True, clock="shared") as test:
        send(test, [0], warm=[0])
        send(test, [10], key="fast")
        assert periods(test) == []
        go_to(test, 5.5)
        assert periods(test) == [(0,)]


def test_the_end_of_a_backlog_that_an_earlier_version_has_left_among_the_readings_counts(monkeypatch):
    monkeypatch.setattr("zbroker.streams.operators.alarm.AlarmRule.read", lambda _rule, value: value["celsius"])
    with simulate(hold=True) as test:
        live(test, [30])
        send(test, range(20), warm=range(2, 10))
        assert periods(test) == []
        test.send("live", {"celsius": "ended"}, "van")
        assert periods(test) == [(2,), (2, 10)]
