"""A connection's settings, beside a real PostgreSQL where that has the same."""

import contextlib

import psycopg
import pytest
from click.testing import CliRunner
from gateways.sql.ovens import NOON, write_topic
from gateways.sql.ports import connect, login_of, running_port
from gateways.sql.raw import SYNC, Raw, bind, execute, parse, query
from gateways.sql.test_protocol import ENDLESS

from zbroker.cli.commands.sql import sql as command

TOKYO = "timezone = 'Asia/Tokyo'"
SHOW = "select current_setting('TimeZone'), current_setting('statement_timeout'), timestamptz '2026-03-02 12:00Z'::text"


@pytest.fixture(scope="module", autouse=True)
def _visits(servers):
    write_topic(servers, "visits", [("a", NOON, {"user": "ada"})])
    write_topic(servers, "pings", [("a", NOON, {"ms": 1})])


def outcomes(db, messages):
    """Returns all rows, and after each message the settings and the zone that the client was told."""
    found = []
    for message in messages:
        with contextlib.suppress(psycopg.errors.UndefinedTable):
            found += [cursor.fetchall() for cursor in db.execute(message).results() if cursor.description]
        found += [db.execute(SHOW, prepare=False).fetchall(), db.info.parameter_status("TimeZone")]
    return found


@pytest.mark.parametrize(
    "messages",
    [
        [f"set local {TOKYO}"],
        [f"set local {TOKYO}; set local statement_timeout to '2min'; {SHOW}"],
        [f"set {TOKYO}; set statement_timeout = 120000; select * from nothing"],
        [f"set {TOKYO}; commit; set timezone = 'Asia/Kolkata'; select * from nothing"],
        [f"set local {TOKYO}; begin", "commit"],
        ["begin", f"set {TOKYO}", "rollback"],
        ["begin", f"set {TOKYO}", "set local time zone 'Asia/Kolkata'", "commit", "begin; rollback"],
        ["begin; savepoint a", f"set {TOKYO}; savepoint b; set statement_timeout = '1h'", "rollback to b", "commit"],
        ["begin; savepoint a", f"set local {TOKYO}; savepoint a; release a", "rollback to savepoint A", "commit"],
        ["set statement_timeout = '1.5min'", "show statement_timeout", "reset statement_timeout"],
        [f"set session {TOKYO}; set statement_timeout = 90500", "reset all"],
        ["set statement_timeout = '1d'", "set statement_timeout to default"],
        ["select set_config('TimeZone', 'Asia/Tokyo', false)", "select set_config('statement_timeout', '60s', true)"],
        ["set lock_timeout = 5; set names 'UTF8'; set role none; set schema 'public'"],
    ],
    ids=lambda messages: "; ".join(messages)[:70],
)
def test_a_setting_lasts_as_in_postgresql(db, real, messages):
    real.execute("reset all")
    assert outcomes(db, messages) == outcomes(real, messages)


@pytest.mark.parametrize(
    ("mending", "tag", "zone"), [("", "ROLLBACK", "UTC"), ("rollback to a", "COMMIT", "Asia/Tokyo")]
)
def test_the_commit_of_a_failed_transaction_takes_a_set_back(db, mending, tag, zone):
    db.execute(f"begin; set {TOKYO}; savepoint a")
    with pytest.raises(psycopg.errors.UndefinedTable):
        db.execute("select * from nothing")
    db.execute(mending)
    assert db.execute("commit").statusmessage == tag
    assert db.execute("show timezone").fetchall() == [(zone,)]
    db.execute("begin; set timezone = 'Asia/Kolkata'; commit")
    assert db.execute("show timezone").fetchall() == [("Asia/Kolkata",)]


def test_a_rollback_to_a_savepoint_closes_the_later_cursors(db):
    rows = "cursor for select * from range(3)"
    db.execute(f"begin; declare early {rows}; savepoint a; savepoint b; declare late {rows}; release b; rollback to a")
    tags = [db.execute(f"fetch {count} from early").statusmessage for count in ("next", "all", "")]
    assert tags == ["FETCH 1", "FETCH 2", "FETCH 0"]
    with pytest.raises(psycopg.errors.InvalidCursorName):
        db.execute("fetch late")


@pytest.mark.parametrize("zone", ["Mars/Olympus", "+01:00", "UTC+77"])
def test_a_refused_zone_gets_advice_that_works(db, zone):
    with pytest.raises(psycopg.errors.InvalidParameterValue, match=r"expected a name such as Europe/Berlin$") as caught:
        db.execute(f"set timezone = '{zone}'")
    assert repr(zone) in str(caught.value)


def test_set_local_lasts_for_a_batch_and_is_told_that_it_ends(port):
    with Raw(port) as client:
        steps = [parse(f"set local {TOKYO}"), bind(), execute(), parse("show timezone"), bind(), execute(), SYNC]
        client.ask(*steps)
        assert client.values == ["Asia/Tokyo"]
        assert client.ask(query(f"set local {TOKYO}")) == "NCZ"
        client.ask(query("show timezone"))
        assert client.values == ["UTC"]


@pytest.mark.parametrize("sql", [ENDLESS, f"copy ({ENDLESS}) to stdout", f"declare c cursor for {ENDLESS}"])
def test_the_timeout_stops_a_statement_and_its_work(db, sql):
    for _ in range(5):  # more than DuckDB runs at a time
        with pytest.raises(psycopg.errors.QueryCanceled, match=r"statement timeout \(50ms\)"):
            db.execute(f"set local statement_timeout = 50; {sql}")
    assert db.execute("select count(*) from pings").fetchall() == [(1,)]


def test_an_endless_timeout_leaves_the_connection_usable(db):
    db.execute("set statement_timeout = '999999999999.3d'")
    assert db.execute("select count(*) from pings").fetchall() == [(1,)]


def test_a_client_may_ask_for_a_timeout_when_it_connects(port):
    with connect(port, options="-c statement_timeout=20") as db:
        db.execute("set statement_timeout = 0; reset all")
        with pytest.raises(psycopg.errors.QueryCanceled, match="statement timeout"):
            db.execute(ENDLESS)


def test_a_query_of_a_topic_knows_its_connection(db):
    db.execute(f"set {TOKYO}")
    user = login_of()["user"]
    local = "(_timestamp at time zone current_setting('TimeZone'))::text"
    found = db.execute(f"select current_user, user, current_database(), current_schema, {local} from pings")
    assert found.fetchall() == [(user, user, "plant", "public", "2026-03-02 21:00:00")]
    assert [column.name for column in found.description][::2] == ["current_user", "current_database", "timezone"]
    assert db.execute("select user, current_user from visits").fetchall() == [("ada", user)]


@pytest.mark.parametrize("zone", ["Asia/Kolkata", "+05:30"])
def test_the_ports_zone_holds_unless_a_client_sets_another(servers, tmp_path, zone):
    sql = "select _timestamp::text from pings"
    with running_port(tmp_path, servers, "--time-zone", zone) as port, connect(port, options="") as db:
        assert db.execute(sql).fetchall() == [("2026-03-02 17:30:00+05:30",)]
        db.execute(f"set {TOKYO}; set time zone default")
        assert db.execute(sql).fetchall() == [("2026-03-02 17:30:00+05:30",)]
        with connect(port) as other:
            assert other.execute(sql).fetchall() == [("2026-03-02 12:00:00+00",)]


def test_an_unknown_zone_keeps_the_port_from_starting():
    assert "expected a zone such as" in CliRunner().invoke(command, ["--time-zone", "Mars/Olympus"]).output


@pytest.mark.parametrize("tail", ["as zone", "from pings"])
def test_set_config_within_a_query_says_what_to_write(db, tail):
    with pytest.raises(psycopg.Error, match="use `set`"):
        db.execute(f"select set_config('TimeZone', 'Asia/Tokyo', false) {tail}")


def test_a_name_in_quotes_is_a_field_and_never_the_login(db):
    assert db.execute('select "user" from visits').fetchall() == [("ada",)]
    with pytest.raises(psycopg.Error, match='no column "user"'):
        db.execute('select "user" from pings')
