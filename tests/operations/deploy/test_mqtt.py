"""A folder whose nodes have `mqtt:`: the server's topics, and devices through deployments and a restore."""

import re
from pathlib import Path

import pytest
from operations.deploy.test_resources import provide

from zbroker import Producer
from zbroker.backup import backup, manifest, restore
from zbroker.backup.partition_copier import PartitionCopier
from zbroker.client.admin.batch_client import BatchClient
from zbroker.errors import ConfigError
from zbroker.node.config.cluster_folders import parse_node, write_folders
from zbroker.operations.deploy.folder import Folder
from zbroker.operations.deploy.model import Contents
from zbroker.operations.deploy.outline import read_outline
from zbroker.testing.nodes import running_node

RESOURCES = "topics: {readings: }\nusers: {oven1: {publish: [plant/oven1/#]}, oven2: {publish: [plant/oven2/#]}}\n"


def append(file, text):
    with open(file, "a") as opened:
        opened.write(text)


@pytest.fixture
def plant(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_folders(Path("plant"), "plant", [parse_node("node1=127.0.0.1")], mqtt=True)
    monkeypatch.setenv("ZBROKER_KEY", str(tmp_path / "plant/shared/cluster.key"))
    return Path("plant")


def preview(plant, resources):
    (plant / "resources.yaml").write_text(resources)
    return provide(plant, None, is_new=True)[0].lines


def test_the_line_in_a_nodes_file_is_enough_for_the_servers_topics(plant):
    assert preview(plant, "") == ["+ topic mqtt, for the MQTT server", "+ topic _mqtt, for the MQTT server"]
    assert preview(plant, "topics: {mqtt: {retention: 30d}}") == [
        "+ topic mqtt partitions=1 cleanup=delete retention=30d",
        "+ topic _mqtt, for the MQTT server",
    ]


@pytest.mark.parametrize(
    ("topics", "problem"),
    [("{raedings: }", "'readings', which does not exist"), ("{readings: {cleanup: compact}}", "which is compacted")],
)
def test_a_route_that_would_turn_all_devices_away_is_refused_first(plant, topics, problem):
    append("plant/shared/cluster.yaml", "mqtt_routes: {plant/#: readings}\n")
    with pytest.raises(ConfigError, match=re.escape(problem)):
        preview(plant, f"topics: {topics}")


def test_new_routes_restart_the_node(plant):
    def settings():
        contents = Contents()
        return read_outline("node1", Folder(plant, contents).files["node1"], contents).settings

    seen = [settings(), settings()]
    append("plant/shared/cluster.yaml", "mqtt_routes: {plant/#: mqtt}\n")
    assert len({*seen, settings()}) == 2


@pytest.mark.slow
@pytest.mark.keyless("the folder has its own key")
def test_passwords_survive_deployments_and_a_restore(plant, tmp_path, monkeypatch):
    (plant / "resources.yaml").write_text(RESOURCES)
    options = {"key": "plant/shared/cluster.key", "topics": {"partitions": 3, "fsync": "never"}}
    saved = []
    update = PartitionCopier.update
    monkeypatch.setattr(
        PartitionCopier, "update", lambda self, topic, *rest: (update(self, topic, *rest), saved.append(topic.name))
    )
    with running_node(tmp_path / "old", **options) as node, BatchClient(node.servers) as admin:
        provide(plant, admin)
        topics = {topic.name: (len(topic.partitions), topic.settings["cleanup"]) for topic in admin.topics()}
        assert topics == {"_mqtt": (1, "compact"), "mqtt": (1, "delete"), "readings": (3, "delete")}
        assert not (plant / "keys").exists()
        for name in ("oven1", "oven2"):
            admin.set_password(name)
        hashes = [user.password_hash for user in admin.users()]
        admin.alter_topic("mqtt", partitions=2)
        (plant / "resources.yaml").write_text(RESOURCES.replace("publish: [plant/oven1/#]", "subscribe: [valves/1]"))
        lines = provide(plant, admin)[0].lines
        assert lines == ["- user oven1: publish plant/oven1/#", "+ user oven1: subscribe valves/1"]
        users = admin.users()
        assert [user.password_hash for user in users] == hashes
        admin.create_topic("Alarms")  # which sorts before _mqtt
        with Producer(node.servers) as producer:
            producer.send("_mqtt", b"state", b"positions")
        assert not backup(node.servers, "saved").problems
    assert saved[0] == "_mqtt"
    assert manifest.decode(Path("saved/manifest.json").read_bytes(), "").format == manifest.FORMAT

    with running_node(tmp_path / "new", **options) as node, BatchClient(node.servers) as admin:
        assert provide(plant, admin)[0].awaits_restore
        assert admin.topics() == []
        restore_users = BatchClient.restore_users
        closed = []

        def note_closed_topics(self, users):
            closed.extend(topic.name for topic in self.topics() if topic.restoring)
            restore_users(self, users)

        monkeypatch.setattr(BatchClient, "restore_users", note_closed_topics)
        restore(node.servers, "saved")
        assert closed == ["_mqtt"]
        assert admin.users() == users
        assert provide(plant, admin)[0].lines == []

        admin.remove_user("oven2")
        assert any("removed on purpose" in note for note in restore(node.servers, "saved").notes)
        assert admin.users() == users[:1]
