"""A forked command behaves like a new Python, and what a fork cannot imitate gets a new Python."""

import contextlib
import os
import signal
import subprocess
import sys

import psutil
import pytest
from support import forks
from support.patience import PATIENCE

from zbroker.testing.nodes import free_ports

pytestmark = pytest.mark.processes
ZBROKER = [sys.executable, "-m", "zbroker"]


@pytest.fixture(autouse=True)
def _forking(pytestconfig):
    if not pytestconfig.pluginmanager.has_plugin("forks"):
        pytest.skip("this run forks nothing")


def is_fork(process):
    return any(word.endswith("fork_server.py") for word in psutil.Process(process.pid).cmdline())


@contextlib.contextmanager
def waiting_command(program=ZBROKER, **options):
    """Runs a command, from when it says that it waits for a node."""
    waiting = ["--wait-for-cluster", "--timeout=0.1", f"--servers=127.0.0.1:{free_ports()}"]
    command = [*program, "work", "t", "--queue=q", *waiting, "--", "true"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, **options) as process:
        try:
            assert b"waiting" in process.stderr.readline()
            yield process
        finally:
            process.kill()


def test_a_fork_is_a_child_that_can_be_killed(tmp_path):
    with waiting_command(cwd=tmp_path, start_new_session=True) as process:
        assert is_fork(process)
        assert psutil.Process(process.pid).ppid() == os.getpid()
        assert psutil.Process(process.pid).cwd() == str(tmp_path)
        assert os.getsid(process.pid) == process.pid
    assert process.returncode == -signal.SIGKILL


@pytest.mark.parametrize("words", [["--version"], ["topic", "craete"], ["config", "check", "missing.yaml"]])
def test_output_and_status_are_those_of_a_new_python(words):
    def outcome(program, env=None):
        done = subprocess.run([*program, *words], capture_output=True, env=env, timeout=PATIENCE)
        return done.returncode, done.stdout, done.stderr

    real = outcome([sys.executable, "-P", "-m", "zbroker"])
    assert outcome(ZBROKER) == real
    assert outcome(["zbroker"], forks.with_launcher(os.environ)) == real
    assert outcome(["zbroker"], forks.with_launcher(os.environ | {"PYTHONHASHSEED": "7"})) == real


def test_a_setting_of_python_or_another_zbroker_gets_a_new_python(tmp_path):
    (tmp_path / "zbroker").symlink_to(forks.HERE.parents[1] / "zbroker")
    for options in ({"env": os.environ | {"PYTHONHASHSEED": "7"}}, {"cwd": tmp_path}, {"process_group": 0}):
        with waiting_command(**options) as process:
            assert not is_fork(process)


def test_a_changed_inheritance_gets_a_new_python():
    before = os.umask(0o057)
    try:
        with waiting_command() as process:
            assert not is_fork(process)
    finally:
        os.umask(before)


@pytest.mark.real_starts
def test_the_marker_gets_a_new_python():
    with waiting_command() as process:
        assert not is_fork(process)


@pytest.mark.parametrize(("name", "status"), [("SIGTERM", 143), ("SIGKILL", -9)])
def test_a_signal_to_the_launcher_ends_its_command(name, status):
    with waiting_command(["zbroker"], env=forks.with_launcher(os.environ)) as launcher:
        assert "-S" in psutil.Process(launcher.pid).cmdline()
        launcher.send_signal(signal.Signals[name])
        _, errors = launcher.communicate(timeout=PATIENCE)  # the pipe stays open for as long as the command lives
    assert launcher.returncode == status, errors
