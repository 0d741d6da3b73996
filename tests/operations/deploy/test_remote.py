"""The work on a machine, with a stand-in for systemd."""

import errno
import os
import signal
import socket
import subprocess
import sys
import uuid
import venv
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.patience import PATIENCE

if sys.platform != "linux":
    pytest.skip("the machines run Linux", allow_module_level=True)

from zbroker.cli.config_files.service_check import check_services
from zbroker.node import config, systemd
from zbroker.node.services import deployment
from zbroker.operations.deploy import remote


def test_a_reload_is_confirmed_without_the_log(monkeypatch):
    name = uuid.uuid4().hex
    monkeypatch.setenv("NOTIFY_SOCKET", f"@{name}")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{name}")
        manager.settimeout(PATIENCE)
        report = systemd.report_ready(Mock())
        report("services_reloaded", services=1)
        report("services_not_reloaded", error="a wrong\nfile")
        started, done, refused = (manager.recv(4096).decode().partition("STATUS=")[2] for _ in range(3))
    monkeypatch.setattr(remote, "_run", Mock(return_value=""))
    monkeypatch.setattr(remote, "_property", Mock(side_effect=[started, done, done, done, refused]))
    remote._reload("a")
    with pytest.raises(remote.Failure, match="nothing was reloaded: a wrong file"):
        remote._reload("a")


@pytest.mark.parametrize("last_words", [b"", b'["lack', b'["str", "%s"]\n' % (b"x" * 200_000)], ids=len)
def test_a_session_ends_when_the_other_end_neither_writes_nor_reads(last_words):
    script = Path(remote.__file__).read_text().replace("SILENCE_S = 40", "SILENCE_S = 1; str = str")
    with subprocess.Popen(
        [sys.executable, "-I", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as session:
        session.stdin.write(b'\n["str", 7]\n' + last_words)
        session.stdin.flush()
        assert session.stdout.readline() == b'zbroker-reply {"result": "7"}\n'
        assert session.wait(PATIENCE) == -signal.SIGALRM


def test_the_refusal_names_the_process_that_has_the_lock(tmp_path, monkeypatch):
    monkeypatch.setattr(remote, "LOCK", str(tmp_path / "lock"))
    monkeypatch.setattr(remote, "LOCK_WAIT_S", 0)
    remote.lock()
    with pytest.raises(remote.Failure, match=f"sudo kill {os.getpid()}`"):
        remote.lock()


def test_an_environment_for_another_python_is_not_installed(tmp_path, monkeypatch):
    monkeypatch.setattr(remote, "ENVIRONMENTS", tmp_path)
    venv.create(tmp_path / "env", symlinks=True)
    (packages,) = tmp_path.glob("env/lib/*/site-packages")
    (packages / "zbroker.py").touch()
    (tmp_path / "env/complete").touch()
    assert remote._is_installed(str(tmp_path / "env"))
    packages.parent.rename(tmp_path / "env/lib/python3.1")
    assert not remote._is_installed(str(tmp_path / "env"))


def test_a_node_learns_of_a_stopped_app_when_the_deployment_is_gone(tmp_path, monkeypatch):
    monkeypatch.setattr(deployment, "DEPLOY_STATE", tmp_path)
    monkeypatch.setattr(deployment, "LOOK_INTERVAL_S", 0)
    monkeypatch.setattr(remote, "STATE", tmp_path)
    assert not deployment.Deployed("a", remote.HOME / "a/node.yaml").is_deployed
    remote.remember("a", {})
    assert not deployment.Deployed("a", tmp_path / "node.yaml").is_deployed
    node = deployment.Deployed("a", remote.HOME / "a/node.yaml")
    flock = Mock(wraps=remote.fcntl.flock)
    monkeypatch.setattr(remote.fcntl, "flock", flock)
    remote._mark_stopped("a", ["ovens"])
    held = flock.call_args.args[0]
    assert node.apps_left_stopped([]) == []
    os.close(held)
    assert (node.apps_left_stopped([]), node.apps_left_stopped(["ovens"])) == (["ovens"], [])
    remote._mark_stopped("a", [])
    assert node.apps_left_stopped([]) == []


def test_a_full_disk_keeps_no_unfinished_file_or_environment(tmp_path, monkeypatch):
    full = Mock(side_effect=OSError(errno.ENOSPC, "full"))
    monkeypatch.setattr(os, "fsync", full)
    monkeypatch.setattr(remote, "_run", full)
    (tmp_path / "environment").mkdir()
    with pytest.raises(OSError, match=r"model\.bin"):
        remote._write(tmp_path / "model.bin", b"x")
    with pytest.raises(OSError, match="full"):
        remote.install(str(tmp_path / "environment"), {}, [])
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("line", ["ExecStart=/opt/old/bin/zbroker run node.yaml", 'Environment="PATH=/opt/old/bin"'])
def test_a_drop_in_may_not_choose_the_package(tmp_path, monkeypatch, line):
    file = tmp_path / "override.conf"
    monkeypatch.setattr(remote, "_property", Mock(return_value=str(file)))
    file.write_text("Environment=PYTHONPATH=/srv\nExecStart=/usr/bin/env zbroker run node.yaml\n")
    remote._check_drop_ins("a")
    file.write_text(line)
    with pytest.raises(remote.Failure, match="would not run the deployed packages"):
        remote.look("a", [])


@pytest.mark.parametrize("command", ["./night.sh", "sh night.sh"])
@pytest.mark.parametrize(("text", "count"), [("#!/bin/sh\n", 0), ("#!/bin/sh\r\n", 1), ("\ufeff#!/bin/sh\n", 1)])
def test_the_check_warns_of_a_script_that_windows_has_saved(tmp_path, command, text, count):
    (tmp_path / "night.sh").write_bytes(text.encode())
    (tmp_path / "night.sh").chmod(0o700)
    settings = "node: a\ndata: d\ncluster: {name: c, nodes: {a: '127.0.0.1:5550'}}\n"
    node = config.loads(f"{settings}services: {{night: {{command: {command}}}}}", tmp_path / "node.yaml")
    assert len(check_services(node)) == count
