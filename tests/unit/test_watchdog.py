"""A test that hangs fails by name, and the other tests still run."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.patience import PATIENCE

CONFTEST = """
from support.watchdog import Watchdog

def pytest_configure(config):
    config.pluginmanager.register(Watchdog(grace=1))
"""

TESTS = """
import signal, time, pytest

@pytest.fixture
def stuck_teardown():
    yield
    time.sleep(200)

@pytest.mark.timeout(1)
def test_misses_the_signal():
    signal.signal(signal.SIGALRM, signal.SIG_IGN)
    time.sleep(200)

@pytest.mark.timeout(3)
def test_fails(stuck_teardown):
    pytest.fail(pytrace=False)

def test_after_them():
    pass
"""


@pytest.mark.processes
def test_a_test_that_outlasts_its_timeout_is_ended_with_its_stack(tmp_path):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_hangs.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "xdist", "-p", "timeout", "-n", "1", "--dist", "worksteal"]
    variables = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=PATIENCE)
    assert done.returncode == 1
    assert "crashed while running 'test_hangs.py::test_misses_the_signal'" in done.stdout
    assert " in test_misses_the_signal" in done.stderr
    assert " in stuck_teardown" in done.stderr
    assert "1 passed" in done.stdout
