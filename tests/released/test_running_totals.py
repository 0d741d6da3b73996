"""The totals, rankings and open windows that releases have stored go on."""

import json

import pytest
from released.programs import count_parts, taxis
from released.programs.write_state import send_parts, send_trips
from released.releases import EIGHTH, SECOND
from released.stored import extract, resumed_node
from support.bridges import stored

from zbroker.formats.row_versions import newest_versions

pytestmark = [pytest.mark.slow, pytest.mark.keyless(reason="about stored state")]


@pytest.fixture
def node(tmp_path):
    with resumed_node(extract("taxis", EIGHTH, tmp_path)) as node:
        yield node


@pytest.mark.parametrize("changes_at_once", [False, True])
def test_totals_go_on_and_become_tables(changes_at_once, node, tmp_path):
    def rows(topic):
        return [(one.key.decode(), json.loads(one.value)) for one in newest_versions(stored(node.servers, topic))]

    node.admin.delete_records("trips", 0, 6)  # only the state knows these trips now
    send_trips(node.servers, "bb")
    if not changes_at_once:
        taxis.main(node.servers, tmp_path / "state", 4)
        for topic in ("zones", "hours"):
            assert {key: row["n"] for key, row in rows(topic)} == {"a": 3, "b": 4, "c": 1}
    send_trips(node.servers, "aa")
    taxis.make_app(node.servers, tmp_path / "state", "to_table").run(until_end=True)
    for topic in ("zones", "hours"):
        assert sorted((key, row["n"]) for key, row in rows(topic)) == [("a", 5), ("b", 4), ("c", 1)]
    [(_, ranking)] = rows("best")
    assert [row["n"] for row in ranking["best"]] == [5, 4]


def test_a_float_in_a_key_of_the_second_release_stays_another_key(tmp_path, caplog):
    with resumed_node(extract("parts", SECOND, tmp_path)) as node:
        send_parts(node.servers, 1.0)
        send_parts(node.servers, 1)
        count_parts.make_app(node.servers, tmp_path / "state").run(until_end=True)
        totals = {record.key: json.loads(record.value)["n"] for record in stored(node.servers, "sizes")}
    assert totals == {b'["a",1.0]': 20, b'["a",1]': 10}
    assert "that is another key than 1" in caplog.text
