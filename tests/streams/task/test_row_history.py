"""Inner joins and session windows give the rows of SQL in any order of arrival, within a budget of bytes."""

from __future__ import annotations

import random
from contextlib import closing

import duckdb
import pytest

from zbroker.streams import App, State, count, distinct, session, total, tumbling
from zbroker.streams.operators import row_history
from zbroker.streams.simulation import START
from zbroker.streams.task import processor

ZERO = START - 86_400_000
GAP, BEFORE, AFTER = 10, 3, 8
SESSIONS = f"""
    SELECT key, min(time) AS start, max(time) + {GAP} AS stop, count(*) AS n, sum(id) AS ids, count(DISTINCT id % 5)
    FROM (
        SELECT *, count(*) FILTER (pause >= {GAP}) OVER (PARTITION BY key ORDER BY time) AS number
        FROM (SELECT *, time - lag(time) OVER (PARTITION BY key ORDER BY time) AS pause FROM {{}})
    ) GROUP BY key, number
"""
PAIRS = f"""
    SELECT a.key, a.id AS id, b.id AS other, greatest(a.time, b.time) AS time FROM records a JOIN records b
    ON a.key = b.key AND a.topic = 'a' AND b.topic = 'b' AND b.time BETWEEN a.time - {BEFORE} AND a.time + {AFTER}
"""


def sessions_of(stream, **options):
    windowed = stream.window(session(f"{GAP}ms", grace="2ms"), **options)
    return windowed.aggregate(n=count(), ids=total("id"), kinds=distinct(lambda value: value["id"] % 5))


def session_row(row):
    return [row["start"] - ZERO, row["end"] - ZERO, row["n"], row["ids"], row["kinds"]]


def join(a, b, **options):
    return a.join(b, before=f"{BEFORE}ms", after=f"{AFTER}ms", grace="2ms", **options)


def sessions(a, b, **options):
    return sessions_of(a.merge(b), **options).map(session_row)


def pairs(a, b, **options):
    return join(a, b, **options).map(lambda pair: [pair.left["id"], pair.right["id"]])


def long_sessions(a, b):
    return sessions(a, b).filter(lambda row: row[2] > 2)


def sessions_of_pairs(a, b):
    return sessions_of(join(a, b).map(lambda pair: pair.left)).map(session_row)


def windows_of_pairs(a, b):
    windows = join(a, b).window(tumbling("100ms", grace="0")).aggregate(n=count())
    return windows.map(lambda row: [row["start"] - ZERO, row["n"]])


def windows_of_sessions(a, b):
    windows = sessions_of(a.merge(b)).key(lambda _: "all").window(tumbling("200ms", grace="0"))
    totals = windows.aggregate(sessions=count(), n=total("n"))
    return totals.map(lambda row: [row["start"] - ZERO, row["sessions"], row["n"]])


QUERIES = {
    sessions: SESSIONS.format("records"),
    pairs: f"SELECT key, id, other FROM ({PAIRS})",
    long_sessions: f"FROM ({SESSIONS.format('records')}) WHERE n > 2",
    sessions_of_pairs: SESSIONS.format(f"({PAIRS})"),
    windows_of_pairs: f"SELECT key, time // 100 * 100, count(*) FROM ({PAIRS}) GROUP BY ALL",
    windows_of_sessions: (
        f"SELECT 'all', (stop - 1) // 200 * 200, count(*), sum(n) FROM ({SESSIONS.format('records')}) GROUP BY ALL"
    ),
}
pytestmark = pytest.mark.slow
both = pytest.mark.parametrize("program", [sessions, pairs])
seeds = pytest.mark.parametrize("seed", range(10))


def make_app(program, *, rekey=False, **settings):
    app = App("test", **settings)
    streams = [app.stream(topic) for topic in "ab"]
    program(*[stream.key("key") if rekey else stream for stream in streams]).to("out")
    return app


def expected(program, records):
    with closing(duckdb.connect(config={"threads": 1})) as database:
        values = ", ".join(map(str, records))
        database.execute(f"CREATE TABLE records AS FROM (VALUES {values}) AS given (time, key, topic, id)")
        return sorted(database.execute(QUERIES[program]).fetchall())


def rows(test):
    return sorted((record.key, *record.value) for record in test.rows("out"))


def late_ids(test):
    return {record.value["id"] for record in test.rows("late")}


def random_records(rng, keys="xyz"):
    return [(rng.randrange(400), rng.choice(keys), rng.choice("ab"), number) for number in range(120)]


def send(test, *records, run=True):
    for time, key, topic, number in records:
        test.send(topic, {"id": number, "key": key}, key, timestamp=ZERO + time, run=False)
    if run:
        test.run()


def play(test, records, rng):
    """Sends records with random commits, crashes, pauses and ends of the input between them."""
    for record in records:
        send(test, record, run=rng.random() < 0.2)
        chance = rng.random()
        if chance < 0.03:
            for _ in range(rng.randrange(30)):
                test.step()
            test.crash()
        elif chance < 0.04:
            test.finish()
        elif chance < 0.045:
            test.advance("7s")
    test.finish()


def disordered(records, rng):
    spread = rng.choice([20, 100, 10_000])
    return sorted(records, key=lambda record: record[0] + rng.randrange(spread))


def stored(test):
    test.run()
    return test.host.stores["out-0"].scan(b"s0/", b"s1")


def restart(test, program, **settings):
    app = make_app(program, **settings)
    with app.simulate() as other:
        test.pipelines, test._settings = other.pipelines, other._settings
    test.crash()


@seeds
@pytest.mark.parametrize("program", QUERIES)
@pytest.mark.usefixtures("flaws_ignored")
def test_rows_equal_sql_in_any_order(program, seed):
    rng = random.Random(f"{program.__name__} {seed}")
    records = random_records(rng)
    with make_app(program, rekey=rng.random() < 0.3).simulate(partitions=rng.choice([1, 1, 2])) as test:
        play(test, disordered(records, rng), rng)
        assert rows(test) == expected(program, records)
        assert test.warnings == []


@seeds
@both
@pytest.mark.parametrize("edges", [1500, row_history.EDGES_BYTES])
def test_with_a_tiny_budget_each_record_counts_or_is_late(program, edges, seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(row_history, "EDGES_BYTES", edges)
    monkeypatch.setattr(processor, "RECORDS_MAX", rng.choice([3, 1000]))
    records = random_records(rng, rng.choice(["xy", "stuvwxyz"]))
    with make_app(program, history=rng.choice([0, 1000, 4000]), late="late").simulate() as test:
        play(test, disordered(records, rng), rng)
        late = late_ids(test)
        assert rows(test) == expected(program, [record for record in records if record[3] not in late])


@seeds
@both
def test_ordered_devices_lose_nothing_with_a_tiny_budget(program, seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(processor, "RECORDS_MAX", rng.choice([3, 1000]))
    records = random_records(rng)
    if program is sessions:
        records = [(time, key, "a" if key == "x" else "b", number) for time, key, _, number in records]
    delays = {(key, topic): rng.choice([0, 0, 150, 1000]) for key in "xyz" for topic in "ab"}
    with make_app(program, history=rng.choice([0, 1000])).simulate() as test:
        play(test, sorted(records, key=lambda record: record[0] + delays[record[1:3]]), rng)
        assert rows(test) == expected(program, records)
        assert test.warnings == []


@seeds
@both
def test_a_history_may_begin_and_end_while_an_app_has_state(program, seed):
    rng = random.Random(seed)
    records = sorted(random_records(rng), key=lambda record: record[0] + rng.randrange(60))
    with make_app(program, late="late").simulate() as test:
        for number, record in enumerate(records):
            send(test, record)
            if number % 20 == 19:
                clock = None if number % 40 < 20 else "shared"
                restart(test, program, late="late", history=rng.choice([0, "1MiB"]), clock=clock)
        test.advance("10s")
        late = late_ids(test)
        assert rows(test) == expected(program, [record for record in records if record[3] not in late])
        assert set(stored(test)) <= {b"s0/n"}


@both
@pytest.mark.parametrize("keys", [4, 10**6], ids=["fixed keys", "new keys"])
def test_state_is_level_at_ten_times_the_budgets_input(program, keys, monkeypatch):
    if keys > 4:
        monkeypatch.setattr(row_history, "EDGES_BYTES", 5000)
    sizes = []
    with make_app(program, history=10_000).simulate() as test:
        for first in range(1000, 1600, 50):
            send(test, *[(n * 20, f"{n % keys}", topic, n) for n in range(first, first + 50) for topic in "ab"])
            sizes.append(sum(100 + len(key) + len(value) for key, value in stored(test).items()))
        test.finish()
        assert len(test.read("out")) == 600, "input in order writes each row once"
    assert 10_000 < sizes[1] < 20_000
    assert max(sizes[2:]) <= sizes[1] * 1.05


@both
def test_a_record_beyond_the_budget_is_reported_with_the_setting(program):
    records = [(time, "x", topic, time) for time in range(0, 400, 20) for topic in "ab"]
    with make_app(program, history=1000).simulate() as test:
        send(test, *records)
        send(test, (1, "x", "a", 1))
        test.finish()
        assert rows(test) == expected(program, records)
        assert "App(history=" in test.warnings[0]


@both
def test_the_time_of_an_unset_clock_is_late(program):
    with make_app(program, history="1MiB", late="late").simulate() as test:
        send(test, (0, "x", "a", 0), (5000 - ZERO, "x", "a", 1))
        assert late_ids(test) == {1}


def remember(value, state: State[int]):
    return value


CLOCKED = {
    "shared sessions": (sessions, {"clock": "shared"}),
    "shared join": (pairs, {"clock": "shared"}),
    "late= of the app": (sessions, {"late": "late", "clock": "key"}),
    "late= of the window": (lambda a, b: sessions(a, b, late="late"), {}),
    "late= of the join": (lambda a, b: pairs(a, b, late="late"), {}),
    "left join": (lambda a, b: join(a, b, how="left"), {}),
    "join before State": (lambda a, b: pairs(a, b).process(remember), {}),
    "sessions before State": (lambda a, b: sessions(a, b).process(remember), {}),
    "sessions before ttl=": (lambda a, b: sessions(a, b).aggregate(n=count(), ttl="1d"), {}),
    "sessions that are no rows": (lambda a, b: sessions(a, b).flat_map(list), {}),
}


@pytest.mark.parametrize(("program", "settings"), CLOCKED.values(), ids=CLOCKED)
def test_settings_and_actions_leave_lateness_to_the_watermark(program, settings):
    with make_app(program, **settings).simulate() as test:
        send(test, *[(time, "x", topic, time) for time in (0, 100) for topic in "ab"])
        assert test.read("out")
        send(test, (1, "x", "a", 1))
        assert test.read("out") == []
        assert sum(task.progress.counts.late for task in test.manager.tasks.values()) == 1


@both
def test_adding_a_topic_for_late_records_keeps_the_history(program):
    records = [(time, "x", topic, time) for time in (0, 100, 1) for topic in "ab"]
    with make_app(program).simulate() as test:
        send(test, *records[:4])
        restart(test, program, late="late")
        send(test, *records[4:])
        test.finish()
        assert rows(test) == expected(program, records)
        assert "before the app had late=" in test.warnings[0]


def close_each(test, *times):
    for time in times:
        send(test, (time, "x", "a", time))
        test.finish()


@pytest.mark.usefixtures("flaws_ignored")
def test_a_session_replaces_the_last_result_that_has_passed_a_filter():
    with make_app(lambda a, b: sessions(a, b).filter(lambda row: row[2] != 2)).simulate() as test:
        close_each(test, 0, 1)
        close_each(test, 2)
        assert rows(test) == [("x", 0, 12, 3, 3, 3)]


def test_a_session_replaces_more_rows_than_one_header_names():
    with make_app(sessions).simulate() as test:
        for first in 0, 5:
            send(test, *[(time, "x", "a", 0) for time in range(first, 2500, GAP)])
            test.finish()
        assert rows(test) == [("x", 0, 2505, 500, 0, 1)]


def test_a_session_replaces_its_predecessors_behind_a_table_join():
    app = App("test")
    sessions_of(app.stream("a")).join(app.table("vans")).map(lambda pair: [pair.left["n"], pair.right]).to("out")
    with app.simulate() as test:
        test.send("vans", 7, "x")
        close_each(test, 0, 15, 8)
        assert rows(test) == [("x", 3, 7)]


def test_changes_continue_a_closed_session():
    with make_app(lambda a, b: sessions_of(a.merge(b)).changes().map(session_row)).simulate() as test:
        close_each(test, 0, 15, 8)
        assert [record.value[:3] for record in test.rows("out")] == [[0, 10, 1], [15, 25, 1], [0, 25, 3]]


def test_a_total_without_a_window_counts_merged_sessions_once():
    with make_app(lambda a, b: sessions_of(a.merge(b)).aggregate(sessions=count(), n=total("n"))).simulate() as test:
        close_each(test, 0, 15, 8)
        assert test.read("out")[-1].value == {"sessions": 1, "n": 3}


def test_large_sets_of_closed_sessions_merge_and_count_for_the_budget():
    def visitors(a, b):
        return a.merge(b).window(session(f"{GAP}ms", grace="0")).aggregate(n=distinct("id")).map(lambda row: [row["n"]])

    with make_app(visitors, history="1MiB").simulate() as test:
        for time in 0, 15, 8:
            send(test, *[(time, "x", "a", time + number) for number in range(1100)])
            test.finish()
        assert rows(test) == [("x", 1115)]
        assert len(stored(test)) > 1115
        restart(test, visitors, history="10KiB")
        close_each(test, *range(100, 6000, 100))
        assert len(stored(test)) < 200


def test_another_app_passes_on_which_rows_a_session_replaces():
    app = App("copy")
    app.stream("in").map(str).to("out")
    with app.simulate() as test:
        for value, replaced in (1, b""), (2, b""), (3, b""), (4, b"1 3"):
            test.send("in", value, "x", headers=[("zbroker.row", b"%d" % value), ("zbroker.replaces", replaced)])
        assert [record.value for record in test.rows("out")] == ["2", "4"]
