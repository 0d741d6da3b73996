"""`zbroker app run --afresh` computes all results again, or refuses before it changes anything."""

from __future__ import annotations

import pytest
from support.bridges import BridgeProcess, query
from support.patience import PATIENCE

import zbroker
from zbroker import AppFailed, InvalidApp, KeyValueTable
from zbroker.streams import App, count, emptying, session, total, tumbling
from zbroker.streams.afresh import FreshStart

PROGRAM = "from zbroker.streams import *\napp = App('app')\napp.stream('in').{}.to_table('out')"


def counting(name="app", end="to_table", **options):
    app = App(name, **options)
    getattr(app.stream("in").aggregate(n=count()), end)("out")
    return app


def afresh(deployment, app):
    FreshStart(deployment.admin, app.pipelines()).apply()
    app.run(until_end=True)


def rows(topic="out", **options):
    return zbroker.query(f'select _key, n from "{topic}" order by all', **options).fetchall()


@pytest.fixture
def counted(deployment):
    """A deployment whose app has counted two records of each of two keys."""
    deployment.create("in")
    deployment.send(range(4), 2)
    counting().run(until_end=True)
    return deployment


def test_an_edited_program_replaces_the_rows_for_all_readers(counted, tmp_path):
    def in_database():
        url = f"sqlite:///{tmp_path}/plant.db"
        arguments = ["topic:out", f"sql:{url}", "--table", "t", "--group", "db", "--until-end"]
        bridge = BridgeProcess(tmp_path / "bridge.log", arguments)
        assert (bridge.wait(), "warning" in bridge.said) == (0, False), bridge.said
        return query(url, "select _key, n from t order by _key")

    counted.write_program(PROGRAM.format("filter(lambda n: n % 2).aggregate(n=total())"))
    settings = counted.admin.describe_topic("out").settings
    with KeyValueTable(counted.servers, "out") as table:
        said = counted.command("run", "program", "--afresh", "--until-end", status=1)
        assert all(part in said for part in ("state of pipeline out", "2 records in topic out", "needs --yes"))
        assert rows() == in_database() == [("0", 2), ("1", 2)]
        assert table.get("0") is not None
        said = counted.command("run", "program", "--afresh", "--until-end", "--yes")
        assert ("warning" in said, "nothing new" in said) == (False, False)
        assert rows() == in_database() == [("1", 4)]
        assert (table.get("0"), table.get("1").value) == (None, b'{"n":4}')
    assert counted.admin.describe_topic("out").settings == settings


def test_a_run_that_finds_nothing_new_says_so(counted):
    counted.write_program(PROGRAM.format("aggregate(n=count())"))
    assert counted.command("run", "program", "--until-end", "--workers", "2").count("nothing new") == 1
    counted.send([1])
    assert counted.command("run", "program", "--until-end") == ""
    counted.admin.erase_records("in", keys=["0"])
    assert counted.command("run", "program", "--until-end") == ""


def test_it_works_at_the_first_start_repeatedly_and_after_a_reset(deployment):
    deployment.create("in")
    deployment.admin.create_topic("out", 2, cleanup="compact", max_batch="4KiB")
    deployment.send(range(200), 200)
    afresh(deployment, counting())
    afresh(deployment, counting())
    deployment.admin.reset_app("app")
    afresh(deployment, counting())
    assert [record.value for record in deployment.read() if record.value] == [{"n": 1}] * 200


def test_an_app_that_began_at_the_end_begins_at_the_same_record(deployment):
    deployment.create("in", "out")
    app = counting(end="to", start="latest")
    for _ in range(2):
        deployment.send(range(3))
        app.run(until_end=True)
    deployment.admin.delete_records("in", 0, 3)
    with zbroker.Consumer(deployment.servers, "out", group="db", start="earliest", until_end=True) as reader:
        list(reader)
    [warning] = FreshStart(deployment.admin, app.pipelines()).warnings()
    assert "readers of out (db) keep" in warning
    afresh(deployment, app)
    assert deployment.values() == [{"n": 3}]


def test_an_emptied_table_counts_as_complete_for_its_readers(counted):
    reader = App("reader")
    reader.stream("out").key(lambda _row: "all").aggregate(n=total("n")).to_table("sums")
    reader.run(until_end=True)
    afresh(counted, counting())
    afresh(counted, reader)
    assert rows("sums") == [("all", 4)]


def test_an_app_that_reads_the_table_follows(counted):
    reader = App("reader")
    reader.stream("out").key(lambda _row: "all").aggregate(n=total("n")).to_table("sums")
    reader.run(until_end=True)
    edited = App("app")
    edited.stream("in").filter(lambda n: n == 1).aggregate(n=count()).to_table("out")
    afresh(counted, edited)
    reader.run(until_end=True)
    assert rows("sums") == [("all", 1)]


def test_no_reader_that_was_behind_reports_a_loss(counted, tmp_path, caplog):
    url = f"sqlite:///{tmp_path}/plant.db"
    sinks = {"db": [f"sql:{url}", "--table", "t"], "files": [f"parquet:{tmp_path}/archive"]}
    reader = App("reader")
    reader.stream("out").key(lambda _row: "all").aggregate(n=total("n")).to_table("sums")

    def read():
        for group, sink in sinks.items():
            bridge = BridgeProcess(tmp_path / f"{group}.log", ["topic:out", *sink, "--group", group, "--until-end"])
            assert (bridge.wait(), "warning" in bridge.said) == (0, False), bridge.said
        reader.run(until_end=True)
        with zbroker.Consumer(counted.servers, "out", group="script", start="earliest", until_end=True) as consumer:
            return {record.key: record.value for record in consumer}

    read()
    edited = App("app")
    edited.stream("in").filter(lambda n: n == 1).aggregate(n=count()).to_table("out")
    afresh(counted, counting())
    afresh(counted, edited)
    assert counted.admin.describe_group("db").deleted == 0
    assert rows(archive=tmp_path / "archive") == [("1", 1)]
    assert read() == {b"0": None, b"1": b'{"n":1}'}
    assert query(url, "select _key, n from t") == rows(archive=tmp_path / "archive") == [("1", 1)]
    assert (rows("sums"), caplog.messages) == ([("all", 1)], [])


@pytest.mark.parametrize("window", [tumbling("1d"), session("1h")])
def test_windows_from_to_are_withdrawn_for_a_table(deployment, tmp_path, window):
    url = f"sqlite:///{tmp_path}/plant.db"
    sinks = {"db": [f"sql:{url}", "--table", "t"], "files": [f"parquet:{tmp_path}/archive"]}
    deployment.create("in", "out")
    deployment.send(range(2), 2)
    before, after = App("app"), App("app")
    before.stream("in").window(window).aggregate(n=count()).to("out")
    after.stream("in").filter(bool).window(window).aggregate(n=count()).to_table("out")
    for app in (before, after):
        afresh(deployment, app)
        for group, sink in sinks.items():
            bridge = BridgeProcess(tmp_path / f"{group}.log", ["topic:out", *sink, "--group", group, "--until-end"])
            assert bridge.wait() == 0, bridge.said
    assert query(url, "select _key, n from t") == rows(archive=tmp_path / "archive") == [("1", 1)]


def test_an_app_that_has_counted_a_part_of_the_old_results_stops(deployment):
    deployment.create("in", "out")
    writer, reader = App("app"), App("reader")
    writer.stream("in").to("out")
    reader.stream("out").key(lambda _value: "all").aggregate(n=count()).to_table("sums")
    for apps in ([writer, reader], [writer]):
        deployment.send([1])
        for app in apps:
            app.run(until_end=True)
    afresh(deployment, writer)
    with pytest.raises(AppFailed, match="out/0 cannot be read"):
        reader.run(until_end=True)


def test_a_queue_on_an_output_is_named(deployment):
    deployment.create("in", "out")
    deployment.admin.declare_queue("tickets", "out")
    deployment.send([1])
    counting(end="to").run(until_end=True)
    [warning] = FreshStart(deployment.admin, counting(end="to").pipelines()).warnings()
    assert warning.startswith("queue tickets gets a job for each new result in out")


def test_a_queue_does_not_count_discarded_results_as_lost(deployment):
    deployment.create("in", "out")
    deployment.admin.declare_queue("tickets", "out")
    deployment.send([1])
    counting(end="to").run(until_end=True)
    afresh(deployment, counting(end="to"))
    offsets = []
    with zbroker.QueueWorker(deployment.servers, "out", queue="tickets") as worker:
        worker.run(lambda job: offsets.append(job.offset), until_empty=True)
    assert offsets == [1]
    assert deployment.admin.describe_queue("tickets").lost == 0


def test_deleted_records_with_the_timestamp_zero_are_a_loss(deployment):
    deployment.create("in")
    counting().run(until_end=True)
    deployment.producer.send("in", 1, key="a", timestamp=0).result(PATIENCE)
    deployment.admin.delete_records("in", 0, 1)
    with pytest.raises(AppFailed, match="in/0 cannot be read"):
        counting().run(until_end=True)


def test_it_refuses_what_it_could_not_compute_again(counted):
    def refusal(app):
        with pytest.raises(InvalidApp) as caught:
            FreshStart(counted.admin, app.pipelines())
        return str(caught.value)

    windows = App("app")
    windows.stream("in").window(tumbling("1h")).aggregate(n=count()).to_table("out")
    assert "compaction" in refusal(windows)
    assert "offset 0 of out/0" in refusal(counting("other"))
    with counting().started():
        counted.wait_for_workers(1)
        assert "is running" in refusal(counting())
    counted.admin.delete_records("in", 0, 1)
    assert "records of in" in refusal(counting())
    counted.admin.reset_app("app")
    assert "records of in" in refusal(counting())
    counted.producer.send("out", {"n": 9}, key="mine").result(PATIENCE)
    assert "offset 2 of out/0" in refusal(counting())
    assert rows() == [("0", 2), ("1", 2), ("mine", 9)]
    counted.admin.delete_records("out", 0, 3)
    for _ in range(2):  # what has expired before the app's start was not processed
        afresh(counted, counting())
    assert rows() == [("0", 1), ("1", 2)]


def test_after_an_interruption_only_afresh_starts_the_app(counted, monkeypatch):
    async def interrupted(*_arguments):
        raise ConnectionError

    with monkeypatch.context() as patch:
        patch.setattr(emptying.Output, "empty", interrupted)
        with pytest.raises(ConnectionError):
            afresh(counted, counting())
    with pytest.raises(InvalidApp, match="was deleted"):
        counting().run(until_end=True)
    afresh(counted, counting())
    assert rows() == [("0", 2), ("1", 2)]


def test_a_recreated_input_is_counted_alone(counted):
    counted.admin.delete_topic("in")
    counted.create("in")
    with zbroker.Producer(counted.servers) as producer:
        producer.send("in", "1", key="1")
    with pytest.raises(AppFailed, match="start the app with --afresh"):
        counting().run(until_end=True)
    afresh(counted, counting())
    assert rows() == [("1", 1)]


def test_a_run_after_a_reset_does_not_vouch_for_older_results(counted):
    counted.admin.delete_records("in", 0, 3)
    counted.admin.reset_app("app")
    counting().run(until_end=True)
    with pytest.raises(InvalidApp, match="records of in"):
        afresh(counted, counting())
    assert rows() == [("0", 2), ("1", 1)]


@pytest.mark.parametrize("resets", [False, True])
def test_a_start_that_was_changed_to_latest_skips_nothing(counted, resets):
    if resets:
        counted.admin.reset_app("app")
        counting(start="latest").run(until_end=True)
    afresh(counted, counting(start="latest"))
    assert rows() == [("0", 2), ("1", 2)]


def test_a_recreated_input_is_read_from_its_start_by_an_app_that_began_at_the_end(deployment):
    deployment.create("in")
    counting(start="latest").run(until_end=True)
    deployment.admin.delete_topic("in")
    deployment.create("in")
    deployment.send(range(4), 2)
    afresh(deployment, counting(start="latest"))
    assert rows() == [("0", 2), ("1", 2)]


def test_an_interrupted_change_to_a_table_needs_no_input_from_before_the_apps_start(deployment, monkeypatch):
    async def interrupted(*_arguments):
        raise ConnectionError

    deployment.create("in", "out")
    deployment.send(range(4), 2)
    deployment.admin.delete_records("in", 0, 2)
    counting(end="to").run(until_end=True)
    with monkeypatch.context() as patch:
        patch.setattr(emptying.Output, "empty", interrupted)
        with pytest.raises(ConnectionError):
            afresh(deployment, counting())
    afresh(deployment, counting())
    assert rows() == [("0", 1), ("1", 1)]
