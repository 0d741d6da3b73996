"""A record counts in the window of its timestamp, however far ahead that is, and costs no other key a window."""

import random
from collections import Counter

import pytest
from streams.apps import late_count, values

from zbroker import Record
from zbroker.protocol.timestamps import TIMESTAMP_MAX
from zbroker.shared.topics import DAY, HOUR
from zbroker.streams import App, State, Timer, count, distinct, hopping, session, total, tumbling
from zbroker.streams.operators.future import WINDOWS_MIN
from zbroker.streams.simulation import START

MINUTE = 60_000
YEAR = 365 * DAY


def send(test, key, lead, topic="in", value=1, **options):
    test.send(topic, value, key, timestamp=test.now + lead, arrival=test.now, **options)
    return key, test.now + lead


def rows(test, topic="out"):
    return Counter((one.key, one.value["start"], one.value["n"]) for one in test.rows(topic))


def fixed(size, every):
    def expected(sent):
        windows = Counter(
            (key, time // every * every - back) for key, time in sent for back in range(0, size, every)
        )  # fmt: skip
        return Counter((key, start, n) for (key, start), n in windows.items())

    return expected


def sessions(sent):
    found = []
    for key, time in sorted(sent):
        if found and found[-1][0] == key and time < found[-1][3]:
            found[-1][2:] = found[-1][2] + 1, time + 5 * MINUTE
        else:
            found.append([key, time, 1, time + 5 * MINUTE])
    return Counter(tuple(one[:3]) for one in found)


def counted(windows, **aggregates):
    return lambda stream, limit: stream.window(windows, **limit).aggregate(n=count(), **aggregates)


TENS = counted(tumbling("10m"))
PROGRAMS = {
    "tumbling": (TENS, fixed(10 * MINUTE, 10 * MINUTE)),
    "hopping": (counted(hopping("30m", "10m")), fixed(30 * MINUTE, 10 * MINUTE)),
    "distinct": (counted(hopping("20m", "10m"), kinds=distinct()), fixed(20 * MINUTE, 10 * MINUTE)),
    "calendar": (counted(tumbling("1h", tz="Europe/Berlin")), fixed(HOUR, HOUR)),
    "changes": (lambda stream, limit: TENS(stream, limit).changes(), fixed(10 * MINUTE, 10 * MINUTE)),
    "chain": (
        lambda stream, limit: TENS(stream, limit).window(tumbling("1h")).aggregate(n=total("n")),
        fixed(HOUR, HOUR),
    ),
    "session": (lambda stream, _limit: stream.window(session("5m")).aggregate(n=count()), sessions),
}
RULES = {
    "history": ({}, {}),
    "key": ({}, {"allowed_lateness": "1m"}),
    "late topic": ({"late": "late"}, {}),
    "shared": ({"clock": "shared"}, {}),
}


def play(test, rng, leads, *, may_finish, topics=("in",)):
    """Sends live records of clocks with some leads, between restarts. Returns them by topic."""
    sent = {topic: [] for topic in topics}
    for _ in range(12):
        for _ in range(rng.randrange(4)):
            key, topic = rng.choice(list(leads)), rng.choice(topics)
            lead = leads[key] if rng.random() < 0.9 else rng.randrange(2 * HOUR, 50 * YEAR)
            sent[topic].append(send(test, key, lead, topic, run=False))
        rng.choice([test.run, test.run, test.crash, test.finish if may_finish else test.crash])()
        test.advance(rng.choice(["1s", "2s", "4m", "50m"]))
    test.finish()
    return sent


def random_leads(rng, rule="history"):
    leads = {"right": 0, "berlin": 2 * HOUR, "next year": YEAR}
    if rule != "shared":  # there the program has asked that any time within `future` moves the clock
        leads["a little"] = 25 * MINUTE
    return dict(rng.sample(sorted(leads.items()), rng.randint(1, len(leads))))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("program", PROGRAMS)
def test_windows_equal_plain_python_with_any_fast_clocks_and_restarts(program, rule, seed):
    rng = random.Random(f"{program} {rule} {seed}")
    (build, expected), (options, limit) = PROGRAMS[program], RULES[rule]
    app = App("app", idle="10s", **options)
    stream = app.stream("in")
    build(stream.key() if rng.random() < 0.4 else stream, limit).to_table("out")
    with app.simulate(partitions=rng.choice([1, 2])) as test:
        sent = play(test, rng, random_leads(rng, rule), may_finish=rule == "history")["in"]
        assert rows(test) == expected(sent)
        assert (late_count(test), test.warnings) == (0, [])


def time_of(record: Record):
    return record.timestamp


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("how", ["inner", "left", "asof"])
def test_joins_equal_plain_python_with_any_fast_clocks_and_restarts(how, seed):
    rng = random.Random(f"{how} {seed}")
    app = App("app", idle="10s")
    left, right = (app.stream(topic).map(time_of) for topic in ("in", "right"))
    left.join(right, how=how, within=None if how == "asof" else "5m").map(list).to("out")
    with app.simulate() as test:
        sent = play(test, rng, random_leads(rng), may_finish=how == "inner", topics=("in", "right"))
        expected = []
        for key, time in sent["in"]:
            others = [other for own, other in sent["right"] if own == key]
            matches = [other for other in others if abs(other - time) <= 5 * MINUTE]
            if how == "asof":
                matches = sorted(other for other in others if other <= time)[-1:]
            expected += [(key, time, other) for other in matches or ([] if how == "inner" else [None])]
        assert Counter((one.key, *one.value) for one in test.read("out")) == Counter(expected)


@pytest.mark.parametrize("rekey", [False, True])
@pytest.mark.parametrize("options", [{}, {"clock": "shared"}], ids=str)
def test_a_lone_fast_clock_gets_its_row_when_the_window_is_over(options, rekey):
    app = App("app", **options)
    TENS(app.stream("in").key() if rekey else app.stream("in"), {}).to("out")
    with app.simulate() as test:
        send(test, "berlin", 2 * HOUR)
        for _ in range(2):
            test.advance("64m")
            test.crash()
        assert not rows(test)
        test.advance("3m")
        assert rows(test) == {("berlin", START + 2 * HOUR, 1): 1}


@pytest.mark.parametrize("lead", [30 * MINUTE, YEAR])
def test_the_end_of_the_input_closes_a_fast_clocks_window_for_no_other_key(lead):
    app = App("app", late="late")
    TENS(app.stream("in"), {}).to("out")
    with app.simulate() as test:
        send(test, "right", 0)
        _, time = send(test, "fast", lead)
        test.finish()
        test.advance("11m")
        send(test, "right", 0)
        send(test, "fast", time - test.now)  # its row is final
        test.finish()
        assert rows(test) == {("right", START, 1): 1, ("right", START + 10 * MINUTE, 1): 1, ("fast", time, 1): 1}
        assert [one.key for one in test.read("late")] == ["fast"]


BOUNDED = {
    "tumbling": lambda app: TENS(app.stream("in"), {}),
    "around key": lambda app: TENS(app.stream("in").key(), {}),
    "session": lambda app: app.stream("in").window(session("5m")).aggregate(n=count()),
    "join": lambda app: app.stream("in").join(app.stream("right"), within="1m", how="left"),
    "as-of join": lambda app: app.stream("in").join(app.stream("right"), how="asof"),
    "behind a timer": lambda app: TENS(app.stream("in").process(pass_on, on_timer=lambda: None), {}),
}


def pass_on(value, _timer: Timer):
    yield value


def with_state(value, _state: State[int]):
    yield value


def timer(stream):
    return stream.process(pass_on, on_timer=lambda: None)


AROUND_TIMERS = {
    "timer": lambda app: TENS(timer(app.stream("in")), {}),
    "timer, key": lambda app: TENS(timer(app.stream("in")).key(), {}),
    "key, timer": lambda app: TENS(timer(app.stream("in").key()), {}),
    "ttl": lambda app: TENS(app.stream("in").process(with_state, ttl="1d"), {}),
    "key, ttl": lambda app: TENS(app.stream("in").key().process(with_state, ttl="1d"), {}),
    "join, timer": lambda app: timer(app.stream("in").join(app.stream("in"), within="0s").map(lambda _: {"n": 1})),
}


@pytest.mark.parametrize("program", AROUND_TIMERS)
def test_a_clock_that_is_a_little_fast_makes_no_record_late_in_a_pipeline_with_timers(program):
    app = App("app", late="late")
    AROUND_TIMERS[program](app).to("out")
    with app.simulate() as test:
        for key, lead in ("right", 0), ("fast", 30 * MINUTE), ("right", 0), ("right", 0):
            send(test, key, lead)
            test.advance("10s")
        test.finish()
        counts = Counter()
        for one in test.read("out"):
            counts[one.key] += one.value["n"]
        assert (counts, test.read("late")) == ({"right": 3, "fast": 1}, [])


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("program", BOUNDED)
def test_only_the_key_with_the_most_windows_ahead_has_late_records(program, restarts):
    app = App("app", history=0, late="late")
    BOUNDED[program](app).to("out")
    with app.simulate() as test:
        for key, windows in ("broken", WINDOWS_MIN + 7), ("berlin", 20), ("tokyo", 3):
            for number in range(windows):
                send(test, key, DAY + number * HOUR, run=False)
            test.advance("10s")
            if restarts:
                test.crash()
        send(test, "broken", YEAR)
        send(test, "broken", 0)
        test.finish()
        assert Counter(one.key for one in test.read("late")) == {"broken": 8}
        assert Counter(one.key for one in test.read("out")) == {"broken": WINDOWS_MIN + 1, "berlin": 20, "tokyo": 3}
        assert "is too far in the future, and its key has the most windows" in test.warnings[0]


@pytest.mark.parametrize("program", ["tumbling", "session"])
def test_a_window_that_would_end_after_the_last_timestamp_does_not_stop_the_app(program):
    app = App("app")
    BOUNDED[program](app).to("out")
    with app.simulate() as test:
        send(test, "broken", TIMESTAMP_MAX - test.now)
        test.finish()
        assert (values(test), late_count(test)) == ([], 1)


def test_many_keys_cannot_fill_the_disk_with_windows_ahead():
    app = App("app", history=0)
    TENS(app.stream("in"), {}).to("out")
    with app.simulate() as test:
        for number in range(WINDOWS_MIN + 50):
            send(test, f"order {number}", YEAR, run=False)
        assert late_count(test) == 50


@pytest.mark.parametrize("is_replay", [False, True])
def test_a_window_that_is_no_longer_far_ahead_leaves_the_budget(is_replay):
    app = App("app", history=0)
    TENS(app.stream("in"), {}).to("out")
    with app.simulate() as test:
        for number in range(3 * WINDOWS_MIN):
            arrival = START + number * 10 * MINUTE
            test.send("in", 1, "berlin", timestamp=arrival + 2 * HOUR, arrival=arrival, run=not is_replay)
        test.finish()
        assert (len(test.rows("out")), late_count(test)) == (3 * WINDOWS_MIN, 0)


@pytest.mark.parametrize("program", ["tumbling", "session"])
def test_closed_windows_ahead_push_no_other_key_out_of_the_history(program):
    app = App("app", history="1KiB")
    BOUNDED[program](app).to("out")
    with app.simulate() as test:
        for hours in 5, 4, 3:
            send(test, "right", -hours * HOUR)
        send(test, "right", 0)
        for number in range(WINDOWS_MIN):
            send(test, "broken", YEAR + number * HOUR, run=False)
        test.finish()
        send(test, "right", -5 * HOUR)
        test.finish()
        assert late_count(test) == 0
        assert sorted(one.value["n"] for one in test.rows("out") if one.key == "right") == [1, 1, 1, 2]


@pytest.mark.parametrize("clock", [None, "key", "shared"])
def test_a_timer_takes_a_record_from_the_future_at_its_arrival(clock):
    app = App("app", clock=clock)

    @app.each(app.stream("in"), to="out", on_timer=lambda: "silent")
    def watch(record: Record, seen: State[int], timer: Timer):
        seen.value = (seen.value or 0) + 1
        timer.after("5m")
        yield [record.timestamp - START, timer.now - START]

    with app.simulate() as test:
        send(test, "berlin", 2 * HOUR)
        test.crash()
        test.advance("1m")
        assert values(test) == [[2 * HOUR, 0]]
        test.advance("5m")
        assert (values(test), late_count(test)) == (["silent"], 0)


def test_a_value_from_a_fast_clock_holds_and_raises_its_alarm():
    app = App("app")
    app.stream("in").alarm("open", above=0, after="5m", hold=True).to("out")
    with app.simulate() as test:
        send(test, "door", 2 * HOUR, value={"open": 1})
        test.advance("4m")
        assert values(test) == []
        test.advance("2m")
        assert [alarm["since"] for alarm in values(test)] == [START + 2 * HOUR]
