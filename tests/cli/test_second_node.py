"""Each way in which a newcomer guesses a second node ends with the two ways that work."""

import subprocess
import sys

import pytest
from support.patience import PATIENCE

from zbroker.testing.nodes import running_node

FILE = "{{node: {node}, data: '{data}', cluster: {{name: lab, nodes: {{{listed}: '127.0.0.1:{port}'}}}}}}"


@pytest.fixture(scope="module")
def first(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("first")) as node:
        yield node


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        (None, "no such file"),
        ({}, "is in use by another node"),
        ({"node": "node2"}, "is not among the cluster's nodes"),
        ({"node": "node2", "listed": "node2", "data": "node2"}, "cannot be bound"),
    ],
)
def test_the_error_names_both_ways_to_a_cluster(first, tmp_path, changes, cause):
    file = tmp_path / "node2.yaml"
    if changes is not None:
        copied = {"node": "node1", "listed": "node1", "data": first.data, "port": first.port}
        file.write_text(FILE.format_map(copied | changes))
    command = [sys.executable, "-m", "zbroker", "run", str(file)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert done.returncode != 0
    for words in (cause, "`zbroker dev --nodes 3`", "configs/lan"):
        assert words in done.stderr
