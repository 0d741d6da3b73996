"""SQL over nested and mixed records has the answers and the types that 0.25.1 gave."""

from __future__ import annotations

import json

import pytest
from released.programs import list_answers
from released.releases import HERE, LAST

from zbroker.testing.nodes import running_node


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as node:
        list_answers.fill(node.servers)
        yield node.servers


def test_each_statement_has_its_released_answer(servers):
    answers = json.loads((HERE / f"data/answers-{LAST}.txt").read_text())
    assert {sql: list_answers.answer(servers, sql) for sql in answers} == answers
