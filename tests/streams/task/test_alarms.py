"""`Stream.alarm` in simulated time."""

import random
from decimal import Decimal
from itertools import groupby

import pytest
from streams.task.test_retries import retry

from zbroker.streams import App, AppFailed, InvalidApp, mean, tumbling

MINUTE = 60_000
TEXT = "celsius above -15 for 3m"


def alarm_app(field="celsius", **arguments):
    app = App("cold")
    app.stream("readings").alarm(field, **arguments).to("alarms")
    return app


def upload(test, readings, key="van"):
    """Sends (minute, celsius) pairs a day late, and returns the time of minute 0."""
    start = test.now
    test.advance("1d")
    test.send("readings", {"celsius": -17}, key="freezer")
    for minute, celsius in readings:
        test.send("readings", {"celsius": celsius}, key=key, timestamp=start + minute * MINUTE, arrival=test.now)
    return start


def in_minutes(records, start):
    """Returns each record's kind, timestamp, `since` and `worst`."""
    return [
        (next(iter(one.value)), (one.timestamp - start) / MINUTE, (one.value["since"] - start) / MINUTE,
         one.value["worst"])
        for one in records
    ]  # fmt: skip


def results(readings, wait="0s", **arguments):
    with alarm_app(**{"above": -15, "after": "3m", **arguments}).simulate() as test:
        start = upload(test, readings)
        test.advance(wait)
        return in_minutes(test.read("alarms"), start)


def test_an_upload_gives_one_alarm_and_one_all_clear_with_the_times_of_their_readings():
    with alarm_app(above=-15, after="3m").simulate() as test:
        start = upload(test, enumerate([-20, -10, -10, -20, -14, -9, -12, -11, -5, -15, -20]))
        since, raised, until = (start + minute * MINUTE for minute in (4, 7, 9))
        assert [(record.key, record.timestamp, record.value) for record in test.read("alarms")] == [
            ("van", raised, {"alarm": TEXT, "since": since, "worst": -9}),
            ("van", until, {"cleared": TEXT, "since": since, "until": until, "worst": -5}),
        ]


CASES = {
    "a silence raises nothing": ([(0, -5)], {}, []),
    "no wait": ([(0, -5), (1, -20)], {"after": "0s"}, [("alarm", 0, 0, -5), ("cleared", 1, 0, -5)]),
    "null neither ends nor raises": ([(0, -5), (1, None), (3, None), (4, -6)], {}, [("alarm", 4, 0, -5)]),
    "null bridges no gap": ([(0, -5), (40, None), (80, -5)], {}, []),
    "a gap of max_gap counts": ([(0, -5), (60, -6)], {}, [("alarm", 60, 0, -5)]),
    "a longer gap starts again": ([(0, -1), (61, -5), (64, -6)], {}, [("alarm", 64, 61, -5)]),
    "a step back leaves the count": ([(10, -1), (12, -1), (11, -5), (13, -5)], {}, [("alarm", 13, 10, -1)]),
    "a reboot without a clock": ([(0, -5), (-900, -5), (-899, -4), (3, -5)], {}, [("alarm", 3, 0, -5)]),
    "one time far back": ([(0, -4), (1, -5), (-480, -5), (3, -5)], {}, [("alarm", 3, 0, -4)]),
    "one time in the future": ([(0, -5), (1, -5), (4800, -4), (3, -5)], {}, [("alarm", 3, 0, -4)]),
    "twice in a millisecond": (
        [(0, -5), (0, -20)] * 2, {"after": "0s"}, [("alarm", 0, 0, -5), ("cleared", 0, 0, -5)] * 2,
    ),
    "equal times go on": ([(0, -5), (0, -4), (3, -5)], {}, [("alarm", 3, 0, -4)]),
    "raised through gaps and steps": (
        [(5, -5), (8, -5), (500, -4), (1, -5), (600, -20)], {}, [("alarm", 8, 5, -5), ("cleared", 600, 5, -4)],
    ),
    "clear ends an alarm": (
        [(0, -5), (3, -5), (4, -16), (5, -14), (9, -14), (10, -18)], {"clear": -18},
        [("alarm", 3, 0, -5), ("cleared", 10, 0, -5)],
    ),
    "clear prolongs no count": ([(0, -5), (1, -16), (3, -5)], {"clear": -18}, []),
    "from one limit to the other": (
        [(0, -5), (3, -5), (4, -40), (7, -35), (8, -30)], {"below": -30},
        [("alarm", 3, 0, -5), ("cleared", 4, 0, -5), ("alarm", 7, 4, -40), ("cleared", 8, 4, -40)],
    ),
    "held for too short": ([(0, -5), (2, -20)], {"hold": True}, []),
    "held until the next": ([(0, -5), (200, -20)], {"hold": True}, [("alarm", 3, 0, -5), ("cleared", 200, 0, -5)]),
    "held to the dot": ([(0, -5), (3, -20)], {"hold": True}, [("alarm", 3, 0, -5), ("cleared", 3, 0, -5)]),
    "held without a wait": ([(0, -5)], {"hold": True, "after": "0s"}, [("alarm", 0, 0, -5)]),
}  # fmt: skip


@pytest.mark.parametrize("case", CASES)
def test_the_rule(case):
    readings, arguments, expected = CASES[case]
    is_ordered = readings == sorted(readings, key=lambda reading: reading[0])
    assert results(readings, "0s" if is_ordered else "6s", **arguments) == expected


STEPS = {
    "a step back starts again": ([(10, -1), (12, -1), (11, -5), (13, -5), (14, -5)], {}, [("alarm", 14, 11, -5)]),
    "one time far ahead": ([(0, -5), (1, -5), (480, -4), (3, -5)], {}, [("alarm", 3, 0, -4)]),
    "a reboot without a clock": ([(0, -5), (-900, -5), (-899, -4), (3, -5)], {}, [("alarm", 3, 0, -4)]),
    "one time far back": ([(0, -4), (1, -5), (-480, -5), (3, -5)], {}, [("alarm", 3, 0, -4)]),
    "a repeated time that lasts longer is news": (
        [(0, -5), (3, -5), (4, -20), (0, -5), (3, -5), (5, -5)], {},
        [("alarm", 3, 0, -5), ("cleared", 4, 0, -5), ("alarm", 5, 0, -5)],
    ),
}  # fmt: skip


@pytest.mark.parametrize("case", STEPS)
def test_impossible_timestamps_count_in_their_order_of_arrival(case):
    readings, arguments, expected = STEPS[case]
    ahead = 10_000
    found = results([(minute + ahead, celsius) for minute, celsius in readings], **arguments)
    assert [(kind, time - ahead, since - ahead, worst) for kind, time, since, worst in found] == expected


def test_one_time_far_ahead_in_an_upload_hides_no_alarm():
    assert results([(0, -5), (1, -5), (480, -4), (3, -5)], "2h") == [("alarm", 3, 0, -5)]


@pytest.mark.parametrize("arguments", [{}, {"hold": True}, {"clear": -18}, {"after": "0s"}])
def test_a_log_that_is_sent_twice_raises_each_alarm_once(arguments):
    log = list(enumerate([-20, -5, -5, -5, -5, -16, -5, -5, -5, -5, -20, -5, -5, -5, -5, -20]))
    once = results(log, **arguments)
    assert len(once) >= 4
    assert results(log * 2, "2h", **arguments) == once


@pytest.mark.parametrize("hold", [False, True])
def test_a_reading_from_1970_hides_no_alarm_and_ends_none_before_it_began(hold):
    with alarm_app(above=-15, after="3m", hold=hold).simulate() as test:
        unset = -test.now // MINUTE + 1
        start = upload(test, [(0, -5), (1, -5), (unset, -5), (2, -5), (4, -5), (unset, -5), (unset, -20)])
        test.advance("1m")
        found = [(one.value["since"], one.value.get("until")) for one in test.read("alarms")]
        assert found == [(start, None), (start, start + 4 * MINUTE)]


def test_a_device_that_boots_into_1970_gets_the_same_alarm_after_each_boot():
    with alarm_app(above=-15, after="3m").simulate() as test:
        unset = -test.now // MINUTE + 1
        upload(test, [(unset, -5), (unset + 3, -5), (unset + 4, -20)] * 2)
        assert [next(iter(one.value)) for one in test.read("alarms")] == ["alarm", "cleared"] * 2


@pytest.mark.slow
def test_a_held_value_raises_its_alarm_without_a_further_reading():
    with alarm_app("open", above=0, after="5m", hold=True).simulate() as test:
        start = test.now
        test.send("readings", {"open": True}, key="door-1")
        test.send("readings", {"open": True}, key="door-2")
        test.advance("2m")
        test.send("readings", {"open": None}, key="door-1")
        test.send("readings", {"open": False}, key="door-2")
        test.advance("2m")
        assert test.read("alarms") == []
        test.crash()
        test.advance("2h")
        assert in_minutes(test.read("alarms"), start) == [("alarm", 5, 0, True)]
        test.send("readings", {"open": False}, key="door-1")
        test.advance("1m")
        assert in_minutes(test.read("alarms"), start) == [("cleared", 124, 0, True)]


@pytest.mark.tools
@pytest.mark.parametrize("kind", ["float32", "int64", "Decimal"])
def test_numbers_of_other_types_count_and_nan_does_not(kind):
    numpy = pytest.importorskip("numpy")
    value = Decimal(-5) if kind == "Decimal" else getattr(numpy, kind)(-5)
    values = [value, float("nan"), numpy.float32("nan"), value]
    with alarm_app(lambda row: values[row["index"]], above=-15, after="3m").simulate() as test:
        for index in [0, 1, 2, 3, 1]:
            test.send("readings", {"index": index}, key="freezer")
            test.advance("1m")
        (record,) = test.read("alarms")
        assert (record.value["alarm"], record.value["worst"]) == ("value above -15 for 3m", -5)


@pytest.mark.parametrize("hold", [False, True])
@pytest.mark.parametrize(
    ("value", "key", "error"),
    [
        ({"celcius": -5}, "van", "no field 'celsius'"),
        ({"celsius": "-5"}, "van", "cannot take the str '-5'"),
        ({"celsius": -5}, None, "has no key"),
    ],
)
def test_a_bad_record_is_an_error(value, key, error, hold):
    with alarm_app(above=-15, hold=hold).simulate() as test, pytest.raises(AppFailed, match=error):
        test.send("readings", value, key=key)


@pytest.mark.parametrize("hold", [False, True])
def test_a_record_that_is_set_aside_leaves_the_count_as_it_is(hold):
    app = App("cold", on_error="errors")
    app.stream("readings").alarm("celsius", above=-15, after="3m", hold=hold).to("alarms")
    with app.simulate() as test:
        start = upload(test, [(0, -5), (1, "broken"), (3, -5)])
        assert in_minutes(test.read("alarms"), start) == [("alarm", 3, 0, -5)]
        assert [record.value for record in test.read("errors")] == [{"celsius": "broken"}]


@pytest.mark.slow
@pytest.mark.parametrize("hold", [False, True])
def test_retried_readings_of_a_renamed_field_do_not_clear_a_later_alarm(hold):
    names = ["celsius"]
    app = App("app", on_error="bad")
    readings = app.stream("readings").map(lambda row: {"celsius": row[names[0]]})
    readings.alarm("celsius", above=-15, after="3m", hold=hold).to("alarms")
    with app.simulate() as test:
        start = test.now
        for minute, celsius in enumerate([-20, -20, -5, -5, -5, -5, -5]):
            names[0] = "temp" if minute >= 2 else "celsius"
            test.send("readings", {"temp": celsius}, key="tank")
            test.advance("1m")
        assert sum(retry(test)[0].values()) == 2
        test.advance("1m")
        assert in_minutes(test.read("alarms"), start) == [("alarm", 5, 2, -5)]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({}, "needs a limit"),
        ({"above": "5"}, "above='5', expected a number"),
        ({"below": float("nan")}, "below=nan, expected a number"),
        ({"above": 2, "below": 8}, "swap the limits"),
        ({"above": 8, "clear": 9}, "clear=9 is itself above 8"),
        ({"below": 2, "clear": 1}, "clear=1 is itself below 2"),
        ({"above": 8, "below": 2, "clear": 5}, "an alarm for each limit"),
        ({"above": 8, "after": "soon"}, "after: "),
        ({"above": 8, "max_gap": "0s"}, "max_gap: "),
    ],
)
def test_bad_arguments_are_refused(arguments, error):
    with pytest.raises(InvalidApp, match=error):
        alarm_app(**arguments)


def test_an_alarm_works_behind_a_new_key():
    app = App("cold")
    app.stream("readings").key("unit").alarm("celsius", above=-15, after="1m").to("alarms")
    with app.simulate(partitions=3) as test:
        for _ in range(2):
            for unit, celsius in {"a": -5, "b": -20, "c": -6}.items():
                test.send("readings", {"unit": unit, "celsius": celsius}, key="gateway")
            test.advance("1m")
        assert sorted((record.key, record.value["worst"]) for record in test.read("alarms")) == [("a", -5), ("c", -6)]


@pytest.mark.slow
@pytest.mark.parametrize("hold", [False, True])
def test_an_alarm_on_windows_has_the_timestamps_of_their_results(hold):
    app = App("cold")
    minutes = app.stream("readings").window(tumbling("1m"), timestamp="start").aggregate(celsius=mean("celsius"))
    minutes.alarm("celsius", above=-15, after="2m", hold=hold).to("alarms")
    with app.simulate() as test:
        start = test.now
        for celsius in [-20, -5, -5, -5, -20, -20, -20]:
            test.send("readings", {"celsius": celsius}, key="freezer")
            test.advance("1m")
        assert in_minutes(test.read("alarms"), start) == [("alarm", 3, 1, -5), ("cleared", 4, 1, -5)]


@pytest.mark.parametrize("limit", [{"above": 0}, {"below": -30}])
def test_an_edit_of_the_limit_keeps_the_state_and_clears_with_the_old_text(limit):
    with alarm_app(above=-15, after="3m").simulate() as test:
        start = upload(test, [(0, -5), (3, -5)])
        test.pipelines = alarm_app(**limit).pipelines()
        test.crash()
        test.send("readings", {"celsius": -5}, key="van", timestamp=start + 4 * MINUTE)
        assert [next(iter(one.value.items())) for one in test.read("alarms")] == [("alarm", TEXT), ("cleared", TEXT)]


def plain_python(readings):
    """Returns the records of `above=-15, after="3m", max_gap="4m"`, found from whole runs of warm readings."""
    known = [reading for reading in readings if reading[1] is not None]
    runs = [list(run) for _, run in groupby(known, lambda reading: reading[1] > -15)]
    found = []
    for run, following in zip(runs, [*runs[1:], None], strict=True):
        first, former = 0, None
        for index, (minute, celsius) in enumerate(run):
            if index and not 0 <= minute - run[index - 1][0] <= 4:
                is_back = former is not None and 0 <= minute - run[first - 1][0] <= 4
                first, former = (former, None) if is_back else (index, first)
            if celsius > -15 and minute - run[first][0] >= 3:
                found.append(("alarm", minute, run[first][0], max(one for _, one in run[first : index + 1])))
                if following:
                    found.append(("cleared", following[0][0], run[first][0], max(one for _, one in run[first:])))
                break
    return found


@pytest.mark.parametrize("seed", range(3))
def test_each_device_gets_the_alarms_of_its_own_readings_through_crashes(seed):
    rng = random.Random(seed)
    clocks = {"right": 0, "slow": -50_000, "fast": 50, "far ahead": 500_000}
    sent = {key: [] for key in clocks}
    with alarm_app(above=-15, after="3m", max_gap="4m").simulate(partitions=2) as test:
        start = test.now
        for _ in range(300):
            key = rng.choice(sorted(clocks))
            clocks[key] += rng.choice([0, 1, 1, 1, 2, 4, 5, -3 if key == "far ahead" else 3])
            celsius = rng.choice([None, -20, -15, *range(-14, -7)])
            sent[key].append((clocks[key], celsius))
            time = start + clocks[key] * MINUTE
            test.send("readings", {"celsius": celsius}, key=key, timestamp=time, arrival=test.now, run=False)
            for _ in range(rng.choice([0, 0, 3])):
                test.step()
            if rng.random() < 0.02:
                test.crash()
        records = test.read("alarms")
    for key, readings in sent.items():
        assert plain_python(readings)
        assert in_minutes([record for record in records if record.key == key], start) == plain_python(readings)


@pytest.mark.parametrize("seed", range(3))
def test_the_doors_of_vans_that_upload_in_turn_get_an_alarm_for_each_long_opening(seed):
    rng = random.Random(seed)
    with alarm_app("open", above=0, after="3m", hold=True).simulate(partitions=2) as test:
        start = test.now
        test.advance("1d")
        minutes = dict.fromkeys("abc", 0)
        expected = {key: [] for key in minutes}
        for _ in range(30):
            key = rng.choice(sorted(minutes))
            test.send("readings", {"open": False}, key="hall")
            opened = minutes[key] + rng.randint(1, 9)
            closed = minutes[key] = opened + rng.randint(1, 6)
            for minute, is_open in [(opened, True), (closed, False)]:
                test.send("readings", {"open": is_open}, key=key, timestamp=start + minute * MINUTE)
            if closed - opened >= 3:
                expected[key] += [("alarm", opened + 3, opened, True), ("cleared", closed, opened, True)]
            test.advance(rng.choice(["1s", "10m"]))
            if rng.random() < 0.1:
                test.crash()
        test.advance("1h")
        records = test.read("alarms")
    assert {key: in_minutes([one for one in records if one.key == key], start) for key in expected} == expected
