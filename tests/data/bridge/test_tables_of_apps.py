"""A query and an SQL table show the rows that an app has written with `.to_table()`."""

from __future__ import annotations

import json
import random
from collections import Counter

import duckdb
import pytest
from streams.deployment import Deployment
from streams.sql_programs import play, random_records
from streams.table_programs import TableProgram
from support.bridges import BridgeProcess, query
from support.patience import PATIENCE

import zbroker
from zbroker.streams.tables import table_topics
from zbroker.testing.nodes import ClusterProcesses, wait_for


@pytest.mark.parametrize("seed", range(40))
@pytest.mark.usefixtures("flaws_ignored")
def test_readers_show_the_rows_of_a_random_program(seed, servers, admin, name, run, sqlite_url):
    rng = random.Random(seed)
    program = TableProgram(rng)
    with program.app.simulate(partitions=2) as test:
        program.fill_table(test)
        play(test, program, random_records(rng, count=40, minutes=30), rng)
        test.finish()
        written = test._records("out", Counter())
        expected = [(row.partition, row.offset, row.key) for row in test.rows("out")]
    admin.create_topic(name, 2, **table_topics(program.app.pipelines())["out"])
    ids = rng.choice(["", ", zbroker_row text"])
    # A table that its user has created has no `_misfits`, so the field of numbers and texts needs a text column.
    query(sqlite_url, f"create table t (_partition integer, _offset integer, _key text, untidy_high text{ids})")
    cut = rng.randint(0, len(written))
    for part in (written[:cut], written[cut:]):
        with zbroker.Producer(servers) as producer:
            for one in part:
                options = {"headers": one.headers, "timestamp": one.timestamp, "partition": one.partition}
                producer.send(name, one.value, one.key, **options)
        assert run(f"topic:{name}", f"sql:{sqlite_url}", "--table", "t", "--group", name, "--until-end")[0] == 0
    sql = "select _partition, _offset, _key from {} order by 1, 2".format
    assert zbroker.query(sql(name), servers=servers).fetchall() == expected, program.steps
    assert query(sqlite_url, sql("t")) == expected, program.steps


RANKING = """
from zbroker.streams import App, count, last, top, total

app = App("app", session_timeout="2s")
counts = app.stream("trips").aggregate(zone=last("zone"), n=count())
counts.to_table("zones")
counts.key(lambda row: "all").aggregate(best=top(3, by="n"), trips=total("n")).to_table("best")
"""


def shown_by(ask):
    """Returns the counts, and each ranking with its sum."""
    rankings = [(json.loads(best), trips) for best, trips in ask("select best, trips from best")]
    best = [([(row["zone"], row["n"]) for row in ranking], trips) for ranking, trips in rankings]
    return ask("select zone, n from zones order by n desc"), best


@pytest.mark.tools
def test_a_ranking_equals_sql_through_the_kill_of_a_worker_and_of_a_node(tmp_path, postgres_url):
    trips = [zone for zone in range(1, 25) for _ in range(3 * zone)]
    random.Random(1).shuffle(trips)
    with duckdb.connect() as database:
        sql = "select zone, count(*) as n from unnest(?) as trips(zone) group by zone order by n desc"
        counts = database.execute(sql, [trips]).fetchall()
    expected = counts, [(counts[:3], len(trips))]
    with ClusterProcesses(tmp_path / "nodes") as cluster, Deployment(cluster.start().servers, tmp_path) as deployment:

        def send(zones):
            keys = [b"%d" % zone for zone in zones]
            deployment.producer.send_many("trips", [{"zone": zone} for zone in zones], keys).result(PATIENCE)

        def in_postgres(sql):
            return query(postgres_url, sql)

        deployment.create("trips", partitions=3)
        deployment.write_program(RANKING)
        workers = [deployment.start(), deployment.start()]
        deployment.wait_for_workers(2)
        in_postgres("create table zones (zone integer primary key, n bigint)")
        for table in ("zones", "best"):
            arguments = [f"topic:{table}", f"sql:{postgres_url}", "--table", table, "--group", table]
            deployment.callback(BridgeProcess(tmp_path / f"{table}.log", arguments).kill)
        send(trips[:200])
        wait_for(lambda: in_postgres("select 1 from zones where to_regclass('best') is not null"), PATIENCE)
        send(trips[200:400])
        workers[0].kill()
        deployment.wait_for_workers(1)
        send(trips[400:600])
        cluster.kill(cluster.leader_of("best"))
        send(trips[600:])
        wait_for(lambda: shown_by(in_postgres) == expected, 2 * PATIENCE, "DuckDB's result in PostgreSQL")
        assert shown_by(lambda sql: zbroker.query(sql, timeout=PATIENCE).fetchall()) == expected
