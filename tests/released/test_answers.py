"""SQL over nested and mixed records has the answers and the types that 0.25.1 gave, except as the changelog says."""

from __future__ import annotations

import json

import pytest
from released.programs import list_answers
from released.releases import HERE, LAST

from zbroker.errors import InvalidRequest
from zbroker.testing.nodes import running_node

RELEASED = json.loads((HERE / f"data/answers-{LAST}.txt").read_text())
CHANGED = {
    """select count(*) from t where contains(tags, '"red"')""": ("BIGINT", ["0"]),
    "select ms*ms from t": ("HUGEINT", [str(1772496000000**2)] * 3),
    "select max(temp_2) from t": ("DOUBLE", ["40.0"]),
    "select celsius from m": ("VARCHAR", ["9", "100.5", "20", "n/a", "nan"]),
    "select count(celsius) from m": ("BIGINT", ["5"]),
    "select _misfits->>'celsius' from m": ("VARCHAR", [None] * 5),
    "select coalesce(id::varchar, _misfits->>'id') from m": ("VARCHAR", ["17", "18", "17", "A-17", "17"]),
    "select arg_max(celsius,_offset) from m": ("VARCHAR", ["nan"]),
    "select max(name) from m": ("BIGINT", ["5"]),
    "select name from m order by name": ("VARCHAR", ["5", "a", "b", "c", None]),
}
REFUSED = "select coalesce(temp, temp_2) from t"
STARS = {
    "select * exclude (_timestamp, _raw) from t": (),
    "select * exclude (_timestamp, _raw) from m": ("celsius", "id", "name", "_misfits"),
}
"""Each with its columns that have changed."""


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as node:
        list_answers.fill(node.servers)
        yield node.servers


def test_each_other_statement_has_its_released_answer(servers):
    answers = {sql: answer for sql, answer in RELEASED.items() if sql not in (*CHANGED, REFUSED, *STARS)}
    assert {sql: list_answers.answer(servers, sql) for sql in answers} == answers


def test_the_changed_answers(servers):
    for sql, (kind, values) in CHANGED.items():
        name = RELEASED[sql]["columns"][0].rpartition(": ")[0]
        assert list_answers.answer(servers, sql) == {"columns": [f"{name}: {kind}"], "rows": [[one] for one in values]}
    with pytest.raises(InvalidRequest, match="temp_2"):
        list_answers.answer(servers, REFUSED)


@pytest.mark.parametrize("sql", STARS)
def test_a_star_keeps_its_other_columns(servers, sql):
    def columns(answer):
        names = [column.replace("temp_2", "temp") for column in answer["columns"]]
        cells = zip(names, zip(*answer["rows"], strict=True), strict=True)
        return [own if (own := name.partition(":")[0]) in STARS[sql] else (name, values) for name, values in cells]

    assert columns(list_answers.answer(servers, sql)) == columns(RELEASED[sql])
