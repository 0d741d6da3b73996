"""A view's row that does not fit stays in the view, is named in a finding, and reaches the table once it fits."""

import json
import re
from pathlib import Path

import pytest
from sqlalchemy.schema import CreateTable
from support.bridges import query, stored
from support.patience import PATIENCE
from support.sql import connect, open_sink, write_all

from zbroker import Producer
from zbroker.data.bridge.endpoint import PositionsMoved
from zbroker.data.bridge.sql import left_out
from zbroker.data.bridge.sql.removals import VERSIONS
from zbroker.formats.row_versions import KEYS, ROW_HEADER, TABLE_HEADER, VIEW_HEADER, key_row, replaces_header
from zbroker.testing.nodes import wait_for

MANUAL = Path(__file__).parents[3] / "docs/reference/sql.md"


@pytest.fixture
def topic(admin, name):
    return admin.create_topic(name, 1, cleanup="compact").name


@pytest.fixture
def show(servers, topic):
    """Writes rows as a view does, from pairs of an article and its quantity. None deletes the row."""

    def show(*rows):
        with Producer(servers) as producer:
            for article, qty in rows:
                row = key_row(str(article).encode())
                value = None if qty is None else json.dumps({"article": article, "qty": qty})
                headers = (ROW_HEADER, row), replaces_header([] if value else [row]), (TABLE_HEADER, KEYS)
                producer.send(topic, value, str(article), headers=(*headers, (VIEW_HEADER, b"all")))

    return show


def create(url, topic, columns="article numeric, qty numeric, zbroker_row text"):
    """Creates the table, since the bridge's own would take every row."""
    query(url, f"create table {topic} ({columns})")


def table(url, topic):
    return {str(article): qty for article, qty in query(url, f"select article, qty from {topic}")}


def make_text(url, topic):
    """Runs the manual's statements for the database."""
    name = "SQLite" if url.startswith("sqlite") else "PostgreSQL"
    (script,) = re.findall(rf"```sql\n-- {name}\n(.*?)```", MANUAL.read_text(), re.DOTALL)
    script = script.replace("bestsellers", topic)
    with connect(url) as connection:
        if name == "SQLite":
            connection.connection.driver_connection.executescript(script)
        else:
            connection.exec_driver_sql(script)
            connection.commit()


def test_the_bridges_own_table_lacks_no_row(topic, show, url, load):
    show((1001, 5), ("A-17", 2), (1002, 3), ("A-17", 4))
    assert load()[0] == 0
    assert query(url, f"select count(*), sum(qty) from {topic}")[0] == (3, 12)


def test_other_rows_are_delivered_and_the_row_follows_a_changed_column(admin, topic, show, url, load):
    create(url, topic)
    show((1001, 5), ("A-17", 2), (1002, 3))
    for _ in range(2):
        status, said = load()
        assert status == 1
        assert "lacks 1 row of its view. The row 'A-17' does not fit: the field 'article'" in said
        assert table(url, topic) == {"1001": 5, "1002": 3}
    assert not [one for one in admin.topics() if one.name == f"zbroker.refused.{topic}"]
    make_text(url, topic)
    assert load()[0] == 0
    show((1001, 6))
    assert load()[0] == 0
    assert table(url, topic) == {"1001": 6, "1002": 3, "A-17": 2}


@pytest.mark.parametrize(
    ("columns", "options"),
    [
        ("article numeric, qty numeric check (qty > 0), zbroker_row text", ()),
        ("article numeric primary key, qty numeric check (qty > 0)", ("--upsert", "article")),
        ("article bigint, qty bigint check (qty > 0)", ()),
        ("article bigint primary key, qty bigint check (qty > 0)", ()),
    ],
)
def test_a_row_that_stops_fitting_is_deleted_until_it_is_replaced(columns, options, topic, show, url, load):
    create(url, topic, columns)
    show((1001, 5), (1002, 3))
    assert load(*options)[0] == 0
    show((1001, -1), ("A-17", 2), (1002, 4))
    for _ in range(2):
        assert "lacks 2 rows" in load(*options)[1]
        assert table(url, topic) == {"1002": 4}
    show((1001, 7), ("A-17", None))
    for _ in range(2):
        assert load(*options)[0] == 0
        assert table(url, topic) == {"1001": 7, "1002": 4}


@pytest.mark.parametrize("options", [(), ("--upsert",)])
def test_a_plain_tombstone_ends_the_wait(options, servers, topic, show, url, load):
    create(url, topic)
    show((1001, 5), ("A-17", 2))
    assert load(*options)[0] == 1
    with Producer(servers) as producer:
        producer.send(topic, None, "A-17")
    assert load(*options)[0] == 0
    make_text(url, topic)
    assert load(*options)[0] == 0
    assert table(url, topic) == {"1001": 5}


def test_a_chosen_topic_for_errors_still_gets_the_row(servers, admin, topic, show, url, load):
    errors = admin.create_topic(f"{topic}.errors").name
    create(url, topic)
    show((1001, 5), ("A-17", 2))
    assert load("--errors-to", errors)[0] == 0
    assert [record.key for record in stored(servers, errors)] == [b"A-17"]


def test_a_row_whose_old_version_cannot_be_deleted_is_an_ordinary_misfit(topic, show, sqlite_url, run):
    command = f"topic:{topic}", f"sql:{sqlite_url}", "--table", topic, "--group", topic, "--until-end"
    create(sqlite_url, topic)
    show((1001, 5))
    assert run(*command)[0] == 0
    query(sqlite_url, f"create trigger keep before delete on {topic} begin select raise(abort, 'keep it'); end")
    show((1001, "many"))
    status, said = run(*command)
    assert status == 1
    assert f"offset 1 of {topic}/0 does not fit" in said


def test_a_row_that_the_database_cannot_list_is_an_ordinary_misfit(topic, show, postgres, run):
    query(postgres.url, f"create user {topic} password 's3cret'")
    query(postgres.url, f"create schema {topic} authorization {topic}")
    query(postgres.url, str(CreateTable(VERSIONS)).replace(VERSIONS.name, f"{topic}.{VERSIONS.name}"))
    url = postgres.url.replace("ada", topic) + f"?options=-csearch_path%3D{topic}"
    create(url, topic)
    show((1001, 5), ("A-17", 2))
    status, said = run(f"topic:{topic}", f"sql:{url}", "--table", topic, "--group", topic, "--until-end")
    assert status == 1
    assert f"offset 1 of {topic}/0 does not fit" in said


@pytest.mark.parametrize("later", [("A-17", 3), (1001, 6)])
def test_an_idle_bridge_adds_the_row_unless_another_bridge_has_gone_on(later, servers, topic, show, url, monkeypatch):
    monkeypatch.setattr(left_out, "RETRY_PAUSE_S", 0)
    monkeypatch.setattr(left_out, "PAUSE_PER_RETRY_S", 0)
    rows = [(1001, 5), ("A-17", 2), later]
    create(url, topic)
    show(*rows)
    records = stored(servers, topic)
    with open_sink(servers, topic, url) as overtaken:
        write_all(overtaken, records[:2])
        with open_sink(servers, topic, url) as sink:
            write_all(sink, records[2:])
            make_text(url, topic)
            with pytest.raises(PositionsMoved):
                overtaken.idle()
            wait_for(lambda: sink.idle() or table(url, topic) == {str(key): qty for key, qty in rows}, PATIENCE)


@pytest.mark.parametrize("reason", ["unreadable", "unwritten"])
def test_a_row_that_cannot_be_read_for_a_while_is_tried_again(reason, servers, topic, show, sqlite_url, monkeypatch):
    monkeypatch.setattr(left_out, "RETRY_PAUSE_S", 0)
    monkeypatch.setattr(left_out, "PAUSE_PER_RETRY_S", 0)
    create(sqlite_url, topic)
    show((1001, 5), ("A-17", 2))
    with open_sink(servers, topic, sqlite_url) as sink:
        write_all(sink, stored(servers, topic))
        make_text(sqlite_url, topic)
        with monkeypatch.context() as outage:
            outage.setattr(left_out.PartitionHistory, "record_at", lambda *_: reason)
            sink.idle()
        assert table(sqlite_url, topic) == {"1001": 5}
        wait_for(lambda: sink.idle() or table(sqlite_url, topic) == {"1001": 5, "A-17": 2}, PATIENCE)


def test_the_finding_names_the_row_and_outlasts_a_restart(admin, topic, show, sqlite_url, bridge):
    def findings():
        found = admin.cluster().findings
        return [one for one in found if (one.code, one.subject) == ("bridge_failing", topic)]

    command = f"topic:{topic}", f"sql:{sqlite_url}", "--table", topic, "--group", topic
    create(sqlite_url, topic)
    show((1001, 5), ("A-17", 2))
    first = bridge(*command)
    wait_for(findings, PATIENCE)
    assert first.stop() == 0
    (finding,) = findings()
    assert finding.sentence.startswith(f"the bridge {topic} goes on, but table '{topic}' lacks 1 row")
    assert "The row 'A-17' does not fit" in finding.sentence
    assert not finding.unhealthy
    bridge(*command).wait_to_say("The row 'A-17' does not fit")
    show(("A-17", None))
    wait_for(lambda: not findings(), PATIENCE)
