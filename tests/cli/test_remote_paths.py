"""No command or setting makes a local folder out of a URL or `host:path`."""

import pytest
from click.testing import CliRunner

from zbroker import BackupError, ConfigError, InvalidApp
from zbroker.backup import backup, restore
from zbroker.base.local_paths import remote_path_problem
from zbroker.cli.root import cli
from zbroker.node.config import loads
from zbroker.streams import App
from zbroker.testing.nodes import free_ports

REFUSAL = "looks like a URL or HOST:PATH"
REMOTE = ["s3://bucket/plant", "nas:backups", "pi@nas:/mnt/b", "10.0.0.15:20/x", "nas01:22", "[::1]:b", "gdrive:"]
LOCAL = ["plant", "./a:b", "/mnt/a:b", "a/b:c", "C:\\b", "d:/b", "\\\\?\\C:\\b", "12:00", "b-2024-05-31T12:00:00+02:00"]
COMMANDS = [
    "backup PATH --servers SERVERS",
    "restore PATH --servers SERVERS",
    "cluster init PATH --node a=127.0.0.1",
    "config init PATH",
    "dev --data PATH --port PORT",
    "key new PATH",
    "user add ada --out PATH --servers SERVERS",
    "consume t --until-end --parquet PATH --servers SERVERS",
]


@pytest.fixture(autouse=True)
def nothing_is_made(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("path", REMOTE + LOCAL)
def test_what_counts_as_remote(path):
    assert (REFUSAL in remote_path_problem(path)) == (path in REMOTE)


def test_a_folder_that_exists_is_local_and_a_password_is_not_repeated(tmp_path_factory):
    base = tmp_path_factory.mktemp("base")
    (base / "nas:backups").mkdir()
    assert remote_path_problem("nas:backups", base) == ""
    assert "'sftp://…@nas/b'" in remote_path_problem("sftp://ada:secret@nas/b")


@pytest.mark.parametrize("path", REMOTE[:2])
@pytest.mark.parametrize("command", COMMANDS)
def test_commands_refuse(command, path):
    port = free_ports(4)
    words = {"PATH": path, "SERVERS": f"127.0.0.1:{port}", "PORT": str(port)}
    result = CliRunner().invoke(cli, [words.get(word, word) for word in command.split()])
    assert result.exit_code == 2
    assert REFUSAL in " ".join(result.stderr.split())


@pytest.mark.parametrize("function", [backup, restore])
def test_the_functions_of_backups_refuse(function):
    with pytest.raises(BackupError, match=REFUSAL):
        function(f"127.0.0.1:{free_ports(1)}", "s3://bucket/plant")


def test_a_nodes_data_folder_is_refused_with_its_place_in_the_file(monkeypatch):
    monkeypatch.setenv("NAS", "nas:/data")
    with pytest.raises(ConfigError, match=REFUSAL) as refusal:
        loads("node: a\ndata: $NAS\ncluster: {name: c, nodes: {a: '127.0.0.1:5550'}}")
    assert refusal.value.details["line"] == 2


def test_an_apps_state_folder_is_refused_before_the_cluster_is_asked(monkeypatch):
    with pytest.raises(InvalidApp, match=f"state_dir: .*{REFUSAL}"):
        App("a", state_dir="nas:state")
    monkeypatch.setenv("ZBROKER_STATE_DIR", "s3://bucket/state")
    app = App("a", f"127.0.0.1:{free_ports(1)}")
    app.stream("in").to("out")
    with pytest.raises(InvalidApp, match=f"ZBROKER_STATE_DIR: .*{REFUSAL}"):
        app.run(wait_for_cluster=True)
