"""What a node refuses on Windows, where it is only for development."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from zbroker.base.system import node_support
from zbroker.cli.root import cli
from zbroker.errors import ConfigError
from zbroker.node import config, development, run_node

ROOT = Path(__file__).parents[2]
LACKING = [
    ("{a: 192.0.2.1:5550}", "", "write 127.0.0.1 in place of 192.0.2.1"),
    ("{a: lab-pc:5550}", "", "write 127.0.0.1 in place of lab-pc"),
    ("{a: {address: 127.0.0.1:5550, listen: 0.0.0.0}}", "", "write 127.0.0.1 in place of 0.0.0.0"),
    ("{a: 127.0.0.1:5550, b: 192.0.2.2:5550}", "", "write 127.0.0.1 in place of 192.0.2.2"),
    ("{a: 127.0.0.1:5550}", "http: 0.0.0.0:5554", "write 127.0.0.1 in place of 0.0.0.0"),
    ("{a: 127.0.0.1:5550}", "plain: 0.0.0.0:5595", "write 127.0.0.1 in place of 0.0.0.0"),
    ("{a: 127.0.0.1:5550}", "kafka: 127.0.0.1:9092", "has no Kafka gateway; remove `kafka:`"),
    ("{a: 127.0.0.1:5550}", "mqtt: 127.0.0.1:1883", "has no MQTT server; remove `mqtt:`"),
    ("{a: 127.0.0.1:5550}", "services: {wall: {zbroker: web}}", "has no services; remove `services:`"),
]


@pytest.fixture
def on_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_support, "HAS_PRODUCTION_NODE", False)


def node_file(folder: Path, nodes: str, more: str = "") -> Path:
    file = folder / "node.yaml"
    file.write_text(f"node: a\ndata: data\ncluster: {{name: lab, open: true, nodes: {nodes}}}\n{more}\n")
    return file


@pytest.mark.parametrize(("nodes", "more", "remedy"), LACKING)
def test_what_is_lacking_is_refused_only_on_windows(nodes, more, remedy, tmp_path, monkeypatch) -> None:
    found = config.load(node_file(tmp_path, nodes, more))
    monkeypatch.setattr(node_support, "HAS_PRODUCTION_NODE", True)
    development.check_config(found)
    monkeypatch.setattr(node_support, "HAS_PRODUCTION_NODE", False)
    with pytest.raises(ConfigError, match=r"^a node on Windows is only for development, .* WSL or Docker$") as refusal:
        development.check_config(found)
    assert remedy in str(refusal.value)


@pytest.mark.usefixtures("on_windows")
def test_files_with_loopback_addresses_pass_the_check(tmp_path: Path) -> None:
    several = node_file(tmp_path, "{a: LocalHost:5550, b: '[::1]:5560', c: 127.0.0.2:5570}", "http: localhost:5554")
    for file in (ROOT / "configs/node1.yaml", several):
        done = CliRunner().invoke(cli, ["config", "check", str(file)])
        assert done.exit_code == 0, done.output


@pytest.mark.usefixtures("on_windows")
def test_a_node_is_refused_before_it_makes_its_folder(tmp_path: Path) -> None:
    file = node_file(tmp_path, "{a: 127.0.0.1:5550}", "mqtt: 127.0.0.1:1883")
    with pytest.raises(ConfigError, match="has no MQTT server"):
        run_node(config.load(file))
    assert not (tmp_path / "data").exists()


@pytest.mark.usefixtures("on_windows")
@pytest.mark.parametrize(
    ("command", "said"),
    [
        ("dev --kafka", "has no Kafka gateway; leave out --kafka"),
        ("dev --mqtt", "has no MQTT server; leave out --mqtt"),
        ("dev --services node.yaml", "has no services; leave out --services"),
        ("kafka", "`zbroker kafka` needs Linux or macOS; on Windows, run it in WSL or Docker"),
        ("config check node.yaml", "has no MQTT server; remove `mqtt:`"),
    ],
)
def test_a_command_names_the_way_out(command: str, said: str, tmp_path: Path, monkeypatch) -> None:
    node_file(tmp_path, "{a: 127.0.0.1:5550}", "mqtt: 127.0.0.1:1883")
    monkeypatch.chdir(tmp_path)
    done = CliRunner().invoke(cli, command.split())
    assert done.exit_code == 1
    assert said in done.output
