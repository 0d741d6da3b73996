"""The guide to Debezium, as written but for ports and paths, with the real Kafka Connect, Debezium and PostgreSQL."""

import contextlib
import json
import random
import re
import shlex
import shutil
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path

import pytest
import sqlalchemy as sa
from data.bridge.test_docs import Reader, session
from docs.pages import DOCS, examples
from gateways.kafka.programs import java
from support.bridges import Postgres, query, values
from support.patience import PATIENCE
from support.tools import need
from support.views import rows_of

import zbroker
from zbroker.backup import backup, restore
from zbroker.testing.nodes import free_ports, running_node, wait_for

PAGE = "docs/guides/debezium.md"
BLOCKS = {example.kind: example.text for example in examples((DOCS.parent / PAGE).read_text("utf-8"))}
COLUMNS = {
    "id": int,
    "amount": Decimal,
    "ordered": datetime.fromisoformat,
    "packed": lambda text: datetime.fromisoformat(text).replace(tzinfo=None),
    "due": lambda text: date.fromisoformat(text.removesuffix("Z")),
    "paid": bool,
    "kilos": float,
    "status": str,
    "note": str,
}
"""How a cell of the copy becomes what PostgreSQL's driver returns."""
TABLES = """
create table orders (
    id bigint primary key, amount numeric(10, 2), ordered timestamptz, packed timestamp, due date, paid boolean,
    kilos float8, status text default 'new', note text
);
insert into orders
select n, 17.5 * n, '2026-03-01 08:30Z', '2026-03-02 10:00:00.123456', '2026-03-09', n % 2 = 0, n / 8.0, 'open', 'Grüße'
from generate_series(1, 200) n;
update orders set note = (select string_agg(md5(n::text), '') from generate_series(1, 500) n) where id % 10 = 0;
create table lines (id bigint, line int, pieces int, primary key (id, line));
insert into lines values (1, 1, 5), (1, 2, 6), (1, 3, 7)
"""
"""Every tenth note is so long that PostgreSQL stores it outside its row."""
CHANGES = (
    "update orders set amount = amount + 0.01, paid = not paid where id % 50 = {number} % 50",
    "update orders set status = null, kilos = null where id = {number}",
    "update orders set id = {new} where id = {number}",
    "delete from orders where id = {number}",
    "insert into orders (id, amount, ordered) values ({new}, -0.05, now())",
)
RECOVERY_S = 200
"""Less than the five minutes for which Connect pauses the connectors of a worker that has lost its membership."""

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.keyless("the guide's worker does not log in")]


def run_script(url, script):
    with sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT").connect() as connection:
        for statement in filter(str.strip, script.split(";")):
            connection.execute(sa.text(statement))


def change_orders(url, seed):
    """Makes each kind of change twenty times. The order that the guide shows stays."""
    chance = random.Random(seed)
    for change in CHANGES * 20:
        query(url, change.format(number=chance.randrange(2, 200), new=chance.randrange(2**53, 2**63)))


def copied(url, table, columns):
    """Returns the rows of a copy in the source's types, or None while it lacks the table or a column."""
    with contextlib.suppress(sa.exc.OperationalError):
        return {
            tuple(None if cell is None else read(cell) for read, cell in zip(columns.values(), row, strict=True))
            for row in query(url, f"select {', '.join(columns)} from {table}")
        }


def assert_becomes_equal(source, copy, table, columns):
    expected = set(query(source, f"select {', '.join(columns)} from {table}"))
    with contextlib.suppress(TimeoutError):
        wait_for(lambda: copied(copy, table, columns) == expected, RECOVERY_S)
    assert copied(copy, table, columns) == expected
    assert query(copy, f"select count(*) from {table}") == [(len(expected),)]


def assert_view_becomes_equal(source, node):
    daily = "select (ordered at time zone 'Europe/Berlin')::date::text, sum(amount)::float8 from orders group by 1"
    expected = set(query(source, daily))

    def shown():
        with contextlib.suppress(zbroker.UnknownTopic):
            return {(row["day"], row["revenue"]) for row in rows_of(node.servers, "daily")}

    with contextlib.suppress(TimeoutError):
        wait_for(lambda: shown() == expected, RECOVERY_S)
    assert shown() == expected


def assert_rows_follow_a_migration(source, node):
    (resend,) = re.findall(r"`(update orders [^`]+)`", (DOCS.parent / PAGE).read_text("utf-8"))
    migration = "alter table orders rename kilos to weight; alter table orders add gift boolean default false"
    run_script(source, f"{migration}; {resend}")
    totals = "select count(*), sum(weight) from {} where not gift"

    def is_equal():
        with contextlib.suppress(zbroker.InvalidRequest):  # until the new columns have come
            found = zbroker.query(totals.format('"shop.public.orders"'), servers=node.servers, timeout=PATIENCE)
            return found.fetchall() == query(source, totals.format("orders"))

    wait_for(is_equal, RECOVERY_S, "the rows after the migration")


def has_stored_end_of_snapshot(node):
    """Until then, a crash makes Debezium take another snapshot and miss deletions. The guide names this limit."""
    positions = values(node.servers, "connect-offsets")
    return bool(positions) and json.loads(positions[-1]).get("snapshot_completed", True)


def assert_headers_identify_changes(node):
    """Deletions have the headers too, and different changes of a row never share them."""
    changes = {}
    with zbroker.Consumer(node.servers, "shop.public.orders", start="earliest", until_end=True) as consumer:
        for record in consumer:
            headers = dict(record.headers)
            change = (record.key, headers["__op"], int(headers["__lsn"]))
            assert changes.setdefault(change, record.value) == record.value
    assert None in changes.values()


def test_the_copy_equals_postgresql_through_a_crash_of_the_node(tmp_path):
    need("curl")
    need("jq")
    need("sqlite3")
    worker = [*java(Path(__file__).parent), "-Xmx300m", "org.apache.kafka.connect.cli.ConnectDistributed"]
    (start_worker, add_connector), _ = session(PAGE, "connect-distributed.sh")
    (start_bridge, show_copy), shown = session(PAGE, "copy.db")
    copy = f"sqlite:///{tmp_path}/copy.db"
    with contextlib.ExitStack() as stack:
        postgres = stack.enter_context(Postgres())
        source = postgres.url.removesuffix("postgres") + "shop"
        run_script(postgres.url, "create database shop")
        run_script(source, f"{TABLES}; {BLOCKS['sql']}")
        postgres.kill()
        postgres.start()
        node = stack.enter_context(running_node(tmp_path / "node", kafka={}))
        changes = {
            "localhost:9092": node.kafka,
            "localhost:8083": f"127.0.0.1:{free_ports(1)}",
            "5432": postgres.port,
            "/opt/connectors": tmp_path / "connectors",  # the jars are on the class path
            "connect-distributed.sh": shlex.join(worker),
        }
        (tmp_path / "connectors").mkdir()
        for name, kind in (("worker.properties", "properties"), ("shop.json", "json")):
            (tmp_path / name).write_text(re.sub("|".join(changes), lambda old: str(changes[old[0]]), BLOCKS[kind]))
        reader = stack.enter_context(contextlib.closing(Reader(tmp_path, node.servers, changes, no_proxy="*")))

        def copy_table(prefix, table):
            reader.type(add_connector.replace("connectors/shop", f"connectors/{prefix}"))
            topic = f"{prefix}.public.{table}"
            wait_for(lambda: topic in [one.name for one in node.admin.topics()], RECOVERY_S, topic)
            command = start_bridge.replace("shop.public.orders", topic).replace("orders", table)
            reader.type(command.replace("--group copy", f"--group {table}"))

        log = reader.type(start_worker)
        wait_for(lambda: "Kafka Connect started" in log.read_text(), RECOVERY_S, "Connect to start")
        copy_table("shop", "orders")
        assert_becomes_equal(source, copy, "orders", COLUMNS)
        assert reader.type(show_copy).read_text() == shown
        wait_for(lambda: has_stored_end_of_snapshot(node), PATIENCE, "Connect to store Debezium's position")

        change_orders(source, seed=1)
        node.kill()
        change_orders(source, seed=2)
        node.start(PATIENCE)
        change_orders(source, seed=3)
        assert_becomes_equal(source, copy, "orders", COLUMNS)
        assert_headers_identify_changes(node)
        (restart, show_state), state = session(PAGE, "onlyFailed")
        assert json.loads(reader.type(restart).read_text())["name"] == "shop"
        wait_for(lambda: reader.type(show_state).read_text() == state, RECOVERY_S, "the task to run")

        # The guide's variant for a key of several columns.
        settings = json.loads((tmp_path / "shop.json").read_text())
        settings |= {"table.include.list": "public.lines", "slot.name": "store", "topic.prefix": "store"}
        settings["transforms"] = "row"
        del settings["key.converter"]
        (tmp_path / "shop.json").write_text(json.dumps(settings))
        copy_table("store", "lines")
        run_script(source, "delete from lines where line = 2; update lines set pieces = 8 where line = 3")
        assert_becomes_equal(source, copy, "lines", dict.fromkeys(("id", "line", "pieces"), int))

        # By now, Connect has noticed whether the crash has ended its membership.
        change_orders(source, seed=4)
        assert_becomes_equal(source, copy, "orders", COLUMNS)
        newest = 'select id, amount::decimal(10, 2), status from "shop.public.orders" order by id'
        queried = zbroker.query(newest, servers=node.servers, timeout=PATIENCE).fetchall()
        assert queried == query(source, "select id, amount, status from orders order by id")
        assert "warning: offset" not in "".join(path.read_text() for path in tmp_path.glob("*.log"))

        # The guide's view, through the loss of the node's data and a restore.
        reader.type(session(PAGE, "view run")[0][0])
        assert_view_becomes_equal(source, node)
        backup(node.servers, tmp_path / "saved")
        change_orders(source, seed=5)
        assert_view_becomes_equal(source, node)
        reader.kill(log)
        node.kill()
        shutil.rmtree(node.data)
        node.start(PATIENCE)
        restore(node.servers, tmp_path / "saved")
        change_orders(source, seed=6)
        log = reader.type(start_worker)
        wait_for(lambda: "Kafka Connect started" in log.read_text(), RECOVERY_S, "Connect to start")
        for command in session(PAGE, "/offsets")[0]:
            reader.type(command)
        assert_view_becomes_equal(source, node)

        assert_rows_follow_a_migration(source, node)
