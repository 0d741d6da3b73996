"""Views, bridges and exports leave large packages unloaded, unless code of others may need them."""

from __future__ import annotations

import subprocess
import sys

import pytest
from support.patience import PATIENCE

from zbroker import Producer

pytestmark = pytest.mark.processes

PROGRAM = """
import atexit, sys
from zbroker.cli import main
atexit.register(lambda: print(*sys.modules))
main()
"""
DRIVER = """
import numpy
from sqlalchemy.dialects.sqlite.pysqlite import dialect
"""


@pytest.fixture
def loaded_by(node, tmp_path):
    node.admin.create_topic("ovens", retention="forever")
    with Producer(node.servers) as producer:
        producer.send("ovens", b'{"celsius": 180}')

    def run(*words, before=""):
        command = [sys.executable, "-c", before + PROGRAM, *words, "--servers", node.servers, "--until-end"]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE, check=False)
        assert done.returncode == 0, done.stderr
        return set(done.stdout.split())

    return run


@pytest.mark.parametrize(
    "words",
    [
        ("view", "run", "hottest", "select max(celsius) as celsius from ovens"),
        ("bridge", "topic:ovens", "parquet:archive", "--group", "archive"),
    ],
    ids=lambda words: words[0],
)
def test_arrow_comes_without_pandas_and_other_file_systems(loaded_by, words):
    loaded = loaded_by(*words)
    assert "pyarrow.parquet" in loaded
    assert not loaded & {"pandas", "numpy", "pyarrow._azurefs", "pyarrow._gcsfs"}


def test_an_export_to_parquet_comes_without_pandas(loaded_by):
    loaded = loaded_by("consume", "ovens", "--from", "earliest", "--parquet", "ovens.parquet")
    assert "pyarrow.parquet" in loaded
    assert not loaded & {"pandas", "numpy"}


def test_the_driver_of_another_database_may_import_numpy(loaded_by, tmp_path):
    (tmp_path / "driver.py").write_text(DRIVER)
    register = "from sqlalchemy.dialects import registry; registry.register('other', 'driver', 'dialect')"
    words = ("bridge", "topic:ovens", "sql:other:///plant.db", "--table", "ovens", "--group", "database")
    assert "numpy" in loaded_by(*words, before=register)
