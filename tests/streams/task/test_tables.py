"""`.to_table()`, and aggregates over updates. `test_any_order.py` compares random programs with SQL."""

from collections import Counter

import pytest
from streams.apps import commit_log, send_at, values

from zbroker.errors import AppFailed, InvalidApp
from zbroker.formats.row_versions import is_withdrawal
from zbroker.streams import App, count, distinct, first, fold, greatest, last, least, session, top, total, tumbling
from zbroker.streams.simulation import START


def everything(_row):
    return "all"


def counts(app):
    return app.stream("in").aggregate(n=total())


def changes(app):
    return app.stream("in").window(tumbling("1h")).aggregate(n=total()).changes()


def rows(test, topic="out"):
    return sorted((record.key, record.value["n"]) for record in test.rows(topic))


def send(test, **amounts):
    for key, amount in amounts.items():
        test.send("in", amount, key)


def edit(test, app):
    test.pipelines = app.pipelines()
    test.crash()


def test_a_row_that_is_filtered_out_becomes_a_tombstone_and_comes_back():
    app = App("app")
    counts(app).filter(lambda row: row["n"] > 0).to_table("out", serializer=lambda row: b"%d" % row["n"])
    test = app.simulate()
    for amount in (2, 1, -3, 4):
        send(test, a=amount)
    assert values(test) == [2, 3, None, 4]
    assert test.broker.topics["out"].settings["cleanup"] == "compact"


def test_a_window_is_withdrawn_with_its_timestamp_in_a_topic_that_keeps_everything():
    app = App("app")
    hours = app.stream("in").window(tumbling("1h"), timestamp="start").aggregate(n=total())
    hours.filter(lambda row: row["n"] > 0).to_table("out")
    test = app.simulate()
    for amount in (2, -2):
        send(test, a=amount)
        test.finish()
    written = [(one.timestamp, is_withdrawal(one.headers)) for one in test._records("out", Counter())]
    assert written == [(START, False), (START, True)]
    assert {"cleanup": "delete", "retention": "forever"}.items() <= test.broker.topics["out"].settings.items()


def test_a_merged_session_replaces_its_parts_in_one_record():
    app = App("app")
    app.stream("in", str).window(session("60s", grace="1h")).aggregate(n=count()).changes().to_table("out")
    app.stream("out").aggregate(n=total("n"), parts=count()).to_table("sum")
    test = app.simulate()
    send_at(test, 0, 100_000, 50_000)
    assert [value["n"] for value in values(test)] == [1, 1, 3]
    assert rows(test) == [("k", 3)]
    assert [record.value for record in test.rows("sum")] == [{"n": 3, "parts": 1}]


def test_an_expired_row_leaves_the_table_and_later_totals():
    app = App("app")
    recent = app.stream("in").aggregate(n=total(), ttl="1h")
    recent.to_table("out")
    recent.key(everything).aggregate(n=total("n")).to_table("sum")
    test = app.simulate()
    send(test, a=1, b=2)
    test.advance("40m")
    send(test, b=3)
    test.advance("40m")
    assert (rows(test), rows(test, "sum")) == ([("b", 5)], [("all", 5)])
    test.advance("40m")
    assert (rows(test), rows(test, "sum")) == ([], [])
    assert [task.progress.counts.state_keys <= 2 for task in test.manager.tasks.values()] == [True] * 3


def test_a_table_gets_all_totals_that_were_written_with_to():
    before, after = App("app"), App("app")
    counts(before).to("history", name="counts")
    counts(after).to_table("out", name="counts")
    test = before.simulate()
    keys = [f"k{number:02}" for number in range(50)]
    send(test, **dict.fromkeys(keys, 2))
    edit(test, after)
    assert rows(test) == [(key, 2) for key in keys]
    test.crash()
    assert len(values(test)) == len(keys)
    test.broker.create_topic("out", cleanup="compact")
    test.crash()
    assert len(rows(test)) == len(keys)


@pytest.mark.parametrize("source", [counts, changes])
def test_earlier_updates_in_the_same_topic_are_no_rows(source):
    before, after = App("app"), App("app")
    source(before).to("out")
    source(after).to_table("out")
    test = before.simulate()
    send(test, a=1, b=2)
    send(test, a=1, b=2)
    edit(test, after)
    assert rows(test) == [("a", 2), ("b", 4)]


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda app: app.stream("in").map(dict), "the records of in pass none"),
        (lambda app: counts(app).flat_map(list), "cannot tell which row"),
        (lambda app: counts(app).alarm("n", above=1), "cannot tell which row"),
    ],
)
def test_records_that_are_no_rows_are_refused(build, message):
    with pytest.raises(InvalidApp, match=message):
        build(App("app")).to_table("out")


@pytest.mark.parametrize("source", [counts, changes])
def test_fold_gets_every_update_beside_present_values(source):
    app = App("app")
    peak = fold(0, lambda peak, row: max(peak, row["n"]))
    source(app).key(everything).aggregate(now=greatest("n"), peak=peak, newest=last("n")).to_table("out")
    test = app.simulate()
    send(test, a=9, b=4)
    send(test, a=-8)
    assert values(test)[-1] == test.state("out")["all"] == {"now": 4, "peak": 9, "newest": 1}


def test_rows_and_plain_records_count_together():
    app = App("app")
    counts(app).merge(app.stream("more")).key(everything).aggregate(n=total("n"), kinds=distinct("n")).to_table("out")
    test = app.simulate()
    test.send("more", {"n": 2})
    send(test, a=1)
    send(test, a=1)
    assert values(test) == [{"n": 2, "kinds": 1}, {"n": 3, "kinds": 2}, {"n": 4, "kinds": 1}]


def test_no_commit_sees_a_row_missing_between_two_updates():
    app = App("app")
    counts(app).key(everything).aggregate(n=count()).to("out")
    test = app.simulate()
    send(test, a=1, b=1, c=1)
    values(test)
    receiver = next(task.processor for task in test.manager.tasks.values() if task.stage.name == "out")
    receiver._limit = receiver._limit_max = 1
    send(test, a=1, b=1)
    assert values(test) == [{"n": 3}] * 2


def test_a_row_of_another_kind_leaves_the_others_alone():
    app = App("app", on_error="bad")
    app.stream("in").aggregate(n=first()).key(everything).aggregate(n=greatest("n")).to_table("out")
    test = app.simulate()
    for key, value in {"a": 1, "b": [], "c": 3}.items():
        test.send("in", value, key, run=False)
    assert (rows(test), values(test, "bad")) == ([("all", 3)], [])


def test_an_update_of_the_leader_reads_and_writes_little_among_many_rows(monkeypatch):
    app = App("app")
    sums = app.stream("in").flat_map(list).key("k").aggregate(n=total("n"))
    sums.key(everything).aggregate(best=top(1, by="n"), low=least("n"), kinds=distinct("n")).to_table("out")
    test = app.simulate()
    test.send("in", [{"k": number, "n": number} for number in range(3000)])
    store = next(task.processor.store for task in test.manager.tasks.values() if task.stage.name == "out")
    decode, loaded, before = store._decode, {}, len(commit_log(test).batches)
    monkeypatch.setattr(store, "_decode", lambda found: loaded.update(found) or decode(found))
    test.send("in", [{"k": 2999, "n": -2998}])
    assert values(test)[-1] == {"best": [{"n": 2998}], "low": 0, "kinds": 2999}
    assert 0 < len(loaded) < 40
    assert sum(batch.header.uncompressed_size for batch in commit_log(test).batches[before:]) < 4000


@pytest.mark.parametrize("source", [counts, changes])
def test_state_of_an_earlier_version_keeps_its_rule_and_its_warning(source, monkeypatch):
    app = App("app")
    source(app).key(everything).aggregate(n=greatest("n")).to_table("out")
    with monkeypatch.context() as patch:
        patch.setattr("zbroker.streams.task.task.FORMAT", 5)
        test = app.simulate()
        send(test, a=9)
    test.crash()
    send(test, a=-8)
    assert rows(test) == [("all", 9)]
    assert "after `zbroker app reset app --pipeline out` it uses only each row's newest value" in test.warnings[-1]


def test_an_aggregate_that_has_rows_cannot_get_a_ttl():
    before, after = App("app"), App("app")
    counts(before).key(everything).aggregate(n=greatest("n")).to("out")
    counts(after).key(everything).aggregate(n=greatest("n"), ttl="1d").to("out")
    test = before.simulate()
    send(test, a=1)
    edit(test, after)
    with pytest.raises(AppFailed, match="could count a corrected result twice"):
        test.run()


@pytest.mark.parametrize("headers", [{"zbroker.update": b""}, {"zbroker.table": b"keys", "zbroker.row": b"1"}])
def test_updates_that_another_app_has_written_with_to_are_warned_of(headers):
    app = App("app")
    counts(app).to_table("out")
    test = app.simulate()
    test.send("in", 1, "a")
    test.crash()
    test.send("in", 2, "a", headers=headers)
    assert ["counts the updates in topic in as separate records" in line for line in test.warnings] == [True]


def test_an_update_that_is_set_aside_withdraws_its_row():
    app = App("app", on_error="bad")
    parts = counts(app).flat_map(lambda row: [1 if row["n"] == 1 else "bad", 10])
    parts.key(everything).aggregate(n=total(int)).to_table("out")
    test = app.simulate()
    for _ in range(3):
        send(test, a=1)
    assert (rows(test), values(test, "bad")) == ([("all", 10)], ["bad"] * 2)


def test_a_worker_that_is_to_stop_withdraws_no_row_whose_update_it_leaves():
    def slow(row):
        if row["n"] == 2:
            for task in test.manager.tasks.values():
                task.processor.halt.is_set = True
            test.host.seconds += 1
        return row

    app = App("app")
    counts(app).key(everything).map(slow).aggregate(n=count()).to_table("out")
    test = app.simulate()
    for _ in range(2):
        for key in "abcdefgh":
            test.send("in", 1, key, run=False)
        test.run()
    assert {value["n"] for value in values(test)} == {8}


@pytest.mark.parametrize("source", [counts, changes, lambda app: counts(app).key(everything)])
def test_quiet_rows_follow_a_new_topic_and_an_edited_filter(source):
    before, after = App("app"), App("app")
    source(before).to_table("out")
    source(after).filter(lambda row: row["n"] > 1).to_table("out")
    test = before.simulate()
    send(test, a=1, b=2)
    test.broker.create_topic("out")
    test.crash()
    assert [n for _, n in rows(test)] == [1, 2]
    edit(test, after)
    assert [n for _, n in rows(test)] == [2]


def summed(stream):
    return stream.key(everything).aggregate(n=total("n"))


def test_totals_that_are_sent_again_begin_no_window():
    def program(keep):
        app = App("app")
        summed(counts(app).filter(keep)).window(tumbling("1m")).aggregate(n=last("n")).to_table("out")
        return app

    test = program(lambda row: row["n"] > 0).simulate()
    send(test, a=1)
    test.advance("1h")
    edit(test, program(lambda row: row["n"] > -1))
    test.finish()
    assert len(test.rows("out")) == 1


BETWEEN_TOTALS = [
    lambda totals: totals.key(lambda row: row["n"] > 1),
    lambda totals: totals.filter(lambda row: row["n"] > 2).key(everything),
    lambda totals: totals.map(lambda row: {"n": 10 * row["n"]}).key(lambda row: row["n"] % 20),
    lambda totals: totals.flat_map(lambda row: [row] * row["n"]).key(everything),
    lambda totals: totals.key(everything),
    lambda totals: totals.key(everything).filter(lambda row: row["n"] < 3),
]


@pytest.mark.parametrize("then", [lambda stream: stream, summed])
def test_an_edit_between_running_totals_gives_the_rows_of_a_first_run(then):
    apps = [App("app") for _ in BETWEEN_TOTALS]
    for app, between in zip(apps, BETWEEN_TOTALS, strict=True):
        then(between(counts(app)).aggregate(n=total("n"))).to_table("out")
    test = apps[0].simulate()
    send(test, a=1, b=2, c=3)
    for app in [*apps[1:], *apps[::-1]]:
        edit(test, app)
        fresh = app.simulate()
        send(fresh, a=1, b=2, c=3)
        assert rows(test) == rows(fresh)


@pytest.mark.parametrize("source", [counts, lambda app: counts(app).aggregate(n=total("n"))])
def test_fold_gets_no_update_twice_and_last_keeps_its_row_after_an_edit(source):
    def program(keep):
        app = App("app")
        kept = source(app).filter(keep).key(everything)
        kept.aggregate(n=count(), seen=fold(0, lambda seen, _: seen + 1), last=last("n")).to("out")
        return app

    test = program(lambda row: row["n"] > 0).simulate()
    send(test, c=1, b=2, a=3)
    edit(test, program(lambda row: row["n"] > 1))
    assert values(test)[-1] == {"n": 2, "seen": 3, "last": 3}
    send(test, b=5)
    assert values(test)[-1] == {"n": 2, "seen": 4, "last": 7}


def test_a_new_topic_gets_no_group_that_has_lost_its_rows():
    app = App("app")
    counts(app).key("n").aggregate(n=count(), seen=fold(0, lambda seen, _: seen + 1)).to_table("out")
    test = app.simulate()
    send(test, a=1)
    send(test, a=1)
    test.broker.create_topic("out")
    test.crash()
    assert rows(test) == [("2", 1)]


def test_a_key_that_another_program_deletes_leaves_later_totals():
    app = App("app")
    counts(app).to_table("counts")
    app.stream("counts").key(everything).aggregate(n=total("n")).to_table("out")
    test = app.simulate()
    send(test, a=1, b=10)
    test.send("counts", None, "b")
    send(test, a=1)
    assert (rows(test), test.warnings) == ([("all", 2)], [])


def test_a_table_has_one_pipeline():
    app = App("app")
    counts(app).to_table("out")
    with pytest.raises(InvalidApp, match="two pipelines write to the table out"):
        app.stream("more").to("out", name="more")


def test_a_printing_chain_follows_the_rules_of_its_app_and_writes_nothing(capsys):
    app = App("app", on_error="bad", late="late")
    app.stream("in").window(tumbling("1s")).aggregate(n=total(int)).map(lambda row: row["n"]).print()
    test = app.simulate()
    send(test, a=1, b=[])
    test.advance("1m")
    test.send("in", 1, "a", timestamp=START)
    assert (values(test, "bad"), values(test, "late"), capsys.readouterr().out) == ([], [], "'a' 1\n")
