"""`resources.yaml`: its errors and its decisions without a cluster, and its way into real nodes."""

import re
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from support.devices import device_writing
from support.patience import PATIENCE

from zbroker import Consumer, Producer
from zbroker.backup import backup, restore
from zbroker.cli.root import cli
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.records import TopicDescription
from zbroker.errors import ConfigError
from zbroker.node.config.cluster_folders import parse_node, write_folders
from zbroker.operations.deploy.folder import Folder
from zbroker.operations.deploy.model import Contents, DeployError
from zbroker.operations.deploy.provision import Provision
from zbroker.operations.deploy.resources.changes import Present, compare, interim
from zbroker.operations.deploy.resources.file import read_resources
from zbroker.protocol.messages import Queue, User
from zbroker.shared.queue_settings import QueueSettings
from zbroker.shared.security.keys import read_cluster_key, read_key
from zbroker.shared.topics import TopicSettings
from zbroker.testing.nodes import running_node, wait_for

PLANT = """\
topics:
  readings:
    partitions: 2
    retention: 720h
    schema: {type: object, required: [celsius], properties: {celsius: {maximum: 1e3}, on: {type: boolean}}}
  alarms:
queues:
  tickets: {topics: [alarms], attempts: 3, hold_retention: true}
users:
  sensors: {write: [readings]}
  oven-7: {write: [readings]}
"""
PRESENT = Present(
    nodes=3,
    topics={"t": TopicDescription("t", "id", TopicSettings(partitions=2).to_strings(), ())},
    queues={"q": Queue(name="q", topics=["t"], settings=QueueSettings().to_strings())},
    users={"old": User(name="old", read=("t",))},
)


@pytest.fixture
def read(tmp_path):
    def read(text, encoding="utf-8"):
        (tmp_path / "resources.yaml").write_bytes(text.encode(encoding))
        return read_resources(tmp_path / "resources.yaml")

    return read


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("topics:\ntopic:", "did you mean 'topics'"),
        ("topics:\n  - a", "found a list"),
        ("topics:\n  a b:", "found topic name"),
        ("topics: {a: ,\n  A: }", "only in case"),
        ("topics:\n  T:", "only in case"),
        ("topics: {a: {\n  retenton: 1d}}", "did you mean 'retention'"),
        ("topics: {a: {\n  retention: soon}}", "retention: found 'soon'"),
        ("topics: {a: {\n  replicas: 4}}", "at most 3"),
        ("topics: {t: {\n  partitions: 1}}", "can only grow"),
        ("topics: {a: {\n  schema: gone.json}}", "gone.json cannot be read"),
        ("topics: {a: {\n  schema: {type: object, requierd: [a]}}}", "requierd"),
        ("topics: {a: {\n  schema_mode: warn}}", "without a schema"),
        ("topics: {a: {schema: {type: object},\n  schema_mode: soft}}", "refuse or warn"),
        ("queues: {n: {topics: [t,\n  u]}}", "there is no topic 'u'"),
        ("queues: {n: {\n  attempts: 0}}", "expected 1 to 1000"),
        ("queues: {q: {\n  order: key}}", "fixed once"),
        ("users:\n  ../a: {}", "user name"),
        ("users: {a: {\n  wirte: [t]}}", "did you mean 'write'"),
    ],
)
def test_an_error_names_its_line(read, text, problem):
    with pytest.raises(ConfigError, match=rf"resources\.yaml:2:\d+: .*{re.escape(problem)}"):
        compare(read(text), PRESENT)


@pytest.mark.parametrize(
    "text", ["", "# nothing", "topics:\nqueues:\nusers:\n", "topics: {t: {segment_age: 24h}}\nqueues: {q: }"]
)
def test_what_the_file_leaves_out_stays(read, text):
    changes = compare(read(text), PRESENT)
    assert (changes.lines, changes.topics, changes.queues, changes.users) == ([], [], [], None)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_from_windows_means_the_same(read, encoding):
    clean, saved = read(PLANT), read(PLANT.replace("\n", "\r\n"), encoding)
    assert compare(saved, PRESENT).lines == compare(clean, PRESENT).lines
    assert saved.topics[0].schema == clean.topics[0].schema
    assert '{"maximum":1000.0},"on":' in saved.topics[0].schema.text


def test_the_examples_in_a_new_folder_are_valid(tmp_path, read):
    write_folders(tmp_path, "plant", [parse_node("a=192.0.2.1")])
    assert read_resources(tmp_path / "resources.yaml").is_empty
    (tmp_path / "order.json").write_text('{"type": "object"}')
    text = re.sub(r"(?m)^# (\w+:$|  )", r"\1", (tmp_path / "resources.yaml").read_text())
    assert "+ queue tickets on alarms attempts=3" in compare(read(text), Present(nodes=1)).lines


@pytest.mark.parametrize(
    ("text", "risk"),
    [
        ("topics: {t: {retention: 6d}}", "older than 6d"),
        ("topics: {t: {retention_size: 1GiB}}", "beyond 1GiB"),
        ("topics: {t: {cleanup: compact, retention: 1d}}", "newest record of each key"),
        ("queues: {q: {keep_dead: 1d}}", "dead jobs after 1d"),
        ("queues: {q: {hold_retention: no}}", "unfinished jobs"),
        ("users: {}", "for good: old"),
        ("topics: {t: {retention: forever, partitions: 3}, new: {retention: 1s}}\nusers: {old: {}}", None),
    ],
)
def test_only_a_loss_needs_consent(read, text, risk):
    changes = compare(read(text), PRESENT)
    assert changes.lines
    assert [risk in each for each in changes.risks] == ([True] if risk else [])


@pytest.mark.parametrize(
    ("topic", "is_asked"),
    [
        *[(topic, True) for topic in ("reading", "Readings", "readingss", "readings_")],
        *[(topic, False) for topic in ("readings", "reading*", "orders", "v_readings", "readings-1h")],
    ],
)
def test_a_new_right_on_a_misspelt_topic_is_asked_about_once(read, topic, is_asked):
    wanted = read(f"topics: {{readings: }}\nusers: {{oven: {{write: ['{topic}']}}}}")
    risks = compare(wanted, Present(nodes=1, users={})).risks
    assert ["Did you mean 'readings'?" in risk for risk in risks] == [True] * is_asked
    assert not compare(wanted, Present(nodes=1, users={"oven": wanted.users[0]})).risks


def test_old_services_keep_their_rights_until_they_have_stopped(read):
    assert compare(interim(read("users: {}"), PRESENT), PRESENT).lines == []
    wanted = read("topics: {n: {replicas: 4}}\nusers: {old: {write: [t]}}")
    assert compare(interim(wanted, PRESENT), PRESENT).lines == ["+ topic n replicas=3", "+ user old: write t"]


@pytest.fixture
def plant(tmp_path, monkeypatch):
    """A folder with one service, whose key is the shell's."""
    monkeypatch.chdir(tmp_path)
    write_folders(Path("plant"), "plant", [parse_node("node1=127.0.0.1")])
    with open("plant/shared/cluster.yaml", "a") as file:
        file.write("services:\n  sensors: {command: 'true', key: keys/sensors.key}\n")
    Path("plant/resources.yaml").write_text(PLANT)
    monkeypatch.setenv("ZBROKER_KEY", str(tmp_path / "plant/shared/cluster.key"))
    return Path("plant")


def provide(plant, client, *, is_new=False):
    """Takes a deployment's steps for `resources.yaml`. Returns the provision, and the files that the node gets."""
    contents = Contents()
    folder = Folder(plant, contents)
    provision = Provision(folder, contents, Mock())
    provision.preview(None if is_new else client, () if is_new else folder.files["node1"])
    if client:
        folder.update_copies()
        provision.apply(client, is_last=False)
        provision.apply(client, is_last=True)
    return provision, set(folder.files["node1"])


def test_a_preview_writes_no_key_and_gives_the_nodes_only_the_keys_of_services(plant):
    provision, files = provide(plant, None, is_new=True)
    assert files == {"node.yaml", "cluster.yaml", "cluster.key", "keys/sensors.key"}
    assert "+ key of oven-7: plant/keys/oven-7.key" in provision.lines
    assert {file.name for file in plant.rglob("*.key")} == {"cluster.key"}


def test_a_user_without_a_value_has_no_rights(read):
    assert read("users:\n  spare:\n").users == [User(name="spare")]


def test_a_service_does_not_get_a_second_key_beside_its_users_first(plant):
    (plant / "keys").mkdir()
    (plant / "keys/sensors.key").touch()
    with pytest.raises(DeployError, match="move that file there"):
        provide(plant, None, is_new=True)


def test_a_folder_that_is_made_from_an_old_key_awaits_a_restore(plant):
    write_folders(
        Path("again"), "plant", [parse_node("node1=127.0.0.1")], read_cluster_key(plant / "shared/cluster.key")
    )
    shutil.copy(plant / "resources.yaml", "again")
    assert provide(Path("again"), None, is_new=True)[0].awaits_restore


def run_produce(*words):
    command = [sys.executable, "-m", "zbroker", "produce", *words]
    return subprocess.run(command, input="1", capture_output=True, text=True, timeout=PATIENCE, check=False).stderr


@pytest.mark.slow
@pytest.mark.keyless("the folder has its own key")
def test_apply_makes_the_cluster_match_and_asks_before_a_loss(plant, tmp_path):
    file = Path("resources.yaml")

    def apply(text, *options, status=0):
        file.write_text(text)
        result = CliRunner().invoke(cli, ["apply", str(file), "--servers", node.servers, *options])
        assert result.exit_code == status, result.output
        return result.output

    with running_node(tmp_path / "node", key="plant/shared/cluster.key") as node, BatchClient(node.servers) as admin:
        assert "+ topic readings partitions=2 retention=30d with a schema" in apply(PLANT, "--dry-run")
        assert "resources.yaml:8:" in apply(PLANT.replace("[alarms]", "[alarm]"), status=1)
        assert (admin.topics(), admin.users(), Path("keys").exists()) == ([], [], False)
        assert "wrote keys/oven-7.key" in apply(PLANT)
        assert admin.describe_queue("tickets").settings["attempts"] == 3
        with Producer(node.servers, key="keys/oven-7.key") as producer:
            producer.send("readings", b'{"celsius": 20}').result(PATIENCE)
        refused = run_produce("alarms", "--servers", node.servers, "--key", "keys/oven-7.key")
        assert "user allow oven-7 --write alarms" in refused
        assert apply(PLANT) == "zbroker: the cluster matches resources.yaml\n"

        assert "resources.yaml:5:" in apply(PLANT.replace("[celsius]", "[kelvin]"), status=1)
        smaller = PLANT.replace("720h", "1d").replace("  oven-7: {write: [readings]}\n", "")
        assert "add --yes" in apply(smaller, status=1)
        assert (admin.describe_topic("readings").settings["retention"], len(admin.users())) == ("30d", 2)
        apply(smaller, "--yes")
        assert (admin.describe_topic("readings").settings["retention"], len(admin.users())) == ("1d", 1)
        assert "keys/oven-7.key is in the way" in apply(PLANT, status=1)  # a revoked key must not return
        apply("topics: {readings: {schema: none}}")
        assert (admin.schema("readings"), len(admin.topics()), len(admin.users())) == (None, 2, 1)


@pytest.mark.slow
@pytest.mark.keyless("the folder has its own key")
def test_a_new_cluster_gets_everything_back_while_a_device_writes(plant, tmp_path):
    def records():
        with Consumer(node.servers, "readings", start="earliest", until_end=True) as consumer:
            return [(record.partition, record.offset, record.timestamp) for record in consumer]

    with running_node(tmp_path / "node", key="plant/shared/cluster.key") as node:
        with BatchClient(node.servers) as client:
            provide(plant, client, is_new=True)
            assert provide(plant, client)[0].lines == []
        with device_writing(node.servers, plant / "keys/oven-7.key") as stored:
            wait_for(lambda: len(stored) > 2, PATIENCE, "the device's records")
            saved = records()
            with BatchClient(node.servers) as client:
                client.reset_group("archive", "latest", ["readings"])
                backup(node.servers, "saved")
                positions = {(each.partition, each.offset) for each in client.committed("archive")}
                (plant / "resources.yaml").write_text(PLANT + "  newer: {}\n")
                provide(plant, client)
                users = sorted(client.users(), key=lambda user: user.name)
            node.kill()
            shutil.rmtree(node.data)
            node.start()
            with BatchClient(node.servers) as client:
                assert provide(plant, client, is_new=True)[0].awaits_restore
                assert provide(plant, client)[0].awaits_restore
                count = len(stored)
                assert restore(node.servers, "saved").is_other_cluster
                wait_for(lambda: len(stored) > count, PATIENCE, "the device's return")
                assert records()[: len(saved)] == saved
                assert {(each.partition, each.offset) for each in client.committed("archive")} == positions != set()
                assert provide(plant, client)[0].lines == ["+ user newer", "+ key of newer: plant/keys/newer.key"]
                assert sorted(client.users(), key=lambda user: user.name) == users
                assert read_key(plant / "shared/keys/sensors.key").pair.public in users[-1].keys
