"""SQL over nested and mixed records has the answers and the types that 0.28.0 gave."""

from __future__ import annotations

import json

from released.programs import list_answers
from released.releases import HERE, LAST

from zbroker.testing.nodes import running_node

RELEASED = json.loads((HERE / f"data/answers-{LAST}.txt").read_text())


def test_each_statement_has_its_released_answer(tmp_path):
    with running_node(tmp_path) as node:
        list_answers.fill(node.servers)
        assert {sql: list_answers.answer(node.servers, sql) for sql in RELEASED} == RELEASED
