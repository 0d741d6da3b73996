"""The example in C++, built with the command that its first lines give: `tox -e kafka`."""

from __future__ import annotations

import subprocess

import pytest
from gateways.kafka.kafka_clients import stored
from gateways.kafka.programs import EXAMPLES, FOREIGN, output
from support.patience import PATIENCE
from support.tools import missing, need

pytestmark = FOREIGN


@pytest.fixture(scope="module")
def readings(tmp_path_factory):
    """Compiles the example, and returns the program's path."""
    compiler = need("g++")
    include = b"#include <librdkafka/rdkafkacpp.h>"
    found = subprocess.run([compiler, "-E", "-x", "c++", "-"], input=include, capture_output=True, timeout=600)
    if found.returncode != 0:
        missing("librdkafka-dev is not installed")
    program = tmp_path_factory.mktemp("cpp") / "readings"
    output(compiler, "-std=c++17", "-o", program, EXAMPLES / "cpp" / "readings.cpp", "-lrdkafka++")
    return program


def run(*command, lines):
    return subprocess.run(command, input=lines, capture_output=True, text=True, timeout=3 * PATIENCE)


def test_each_line_is_stored_and_acknowledged(readings, node, admin, name):
    admin.create_topic(name, partitions=1)
    done = run(readings, node.kafka, name, "oven-1", lines="21.5\n22.0\n")
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == ["partition 0, offset 0", "partition 0, offset 1"]
    records = stored(node.servers, name, 2)
    assert [(record.key, record.value) for record in records] == [(b"oven-1", b"21.5"), (b"oven-1", b"22.0")]


def test_a_refused_record_is_reported_and_the_exit_status_is_1(readings, node, admin, name):
    admin.create_topic(name, partitions=1, max_batch="64KiB")
    done = run(readings, node.kafka, name, "oven-1", lines="x" * 200_000 + "\n")
    assert done.returncode == 1
    assert "not acknowledged: Broker: Message size too large" in done.stderr
    assert done.stdout == ""
    assert admin.offsets(name) == {0: 0}
