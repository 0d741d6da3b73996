"""SQL over nested and mixed records has the answers and the types that the twelfth release gave."""

from __future__ import annotations

import json

import pytest
from released.programs import list_answers
from released.releases import HERE, TWELFTH

from zbroker.testing.nodes import running_node

ANSWERS = json.loads((HERE / f"data/answers-{TWELFTH}.txt").read_text())
CORRECTED = {"select count(*) from t where len(tags) > 2": [["0"]]}
"""The rows of the statements whose released answer was wrong. `len` counted the letters of the list's JSON."""


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as node:
        list_answers.fill(node.servers)
        yield node.servers


def test_each_statement_has_its_released_answer(servers):
    expected = ANSWERS | {sql: ANSWERS[sql] | {"rows": rows} for sql, rows in CORRECTED.items()}
    assert {sql: list_answers.answer(servers, sql) for sql in ANSWERS} == expected
