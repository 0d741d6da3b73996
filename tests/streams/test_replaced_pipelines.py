"""A table has only the new rows after a reset or a renaming, and an edit that misses old rows is reported."""

import json

import pytest
from support.patience import PATIENCE

import zbroker
from zbroker import InvalidApp
from zbroker.streams import App, count, last, session, total, tumbling
from zbroker.streams.afresh import FreshStart
from zbroker.streams.task.edits import edit_warning, outlines
from zbroker.streams.task.former_writers import WRITERS_KEY, former_writers
from zbroker.streams.worker import former_rows
from zbroker.streams.worker.host import ClusterHost
from zbroker.streams.worker.registry import write_record

DAYS = tumbling("1d")
ALL, ODD = [("0", 2), ("1", 2)], [("1", 2)]


def is_any(_value):
    return True


def is_odd(number):
    return number % 2


def program(keep=is_any, window=None, name="out", source="in", **options):
    app = App("app", **options)
    kept = app.stream(source).filter(keep)
    (kept.window(window) if window else kept).aggregate(n=count()).to_table("out", name=name)
    return app


def run(app, topic="out"):
    app.run(until_end=True)
    return zbroker.query(f'select _key, n from "{topic}" order by all').fetchall()


@pytest.fixture
def admin(deployment):
    deployment.create("in", "other")
    for number in range(4):
        time = 1_700_000_000_000 + number * 60_000
        deployment.producer.send("in", number, key=str(number % 2), timestamp=time).result(PATIENCE)
    return deployment.admin


@pytest.mark.parametrize("window", [None, DAYS])
def test_a_renamed_pipeline_replaces_the_rows_and_can_get_its_name_back(admin, window, caplog):
    assert run(program(is_any, window)) == ALL
    assert run(program(is_odd, window, "second")) == ODD
    assert run(program(is_any, window)) == ALL
    FreshStart(admin, program(is_odd, window).pipelines()).apply()
    assert (run(program(is_odd, window)), caplog.messages) == (ODD, [])


def test_a_reset_leaves_no_old_session(admin):
    assert run(program(window=session("5m"))) == ALL
    admin.reset_app("app")
    assert run(program(window=session("1m"))) == [("0", 1), ("0", 1), ("1", 1), ("1", 1)]


def test_a_pipeline_that_reads_the_table_follows_a_reset(admin):
    for keep, expected in [(is_any, 4), (is_odd, 2)]:
        app = program(keep)
        app.stream("out").key(lambda _row: "all").aggregate(n=total("n")).to_table("sums")
        assert run(app, "sums") == [("all", expected)]
        assert admin.reset_risks("app", "out") == []
        admin.reset_app("app", "out")


def test_another_programs_value_stays(admin, deployment):
    run(program())
    deployment.producer.send("out", {"n": 9}, key="0").result(PATIENCE)
    admin.reset_app("app")
    assert run(program(is_odd)) == [("0", 9), *ODD]


@pytest.mark.parametrize("source", ["in", "other"])
def test_rows_whose_input_has_expired_stay(admin, source, caplog):
    run(program())
    admin.delete_records("in", 0, 4)
    with pytest.raises(InvalidApp, match=r"records of in are gone.*add a second pipeline"):
        run(program(name="second", source=source))
    admin.reset_app("app")
    assert run(program(source=source)) == ALL
    assert "keeps 2 earlier rows" in caplog.text


def test_rows_stay_if_the_new_pipeline_skips_their_input(admin):
    run(program())
    assert run(program(name="second", start="latest")) == ALL
    assert admin.describe_app("app").pipelines == ("out", "second")


def test_a_running_pipeline_is_not_replaced(admin, deployment):
    run(program())
    with program().started():
        deployment.wait_for_workers(1)
        with pytest.raises(InvalidApp, match="is running"):
            run(program(name="second"))


def test_a_slow_worker_withdraws_no_row_of_a_faster_worker(admin, monkeypatch, caplog):
    withdrawals = former_rows.withdrawals

    def overtaken(*arguments):
        monkeypatch.setattr(former_rows, "withdrawals", withdrawals)
        run(program(is_odd))
        return withdrawals(*arguments)

    run(program())
    admin.reset_app("app")
    monkeypatch.setattr(former_rows, "withdrawals", overtaken)
    assert (run(program(is_odd)), caplog.messages) == (ODD, [])


def test_the_list_of_writers_keeps_the_form_of_earlier_versions(admin, deployment):
    run(program())
    admin.reset_app("app")
    host, registry = ClusterHost(admin), "_streams.app.pipelines"
    former = host.call(lambda scheduler: former_writers(registry, scheduler))
    with zbroker.Consumer(deployment.servers, registry, start="earliest", until_end=True) as consumer:
        assert [json.loads(record.value) for record in consumer if record.key == WRITERS_KEY] == [former.ids]
    write_record(host, registry, 0, WRITERS_KEY, str(former.ids).encode())
    assert run(program(is_odd)) == ODD


def test_an_edit_before_the_aggregate_is_reported_once(admin, caplog):
    for keep in (is_any, is_odd, is_odd):
        assert run(program(keep)) == ALL
    [warning] = caplog.messages
    assert "--afresh" in warning


@pytest.mark.parametrize("end", ["to", "to_table"])
def test_an_edit_between_totals_applies_without_new_input(admin, deployment, end, caplog):
    deployment.admin.create_topic("out", 1, cleanup="compact")
    for keep, expected in [(lambda row: row["n"] > 0, 2), (lambda row: row["n"] > 2, 1)]:
        app = App("app")
        totals = app.stream("in").aggregate(n=total()).filter(keep)
        getattr(totals.key(lambda _row: "all").aggregate(n=count()), end)("out")
        assert run(app) == [("all", expected)]
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("chain", "warns"),
    [
        (lambda stream, edited: stream.filter(edited).to("out"), False),
        (lambda stream, edited: stream.key(edited).aggregate(n=count()).to("out"), True),
        (lambda stream, edited: stream.aggregate(n=total(edited)).to("out"), True),
        (lambda stream, edited: stream.aggregate(n=count()).filter(edited).to_table("out"), False),
        (lambda stream, edited: stream.aggregate(n=count()).aggregate(n=total(edited)).to("out"), False),
        (lambda stream, edited: stream.aggregate(n=count()).map(edited).aggregate(n=count(), a=last()).to("out"), True),
        (lambda stream, edited: stream.window(DAYS).aggregate(n=count()).map(edited).to("out"), False),
        (lambda stream, edited: stream.window(DAYS).aggregate(n=count()).map(edited).to_table("out"), True),
    ],
)
def test_only_an_edit_that_misses_old_rows_is_reported(chain, warns):
    before, after = App("app"), App("app")
    chain(before.stream("in"), is_any)
    chain(after.stream("in"), is_odd)
    assert bool(edit_warning(after.pipelines()[0], outlines(before.pipelines()[0]))) == warns


@pytest.fixture
def defined(tmp_path):
    """Returns a function that saves a program's file with a limit, and returns that file's function `keep`."""

    def defined(source, limit):
        path = tmp_path / f"program{limit}.py"
        path.write_text(source.replace("?", str(limit)))
        module = {"__name__": "program"}
        exec(compile(path.read_text(), path, "exec"), module)
        return module["keep"]

    return defined


def test_an_edited_constant_applies_to_all_rows(admin, defined):
    for limit, expected in [(1, [("0", 2), ("1", 4)]), (3, [("1", 4)])]:
        app = App("app")
        keep = defined("VIP = ?; keep = lambda row: row['n'] > VIP", limit)
        app.stream("in").aggregate(n=total()).filter(keep).to_table("out")
        assert run(app) == expected


@pytest.mark.parametrize(
    ("source", "is_edit"),
    [
        ("vip = ?; keep = lambda n: any(one > vip for one in n)", True),
        ("TIERS = {'gold': {?, 7}}; keep = lambda n: n in TIERS['gold']", True),
        ("helper = lambda n: n > ? and helper(n - 1); keep = lambda n: helper(n)", True),
        ("BASE = ?; VIP = 2 * BASE\ndef helper(n): return n > VIP\nkeep = lambda n: helper(n)", True),
        ("import uuid; WORKER = str(uuid.uuid4()); keep = lambda n: WORKER  # ?", False),
        ("real = ?; keep = lambda n: n.real", False),
        ("n = ?; helper = lambda n: n; keep = lambda n: helper(n)", False),
    ],
)
def test_constants_and_helpers_belong_to_a_function(defined, source, is_edit):
    before, same, after = (program(defined(source, limit)).pipelines()[0] for limit in (1, 1, 2))
    assert not edit_warning(same, outlines(before))
    assert bool(edit_warning(after, outlines(before))) == is_edit
