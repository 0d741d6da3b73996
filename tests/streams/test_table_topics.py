"""What a worker does with the topics of `.to_table()`, and with chains that end in `.print()`."""

import re
import shlex
import subprocess
import sys

import pytest
from support.bridges import stored

from zbroker import Admin, KeyValueTable, Producer
from zbroker.errors import InvalidApp
from zbroker.formats.row_versions import key_row, newest_versions, row_in
from zbroker.streams import App, count, total, tumbling
from zbroker.streams.admin import AppAdmin


@pytest.fixture
def new_app(node, tmp_path):
    with Admin(node.servers) as admin:
        admin.create_topic("in")
    with Producer(node.servers) as producer:
        producer.send("in", "5", key="a")
    return lambda **options: App("app", servers=node.servers, state_dir=tmp_path, **options)


def follow(advice, node, *options):
    words = shlex.split(re.search("`zbroker (.*?)`", advice)[1])
    subprocess.run([sys.executable, "-m", "zbroker", *words, *options, "--servers", node.servers], check=True)


def test_a_missing_topic_is_created_as_a_key_value_table(node, new_app, caplog):
    app = new_app()
    app.stream("in").aggregate(n=count()).to_table("out")
    app.run(until_end=True)
    with KeyValueTable(node.servers, "out") as table:
        assert table.get("a").value == b'{"n":1}'
    assert caplog.text == ""


@pytest.mark.parametrize("rekeys", [False, True])
def test_a_run_without_new_input_fills_a_table_that_was_written_with_to(node, new_app, rekeys):
    with Admin(node.servers) as admin:
        admin.create_topic("out")
        for end in ("to", "to_table", "to_table"):
            app = new_app()
            counts = app.stream("in").aggregate(n=count())
            getattr(counts.key("n") if rekeys else counts, end)("out")
            app.run(until_end=True)
            assert admin.offsets("out", "latest") == {0: 1 if end == "to" else 2}


def test_a_retention_is_warned_of_and_compacted_windows_are_refused(node, new_app, caplog):
    with Admin(node.servers) as admin:
        admin.create_topic("totals", retention="7d")
        admin.create_topic("hours", cleanup="compact")
    app = new_app()
    app.stream("in").aggregate(n=count()).to_table("totals")
    app.stream("in").window(tumbling("1h")).aggregate(n=count()).to_table("hours")
    with pytest.raises(InvalidApp, match="compaction would keep only the newest") as refusal:
        app.run(until_end=True)
    follow(str(refusal.value), node)
    app.run(until_end=True)
    (warning,) = [line for line in caplog.messages if "retention" in line]
    follow(warning, node)
    caplog.clear()
    app.run(until_end=True)
    assert "retention" not in caplog.text


def test_a_chain_that_only_prints_begins_again_and_leaves_nothing(node, new_app, capsys, caplog):
    for aggregate, line in [(count(), "'a' {'n': 1}\n"), (count(), "'a' {'n': 1}\n"), (total(), "'a' {'n': 5}\n")]:
        app = new_app()
        app.stream("in").aggregate(n=aggregate).print()
        app.run(until_end=True)
        assert capsys.readouterr().out == line
    app = new_app()
    app.stream("in").print("raw").aggregate(n=count()).print().to_table("out")
    app.run(until_end=True)
    assert (capsys.readouterr().out, caplog.text) == ("raw: 'a' 5\n'a' {'n': 1}\n", "")
    with Admin(node.servers) as admin:
        assert [topic.name for topic in admin.topics(internal=True) if "print" in topic.name] == []


def test_a_table_does_not_begin_in_another_writers_topic(node, new_app):
    def send_reading():
        with Producer(node.servers) as producer:
            producer.send("readings", "21", key="a")

    node.admin.create_topic("readings")
    send_reading()
    app = new_app()
    app.stream("in").aggregate(n=count()).to_table("readings")
    with pytest.raises(InvalidApp, match="offset 0 of readings/0") as refusal:
        app.run(until_end=True)
    assert node.admin.offsets("readings", "latest") == {0: 1}
    follow(str(refusal.value), node, "--yes")
    app.run(until_end=True)
    assert [row_in(record.headers) for record in stored(node.servers, "readings")] == [key_row(b"a")]
    send_reading()
    app.run(until_end=True)  # the table has begun


@pytest.mark.parametrize("resets", [False, True])
@pytest.mark.parametrize("guarantee", ["exactly_once", "at_least_once"])
def test_a_table_begins_behind_its_apps_own_updates(node, new_app, guarantee, resets):
    node.admin.create_topic("out")
    for end in ("to", "to_table"):
        app = new_app(guarantee=guarantee)
        getattr(app.stream("in").aggregate(n=count()).key("n"), end)("out")
        app.run(until_end=True)
        if resets:
            with AppAdmin(node.servers) as admin:
                admin.reset_app("app")
    assert [record.offset for record in newest_versions(stored(node.servers, "out"))] == [1]
