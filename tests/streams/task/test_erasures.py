"""An app forgets an erased key, or stops."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from streams.apps import committed, skip, values
from streams.erasing import Erasing

from zbroker import AppFailed
from zbroker.protocol import messages
from zbroker.protocol.copies import ALWAYS, EXCEPT_KEYS
from zbroker.protocol.erasures import carried_over
from zbroker.streams import App, AppSimulation, Out, State, Timer, count, distinct, hopping, session, total, tumbling
from zbroker.streams.operators.blocks import entries_of
from zbroker.streams.simulation import START
from zbroker.streams.state_store import StateStore
from zbroker.streams.task.erasures import least_followed

NAME = "Quillfeather"
KEYS = ("ann", NAME, "bob")
MINUTE = 60_000
Program = Callable[[App], Any]


def running(app: App) -> None:
    app.stream("in").aggregate(n=total("n")).to_table("out")


def rekeyed(app: App) -> None:
    app.stream("in").key("n").aggregate(n=count()).to_table("out")


def stateless(app: App) -> None:
    app.stream("in").filter(lambda one: one["n"] >= 0).to("out")


def windows(app: App) -> None:
    app.stream("in").window(tumbling("1m")).aggregate(n=total("n")).to_table("out")


def with_timer(app: App) -> None:
    def on_timer(seen: State[int]) -> Any:
        yield {"n": seen.value}

    @app.each(app.stream("in"), to="out", on_timer=on_timer, ttl="1d")
    def add(one: Any, seen: State[int], timer: Timer) -> None:
        seen.value = (seen.value or 0) + one["n"]
        timer.due = timer.now + 3 * MINUTE


def chained(app: App) -> None:
    minutes = app.stream("in").window(tumbling("1m")).aggregate(n=total("n"))
    minutes.window(tumbling("5m")).aggregate(n=total("n")).to_table("out")


def large_sets(stream: Any) -> Any:
    return stream.flat_map(lambda one: [{"n": one["n"] * 1000 + more} for more in range(150)])


BY_KEY: dict[str, Program] = {
    "running": running,
    "stateless": stateless,
    "windows": windows,
    "timer": with_timer,
    "chained": chained,
    "ttl": lambda app: app.stream("in").aggregate(n=total("n"), ttl="1d").to_table("out"),
    "plain windows": lambda app: app.stream("in").window(tumbling("1m")).aggregate(n=total("n")).to("out"),
    "changes": lambda app: app.stream("in").window(tumbling("1m")).aggregate(n=count()).changes().to_table("out"),
    "hopping": lambda app: app.stream("in").window(hopping("3m", "1m")).aggregate(n=total("n")).to_table("out"),
    "sessions": lambda app: app.stream("in").window(session("30s")).aggregate(n=total("n")).to_table("out"),
    "key clocks": lambda app: app.stream("in").window(tumbling("1m"), late="late").aggregate(n=count()).to("out"),
    "sets": lambda app: large_sets(app.stream("in")).window(tumbling("1m")).aggregate(n=distinct("n")).to_table("out"),
    "total of windows": lambda app: (
        app.stream("in").window(tumbling("1m")).aggregate(n=total("n")).aggregate(n=total("n")).to_table("out")
    ),
}


def simulated(program: Program, partitions: Any = 1, **options: Any) -> Erasing:
    app = App("app", **options)
    program(app)
    return Erasing(app, partitions)


def fill(test: AppSimulation, keys: tuple[str, ...], minutes: range) -> None:
    for minute in minutes:
        for key in keys:
            test.send("in", {"n": minute + 1}, key, timestamp=START + minute * MINUTE, run=False)
        test.run()


def rows(test: AppSimulation) -> list[tuple[str, str]]:
    return sorted((row.key, repr(row.value)) for row in test.rows("out"))


def stored(test: AppSimulation) -> dict[bytes, bytes]:
    """Returns the operators' state, with the blocks uncompressed."""
    found = {}
    for task, store in test.host.stores.items():
        for key, value in store.scan(b"s", b"t").items():
            is_block = key[4:6] in (b"rb", b"eb")
            found[task.encode() + key] = msgspec.msgpack.encode(entries_of(value)) if is_block else value
    return found


def has_name(test: AppSimulation) -> bool:
    return any(NAME.encode() in key + value for key, value in stored(test).items())


@pytest.mark.parametrize("name", BY_KEY)
def test_an_app_goes_on_as_if_an_erased_key_had_never_come(name: str) -> None:
    options = {} if name == "key clocks" else {"history": 500}  # so that some windows are only in the output
    erasing, model = simulated(BY_KEY[name], 2, **options), simulated(BY_KEY[name], 2, **options).test
    test = erasing.test
    for one, keys in (test, KEYS), (model, ("ann", "bob")):
        fill(one, keys, range(12))
        for key in keys:
            one.send("in", {"n": 0}, key, timestamp=START + 10**10, arrival=one.now)
    assert has_name(test) or name == "stateless"
    erasing.erase(NAME)
    model.advance("2s")
    assert not has_name(test)
    assert NAME not in {row.key for row in test.rows("out")}
    assert {(one.erasure, one.obstacle, one.stops) for one in erasing.followed()} == {("e0", "", EXCEPT_KEYS)}
    assert sum(task.progress.counts.state_keys for task in test.manager.tasks.values()) == len(stored(test))
    if name == "sets":
        assert sum(b"s0/u" in key for key in stored(test)) <= sum(b"s0/u" in key for key in stored(model))
    for one in test, model:
        fill(one, KEYS, range(12, 15))
        one.finish()
    assert rows(test) == rows(model)


@pytest.mark.parametrize("name", ["windows", "sessions", "timer", "key clocks"])
def test_no_total_counts_a_forgotten_key(name: str) -> None:
    erasing = simulated(BY_KEY[name], **({} if name == "key clocks" else {"history": 500}))
    fill(erasing.test, KEYS, range(12))
    erasing.test.send("in", {"n": 0}, NAME, timestamp=START + 10**10, arrival=erasing.test.now)
    erasing.erase(*KEYS)
    (local,) = erasing.test.host.stores.values()
    store = StateStore(local, 0)
    for total_name, fields in {b"Hrn": [0, 1], b"Hen": [0, 1], b"Hn": [2], b"h": [0, 1]}.items():
        assert not any((store.get(b"s0/" + total_name) or [0] * 3)[field] for field in fields), total_name
    assert not any(store.get(b"s0/" + counter) for counter in (b"Cn", b"Gn", b"Fn"))


def test_the_table_and_the_commit_log_are_compacted_after_the_withdrawal() -> None:
    erasing = simulated(running, {"in": 2})
    test = erasing.test
    fill(test, KEYS, range(2))
    test.read("out")
    erasing.erase(NAME)
    assert [(one.key, one.value) for one in test.read("out")] == [(NAME, None)]
    (table, table_ends), (log, log_ends) = erasing.compactions
    assert (table, table_ends) == ("out", [test.broker.logs["out"][0].end])
    later = [one for one in test.broker.logs[log][len(log_ends) - 1].batches if one.header.base_offset >= log_ends[-1]]
    assert later
    assert not any(NAME.encode() in one.chunk for one in later)


def test_an_output_without_compaction_loses_the_keys_records() -> None:
    erasing = simulated(windows)
    fill(erasing.test, KEYS, range(3))
    erasing.erase(NAME)
    assert {one.key for one in erasing.test.read("out")} == {"ann", "bob"}
    output = erasing.test.broker.topics["out"]
    assert [(one.salt, one.is_whole_keys) for one in output.erasures] == [(output.topic_id, True)]


def test_rows_of_a_table_follow_with_their_tombstone() -> None:
    erasing = simulated(lambda app: app.table("in").rows().map(lambda one: one["n"]).to_table("out"))
    test = erasing.test
    test.broker.alter_topic("in", cleanup="compact")
    fill(test, KEYS, range(2))
    erasure = erasing.prepare(NAME)
    test.send("in", None, NAME)
    erasing.commit("in", erasure)
    erasing.settle()
    assert rows(test) == [("ann", "2"), ("bob", "2")]
    assert [topic for topic, _ in erasing.compactions] == ["out", "_streams.app.out.commits"]


@pytest.mark.parametrize("until_end", [False, True])
def test_a_table_of_a_table_is_compacted_after_the_withdrawal_has_passed(until_end: bool) -> None:
    def program(app: App) -> None:
        app.stream("in").aggregate(n=total("n")).to_table("totals")
        app.table("totals").rows().map(lambda one: one["n"]).to_table("out")

    erasing = simulated(program)
    test = erasing.test
    fill(test, KEYS, range(2))
    erasing.commit("in", erasing.prepare(NAME))
    test.finish() if until_end else erasing.settle()
    assert rows(test) == [("ann", "3"), ("bob", "3")]
    assert ("out", [test.broker.logs["out"][0].end]) in erasing.compactions
    assert len(dict(erasing.compactions)) == len(erasing.compactions) == 4
    test.send("totals", None, "ann")  # an ordinary deletion
    erasing.settle()
    assert len(erasing.compactions) == 4


@pytest.mark.parametrize("program", [running, windows])
def test_a_kill_at_any_step_changes_nothing_and_later_records_count_once(program: Program) -> None:
    expected = None
    for steps in itertools.count(0, 3):
        erasing = simulated(program)
        with erasing.test as test:
            fill(test, KEYS, range(2) if program is running else range(1))
            erasure = erasing.prepare(NAME)
            test.send("in", {"n": 70}, NAME)  # the app takes it before it learns of the erasure
            erasing.commit("in", erasure)
            test.crash()
            is_done = not all(test.step() for _ in range(steps))
            test.crash()
            erasing.settle()
            test.finish()
            assert [row.value["n"] for row in test.rows("out") if row.key == NAME] == [70], steps
            assert rows(test) == (expected := expected or rows(test))
            assert "_streams.app.out.commits" in dict(erasing.compactions), steps
        if is_done:
            break
    assert steps > 20


def test_records_that_were_fetched_ahead_do_not_bring_the_key_back() -> None:
    for steps in range(6):
        erasing = simulated(running)
        test = erasing.test
        fill(test, KEYS, range(1))
        test.send("in", {"n": 5}, NAME, run=False)
        for _ in range(steps):
            test.step()
        erasing.erase(NAME)
        assert [key for key, _ in rows(test)] == ["ann", "bob"]
        assert not has_name(test)


def joined(app: App) -> None:
    app.stream("other").join(app.table("in")).map(str).to("out")


def with_out(app: App) -> None:
    @app.each(app.stream("in"), to="out")
    def move(one: Any) -> Any:
        yield Out(one, key="all")


def merged(app: App) -> None:
    app.stream("in").merge(app.stream("other")).aggregate(n=count()).to_table("out")


@pytest.mark.parametrize(
    ("program", "keys", "selection", "stops"),
    [
        (running, [NAME], {"since": START}, EXCEPT_KEYS),
        (running, [NAME], {"once": "fix"}, EXCEPT_KEYS),
        (running, [], {"since": START}, EXCEPT_KEYS),
        (stateless, [NAME], {"since": START}, EXCEPT_KEYS),
        (rekeyed, [NAME], {}, ALWAYS),
        (joined, [NAME], {}, ALWAYS),
        (with_out, [NAME], {}, ALWAYS),
        (merged, [NAME], {}, ALWAYS),
    ],
)
def test_an_app_stops_until_its_results_are_accepted(program: Program, keys, selection, stops: str) -> None:
    erasing = simulated(program, 2)
    test = erasing.test
    fill(test, KEYS, range(2))
    assert {one.stops for one in erasing.followed()} == {stops}
    before = rows(test)
    with pytest.raises(AppFailed, match=r"erased from in, .* --afresh, .* `zbroker app skip app`"):
        erasing.erase(*keys, **selection)
    with pytest.raises(AppFailed, match="erased from in"):
        test.finish()
    assert skip(test)
    test.finish()
    test.run()
    assert rows(test) == before
    assert ("e0", "") in {(one.erasure, one.obstacle) for one in erasing.followed()}
    assert not any(one.obstacle for one in erasing.followed())


def test_accepting_covers_no_later_erasure_and_still_forgets_keys() -> None:
    erasing = simulated(running)
    test = erasing.test
    fill(test, KEYS, range(2))
    erasing.commit("in", erasing.prepare("ann", since=START))
    with pytest.raises(AppFailed):
        erasing.erase(NAME)
    assert [one.erasure for one in committed(test).positions.values()] == [""]
    erasing.commit("in", erasing.prepare("bob", since=START))
    skip(test)
    with pytest.raises(AppFailed):
        test.run()
    skip(test)
    erasing.settle()
    assert [key for key, _ in rows(test)] == ["ann", "bob"]


def test_one_argument_accepts_for_good_and_keys_are_still_forgotten() -> None:
    erasing = simulated(running, on_erasure="accept")
    fill(erasing.test, KEYS, range(2))
    erasing.erase("ann", since=START)
    erasing.erase(NAME)
    assert rows(erasing.test) == [("ann", "{'n': 3}"), ("bob", "{'n': 3}")]
    assert erasing.followed() == {messages.Followed("app", "app", "e1")}


def test_an_app_with_an_alarm_goes_on_and_is_named_until_that_is_accepted() -> None:
    def program(app: App) -> None:
        rekeyed(app)
        app.stream("in").alarm("n", above=5).to("alarms")

    erasing = simulated(program)
    test = erasing.test
    fill(test, KEYS, range(2))
    erasing.erase(NAME)
    test.crash()
    fill(test, ("ann",), range(8, 9))
    assert len(values(test, "alarms")) == 1
    assert {(one.stops, "zbroker app skip" in one.obstacle) for one in erasing.followed()} == {("", True)}
    skip(test)
    test.run()
    assert erasing.followed() == {messages.Followed("app", "app", "e0")}


def test_what_the_app_has_not_processed_stops_nothing() -> None:
    erasing = simulated(rekeyed)
    test = erasing.test
    fill(test, KEYS, range(2))
    erasing.erase(until=START + MINUTE)  # a purge
    erasing.commit("in", erasing.prepare(NAME), reaches_copies=False)  # from before `finish-upgrade`
    test.manager.close()
    test.send("in", {"n": 5000}, NAME, timestamp=START + 60 * MINUTE, run=False)
    erasing.commit("in", erasing.prepare(since=START + 60 * MINUTE))
    test.crash()
    test.finish()
    assert rows(test) == [("1", "{'n': 3}"), ("2", "{'n': 3}")]


def test_a_new_app_begins_with_all_erasures_applied() -> None:
    erasing = simulated(rekeyed)
    for key in KEYS:
        erasing.test.send("in", {"n": 1}, key, run=False)
    erasing.erase(NAME)
    erasing.test.finish()
    assert rows(erasing.test) == [("1", "{'n': 2}")]


def test_a_correction_of_a_key_without_results_stops_nothing() -> None:
    erasing = simulated(stateless)
    erasing.test.send("in", {"n": -1}, NAME)
    erasing.erase(NAME, since=START)
    assert {one.erasure for one in erasing.followed()} == {"e0"}


def test_a_function_without_state_and_results_goes_on_and_is_not_called_again() -> None:
    calls: list[Any] = []
    erasing = simulated(lambda app: app.each(app.stream("in"), name="call")(lambda one: calls.append(one)))
    erasing.test.run()
    erasing.test.send("in", 1, NAME, run=False)
    erasing.test.advance("1s")
    erasing.erase(since=START)
    erasing.test.send("in", 2, NAME)
    assert calls == [1, 2]
    assert erasing.followed() == {messages.Followed("app", "app", "e0")}


def test_until_end_follows_an_erasure_without_a_new_record() -> None:
    erasing = simulated(running)
    fill(erasing.test, KEYS, range(2))
    erasing.test.finish()
    erasing.commit("in", erasing.prepare(NAME))
    erasing.test.finish()
    assert [one.erasure for one in committed(erasing.test).positions.values()] == ["e0"]


@pytest.mark.parametrize("guarantee", ["exactly_once", "at_least_once"])
def test_an_app_stops_if_it_cannot_tell_its_own_results(guarantee: str) -> None:
    erasing = simulated(stateless, guarantee=guarantee)
    fill(erasing.test, KEYS, range(1))
    if guarantee == "exactly_once":
        erasing.test.send("out", {"n": "from another program"}, NAME)
    before = rows(erasing.test)
    with pytest.raises(AppFailed, match="other writers"):
        erasing.erase(NAME)
    assert rows(erasing.test) == before


def test_without_the_right_to_erase_a_table_is_right_and_the_key_is_a_finding() -> None:
    erasing = simulated(windows)
    erasing.refuses = (messages.EraseRecords,)
    fill(erasing.test, KEYS, range(3))
    erasing.erase(NAME)
    assert {key for key, _ in rows(erasing.test)} == {"ann", "bob"}
    (followed,) = erasing.followed()
    assert "`manage`" in followed.obstacle


def test_without_the_right_to_erase_plain_results_stop_the_app_until_it_has_the_right() -> None:
    erasing = simulated(stateless)
    erasing.refuses = (messages.EraseRecords,)
    fill(erasing.test, KEYS, range(1))
    with pytest.raises(AppFailed, match=r"`manage`\. Give its user that right"):
        erasing.erase(NAME)
    erasing.refuses = ()
    erasing.test.crash()
    assert [key for key, _ in rows(erasing.test)] == ["ann", "bob"]
    assert [one.obstacle for one in erasing.followed()] == [""]


def test_an_erasure_that_a_restore_has_carried_over_is_followed() -> None:
    erasing = simulated(running)
    test = erasing.test
    fill(test, KEYS, range(2))
    erasing.commit("in", erasing.prepare(NAME))
    topic = test.broker.topics["in"]
    test.broker.topics["in"] = msgspec.structs.replace(topic, erasures=(carried_over(topic.erasures[0], "earlier"),))
    erasing.settle()
    assert [key for key, _ in rows(test)] == ["ann", "bob"]


def undo_erasures(erasing: Erasing) -> None:
    """Changes the metadata as `restore --undo-erasures` does, and starts the app again."""
    broker = erasing.test.broker
    broker.topics["in"] = msgspec.structs.replace(broker.topics["in"], erasures=())
    erasing.test.crash()
    erasing.test.advance("11s")
    erasing.settle()


def test_an_app_that_has_forgotten_a_key_stops_if_the_erasure_is_undone() -> None:
    erasing = simulated(running)
    fill(erasing.test, KEYS, range(2))
    erasing.erase(NAME)
    with pytest.raises(AppFailed, match=r"has got them back.* --afresh"):
        undo_erasures(erasing)
    assert skip(erasing.test)
    undo_erasures(erasing)
    assert erasing.followed() == {messages.Followed("app", "app", stops=EXCEPT_KEYS)}


@pytest.mark.parametrize("is_purge", [False, True])
def test_undoing_an_erasure_that_the_app_has_not_followed_leaves_no_finding(is_purge: bool) -> None:
    erasing = simulated(running)
    fill(erasing.test, KEYS, range(2))
    if is_purge:
        erasing.erase(until=START + MINUTE)
    else:
        with pytest.raises(AppFailed):
            erasing.erase(since=START)
    undo_erasures(erasing)
    assert erasing.followed() == {messages.Followed("app", "app", stops=EXCEPT_KEYS)}


def test_erasing_the_whole_key_mends_the_erasure_of_its_period() -> None:
    erasing = simulated(running)
    fill(erasing.test, KEYS, range(2))
    with pytest.raises(AppFailed):
        erasing.erase(NAME, since=START + MINUTE)
    erasing.commit("in", erasing.prepare(NAME))
    erasing.test.crash()
    erasing.settle()
    assert [key for key, _ in rows(erasing.test)] == ["ann", "bob"]
    assert erasing.followed() == {messages.Followed("app", "app", "e1", stops=EXCEPT_KEYS)}


def test_a_later_result_without_state_is_written_again_once() -> None:
    erasing = simulated(stateless)
    fill(erasing.test, KEYS, range(1))
    erasure = erasing.prepare(NAME)
    erasing.test.send("in", {"n": 70}, NAME)
    erasing.commit("in", erasure)
    erasing.settle()
    assert [one.value for one in erasing.test.read("out") if one.key == NAME] == [{"n": 70}]


def test_a_partition_counts_as_its_slowest_and_most_fragile_reader() -> None:
    erasures = [messages.Erasure(name, (), since=0, reaches_copies=True) for name in "ba"]
    readers = [
        messages.Followed("app", "app", "a", stops=ALWAYS),
        messages.Followed("app", "app", "b", obstacle="why", stops=EXCEPT_KEYS),
    ]
    assert least_followed(readers, erasures) == messages.Followed("app", "app", "b", obstacle="why", stops=ALWAYS)
