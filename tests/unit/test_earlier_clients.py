"""A client that a test has left open does not log into the tests of another file."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.patience import PATIENCE

CONFTEST = """
import threading, zbroker
from support.earlier_clients import EarlierClients
from zbroker.client.logger import log

admin = zbroker.Admin("127.0.0.1:1")

def pytest_configure(config):
    config.pluginmanager.register(EarlierClients())

def log_from_both_threads():
    done = threading.Event()
    admin._connection.start()
    admin._connection.post(lambda _now: (log.warning("client"), done.set()))
    done.wait()
    log.warning("test")
    log.flush(60)
"""

TEST = """
from conftest import log_from_both_threads

def test_{name}(caplog):
    log_from_both_threads()
    assert caplog.messages == {lines}
"""


@pytest.mark.processes
def test_only_the_clients_of_the_present_file_are_heard(tmp_path):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    same_file = [TEST.format(name=name, lines=["client", "test"]) for name in ("first", "second")]
    (tmp_path / "test_a.py").write_text("".join(same_file))
    (tmp_path / "test_b.py").write_text(TEST.format(name="later", lines=["test"]))
    variables = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest"]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=PATIENCE)
    assert (done.returncode, "3 passed" in done.stdout) == (0, True), done.stdout
