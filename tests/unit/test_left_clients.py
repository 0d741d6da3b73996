"""A client that a test has left running does not outlive the tests of its file."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.patience import PATIENCE

CONFTEST = """
import zbroker

pytest_plugins = ["support.left_clients"]
producer = zbroker.Producer("127.0.0.1:1")
"""

FIRST_FILE = """
from conftest import producer

def test_first():
    producer._start()

def test_second():
    assert producer._connection.running
"""

SECOND_FILE = """
from conftest import producer

def test_later():
    assert producer._connection.join(0)
"""


@pytest.mark.processes
def test_a_client_runs_until_the_tests_of_its_file_are_over(tmp_path):
    for name, text in {"conftest.py": CONFTEST, "test_a.py": FIRST_FILE, "test_b.py": SECOND_FILE}.items():
        (tmp_path / name).write_text(text)
    variables = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest"]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=PATIENCE)
    assert (done.returncode, "3 passed" in done.stdout) == (0, True), done.stdout
