"""An owner who runs the commands in a restore's messages, and nothing else, ends with a whole restore."""

import re
from pathlib import Path

import pytest
from gateways.mqtt.test_nodes import Device
from support.command_line import CommandLine
from support.patience import PATIENCE

from zbroker import Consumer
from zbroker.cli import new_cluster
from zbroker.errors import UnknownTopic
from zbroker.shared.security.keys import cluster_key
from zbroker.shared.topics import RESTORE_FIRST
from zbroker.testing.nodes import ClusterProcesses, running_node, wait_for

pytestmark = pytest.mark.slow

zbroker = CommandLine()


def commands_in(message):
    return re.findall(r"`zbroker ([^`]+)`", message)


def follow(message):
    """Runs the commands of a message as a shell would, and returns what the last of them said."""
    said = None
    for command in commands_in(message):
        line, redirection, file = re.fullmatch(r"(.*?)(?: ([<>]) (\S+))?", command).groups()
        if redirection == ">":
            Path(file).write_bytes(zbroker.process(line))
        elif redirection == "<":
            zbroker.process(line, stdin=Path(file).read_bytes())
        else:
            said = zbroker(line)
    assert said is not None, message
    return said


def values(servers, topic):
    with Consumer(servers, topic, start="earliest", until_end=True) as consumer:
        return [record.value for record in consumer]


def users(node):
    return [user.name for user in node.admin.users()]


@pytest.fixture
def key(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    cluster_key(tmp_path / "cluster.key").write()
    monkeypatch.setenv("ZBROKER_KEY", str(tmp_path / "cluster.key"))
    return tmp_path / "cluster.key"


@pytest.fixture
def old(key, monkeypatch):
    """A node with two topics and a user, and its backup. Commands without --servers reach this node."""
    with running_node(Path("old"), key=key) as node:
        monkeypatch.setenv("ZBROKER_SERVERS", node.servers)
        node.admin.create_topics(["orders", "readings"])
        zbroker.process("produce readings", stdin=b"saved\n")
        node.admin.add_user("oven", "oven.key", write="readings")
        zbroker("backup saved")
        yield node


@pytest.fixture
def new(old, key):
    with running_node(Path("new"), key=key) as node:
        yield node


def test_devices_log_in_after_the_loss_of_all_machines(key, monkeypatch):
    with ClusterProcesses(Path("old"), key=key, mqtt={}) as lost:
        monkeypatch.setenv("ZBROKER_SERVERS", lost.start(PATIENCE).start_mqtt(PATIENCE).servers)
        zbroker("topic create jobs")
        zbroker("queue declare rework jobs")
        zbroker("user add oven --publish plant/# --subscribe plant/#")
        login = ("oven", zbroker.process("user password oven").decode().strip())
        with Device(lost.nodes["node1"].mqtt, "oven-1", login=login) as oven:
            oven.publish("plant/heat", "181", retain=True)
        zbroker.process("consume mqtt --group archive --from earliest --until-end")
        zbroker("backup saved")
        for name in lost.nodes:
            lost.kill(name)

    with ClusterProcesses(Path("new"), key=key, mqtt={}) as plant:
        monkeypatch.setenv("ZBROKER_SERVERS", plant.start(PATIENCE).servers)
        node = plant.nodes["node1"]
        wait_for(lambda: f"run `zbroker mqtt init`. {RESTORE_FIRST}" in node.said(), PATIENCE)
        first, restore = commands_in(zbroker("mqtt status", status=1))
        zbroker(first)  # the owner has not read to the end
        wait_for(node.serves_mqtt, PATIENCE, "the server to write its own entries")

        refusal = zbroker(restore.replace("DIR", "saved"), status=1)
        assert refusal.endswith("to _mqtt, mqtt; run `zbroker topic delete _mqtt mqtt`, then `zbroker restore saved`\n")
        *_, outcome, last = follow(refusal).splitlines()

        assert re.search(r"restored 3 topics .* 1 queue, 1 user, and 1 group", outcome)
        with Device(node.mqtt, "oven-1", login=login) as oven:
            oven.subscribe("plant/#")
            oven.wait_for("plant/heat", b"181")
        assert "--take-over, and else give another folder" in zbroker("backup saved", status=1)
        follow(last)
        zbroker("backup saved")


def test_the_steps_keep_new_records_and_stay_in_the_cluster_that_was_named(old, new):
    new.admin.create_topics(["orders", "readings"])
    zbroker("queue declare rework orders --servers", new.servers)
    zbroker.process("produce readings --servers", new.servers, stdin=b"newer\n")
    refusal = zbroker("restore saved --replicas 1 --servers", new.servers, status=1)
    assert "nobody has written to orders, and readings may have records that the backup lacks" in refusal
    assert f"`zbroker restore saved --replicas 1 --servers {new.servers}`" in refusal
    follow(refusal)
    assert (values(new.servers, "readings"), users(new)) == ([b"saved", b"newer"], ["oven"])
    assert values(old.servers, "readings") == [b"saved"]


def test_a_restore_of_one_topic_names_the_users_and_a_command_that_brings_only_them(new):
    note = zbroker("restore saved --topic readings --servers", new.servers).splitlines()[0]
    assert "--topic restores no users, so these cannot log in: oven;" in note
    follow(note)
    assert ([topic.name for topic in new.admin.topics()], users(new)) == (["readings"], ["oven"])


def test_the_flag_restores_the_users_although_a_topic_is_in_the_way(new):
    new.admin.create_topic("orders")
    said = zbroker("restore saved --users --servers", new.servers)
    assert ([topic.name for topic in new.admin.topics()], users(new)) == (["orders"], ["oven"])
    follow(re.search("warning: no topic is restored, because these topics are in the way: orders;.*", said)[0])
    assert values(new.servers, "readings") == [b"saved"]


def test_in_the_saved_cluster_only_a_topic_that_was_created_again_is_to_be_deleted(old):
    old.admin.remove_user("oven")
    old.admin.delete_topic("readings")
    old.admin.create_topic("readings")
    refusal = zbroker("restore saved", status=1)
    assert commands_in(refusal) == ["topic delete readings", "restore saved --topic readings"]
    said = follow(refusal)
    assert (values(old.servers, "readings"), users(old)) == ([b"saved"], [])
    assert "may have been removed on purpose, and are not restored: oven;" in said
    follow(said)
    assert users(old) == ["oven"]


def test_a_key_without_the_right_to_the_users_is_told_which_key_has_it(new):
    new.admin.add_user("nightly", "nightly.key", manage="*", write="*", read="*")
    note = zbroker("restore saved --key nightly.key --servers", new.servers).splitlines()[0]
    assert "that needs the cluster's key: oven;" in note
    follow(note)
    assert users(new) == ["nightly", "oven"]


def test_only_a_new_cluster_is_told_that_a_restore_comes_first(new, monkeypatch):
    monkeypatch.setattr("zbroker.cli.terminal.on_terminal", lambda: True)
    assert RESTORE_FIRST in zbroker("topic list --servers", new.servers)
    new.admin.create_topic("zbroker.notify.3f9a61c2")
    describe = f"topic describe readings --servers {new.servers}"
    assert zbroker(describe, status=1).endswith(f". {RESTORE_FIRST}\n")
    assert zbroker("mqtt status --servers", new.servers, status=1).endswith(f". {RESTORE_FIRST}\n")
    Path("views.yaml").write_text("views: {total: {sql: select count(*) from readings}}")
    assert RESTORE_FIRST in zbroker("view run --config views.yaml --until-end --servers", new.servers, status=1)
    assert RESTORE_FIRST not in zbroker("restore saved --topic misspelt --servers", new.servers, status=1)
    explain, error = new_cluster.explainer(new.servers, None), UnknownTopic("in any wording; create it")
    monkeypatch.setattr(new_cluster, "monotonic", lambda: 0)
    assert RESTORE_FIRST in explain(error)
    new.admin.create_topic("orders")
    assert "restore" not in zbroker(describe, status=1)
    monkeypatch.setattr(new_cluster, "monotonic", lambda: new_cluster.LOOK_EVERY_S)
    assert "restore" not in explain(error)
