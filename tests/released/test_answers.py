"""SQL over nested and mixed records has the answers and the types that the releases gave."""

from __future__ import annotations

import json

import pytest
from released.programs import list_answers
from released.releases import HERE, THIRTEENTH, TWELFTH

from zbroker.testing.nodes import running_node

CORRECTED = {TWELFTH: {"select count(*) from t where len(tags) > 2": [["0"]]}, THIRTEENTH: {}}
"""The rows of the statements whose released answer was wrong. `len` counted the letters of the list's JSON."""


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as node:
        list_answers.fill(node.servers)
        yield node.servers


@pytest.mark.parametrize("commit", CORRECTED)
def test_each_statement_has_its_released_answer(servers, commit):
    answers = json.loads((HERE / f"data/answers-{commit}.txt").read_text())
    expected = answers | {sql: answers[sql] | {"rows": rows} for sql, rows in CORRECTED[commit].items()}
    assert {sql: list_answers.answer(servers, sql) for sql in answers} == expected
