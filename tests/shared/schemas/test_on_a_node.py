"""Schemas on a real node: `Admin`, the command line, and the parts that use a schema."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys

import msgspec
import pytest
from shared.schemas.readings import SCHEMA, bad, good, reading, readings
from support.bridges import fill, query, stored, values
from support.patience import PATIENCE
from support.sql import open_sink, write_all

from zbroker import Admin, AsyncAdmin, InvalidSchema, Producer, TopicSchema, ZBrokerError
from zbroker.backup import backup, restore
from zbroker.errors import AppFailed, InvalidRecord
from zbroker.shared.schemas.checker import Checker
from zbroker.streams import App
from zbroker.testing.nodes import wait_for

pytestmark = pytest.mark.processes


def test_from_records_to_a_schema_and_back(run, servers, admin, plain, tmp_path):
    fill(servers, plain, readings(0, 1500))
    status, out, said = run("schema", "infer", plain)
    assert status == 0
    assert "10 of the last 1,000 records" in said
    file = tmp_path / "reading.json"
    file.write_text(out, encoding="utf-16")  # as PowerShell saves it
    for command in ("check", "set"):
        status, _, said = run("schema", command, plain, file)
        assert status == 1
        assert said.count("field 'celsius'") == 3
    assert admin.schema(plain) is None
    assert run("schema", "set", plain, file, "--mode", "warn")[0] == 0
    assert json.loads(run("schema", "show", plain, "--json")[1])["mode"] == "warn"
    status, _, said = run("schema", "set", plain, file, "--force")
    assert status == 0
    assert "lose the whole batch" in said
    assert run("schema", "show", plain)[1] == out
    assert run("schema", "remove", plain)[0] == 0
    assert "has no schema" in run("schema", "show", plain)[2]


@pytest.mark.parametrize(
    ("name", "text", "said"),
    [
        ("a.yaml", "properties:\n  celsius: {type: number}\n", "now refuses"),
        ("a.yaml", "properties:\n  on: {type: [boolean, null]}\n", "in quotes"),
        ("a.yaml", "", "has no schema"),
        ("a.json", '{"type": "object",}', "line 1"),
        ("a.json", '{"type": "float"}', "the types are"),
    ],
)
def test_files(run, plain, tmp_path, name, text, said):
    (tmp_path / name).write_text(text)
    assert said in run("schema", "set", plain, tmp_path / name)[2]


def test_admin_tries_all_partitions_up_to_open_transactions(servers, admin, plain):
    admin.alter_topic(plain, partitions=3)
    fill(servers, plain, [reading(1)] * 2000, partition=0)
    fill(servers, plain, [b"garbage"], partition=2)

    async def check():
        async with AsyncAdmin(servers) as client:
            return await client.check_schema(plain, SCHEMA)

    with Producer(servers, transactional_id=plain) as producer, producer.transaction() as transaction:
        transaction.send(plain, b"open", partition=0)
        producer.flush()
        found = asyncio.run(check())
        assert (found.checked, found.misfits, found.examples[0].partition) == (1000, 1, 2)
    with pytest.raises(InvalidSchema, match="force=True"):
        admin.set_schema(plain, SCHEMA)
    admin.set_schema(plain, SCHEMA, force=True)
    assert admin.schema(plain) == SCHEMA


def test_a_misfit_aborts_its_transaction_and_the_next_one_commits(servers, topic):
    with Producer(servers, transactional_id=topic) as producer:

        def transact(contents):
            with producer.transaction() as transaction:
                for value in contents:
                    transaction.send(topic, value)

        with pytest.raises(ZBrokerError, match="field 'celsius'"):
            transact(readings(0, 100))
        transact(readings(0, 30))
    assert values(servers, topic) == readings(0, 30)


def test_a_schema_survives_a_backup_whose_records_do_not_fit(servers, admin, plain, node, tmp_path):
    fill(servers, plain, readings(0, 100))
    admin.set_schema(plain, SCHEMA, force=True)
    backup(servers, tmp_path / "backup", [plain])
    restore(node.servers, tmp_path / "backup")
    node.stop()
    node.start()
    with Admin(node.servers) as other:
        assert other.describe_topic(plain).schema == TopicSchema(msgspec.json.encode(SCHEMA).decode())
    assert values(node.servers, plain) == readings(0, 100)
    with pytest.raises(InvalidRecord):
        fill(node.servers, plain, [b"garbage"])


def test_an_app_stops_before_a_misfit_or_sets_it_aside(servers, admin, plain, topic, tmp_path):
    def copy(**options):
        app = App(plain, servers, state_dir=tmp_path, **options)
        app.stream(plain).to(topic)
        app.run(until_end=True)

    errors = admin.create_topic(f"{plain}-errors").name
    fill(servers, plain, readings(0, 300))
    with pytest.raises(AppFailed, match=r"offset 37.*field 'celsius'"):
        copy()
    copy(on_error=errors)
    assert list(map(json.loads, values(servers, topic))) == list(map(json.loads, good(readings(0, 300))))
    assert values(servers, errors) == bad(readings(0, 300))


def test_a_running_app_learns_of_a_schema(servers, admin, plain, tmp_path, monkeypatch):
    output = admin.create_topic(f"{plain}-out").name
    errors = admin.create_topic(f"{plain}-errors").name
    app = App(plain, servers, state_dir=tmp_path, on_error=errors)
    app.stream(plain).to(output)
    used = []
    monkeypatch.setattr("zbroker.streams.task.sink.checker_of", lambda schema: used.append(schema) or Checker(schema))

    def checks_results():
        fill(servers, plain, [reading(1)])
        return used

    with app.started():
        fill(servers, plain, [reading(0)])
        wait_for(lambda: values(servers, output), PATIENCE)
        admin.set_schema(output, SCHEMA)
        wait_for(checks_results, PATIENCE)
        fill(servers, plain, [reading(2, "n/a")])
        wait_for(lambda: values(servers, errors), PATIENCE)


def test_the_sql_sink_takes_types_from_the_schema(servers, admin, plain, tmp_path):
    types = {"n": "integer", "celsius": "number", "code": ["integer", "string"]}
    properties = {name: {"type": kind} for name, kind in types.items()}
    admin.set_schema(plain, {"properties": properties | {"at": {"type": "string", "format": "date-time"}}})
    first = b'{"n": 1, "celsius": 20, "code": 7, "at": "2026-01-01T01:00:00+01:00", "other": 1}'
    fill(servers, plain, [first, b'{"code": "E7"}'])
    url = f"sqlite:///{tmp_path}/plant.db"
    with open_sink(servers, plain, url) as sink:
        write_all(sink, stored(servers, plain))
    found = dict(map(tuple, query(url, f"SELECT name, type FROM pragma_table_info('{plain}')")))
    assert [found[name] for name in (*types, "at", "other")] == ["BIGINT", "DOUBLE", "TEXT", "DATETIME", "NUMERIC"]


def test_a_csv_file_with_a_word_in_a_boolean_column_is_not_loaded_in_part(servers, admin, plain, tmp_path):
    admin.set_schema(plain, {"properties": {"ok": {"type": "boolean"}}})
    (tmp_path / "in.csv").write_text("n,ok\n1,true\n2,ERR\n3,false\n")
    with (tmp_path / "in.csv").open() as file:
        command = [sys.executable, "-m", "zbroker", "produce", plain, "--csv", "--servers", servers]
        done = subprocess.run(command, stdin=file, capture_output=True, text=True)
    assert "line 3" in done.stderr
    assert values(servers, plain) == []


def test_csv_takes_types_from_the_schema_and_names_the_line_of_a_misfit(servers, admin, plain):
    properties = {"id": {"type": "string"}, "n": {"type": "integer", "maximum": 99}, "ok": {"type": "boolean"}}
    admin.set_schema(plain, {"properties": properties})
    done = subprocess.run(
        [sys.executable, "-m", "zbroker", "produce", plain, "--csv", "--on-error", "skip", "--servers", servers],
        input="id,n,ok\n12,007,true\n13,100,false\n14,,\n",
        capture_output=True,
        text=True,
    )
    assert "line 3" in done.stderr
    assert "2 records acknowledged, 1 not delivered" in done.stderr
    assert values(servers, plain) == [b'{"id":"12","n":7,"ok":true}', b'{"id":"14"}']
