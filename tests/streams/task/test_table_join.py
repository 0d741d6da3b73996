"""Records that come to an inner join before their keys are in the table."""

import random
from dataclasses import dataclass

import pytest
from streams.apps import committed, late_count, skip, values

from zbroker.errors import AppFailed
from zbroker.streams import App, count, session, tumbling


def make_app(before=lambda stream: stream, after=lambda pairs: pairs.map(list), how="inner", **options):
    app = App("app", **options)
    after(before(app.stream("in")).join(app.table("table"), how=how)).to("out")
    return app


def lefts(pairs):
    return pairs.map(lambda pair: pair.left)


def send(test, key, numbers):
    for number in numbers:
        test.send("in", number, key, run=False)
    test.run()


def test_a_record_is_joined_once_when_its_key_appears_and_keeps_its_time_and_headers():
    with make_app().simulate() as test:
        sent = test.now
        test.send("in", 1, "ann", headers={"trace": b"7"})
        test.finish()
        test.advance("1h")
        test.send("table", 10, "ann", run=False)
        test.finish()
        test.send("table", 11, "ann")
        (record,) = test.read("out")
        assert (record.value, record.timestamp, record.headers) == ([1, 10], sent, (("trace", b"7"),))


def test_records_of_a_deleted_key_wait_for_its_return():
    with make_app().simulate() as test:
        send(test, "ann", [1])
        test.send("table", 10, "ann")
        test.send("table", None, "ann")
        send(test, "ann", [2])
        assert values(test) == [[1, 10]]
        test.send("table", 11, "ann")
        assert values(test) == [[2, 11]]


def test_a_left_join_never_waits_and_pairs_what_an_inner_join_has_kept():
    with make_app().simulate() as test:
        send(test, "ann", [1])
        test.pipelines = make_app(how="left").pipelines()
        test.crash()
        send(test, "ann", [2])
        test.send("table", 10, "ann")
        assert values(test) == [[2, None], [1, 10]]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_each_keys_records_come_once_and_in_order_despite_crashes(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr("zbroker.streams.operators.key_queues.BLOCK_BYTES", rng.choice([1, 500]))
    monkeypatch.setattr("zbroker.streams.operators.key_queues.BLOCKS_A_READ", 3)
    monkeypatch.setattr("zbroker.streams.task.processor.RECORDS_MAX", rng.choice([1, 7, 1000]))
    sent = {key: [] for key in "abc"}
    with make_app(after=lefts).simulate(partitions=rng.choice([1, 2])) as test:
        for number in range(300):
            key = rng.choice("abc")
            sent[key].append(number)
            test.send("in", number, key, run=rng.random() < 0.1)
            if rng.random() < 0.05:
                test.send("table", rng.choice([1, None]), key, run=False)
                for _ in range(rng.randrange(30)):
                    test.step()
                test.crash()
        for key in sent:
            test.send("table", 1, key)
        records = test.read("out")
        assert {key: [one.value for one in records if one.key == key] for key in sent} == sent
        assert committed(test).counts.state_keys <= len(sent) + 1


@pytest.mark.usefixtures("flaws_ignored")
def test_only_a_rows_newest_version_waits_and_a_withdrawn_row_does_not():
    app = App("app")
    totals = app.stream("in").aggregate(n=count()).filter(lambda row: row["n"] < 3)
    lefts(totals.join(app.table("table"))).to_table("out")
    with app.simulate() as test:
        for key in "aabbb":
            test.send("in", 1, key)
        test.send("table", 1, "a")
        test.send("table", 1, "b")
        assert [(one.key, one.value) for one in test.read("out") if one.value] == [("a", {"n": 2})]


@pytest.mark.slow
@pytest.mark.parametrize("windows", [tumbling("1m"), session("10s")])
@pytest.mark.parametrize("appears_after", [0, 15, 8])
def test_a_windows_result_that_has_waited_is_still_replaced_by_its_correction(windows, appears_after):
    with make_app(lambda stream: stream.window(windows).aggregate(n=count()), lefts).simulate() as test:
        start = test.now
        for second in 0, 15, 8:
            test.send("in", 1, "van", timestamp=start + second * 1000)
            test.finish()
            if second == appears_after:
                test.send("table", 1, "van")
        assert ([row.value["n"] for row in test.rows("out")], test.warnings) == ([3], [])


@pytest.mark.usefixtures("flaws_ignored")
def test_a_waiting_session_that_a_filter_drops_leaves_no_earlier_row():
    sessions = make_app(
        lambda stream: stream.window(session("30s")).aggregate(n=count()),
        lambda pairs: lefts(pairs).filter(lambda row: row["n"] != 2),
    )
    with sessions.simulate() as test:
        start = test.now - 600_000
        for second in range(3):
            test.send("in", 1, "van", timestamp=start + second * 1000)
            test.finish()
        test.send("table", 1, "van")
        assert [row.value["n"] for row in test.rows("out")] == [3]


@pytest.mark.slow
def test_an_alarm_gets_the_readings_that_have_waited():
    with make_app(after=lambda pairs: pairs.alarm(lambda pair: pair.left, above=5, after="1m")).simulate() as test:
        start = test.now
        for reading in 1, 9, 9, 1:
            test.send("in", reading, "freezer")
            test.advance("1m")
        test.send("table", 1, "freezer")
        test.advance("1m")
        assert [(one["since"] - start, "cleared" in one) for one in values(test)] == [(60_000, False), (60_000, True)]


@pytest.mark.slow
def test_a_window_with_a_limit_reports_a_record_that_has_waited_too_long():
    app = make_app(after=lambda pairs: pairs.window(tumbling("1m")).aggregate(n=count()), clock="shared")
    with app.simulate() as test:
        send(test, "ann", [1])
        test.advance("5m")
        assert late_count(test) == 0
        test.send("table", 1, "ann")
        assert late_count(test) == 1


# The budget ---


@pytest.mark.slow
def test_flooding_keys_lose_only_their_own_records_and_are_reported_only_if_they_appear():
    with make_app(after=lefts, history=30_000).simulate() as test:
        send(test, "ann", range(3))
        send(test, "bob", range(50))
        for first in range(0, 1000, 50):
            send(test, "flood", range(first, first + 50))
            send(test, "torrent", range(50))
        assert committed(test).counts.state_bytes < 33_000
        test.crash()
        test.send("table", 1, "ann")
        test.send("table", 1, "bob")
        assert (values(test), test.warnings) == ([*range(3), *range(50)], [])
        test.send("table", 1, "flood")
        kept = values(test)
        assert kept == list(range(kept[0], 1000))
        (warning,) = test.warnings
        assert "lacks earlier records" in warning


@pytest.mark.slow
def test_a_new_key_finds_room_among_many_keys_that_never_match(monkeypatch):
    monkeypatch.setattr("zbroker.streams.operators.key_queues.LOSS_DIGITS", 1)
    with make_app(after=lefts, history=30_000).simulate() as test:
        for key in range(1000):
            test.send("in", 0, key, run=key % 20 == 0)
            if key == 970:
                send(test, "ann", range(3))
        test.send("table", 1, "ann")
        test.finish()
        assert (values(test), test.warnings) == ([0, 1, 2], [])
        assert committed(test).counts.state_bytes < 30_000


@pytest.mark.parametrize("fields", [["a"], ["a", "b"]])
def test_null_keys_do_not_wait(fields):
    with make_app(lambda stream: stream.key(*fields)).simulate() as test:
        test.send("in", {"a": None, "b": 1})
        assert committed(test).counts.state_keys == 0


# Values and failures ---


@dataclass
class Sale:
    amount: int


@pytest.mark.parametrize("prepare", [lambda sales: sales, lambda sales: sales.map(lambda sale: sale).key()])
def test_a_waiting_value_keeps_its_type(prepare):
    app = App("app")
    prepare(app.stream("in", Sale)).join(app.table("table")).map(lambda pair: pair.left.amount).to("out")
    with app.simulate() as test:
        test.send("in", {"amount": 5}, "ann")
        test.crash()
        test.send("table", 1, "ann")
        assert values(test) == [5]


@pytest.mark.parametrize("make", [lambda _: object(), lambda _: bytes(8 << 20)])
def test_a_value_that_state_cannot_hold_stops_nothing_and_is_reported_if_its_key_appears(make):
    with make_app(lambda stream: stream.map(make), lambda pairs: pairs.map(lambda pair: pair.right)).simulate() as test:
        send(test, "ann", [1])
        assert test.warnings == []
        test.send("table", 10, "ann")
        send(test, "ann", [2])
        assert (values(test), len(test.warnings)) == ([10], 1)


@pytest.mark.parametrize("on_error", ["bad", None])
def test_a_pair_that_fails_is_set_aside_or_skipped_alone(on_error):
    with make_app(after=lambda pairs: pairs.map(lambda pair: 6 // pair.left), on_error=on_error).simulate() as test:
        send(test, "ann", [1, 0, 2])
        test.send("table", 1, "ann", run=False)
        if on_error:
            assert values(test, "bad") == [0]
        else:
            with pytest.raises(AppFailed, match="topic in, partition 0, offset 1"):
                test.run()
            skip(test)
        assert values(test) == [6, 3]
