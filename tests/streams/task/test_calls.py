"""Functions that return coroutines, slow down, or fail, and what is said about their records."""

import asyncio
import importlib.util
import subprocess
import sys

import msgspec
import pytest
from streams.apps import committed, counts, send_at, times, values
from support.tools import missing

from zbroker.streams import App, AppFailed, State, count, tumbling


async def above(value, limit):
    await asyncio.sleep(0)
    return value > limit


async def twice(value):
    yield value
    yield value


@pytest.mark.parametrize(
    ("chain", "expected"),
    [
        (lambda stream: stream.filter(lambda value: above(value, 5)), [(None, 9)]),
        (lambda stream: stream.filter(lambda value: value > 8 or above(value, 5)), [(None, 9)]),
        (lambda stream: stream.map(lambda value: above(value, 5)), [(None, False), (None, True)]),
        (
            lambda stream: stream.flat_map(lambda value: twice(value + 1)),
            [(None, 2), (None, 2), (None, 10), (None, 10)],
        ),
        (lambda stream: stream.key(lambda value: above(value, 5)), [("false", 1), ("true", 9)]),
    ],
)
def test_a_result_that_must_be_awaited_is(chain, expected):
    app = App("app")
    chain(app.stream("in")).to("out")
    with app.simulate() as test:
        for value in (1, 9):
            test.send("in", value, run=False)
        assert [(one.key, one.value) for one in test.read("out")] == expected


def test_a_generator_is_no_answer_of_a_filter():
    app = App("app")
    app.stream("in").filter(lambda items: (item > 5 for item in items)).to("out")
    with pytest.raises(AppFailed, match="returned a generator; return True or False"):
        app.simulate().send("in", [1])


@pytest.mark.parametrize("blank", ["", " ", "\r"])
def test_a_blank_line_is_skipped_where_json_is_expected_and_kept_as_text(blank):
    app = App("app")
    app.stream("in").to("out")
    app.stream("in", str).map(len).to("lengths")
    test = app.simulate()
    for line in ("1", blank, "2"):
        test.send("in", line)
    assert (values(test), values(test, "lengths")) == ([1, 2], [1, len(blank), 1])


class Sample(msgspec.Struct):
    celsius: list[float]


def per_degree(reading):
    return 1 / reading["celsius"]


@pytest.mark.parametrize(
    ("chain", "value", "said"),
    [
        (lambda app: app.stream("in", Sample), {"celsius": [1, "n/a"]}, r"\$.celsius\[1\]`, which is 'n/a'"),
        (lambda app: app.stream("in").map(per_degree), {"c": 1}, r"no field or key 'celsius'.*record is \{\"c\":1\}"),
        (lambda app: app.stream("in").map(per_degree), {"celsius": 0}, r"in per_degree, test_calls.py, line \d+"),
        (lambda app: app.stream("in", time="at"), {"at": "noon"}, r"'noon'.*the record's time \(at\)"),
        (lambda app: app.stream("in").map(dict).key(str).map(per_degree), {"c": 1}, r"record is \{'c': 1\}"),
        (lambda app: app.stream("in"), b"\xff" * 9000, r"record is b'\\xff[\\xf]{190,200}…;"),
    ],
    ids=["type", "missing field", "function", "time", "behind key", "no text"],
)
def test_an_error_names_field_value_and_cause(chain, value, said):
    app = App("app")
    chain(app).to("out")
    with pytest.raises(AppFailed, match=said):
        app.simulate().send("in", value)


@pytest.mark.parametrize("folder", ["/home/ann/.local/lib/python3.11/site-packages", "/usr/lib/python3/dist-packages"])
def test_an_error_names_the_line_of_the_program_wherever_a_library_is_installed(folder):
    library = eval(compile("lambda value: 1 / value", f"{folder}/units/main.py", "eval"))

    def convert(value):
        return library(value)

    app = App("app")
    app.stream("in").map(convert).to("out")
    with pytest.raises(AppFailed, match=r"in convert, test_calls.py, line \d+"):
        app.simulate().send("in", 0)


@pytest.mark.slow
def test_the_search_for_a_bad_row_repeats_no_good_one():
    if importlib.util.find_spec("polars") is None:  # its threads would disturb the tests of forks in this process
        missing("the extra polars is not installed")
    program = """
from zbroker.streams import App, AppFailed
for on_error in ("bad", None):
    app, stored = App("app", on_error=on_error), []

    @app.batches(app.stream("in").filter(bool), to="out")
    def store(frame):
        assert not {300, 301, 900} & set(frame["n"])
        stored.extend(frame["n"])
        return frame

    test = app.simulate()
    for n in range(1000):
        test.send("in", {"n": n}, run=False)
    try:
        test.run()
    except AppFailed as error:
        print(error.details["offset"], end=" ")
    assert stored == sorted(set(stored)) == [one.value["n"] for one in test.read("out")]
    print(len(stored), len(test.read("bad")) if on_error else 0)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stdout == "997 3\n300 300 0\n", done.stderr


# Ctrl-C ---


class SlowingDown:
    """A function with an effect. It becomes slow in the middle of a large slice, and the worker is told to stop."""

    def __init__(self):
        self.calls, self.test = [], None

    def __call__(self, value):
        self.calls.append(value)
        if value >= 1500 and self.test is not None:
            self.test.host.seconds += 0.5
            self.test.manager.halt.is_set = True
        return value

    def run(self, app, records=2000):
        test = self.test = app.simulate()
        for number in range(records):
            test.send("in", number, f"k{number % 3}", timestamp=test.now + number, run=False)
        test.run()
        test.manager.stop()
        test.run()
        assert (test.manager.is_done, test.warnings) == (True, [])
        assert 1500 < len(self.calls) < 1510
        self.test = None
        test.finish()
        assert sorted(self.calls) == list(range(records))
        return test


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["map", "state", "async", "behind flat_map", "behind a table", "behind key"])
def test_a_worker_that_is_to_stop_commits_after_the_call_that_is_running(kind):
    app, slow = App("app"), SlowingDown()

    def with_state(value, seen: State[int]):
        seen.value = (seen.value or 0) + 1
        return slow(value)

    async def awaited(value):
        await asyncio.sleep(0)
        return slow(value)

    stream = app.stream("in")
    if kind == "behind flat_map":
        stream = stream.flat_map(lambda value: [value, None]).filter(lambda value: value is not None)
    elif kind == "behind a table":
        stream = stream.join(app.table("table"), how="left").map(lambda pair: pair.left)
    elif kind == "behind key":
        stream = stream.key(str)
    (stream.process(with_state) if kind == "state" else stream.map(awaited if kind == "async" else slow)).to("out")
    with slow.run(app) as test:
        assert (values(test), committed(test).counts.processed) == (list(range(2000)), 2000)
        if kind == "state":
            assert sum(test.state("with_state").values()) == 2000


@pytest.mark.slow
def test_records_that_were_put_back_do_not_also_wait_in_a_join():
    app, slow = App("app"), SlowingDown()
    app.stream("in").join(app.table("table")).map(lambda pair: slow(pair.left)).to("out")
    with app.simulate() as test:
        slow.test = test
        test.send("table", 1, "k0")
        for number in range(2000):
            test.send("in", number, f"k{number % 2}", run=False)
        test.run()
        test.manager.stop()
        test.run()
        assert 750 < len(slow.calls) < 760
        slow.test = None
        test.finish()
        test.send("table", 1, "k1")
        assert sorted(values(test)) == list(range(2000))


@pytest.mark.slow
def test_records_that_were_put_back_have_not_moved_event_time():
    app, slow = App("app", late="late"), SlowingDown()
    app.stream("in").map(slow).window(tumbling("10ms", grace="0")).aggregate(n=count()).to("out")
    test = slow.run(app)
    assert (sum(n for *_, n in counts(test)), times(test)) == (2000, [])


@pytest.mark.slow
def test_a_task_computes_while_its_commit_is_under_way_and_sends_nothing_of_it_early():
    app, calls = App("app"), []

    def slow(value):
        calls.append(value)
        test.host.seconds += 0.0005
        return value

    app.stream("in", str).map(slow).window(tumbling("100ms", grace="0")).aggregate(n=count()).to("out")
    test = app.simulate()
    test.run()
    send_at(test, *range(3000), run=False)
    while not calls:
        test.step()
    first = len(calls)
    for _ in range(10):  # the broker answers nothing
        test.manager.step()
    assert first < len(calls) < 3000
    assert [message.topic for message, body, _ in test.host.requests if body] == ["_streams.app.out.commits"]
    test.finish()
    assert counts(test) == [("k", start, start + 100, 100) for start in range(0, 3000, 100)]
