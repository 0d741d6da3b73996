"""A Protobuf schema on a real node: commands, `Admin`, writers, `resources.yaml` and backups."""

import asyncio
import base64
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace
from support.bridges import fill, values
from support.patience import PATIENCE
from support.protobuf import OVEN_FILE, OVEN_SCHEMA, OVENS, descriptor_set, oven

from zbroker import Admin, AsyncAdmin, InvalidSchema, Producer, TopicSchema
from zbroker.backup import backup, restore
from zbroker.client.admin.operations import ask
from zbroker.errors import InvalidRecord, InvalidRequest
from zbroker.protocol.messages import AlterTopic, AlterTopicReply
from zbroker.streams import App
from zbroker.testing.nodes import running_node, wait_for

pytestmark = pytest.mark.processes

PROTOBUF = {"encoding": "protobuf", "message": "plant.Oven"}
OPTIONS = ("--encoding", "protobuf", "--message", "plant.Oven")
NEWER = descriptor_set(OVEN_FILE.replace('"Oven"', '"Oven" field { name: "fan" number: 20 type: TYPE_BOOL }'))


@pytest.fixture
def file(tmp_path):
    (tmp_path / "ovens.desc").write_bytes(OVENS)
    return tmp_path / "ovens.desc"


def test_the_commands_set_show_change_and_remove_it(run, servers, admin, plain, file):
    fill(servers, plain, [oven("cycles: 1"), b"", None, oven(f'name: "{"x" * 70_000}"')])
    assert run("schema", "check", plain, file, *OPTIONS)[0] == 0
    assert run("schema", "set", plain, file, *OPTIONS)[0] == 0
    assert admin.describe_topic(plain).schema == OVEN_SCHEMA
    assert "encoding protobuf, message plant.Oven" in run("topic", "describe", plain)[1]
    assert run("topic", "describe", plain, "--json")[0] == 0
    _, out, said = run("schema", "show", plain)
    assert json.loads(out)["properties"]["cycles"] == {"type": "integer"}
    assert "message plant.Oven" in said
    shown = json.loads(run("schema", "show", plain, "--json")[1])
    assert (shown["message"], base64.b64decode(shown["descriptors"])) == ("plant.Oven", OVEN_SCHEMA.descriptors)
    assert "no schema can be inferred" in run("schema", "infer", plain)[2]
    file.write_bytes(NEWER)
    assert run("schema", "set", plain, file)[0] == 0
    assert "fan" in admin.schema(plain)["properties"]
    assert run("schema", "remove", plain)[0] == 0
    assert admin.schema(plain) is None


@pytest.mark.parametrize(
    ("name", "options", "problem"),
    [
        ("ovens.proto", OPTIONS, "`protoc --include_imports --descriptor_set_out="),
        ("ovens.proto", (), "`protoc --include_imports --descriptor_set_out="),
        ("ovens.desc", (), "--encoding protobuf"),
        ("ovens.desc", OPTIONS[2:], "add --encoding protobuf"),
        ("ovens.desc", OPTIONS[:2], "plant.Door, plant.Oven"),
        ("ovens.desc", (*OPTIONS, "--mode", "refuse"), "leave out --mode"),
        ("gone.desc", OPTIONS, "gone.desc cannot be read"),
    ],
)
def test_a_wrong_command_gets_a_way_out(run, admin, plain, file, name, options, problem):
    file.with_suffix(".proto").write_text('syntax = "proto3";\nmessage Oven {}\n')
    status, _, said = run("schema", "set", plain, file.with_name(name), *options)
    assert status != 0
    assert problem in said
    assert admin.schema(plain) is None


def test_recent_misfits_need_force(run, servers, admin, plain, file):
    fill(servers, plain, [oven("cycles: 1"), b"\x10\x05"])
    status, _, said = run("schema", "set", plain, file, *OPTIONS)
    assert status == 1
    assert "does not have the type of celsius; correct the schema, or use --force" in said
    with pytest.raises(InvalidSchema, match="correct the schema, or pass force=True"):
        admin.set_schema(plain, file, **PROTOBUF)
    assert run("schema", "set", plain, file, *OPTIONS, "--force")[0] == 0


def test_a_wrong_message_is_refused_for_large_records(servers, admin, plain):
    fill(servers, plain, [oven(f'name: "{"x" * 150_000}"')] * 3)
    with pytest.raises(InvalidSchema, match=r"3 of the last 3 records.*does not have the type of open"):
        admin.set_schema(plain, OVENS, encoding="protobuf", message="Door")
    assert str(admin.check_schema(plain, OVENS, **PROTOBUF)).endswith("fit (3 tried)")


def test_old_misfits_do_not_keep_a_field_from_being_added(run, servers, admin, plain, file):
    admin.set_schema(plain, file, **PROTOBUF)
    fill(servers, plain, [oven("cycles: 1"), b"SENSOR ERROR"], [b"p1", b"p4"])
    file.write_bytes(NEWER)
    resources = file.with_name("resources.yaml")
    entry = {"schema": file.name, "schema_encoding": "protobuf", "schema_message": "plant.Oven"}
    resources.write_text(json.dumps({"topics": {plain: entry}}))
    for command in (("apply", resources, "--yes"), ("schema", "set", plain, file)):
        status, printed, said = run(*command)
        assert status == 0, said
        assert "(1 did not fit the previous schema either): key 'p4'" in printed + said
    assert "fan" in admin.schema(plain)["properties"]
    assert run("schema", "check", plain, file)[0] == 1
    admin.set_schema(plain, OVENS, **PROTOBUF)


def test_admin_takes_a_path_or_bytes(servers, admin, plain, file):
    async def set_it():
        async with AsyncAdmin(servers) as other:
            await other.set_schema(plain, str(file), **PROTOBUF)

    asyncio.run(set_it())
    assert admin.describe_topic(plain).schema == OVEN_SCHEMA
    assert admin.check_schema(plain, OVENS, **PROTOBUF).misfits == 0
    with pytest.raises(InvalidSchema, match="pass encoding='protobuf'"):
        admin.set_schema(plain, file)
    with pytest.raises(InvalidSchema, match="cannot be read"):
        admin.set_schema(plain, Path("gone.desc"), **PROTOBUF)
    with pytest.raises(InvalidRequest, match="leave out mode"):
        admin.set_schema(plain, file, mode="warn", **PROTOBUF)


def test_one_kind_of_schema_replaces_the_other_and_nodes_check_only_json(servers, admin, topic):
    def is_stored():
        with Producer(servers) as producer:
            return not isinstance(producer.send(topic, b"\xff").exception(PATIENCE), InvalidRecord)

    admin.set_schema(topic, OVENS, **PROTOBUF)
    wait_for(is_stored, PATIENCE)
    admin.set_schema(topic, {"type": "object"}, force=True)
    assert admin.describe_topic(topic).schema.encoding == "json"
    wait_for(lambda: not is_stored(), PATIENCE)


def test_a_producer_warns_of_json(servers, admin, plain, caplog):
    admin.set_schema(plain, OVENS, **PROTOBUF)
    fill(servers, plain, [oven("cycles: 1")])
    with Producer(servers, serializer="json") as producer:
        producer.send(plain, {"cycles": 1}).result(PATIENCE)
    wait_for(lambda: "SerializeToString" in caplog.text, PATIENCE, "the warning")
    assert caplog.text.count("SerializeToString") == 1


def test_an_app_writes_only_bytes_into_the_topic(servers, admin, plain, tmp_path):
    output, errors = (admin.create_topic(f"{plain}-{name}").name for name in ("out", "errors"))
    admin.set_schema(output, OVENS, **PROTOBUF)
    fill(servers, plain, [b"1", b"2"])
    app = App(plain, servers, state_dir=tmp_path, on_error=errors)
    app.stream(plain).map(lambda number: oven("cycles: 1") if number == 1 else {"cycles": 2}).to(output)
    app.run(until_end=True)
    assert (values(servers, output), values(servers, errors)) == ([oven("cycles: 1")], [b"2"])


def test_resources_declare_it(run, servers, admin, file):
    def apply(keys="schema_encoding: protobuf, schema_message: Oven"):
        file.with_name("resources.yaml").write_text(f"topics:\n  declared: {{schema: ovens.desc, {keys}}}")
        return " ".join(map(str, run("apply", file.with_name("resources.yaml"))))

    assert "+ topic declared with a schema" in apply()
    assert admin.describe_topic("declared").schema == OVEN_SCHEMA
    assert "topic declared" not in apply()
    file.write_bytes(NEWER)
    assert "~ topic declared: schema" in apply()
    assert "fan" in admin.schema("declared")["properties"]
    fill(servers, "declared", [oven('name: "a"')])
    assert "`zbroker schema set --force`" in apply("schema_encoding: protobuf, schema_message: Door")
    assert "`schema_encoding: protobuf`" in apply("")
    assert "add `schema_encoding: protobuf`" in apply("schema_message: Oven")
    assert "schema_message" in apply("schema_encoding: protobuf")
    assert "nodes do not check" in apply("schema_encoding: protobuf, schema_mode: refuse")


def test_a_node_needs_no_extra(tmp_path, monkeypatch):
    (tmp_path / "hidden/google").mkdir(parents=True)
    (tmp_path / "hidden/google/__init__.py").write_text("raise ImportError")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "hidden"), prepend=os.pathsep)
    (tmp_path / "node").mkdir()
    with running_node(tmp_path / "node") as node, Admin(node.servers, PATIENCE) as admin:
        admin.create_topic("ovens")
        admin.set_schema("ovens", OVENS, **PROTOBUF)
        fill(node.servers, "ovens", [oven("cycles: 1")])
        monkeypatch.setenv("ZBROKER_SERVERS", node.servers)
        command = [sys.executable, "-m", "zbroker", "schema"]
        shown = subprocess.run([*command, "show", "ovens"], capture_output=True, text=True)
        assert "cycles" in shown.stdout
        refused = subprocess.run([*command, "set", "ovens", "-"], input=OVENS, capture_output=True)
        assert b"needs the extra `protobuf`; install it with" in refused.stderr


def test_the_largest_schema_fits_into_a_request(admin, plain):
    fields = "".join(f'field {{ name: "f{number:0120}" number: {number} type: TYPE_BOOL }}' for number in range(1, 252))
    admin.set_schema(plain, descriptor_set(f'name: "m" message_type {{ name: "M" {fields} }}'), encoding="protobuf")
    assert len(admin.describe_topic(plain).schema.descriptors) > 32_000


def test_a_node_refuses_what_would_burden_all_clients(admin, plain):
    def alter(**fields):
        admin._run(ask(AlterTopic(name=plain, **fields), AlterTopicReply))

    with pytest.raises(InvalidSchema, match="a topic takes 32,768"):
        alter(protobuf=replace(OVEN_SCHEMA, descriptors=bytes(33_000)))
    with pytest.raises(InvalidSchema, match="a schema is a JSON object"):
        alter(protobuf=replace(OVEN_SCHEMA, text="["))
    with pytest.raises(InvalidRequest, match="either a JSON Schema or a Protobuf schema"):
        alter(protobuf=OVEN_SCHEMA, schema=TopicSchema("{}"))


def test_it_survives_a_backup_and_a_restart(servers, admin, plain, node, tmp_path):
    def saves_schema():
        backup(servers, tmp_path / "backup", [plain])
        (topic,) = json.loads((tmp_path / "backup" / "manifest.json").read_text())["backup"]["topics"]
        return topic["protobuf"] is not None

    fill(servers, plain, [oven("cycles: 1")])
    assert not saves_schema()
    admin.set_schema(plain, OVENS, **PROTOBUF)
    assert saves_schema()
    restore(node.servers, tmp_path / "backup")
    node.stop()
    node.start()
    with Admin(node.servers) as other:
        assert other.describe_topic(plain).schema == OVEN_SCHEMA
    admin.remove_schema(plain)
    assert not saves_schema()
