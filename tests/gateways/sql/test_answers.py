"""The port's answers are those of `zbroker query`, with its types and its notes."""

import json
import random

import psycopg
import pytest
from data.archive.conftest import archive, name, run, shared_node  # noqa: F401  (fixtures)
from gateways.sql.ports import connect, running_port
from gateways.sql.raw import SYNC, Raw, bind, describe, execute, parse
from support.patience import PATIENCE

import zbroker
from zbroker import Producer
from zbroker.formats.times import now_ms
from zbroker.testing.nodes import ClusterProcesses

HOUR = 3_600_000


def send(producer, topic, *values, **options):
    for value in values:
        producer.send(topic, value if isinstance(value, str) else json.dumps(value), **options).result()


def notices_of(db, sql):
    notices = []
    db.add_notice_handler(lambda notice: notices.append(notice.message_primary))
    db.execute(sql)
    return notices


def test_a_querys_notes_arrive_as_notices(db, servers, admin, producer):
    admin.create_topic("untidy")
    send(producer, "untidy", {"v": 0}, {"v": 1.5}, {"v": 2}, {"v": "n/a"}, "broken")
    admin.delete_records("untidy", 0, 1)
    sql = "select avg(v) from untidy where _timestamp > now() - interval 1 hour"
    bases = []
    zbroker.query(sql, servers=servers, on_basis=bases.append)
    assert sorted(notices_of(db, sql)) == sorted(bases[0].notes)
    assert len(bases[0].notes) == 3


def test_the_catalog_has_doubles_and_json_unless_a_schema_says_otherwise(db, admin, producer):
    admin.create_topic("typed")
    admin.set_schema("typed", {"type": "object", "properties": {"id": {"type": "integer"}}})
    send(producer, "typed", {"id": 1, "qty": 2, "air": {"celsius": 1}, "tags": ["a"], "ok": True, "note": "x"})
    sql = "select column_name, udt_name from information_schema.columns where table_name = 'typed' offset 4"
    expected = {"id": "int8", "qty": "float8", "air": "json", "tags": "json", "ok": "bool", "note": "text"}
    assert dict(db.execute(sql).fetchall()) == expected
    assert db.execute("select qty, air.celsius, tags[1] from plant.public.typed").fetchall() == [(2, 1, "a")]


def test_a_prepared_statement_keeps_its_types_or_fails(port, admin, producer):
    admin.create_topic("orders")
    send(producer, "orders", {"qty": 2, "id": 2**53})
    with Raw(port) as client:
        client.ask(parse("select max(qty) from orders", name="plain"), describe(b"S", "plain"), SYNC)
        client.ask(parse("select max(qty) from orders where qty > $1", name="open"), describe(b"S", "open"), SYNC)
        assert client.bodies(b"t") == [b"\0\1" + (701).to_bytes(4)]
        client.ask(bind(statement="plain"), execute(), bind(b"0", statement="open"), execute(), SYNC)
        assert client.values == ["2", "2.0"]
        send(producer, "orders", {"qty": 2.6})
        client.ask(bind(b"0", statement="open"), execute(), SYNC)
        assert client.values == ["2.6"]
        assert client.ask(bind(statement="plain"), execute(), SYNC) == "2EZ"
        assert (client.error["C"], client.error["M"]) == ("0A000", "cached plan must not change result type")


def test_a_topic_that_is_created_again_has_only_its_new_records(db, servers, admin):
    for value in ("first", "second"):
        admin.create_topic("again")
        with Producer(servers) as own:
            send(own, "again", {"v": value})
        assert db.execute("select v from again").fetchall() == [(value,)]
        admin.delete_topic("again")
    with pytest.raises(psycopg.errors.UndefinedTable):
        db.execute("select v from again")


def test_an_archive_supplies_the_expired_records(archive, tmp_path):  # noqa: F811
    with zbroker.Admin(archive.servers) as admin, Producer(archive.servers) as producer:
        admin.create_topic(archive.topic, retention="forever")
        for hours in reversed(range(6)):
            send(producer, archive.topic, {"n": hours}, timestamp=now_ms() - 24 * hours * HOUR)
        archive.catch_up()
        admin.delete_records(archive.topic, 0, 5)
        send(producer, archive.topic, {"n": -1})
    with running_port(tmp_path, archive.servers, "--archive", archive.root) as port, connect(port) as db:
        sql = f'select list(n order by n) from "{archive.topic}" where _timestamp > now() - to_hours(%s)'
        assert db.execute(sql, [30]).fetchall() == [([-1, 0, 1],)]
        assert db.execute(sql, [999]).fetchall() == [([-1, 0, 1, 2, 3, 4, 5],)]
        assert db.execute(f'select * from "{archive.topic}" order by _timestamp').fetchone()[3:] == (0, 5)


QUERIES = [
    "select _key, count(*), sum(v), max(air.celsius) from readings where {period} group by all order by all",
    "select epoch(_timestamp) // 3600, avg(v), count(distinct id) from readings where {period} group by 1 order by 1",
    "select place, count(v) from readings r left join sensors using (_key) where r.{period} group by 1 order by 1",
    "select _key, place from sensors where {period} order by all",
]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 5))])
def test_answers_equal_a_querys_through_late_records_expiry_and_a_fail_over(tmp_path, seed):
    rng = random.Random(seed)
    start = now_ms()

    def write(producer):
        for _ in range(rng.randrange(1, 40)):
            key = f"s{rng.randrange(5)}"
            value = {"v": rng.choice([1, 2, 2.5, 4, "n/a", None]), "id": rng.choice([7, 8, "A-17"])}
            value["air"] = {"celsius": rng.randrange(40) / 2}
            age = rng.choice([0, 0, rng.randrange(100 * HOUR)])
            producer.send("readings", json.dumps(value), key, timestamp=start - age)
        place = rng.choice([None, '{"place": "hall"}', '{"place": "roof"}'])
        producer.send("sensors", place, key, timestamp=start - age)
        producer.flush()

    with (
        ClusterProcesses(tmp_path, topics={"fsync": "never"}, session_timeout="2s") as cluster,
        Producer(cluster.servers) as producer,
        running_port(tmp_path, cluster.servers) as port,
        connect(port) as db,
    ):
        admin = cluster.admin
        admin.create_topic("readings", 2, retention="forever")
        admin.create_topic("sensors", cleanup="compact")
        send(producer, "sensors", {"place": "yard"}, key="s9")
        send(producer, "readings", {"v": 0.5, "id": "B", "air": {"celsius": 1}}, key="s9")
        for step in range(12):
            write(producer)
            if step % 4 == 3:
                ends = admin.offsets("readings")
                partition = rng.randrange(2)
                admin.delete_records("readings", partition, ends[partition] // 2)
            if step == 6:
                cluster.kill(cluster.leader_of("readings"))
            since = start - rng.randrange((step + 1) * 9 * HOUR)
            period = f"_timestamp between to_timestamp({since // 1000}) and to_timestamp({start // 1000 + 600})"
            for sql in (one.format(period=period) for one in rng.sample(QUERIES, 2)):
                found = db.execute(sql).fetchall()
                assert found == zbroker.query(sql, servers=cluster.servers, timeout=PATIENCE).fetchall(), (step, sql)
