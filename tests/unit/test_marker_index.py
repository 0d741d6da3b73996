"""The index of markers saves imports, and loses no test."""

import os
import subprocess
import sys
from pathlib import Path


def test_only_files_without_a_selected_test_are_left_out(tmp_path):
    def run_pytest(*arguments):
        command = [sys.executable, "-m", "pytest", "-qs", "-p", "support.marker_index", *arguments]
        variables = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True).stdout

    plain = "def test_plain(): pass\n"
    slow = "import pytest\n@pytest.mark.slow\ndef test_slow(): pass\n"
    (tmp_path / "test_mixed.py").write_text(plain + slow)
    (tmp_path / "test_plain.py").write_text(plain + "print('was imported')")
    (tmp_path / "test_broken.py").write_text("1 / 0")
    assert "was imported" in run_pytest("--write-index=index.json", "-m", "not slow")
    (tmp_path / "test_new.py").write_text(slow)

    printed = run_pytest("--index=index.json", "-m", "slow", "--collect-only")

    assert "was imported" not in printed
    assert "test_mixed.py::test_slow" in printed
    assert "test_new.py::test_slow" in printed
    assert "ERROR test_broken.py" in printed
