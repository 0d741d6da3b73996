"""The notes of queries with several topics, and parameters from Python."""

from __future__ import annotations

import duckdb
import pytest
from support.bridges import fill

from zbroker import InvalidRequest
from zbroker.data.queries.expressions import Expressions
from zbroker.data.queries.joins import join_notes, names_of_others
from zbroker.data.queries.scope import Scope
from zbroker.data.queries.statement import syntax_nodes


@pytest.fixture(scope="module")
def parse():
    with duckdb.connect() as connection:
        yield lambda sql: syntax_nodes(connection, sql)


@pytest.mark.parametrize(
    ("sql", "compacted", "has_start", "expected"),
    [
        ("from a join b using (k)", ["b"], True, ["--from"]),
        ("from a where k in (select k from b)", ["b"], True, ["--from"]),
        ("from a join b using (k)", ["b"], False, []),
        ("from a join b using (k)", [], True, []),
        ("from a union all from b", ["b"], True, []),
        ("from a asof join b using (t)", [], True, ["--from"]),
        ("from a asof join b using (t) where a._timestamp > today()", [], True, []),
        ("with c as (from b) from a asof join c using (t)", ["b"], False, ["--all-versions"]),
        ("from a asof join b using (t)", ["a"], False, []),
    ],
)
def test_a_join_that_may_lose_matches_is_noted(sql, compacted, has_start, expected, parse):
    notes = join_notes(parse(sql), ["a", "b"], compacted, has_start=has_start)
    assert [word for note in notes for word in note.split() if word.startswith("--")] == expected


def test_a_name_with_two_meanings_may_be_any_topic(parse):
    assert names_of_others(parse("from a x, b y union from b x, (from a) b"), "a", ["a", "b"]) == {"y"}


def test_a_join_gets_only_the_notes_about_the_columns_that_it_uses(archive, topic, admin, servers):
    admin.create_topic(f"{topic}_b", cleanup="compact")
    archive.send(b'{"v": NaN, "t": "2026-03-03T09:00"}', {"v": 1}, {"v": "n/a"})
    archive.catch_up()
    fill(servers, f"{topic}_b", [b'{"v": 2, "t": "2026-03-03 10:00"}'], keys=[b"k"])
    found = []
    archive.query(f'select b.* from T a, "{topic}_b" b where b.v - a._offset > 1', on_basis=found.append)
    assert found[0].notes == ()
    sql = f'select max(a.v - b.v) from T a, "{topic}_b" b where a.t < b.t'
    archive.query(sql, start="-1h", on_basis=found.append)
    for part, note in zip(("another format", "--from", "leaves out 2 values"), found[1].notes, strict=True):
        assert part in note


@pytest.mark.parametrize(
    ("source", "count"),
    [("a, b", 1), ("b join a on true", 1), ("b left join a on true", 0), ("b asof join a using (t)", 0), ("a, a b", 0)],
)
def test_only_a_topics_own_conditions_narrow_its_notes(source, count, parse):
    nodes = parse(f"from {source} where a._timestamp > current_date and b._timestamp < now()")
    with duckdb.connect() as connection:
        assert len(Scope(nodes, "a", Expressions(connection), is_fetched_now=True).conditions) == count


def test_a_join_notes_that_its_period_has_expired(archive, topic, admin):
    archive.record(0, 2)
    admin.delete_records(topic, 0, 1)
    found = []
    archive.query("from T a, range(2) where a._timestamp > ?", ["2020-01-01"], archive="", on_basis=found.append)
    assert "have expired" in found[0].notes[0]


def test_a_join_notes_that_the_matches_of_its_period_have_expired(archive, topic, admin, servers):
    archive.record(0, 2)
    admin.delete_records(topic, 0, 1)
    admin.create_topic(f"{topic}_b")
    fill(servers, f"{topic}_b", [b'{"v": 2}'])

    def expired(rest):
        found = []
        archive.query(f'select 1 from "{topic}_b" b {rest}', archive="", on_basis=found.append)
        return [note for note in found[0].notes if f"{topic}/0; offsets 0 to 0 have expired" in note]

    for join in ("join", "left join", "asof join", "semi join", "anti join", "full join"):
        assert len(expired(f"{join} T a using (_timestamp) where b._timestamp > '2020-01-01'")) == 1
    assert expired("join T a on a._timestamp = b._timestamp and b._timestamp > '2020-01-01'")
    assert expired("where _timestamp > '2020-01-01' except select 1 from T")
    assert expired("join T a using (_timestamp) where b._timestamp < '2020-01-01'")
    assert expired("join T a using (_timestamp) where b.v = 7 or (b.v = 2 and b._timestamp > '2020-01-01')")
    assert not expired("join T a using (_timestamp) where b.v = 7 or b._timestamp > now()")
    assert not expired("join T a using (_timestamp)")
    assert not expired("where _timestamp > '2020-01-01' union all select 1 from T")
    assert expired("union all select 1 from T where _timestamp > '2020-01-01' or n = 7")
    assert not expired("join T a using (_timestamp) where b._timestamp > now()")
    assert not expired("join T a on true where b._timestamp > '2020-01-01' and a._timestamp > now()")


def test_parameters_can_be_numpy_values(archive):
    np = pytest.importorskip("numpy")
    assert archive.query("select ?, ?", [np.int64(3), [np.float32(0.5)]], archive="") == [(3, [0.5])]
    with pytest.raises(InvalidRequest, match=r"pass \[3\]"):
        archive.query("select ?", 3, archive="")
