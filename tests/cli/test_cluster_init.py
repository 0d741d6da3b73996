"""`zbroker cluster init`. `tests/system/test_restore_on_a_lan.py` runs its folders."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sysconfig

import pytest
from click.testing import CliRunner
from support.tools import need

from zbroker.cli.commands.cluster import cluster
from zbroker.cli.commands.config import config as config_command
from zbroker.node import config
from zbroker.shared.security.keys import read_cluster_key
from zbroker.shared.topics import new_settings

THREE = "--node", "hall=10.0.0.1", "--node", "007=store.lan:6000", "--node", "no=[fd00::3]"


def init(folder, *words):
    done = CliRunner().invoke(cluster, ["init", str(folder), *words])
    return done.exit_code, done.output + str(done.exception or "")


def files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.slow
def test_each_folder_with_the_shared_files_is_whole_wherever_it_is_put(tmp_path):
    status, said = init(tmp_path / "my plant", *THREE, "--name", "2024")
    assert status == 0, said
    assert said.splitlines()[1:] == [f"zbroker cluster deploy '{tmp_path}/my plant'"]
    said = (tmp_path / "my plant" / "by-hand.txt").read_text()
    assert f"scp -rp '{tmp_path}/my plant/hall' 10.0.0.1:" in said
    assert "On store.lan, with the TCP ports 6000 to 6003 open" in said
    keys = set()
    for name in ("hall", "007", "no"):
        moved = shutil.move(tmp_path / "my plant" / name, tmp_path / name)
        shutil.copytree(tmp_path / "my plant/shared", moved, dirs_exist_ok=True)
        found = config.load(moved / "node.yaml")
        assert (found.node, found.data, found.cluster.key) == (name, moved / "data", moved / "cluster.key")
        assert found.cluster.name == "2024"
        assert [node.address for node in found.cluster.nodes] == [
            ("10.0.0.1", 5550),
            ("store.lan", 6000),
            ("fd00::3", 5550),
        ]
        assert found.cluster.key.stat().st_mode & 0o077 == 0
        key = read_cluster_key(found.cluster.key)
        keys.add((key.pair.public, key.servers))
        for file in ("node.yaml", "cluster.yaml"):
            (moved / file).write_text(re.sub(r"(?m)^# (\w+: )", r"\1", (moved / file).read_text()))
        assert config.load(moved / "node.yaml").cluster.topics == {"partitions": 4}
    assert [servers for _, servers in keys] == ["10.0.0.1:5550,store.lan:6000,[fd00::3]:5550"]


def test_the_steps_by_hand_install_the_only_cluster_file(tmp_path):
    plant, machine = tmp_path / "plant", tmp_path / "machine"
    init(plant, "--node", "hall=10.0.0.1", "--processes", "2")
    (file,) = plant.rglob("cluster.yaml")
    file.write_text(file.read_text() + "mqtt_routes: {plant/#: readings}\n")
    machine.mkdir()
    steps = [line for line in (plant / "by-hand.txt").read_text().splitlines() if line.startswith(("scp ", "cp "))]
    script = "\n".join(steps).replace("scp ", "cp ").replace("10.0.0.1:", "./")
    subprocess.run(["sh", "-ec", script], cwd=machine, check=True)
    for folder in (machine / "hall-1", machine / "hall-2", plant / "hall-1"):
        assert config.load(folder / "node.yaml").cluster.mqtt_routes == (("plant/#", "readings"),)


@pytest.mark.tools
def test_systemd_accepts_the_unit_and_its_path_has_the_command(tmp_path, monkeypatch):
    scripts = tmp_path / 'a "b" 100%'
    scripts.symlink_to(sysconfig.get_path("scripts"))
    init(tmp_path / "usual", *THREE)
    path = re.search(r'Environment="PATH=(.*)"', (tmp_path / "usual/hall/zbroker-hall.service").read_text())[1]
    assert shutil.which("zbroker", path=path)
    monkeypatch.setattr(sysconfig, "get_path", lambda _: str(scripts))
    init(tmp_path / "odd", *THREE)
    for unit in (tmp_path / "usual/hall/zbroker-hall.service", tmp_path / "odd/007/zbroker-007.service"):
        done = subprocess.run([need("systemd-analyze"), "verify", unit], capture_output=True, text=True)
        assert (done.returncode, [line for line in done.stderr.splitlines() if unit.name in line]) == (0, [])


@pytest.mark.parametrize("again", [THREE, ("--node", "fourth=10.0.0.4")])
def test_nothing_is_overwritten_and_no_second_cluster_is_mixed_in(tmp_path, again):
    init(tmp_path, *THREE)
    before = files(tmp_path)
    status, said = init(tmp_path, *again)
    assert (status, files(tmp_path)) == (1, before)
    assert "exists, and nothing was written" in said


def test_the_key_of_an_earlier_cluster_is_kept(tmp_path):
    init(tmp_path / "old", *THREE)
    init(tmp_path / "new", "--node", "a=10.0.0.9", "--key", str(tmp_path / "old/hall/cluster.key"))
    old, new = (read_cluster_key(tmp_path / folder / "cluster.key") for folder in ("old/hall", "new/a"))
    assert (new.pair.public, new.servers) == (old.pair.public, "10.0.0.9:5550")


@pytest.mark.parametrize(
    ("nodes", "sentence"),
    [
        (["10.0.0.1"], "expected NAME=HOST or NAME=HOST:PORT"),
        (["../a=10.0.0.1"], "found '../a', expected a name"),
        (["a=10.0.0.1", "A=10.0.0.2"], "given twice"),
        (["a=10.0.0.1", "b=10.0.0.1"], "expected one at least 4 away from 5550 of a"),
        (["a=0.0.0.0"], "an address that others can connect to"),
        (["a=fd00::1"], "in brackets"),
        (["a=10.0.0.1:65535"], "expected at most 65532"),
        (["a=localhost", "b=10.0.0.2"], "other machines cannot reach a"),
    ],
)
def test_nodes_that_make_no_cluster_are_refused(tmp_path, nodes, sentence):
    status, said = init(tmp_path / "plant", *(word for node in nodes for word in ("--node", node)))
    assert status
    assert sentence in said
    assert os.listdir(tmp_path) == []


def test_only_the_unit_of_a_node_on_a_low_port_may_listen_on_one(tmp_path):
    init(tmp_path, "--node", "low=10.0.0.1:1023", "--node", "high=10.0.0.2:1024")
    allowed = {unit.parent.name: "CAP_NET_BIND_SERVICE" in unit.read_text() for unit in tmp_path.glob("*/*.service")}
    assert allowed == {"low": True, "high": False}


@pytest.mark.slow
def test_each_process_gets_a_whole_folder_and_ports_of_its_own(tmp_path):
    status, said = init(tmp_path, *THREE, "--node", "near=10.0.0.4:9080", "--processes", "3")
    assert status == 0, said
    said = (tmp_path / "by-hand.txt").read_text()
    assert "On store.lan, with the TCP ports 6000 to 6003, 6010 to 6013, 6020 to 6023 open" in said
    assert "enable --now zbroker-hall-1.service zbroker-hall-2.service zbroker-hall-3.service" in said
    assert f"scp -rp {tmp_path}/hall-1 {tmp_path}/hall-2 {tmp_path}/hall-3 10.0.0.1:" in said
    assert "its 3 nodes may take 768MiB" in said
    ports, keys = [], set()
    for folder in [file.parent for file in tmp_path.glob("*/node.yaml")]:
        for file in (folder / "node.yaml", tmp_path / "shared/cluster.yaml"):
            file.write_text(re.sub(r"(?m)^( *)# (\w+: )", r"\1\2", file.read_text()))
        found = config.load(folder / "node.yaml")
        assert (found.node, found.data) == (folder.name, folder / "data")
        assert found.cluster.topics == {"replicas": 3, "partitions": 12}
        assert f"/{folder.name}/node.yaml" in (folder / f"zbroker-{folder.name}.service").read_text()
        ports += [(found.this_node.address.host, port) for port in (*found.ports, found.kafka.listen.port)]
        keys.add(read_cluster_key(found.cluster.key).pair.public)
    assert (len(set(ports)), len(keys)) == (12 * 6, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machines", "voters", "replicas", "min_insync"), [(1, 1, 1, 1), (2, 2, 2, 2), (4, 3, 3, 2), (6, 5, 3, 2)]
)
def test_voters_and_replicas_go_by_the_number_of_machines(tmp_path, machines, voters, replicas, min_insync):
    init(tmp_path, *(f"--node=m{number}=10.0.0.{number + 1}" for number in range(machines)), "--processes", "4")
    found = config.load(tmp_path / "m0-4/node.yaml").cluster
    assert found.voters == tuple(f"m{number}-1" for number in range(voters))
    settings = new_settings({}, found.topics, nodes=len(found.nodes))
    assert (settings.replicas, settings.min_insync) == (replicas, min_insync)


def test_nodes_that_are_listed_on_one_host_keep_the_defaults_of_older_releases(tmp_path):
    """A restore repeats the old command. As the only voter, `a` would found a cluster whenever its disk is empty."""
    init(tmp_path, "--node=a=hall:5550", "--node=b=hall:5560", "--node=c=hall:5570")
    found = config.load(tmp_path / "a/node.yaml").cluster
    assert (found.voters, found.topics) == (("a", "b", "c"), {})


def test_processes_on_loopback_count_as_machines(tmp_path):
    init(tmp_path, "--node", "a=localhost", "--processes", "3")
    found = config.load(tmp_path / "a-1/node.yaml").cluster
    assert (found.voters, found.topics) == (("a-1", "a-2", "a-3"), {})


@pytest.mark.parametrize(
    ("nodes", "processes", "sentence"),
    [
        (["a=10.0.0.1"], "0", "expected a whole number of at least 1"),
        (["a=10.0.0.1"], "many", "found 'many', expected a whole number"),
        (["a=10.0.0.1", "b=10.0.0.2"], "128", "makes 256 nodes, and a cluster has at most 255"),
        (["a=10.0.0.1:65523"], "2", "give a base port of at most 65522"),
        (["a=hall", "b=HALL.:5560"], "2", "at least 4 away from 5560 of a-2"),
    ],
)
def test_a_number_of_processes_that_does_not_fit_is_refused(tmp_path, nodes, processes, sentence):
    status, said = init(tmp_path / "plant", *(f"--node={node}" for node in nodes), "--processes", processes)
    assert status
    assert sentence in said
    assert os.listdir(tmp_path) == []


def test_config_check_names_the_machine_s_nodes_and_warns_of_voters_on_one_machine(tmp_path):
    init(tmp_path, *(f"--node={name}=192.0.2.{number}" for number, name in enumerate("abc", 1)), "--processes", "2")
    words = ["check", str(tmp_path / "a-2/node.yaml")]
    said = CliRunner().invoke(config_command, words).output
    assert "a-1, a-2 count as one machine" in said
    assert "voters" not in said.replace(str(tmp_path), "")
    file = tmp_path / "shared/cluster.yaml"
    file.write_text(file.read_text().replace("[a-1, b-1, c-1]", "[a-1, a-2, b-1]"))
    done = CliRunner().invoke(config_command, words)
    assert done.exit_code == 0
    assert "with `voters: [a-1, b-1, c-1]`" in done.output
