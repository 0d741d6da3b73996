"""Nothing but reading, and only of what the user may read."""

import asyncio
import re
import ssl
import struct

import duckdb
import psycopg
import pytest
import trustme
from click.testing import CliRunner
from gateways.sql import raw
from gateways.sql.ports import connect, login_of, running_port
from gateways.sql.raw import Raw

from zbroker import Producer
from zbroker.cli.commands.sql import sql as command
from zbroker.gateways.sql.database import guard
from zbroker.gateways.sql.sql_error import SqlError
from zbroker.gateways.sql.startup import Client
from zbroker.testing.nodes import wait_for

pytestmark = pytest.mark.keyless("it has keys of its own")


@pytest.fixture(scope="module")
def port(lab):
    """It has TLS and the administrator's key, which no query must get."""
    lab.admin.create_topics(["ovens", "inbox", "private"])
    with Producer(lab.servers, key=lab.key) as producer:
        producer.send("ovens", '{"celsius": 180.5}')
        producer.send("inbox", '{"hidden_field": 1}')
        producer.send("private", '{"hidden_field": 2}')
    authority = trustme.CA()
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(lab.folder / "tls.pem")
    authority.cert_pem.write_to_path(lab.folder / "ca.pem")
    with running_port(lab.folder, lab.servers, "--key", lab.key, "--tls-cert", lab.folder / "tls.pem") as running:
        with connect(running, lab.key) as other:
            assert other.execute("select hidden_field from private").fetchall() == [(2,)]
        yield running


@pytest.fixture(scope="module")
def user(lab):
    return lab.user(read="ovens", write="inbox")


@pytest.fixture(scope="module")
def db(lab, port, user):
    with connect(port, user, sslmode="verify-full", sslrootcert=lab.folder / "ca.pem") as connection:
        connection.execute("select celsius from ovens")
        yield connection


REFUSED = """
select * from private
select * from inbox
describe inbox
select * from public.inbox, pg_class
insert into ovens (celsius) values (1)
delete from ovens
create table mine as select 1
select 1; drop view ovens
with gone as (delete from ovens returning *) select * from gone
with gone as (delete from pg_index returning *) select * from gone
with more as (insert into "zbroker cache".main.t2 (_offset) values (0) returning 1) select * from more
select * from "zbroker cache".main.t2
select * from "zbroker cache".main.t2, (with "zbroker cache.main.t2" as (select 1) select 1)
select * from duckdb_tables, (with duckdb_tables as (select 1) select 1)
with recursive duckdb_views as (select sql from duckdb_views union select 'x') select * from duckdb_views
select * from system.main.duckdb_databases, pg_class
select * from duckdb_settings()
select * from system.main.duckdb_settings()
select system.main.current_setting('temp_directory')
select system.main.current_setting('temp_directory') from ovens
select json_serialize_plan('from enable_logging()')
select * from query('select 1')
select * from query_table('ovens')
select * from enable_logging()
show databases
explain select 1
pragma database_list
call checkpoint()
pivot ovens on _key
set memory_limit = '1MB'
set global threads = 9
select * from '{file}'
select * from "{file}", (with "{file}" as (select 1) select 1)
select * from '{file}', pg_class
select * from read_csv('{file}')
select * from read_csv('http://127.0.0.1:{port}/own.csv')
copy ovens to '{file}.out'
attach '{file}.db'
install httpfs
copy ovens from '{file}'
copy ovens to program 'touch {file}.out'
copy private to stdout
copy (select * from inbox) to stdout
copy (select * from read_csv('{file}')) to stdout
copy (delete from ovens returning *) to stdout
declare c cursor for select * from private
declare c cursor for delete from ovens
declare c cursor with hold for select 1
create temporary view mine as select * from inbox
create view mine as select 1
set role admin
"""


@pytest.mark.parametrize("sql", REFUSED.strip().splitlines())
def test_a_statement_that_does_more_than_read_the_users_topics_is_refused(db, port, tmp_path, sql):
    file = tmp_path / "own.csv"
    file.write_text("hidden_field\n1\n")
    with pytest.raises(psycopg.Error) as refused:
        db.execute(sql.format(file=file, port=port.port))
    assert refused.value.sqlstate in ("25006", "42501", "42P01", "42704", "0A000"), refused.value
    assert "hidden_field" not in str(refused.value)
    assert all(name in sql for name in ("private", "inbox") if name in str(refused.value))
    assert list(tmp_path.iterdir()) == [file]
    assert db.execute("select celsius from ovens").fetchall() == [(180.5,)]


@pytest.mark.parametrize("call", ["current_setting('temp_directory')", "('temp_directory').current_setting()"])
def test_duckdbs_settings_stay_hidden_beside_a_topic(db, call):
    with pytest.raises(psycopg.Error, match="the port has no setting temp_directory"):
        db.execute(f"select {call} from ovens")


def test_the_current_user_is_the_login(db, user):
    for sql in ("select current_user, session_user", "select current_user, session_user from ovens"):
        assert db.execute(sql).fetchall() == [(user.stem, user.stem)]


def test_the_catalog_has_only_readable_topics(db):
    assert db.execute("show tables").fetchall() == [("ovens",)]
    assert db.execute("select relname from pg_class").fetchall() == [("ovens",)]
    names = db.execute("select attname from pg_attribute order by attnum").fetchall()
    assert [name for (name,) in names] == ["_key", "_timestamp", "_partition", "_offset", "celsius"]


def test_each_macro_of_duckdb_that_reads_its_own_tables_is_known():
    with duckdb.connect() as connection:
        macros = connection.execute("select function_name, macro_definition from duckdb_functions()").fetchall()
    calls = "|".join([r"duckdb_\w+", r"pragma_\w+", "query", *guard.REFUSED_FUNCTIONS])
    scalar = {name for name, body in macros if body and body[:6] != "SELECT" and re.search(rf'\b({calls})"?\(', body)}
    assert scalar - guard.REFUSED_FUNCTIONS - set(guard.TABLE_FUNCTIONS) == {"format_type"}  # it lists only types


def test_a_revoked_right_or_key_ends_access(lab, port):
    key = lab.user(read="ovens", write="ovens")
    with connect(port, key) as db:
        assert db.execute("select celsius from ovens", prepare=True).fetchall() == [(180.5,)]
        lab.admin.deny(key.stem, read="ovens")
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            db.execute("select celsius from ovens", prepare=True)
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            db.execute("copy ovens to stdout")
        assert db.execute("select column_name from information_schema.columns").fetchall() == []
        lab.admin.allow(key.stem, read="ovens")
        assert db.execute("select celsius from ovens").fetchall() == [(180.5,)]
        lab.admin.remove_user(key.stem)
        with pytest.raises(psycopg.OperationalError):
            db.execute("select celsius from ovens")
        assert db.closed
    with pytest.raises(psycopg.OperationalError, match="wrong user name or password"):
        connect(port, key)


@pytest.mark.parametrize("wrong", [{"password": "s3cret"}, {"password": "a" * 40}, {"user": "admin"}])
def test_a_login_needs_the_name_and_the_secret_of_one_key(port, user, wrong):
    with pytest.raises(psycopg.OperationalError, match="wrong user name or password"):
        connect(port, user, **wrong)
    wait_for(lambda: "127.0.0.1 was refused" in port.said())
    assert login_of(user)["password"] not in port.said()


def test_what_is_sent_before_the_handshake_does_not_count_as_encrypted(lab, port):
    with Raw(port, struct.pack("!ii", 8, 80877103) + raw.startup(user="admin")) as client:
        assert client.socket.recv(1) == b"S"
        trust = ssl.create_default_context(cafile=lab.folder / "ca.pem")
        with pytest.raises((ssl.SSLError, ConnectionError)):
            trust.wrap_socket(client.socket.dup(), server_hostname="127.0.0.1").close()


def test_another_machine_is_not_asked_for_its_password_without_tls():
    with pytest.raises(SqlError, match="only over TLS"):
        asyncio.run(Client(None, "192.0.2.7").read_password())


def test_an_address_that_other_machines_reach_needs_tls_or_open(lab):
    def said(*options):
        return CliRunner().invoke(command, ["--listen", "0.0.0.0:5532", *map(str, options)]).output

    assert "they can read every topic; add --open" in said()
    assert "passwords need TLS: add --tls-cert" in said("--open", "--key", lab.key)
