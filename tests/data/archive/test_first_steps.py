"""What a new user of archives and queries types first."""

import duckdb
import pytest
from click.testing import CliRunner

from zbroker import InvalidRequest, UnknownTopic
from zbroker.cli.query_results import query_output
from zbroker.cli.root import cli
from zbroker.data.archive.folders import create_archive, open_store


@pytest.mark.parametrize(("pages", "tables"), [([[]], 1), ([[("a",)] * 2] * 2, 1), ([[("a",)] * 600] * 2, 2)])
def test_short_batches_make_one_table(pages, tables, monkeypatch, capsys):
    monkeypatch.setattr(query_output, "_pages", lambda *_: iter(pages))
    with duckdb.connect() as connection:
        query_output.write_table(connection.sql("select 'a' as oven"), lambda: None)
    lines = capsys.readouterr().out.split()
    assert (lines.count("oven"), lines.count("a")) == (tables, sum(map(len, pages)))


def test_python_takes_the_times_of_the_command_line(archive, topic):
    archive.record(0, 1)
    count = "select count(*) from T"
    assert archive.query(count, archive="", start="-1h", until="2999-01-01") == [(1,)]
    assert archive.query(count, archive="", start="earliest", until="-1h") == [(0,)]
    with pytest.raises(InvalidRequest, match="start: found '1h'"):
        archive.query(count, archive="", start="1h")


def test_only_a_replay_may_end_in_the_future(archive, servers, topic, admin):
    archive.record(0, 3)
    archive.catch_up()
    admin.create_topic(f"{topic}.replay")
    words = [f"topic:{topic}.replay", "--until", "2999-01-01", "--servers", servers]
    assert "3 messages" in CliRunner().invoke(cli, ["bridge", f"parquet:{archive.folder}", *words]).output
    assert "in the future" in CliRunner().invoke(cli, ["bridge", f"topic:{topic}", "--group", "g", *words]).output


def test_errors_list_the_closest_of_many_topics(archive, servers, tmp_path):
    folder = tmp_path / "many"
    create_archive(open_store(str(folder)))
    for name in [*(f"sensors.m{number}" for number in range(300)), "sensors.ovens"]:
        (folder / name).mkdir()
    with pytest.raises(UnknownTopic, match=r"one of sensors.ovens(, [^ ]+){4} and \d+ more"):
        archive.query("select * from sensors.oven", archive=folder)
    said = CliRunner().invoke(cli, ["bridge", f"parquet:{folder}", "topic:ovens", "--servers", servers]).output
    assert "topics: sensors.ovens, " in said
    assert "and 296 more" in said
    said = CliRunner().invoke(cli, ["bridge", f"parquet:{folder}/sensors.oven", "topic:a", "--servers", servers]).output
    assert "topics: sensors.ovens, " in said
