"""Turning keys on, rotating them, and the commands for that."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from shared.security.lab import Lab
from support.patience import PATIENCE
from support.rawclient import RawClient

from zbroker import Admin, ConfigError, Consumer, InvalidRequest, KeyRefused, Producer, User
from zbroker.node import config
from zbroker.node.listeners import bind_address
from zbroker.protocol import messages
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import ClusterProcesses, NodeProcess, free_ports, wait_for

pytestmark = pytest.mark.slow


def zbroker(folder: Path, line: str, status: int = 0) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "zbroker", *line.split()], cwd=folder, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == status, done.stdout
    return done.stdout


@contextlib.contextmanager
def load(topic: str, key: Path) -> Iterator[None]:
    """One producer and one consumer, of which no send may fail and no record may be missing."""
    done: list[bool] = []

    def work() -> None:
        number = 0
        while not done:
            round_trip(number := number + 1)
        round_trip(number + 1)

    def round_trip(number: int) -> None:
        producer.send(topic, str(number)).result(PATIENCE)
        assert [record.value for record in consumer.poll(PATIENCE)] == [b"%d" % number]

    with (
        Producer(key=key) as producer,
        Consumer(None, topic, key=key, start="earliest") as consumer,
        ThreadPoolExecutor() as pool,
    ):
        round_trip(0)
        working = pool.submit(work)
        try:
            yield
        finally:
            done.append(True)
        working.result()


@pytest.mark.long
def test_the_keys_of_a_user_and_of_the_cluster_are_rotated_under_load(tmp_path: Path) -> None:
    with Lab(tmp_path, 3, session_timeout="5s") as lab:
        topic, old = lab.topic(), tmp_path / "old.key"
        key, refreshed = lab.user(read=topic, write=topic), lab.user()
        old.write_bytes(lab.key.read_bytes())
        with load(topic, key):
            lab.admin.add_key(key.stem, tmp_path / "new.key")
            (tmp_path / "new.key").replace(key)
            assert len(lab.admin.retire_keys(key.stem).keys) == 1
            assert "next step for cluster.key is `zbroker key rotate`" in zbroker(tmp_path, "key retire", 1)
            for step in ("rotate", "promote", "retire"):
                zbroker(tmp_path, f"key {step}")
                for name in lab.cluster.nodes:
                    lab.cluster.restart(name)
                    lab.cluster.wait_until_healed()
                if step == "rotate":
                    zbroker(tmp_path, f"key refresh {refreshed} --key {refreshed}")
        with Admin(key=refreshed) as admin:
            assert admin.topics() == []
        with Admin(lab.servers, PATIENCE, key=old) as admin, pytest.raises(KeyRefused, match="older than"):
            admin.topics()
        lab.admin.refresh_key(refreshed)
        clients = [lab.enter_context(RawClient(node.servers, refreshed)) for node in lab.cluster.nodes.values()]
        assert [client.ask(messages.Metadata()).user for client in clients] == [refreshed.stem] * 3
        lab.admin.remove_user(refreshed.stem)
        wait_for(lambda: all(isinstance(client.ask(messages.Status()), messages.ErrorReply) for client in clients))


def test_keys_are_turned_on_for_a_cluster_with_records(tmp_path: Path) -> None:
    def turn_on(node: NodeProcess) -> None:
        node.kill()
        node.config.write_text(node.config.read_text().replace('"open": true', f'"key": "{key}"'))
        node.spawn()

    cluster_key(key := tmp_path / "cluster.key").write()
    with ClusterProcesses(tmp_path, 2, key="", session_timeout="5s") as cluster:
        cluster.admin.create_topic("t")
        with Producer(cluster.servers, key="") as producer:
            producer.send("t", b"old")
        with pytest.raises(InvalidRequest, match="no keys, and so no users"):
            cluster.admin.add_user("planted", tmp_path / "planted.key", admin=True)
        first, second = cluster.nodes.values()
        turn_on(first)
        wait_for(lambda: "all nodes need the same `key:`" in first.said(), PATIENCE)
        turn_on(second)
        with Consumer(cluster.servers, "t", key=key, start="earliest") as consumer:
            assert [record.value for record in consumer.poll(PATIENCE)] == [b"old"]


@pytest.mark.parametrize(
    ("node", "more", "said"),
    [
        ("127.0.0.2:5550", "", ""),
        ("{address: lab.example:5550, listen: '::1'}", "", ""),
        ("{address: 127.0.0.1:5550, listen: 0.0.0.0}", "", "can be reached by others, and this cluster has no key"),
        ("lab.example:5550", "open: false", "zbroker key new"),
        ("lab.example:5550", "open: true", ""),
        ("lab.example:5550", "key: missing.key", "copy it from another node"),
        ("lab.example:5550", "open: true, key: cluster.key", "found both"),
    ],
)
def test_a_node_that_strangers_can_reach_needs_a_key_or_open(node: str, more: str, said: str) -> None:
    with pytest.raises(ConfigError, match=said) if said else contextlib.nullcontext():
        found = config.loads(
            f"{{node: n, data: d, http: 0.0.0.0:80, cluster: {{name: c, nodes: {{n: {node}}}, {more}}}}}"
        )
        assert bind_address.key_for(found, bind_address.choose(found.this_node)) is None


def test_a_file_of_users_is_applied_after_its_difference_is_shown(lab: Lab, tmp_path: Path) -> None:
    options = f"--key {lab.key} --servers {lab.servers}"
    lab.admin.apply_users(User(name=f"many{number}", read=("x" * 200,)) for number in range(400))  # takes two requests
    assert len(lab.admin.users()) == 400
    lab.admin.apply_users([User(name="old")])
    kept = lab.admin.add_user("kept", tmp_path / "kept.key", read="a")
    (tmp_path / "users.yaml").write_text("kept: {read: [b.*]}\nnew: {admin: true}\n")
    difference = "- kept: read a\n+ kept: read b.*\n+ new: (user)\n+ new: admin\n- old: (user)\n"
    assert zbroker(tmp_path, f"user apply users.yaml --dry-run {options}") == difference
    assert zbroker(tmp_path, f"user apply users.yaml {options}").startswith(difference + "zbroker: wrote new.key")
    listed = json.loads(zbroker(tmp_path, "user list --json --key new.key"))
    assert (len(listed), listed[0]["keys"], listed[0]["read"]) == (2, list(kept.keys), ["b.*"])
    assert "has no such right" in zbroker(tmp_path, f"user deny kept --read typo {options}", 1)
    assert "its key would be lost" in zbroker(tmp_path, f"user add third --out kept.key {options}", 1)


@pytest.mark.processes
def test_the_session_of_the_guide_runs_on_a_dev_node(tmp_path: Path) -> None:
    guide = (Path(__file__).parents[3] / "docs/guides/security.md").read_text(encoding="utf-8")
    session = "".join(block.partition("```")[0] for block in guide.split("```console\n")[2:4])
    advice = "an administrator can run `zbroker user allow robot7 --read sensors.hall1`"
    command = [sys.executable, "-m", "zbroker", "dev", "--keys", "--port", str(free_ports())]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as node:
        try:
            export = next(line for line in node.stderr if "export" in line).split("`")[1]
            assert any("is serving" in line for line in node.stderr)
            environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
            for step in session.split("$ ")[1:]:
                typed, _, expected = step.partition("\n")
                script = ["bash", "-c", f"{export}; ({typed}) 2>&1"]
                done = subprocess.run(
                    script, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
                )
                assert done.stdout == expected.replace("…", advice)
        finally:
            node.terminate()


def test_a_backup_keeps_what_its_user_may_no_longer_see(lab: Lab, tmp_path: Path) -> None:
    hidden, visible = lab.topic(), lab.topic()
    lab.admin.reset_group("readers", "latest", [visible])
    key = lab.user(read="*", group="*")
    zbroker(tmp_path, f"backup saved --key {key}")
    lab.admin.deny(key.stem, read="*", group="*")
    lab.admin.allow(key.stem, read=visible)
    assert f"{hidden} stays in the backup" in zbroker(tmp_path, f"backup saved --prune --yes --key {key}", 1)
    manifest = (tmp_path / "saved" / "manifest.json").read_text()
    assert (f'"{hidden}"' in manifest, '"readers"' in manifest) == (True, True)
