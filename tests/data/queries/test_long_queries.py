"""A query's cost grows with its length and no faster, and a query that is too long is refused before it runs."""

from unittest import mock

import duckdb
import pytest
from data.queries.payloads import NANOSECONDS
from data.queries.sent_json import Topics

from zbroker import InvalidRequest
from zbroker.data.queries.sent_values import results
from zbroker.data.queries.sent_values.size_limit import SizeLimit
from zbroker.data.queries.session import explaining_errors

pytestmark = pytest.mark.slow

VALUES = [5, 2.5, "5", "5.0", "007", "n/a", True, "true", [5], NANOSECONDS, NANOSECONDS + 1, -0.0, None]


@pytest.fixture(scope="module")
def connection():
    with duckdb.connect(config={"threads": 1, "memory_limit": "160MiB"}) as connection:
        yield connection


@pytest.fixture(autouse=True)
def _as_in_the_port(monkeypatch):
    monkeypatch.setattr(SizeLimit, "is_memory_enforced", True)


class Bound(Exception):
    pass


@pytest.fixture
def length_of():
    """Returns the length of a rewritten query, which DuckDB never sees."""

    def bind(_connection, sql, _parameters):
        raise Bound(len(sql))

    def length_of(ask, sql):
        with mock.patch.object(results, "bind", bind), pytest.raises(Bound) as caught:
            ask(sql)
        return caught.value.args[0]

    return length_of


def joined(separator, term, count):
    return separator.join(term.replace("#", str(number)) for number in range(count))


@pytest.mark.parametrize("values", [[1.5, "n/a"], ["1.5", "2"]], ids=["untidy", "texts"])
@pytest.mark.parametrize(
    ("sql", "separator", "term", "count", "length_max"),
    [
        ("select sum(X) from t", " + ", "v", 24, 400),
        ("select sum(X) from t", " + ", "v * #", 12, 2500),
        ("select X from t", " + 0.5 + ", "v", 12, 4000),
        ("select v in (X) from t", ", ", "#, 'a#'", 12, 60),
        ("select X from t", " or ", "v = #", 12, 60),
    ],
)
def test_each_further_term_adds_little_sql(connection, length_of, values, sql, separator, term, count, length_max):
    ask = Topics(connection, t=[{"v": value} for value in values])
    short, long = (length_of(ask, sql.replace("X", joined(separator, term, one))) for one in (count, 2 * count))
    assert long - short <= count * length_max


def test_a_long_calculation_is_null_without_its_row_of_an_outer_join(connection):
    ask = Topics(connection, t=[{"v": 2}, {"v": "n/a"}])
    rows = "range(3) r(n) left join t on _offset = n"
    assert ask(f"select {joined(' + ', 'v * #', 12)} from {rows} order by n") == [(132,), (None,), (None,)]


def test_a_long_calculation_is_exact_and_in_order(connection):
    ask = Topics(connection, t=[{"v": value, "n": 3} for value in (NANOSECONDS + 1, 0.1, "7", "n/a", None)])
    calculation = f"({joined(' + ', 'v - n', 10)}) * 2 - v"
    expected = [eval(calculation, {"v": v, "n": 3}) for v in (NANOSECONDS + 1, 0.1, 7)]
    found = ask(f"select ({calculation})::varchar from t")
    assert found == [*((str(one),) for one in expected), (None,), (None,)]
    assert "leaves out 1 value of the field 'v'" in ask.notes


def test_sums_with_fractions_add_up_as_they_are_shown(connection):
    rows = [{"a": 2**53 - 5, "b": "0.5"}, {"a": 0.25, "b": str(3 * 2**53)}, {"a": "n/a", "b": "n/a"}]
    [found] = Topics(connection, t=rows)("select sum(a)::varchar, sum(b)::varchar, (sum(a) + sum(b))::varchar from t")
    assert found == (str(2**53 - 5), str(3 * 2**53), str(4 * 2**53 - 5))


@pytest.mark.parametrize("values", [VALUES, [5, 7, None], ["5", "007", "n/a", None], [True, False]], ids=str)
@pytest.mark.parametrize(
    "literals",
    [
        ["5", "7", "2.5", "0", "0.25"],
        ["'5'", "'007'", "'n/a'", "'[5]'", "'true'", "'2.5'"],
        [str(NANOSECONDS + 1), str(NANOSECONDS + 3), "false", "'nan'", "null"],
    ],
    ids=str,
)
def test_a_list_finds_what_each_of_its_literals_finds(connection, values, literals):
    ask = Topics(connection, t=[{"v": value} for value in values])
    tests = [f"v = {one}" for one in literals]
    for listed, either, *each in ask(
        f"select v in ({', '.join(literals)}), {' or '.join(tests)}, {', '.join(tests)} from t"
    ):
        assert listed is either is (True if True in each else None if None in each else False)


def test_a_list_of_1500_values_gives_its_answer(connection):
    ask = Topics(connection, t=[{"id": value} for value in (1499, 3, "n/a", "17", 1500)])
    assert ask(f"select id from t where id in ({joined(', ', '#', 1500)})") == [(1499,), (3,), ("17",)]


@pytest.mark.parametrize(
    "sql",
    [
        f"select coalesce({joined(', ', 'h#', 300)}) from t",
        f"select 1 from t where {joined(' and ', 'h0 <> #', 800)}",
        f"select {'case when ' * 12}h0{' > h1 then h0 end' * 12} from t",
    ],
    ids=["fields", "uses", "nested"],
)
def test_a_query_that_is_too_long_never_reaches_duckdb(connection, length_of, sql):
    names = [f"h{number}" for number in range(300 if "coalesce" in sql else 2)]
    ask = Topics(connection, t=[dict.fromkeys(names, value) for value in (1.5, "n/a")])
    with pytest.raises(InvalidRequest, match=r"too long for its memory.* join a list of `values`.* raise --memory"):
        length_of(ask, sql)


def test_a_query_that_the_port_has_room_for_is_not_too_long(connection, length_of):
    ask = Topics(connection, t=[{f"h{number}": value for number in range(200)} for value in (1.5, "n/a")])
    assert length_of(ask, "from t")


def test_only_the_port_finds_many_fields_too_long(connection, length_of, monkeypatch):
    monkeypatch.setattr(SizeLimit, "is_memory_enforced", False)
    ask = Topics(connection, t=[{f"h{number}": value for number in range(200)} for value in (1.5, "n/a")])
    assert length_of(ask, "select sum(columns('^h')) from t")


def test_many_aggregates_of_members_are_not_too_long(connection, length_of):
    ask = Topics(connection, t=[{"o": {f"m{number}": 1 for number in range(8)}}, {"o": "off"}])
    assert length_of(ask, f"select {joined(', ', 'min(o.m#), max(o.m#), avg(o.m#)', 8)} from t where o.m0 > 0")


def test_the_ways_out_of_a_long_query_work(connection, length_of):
    ask = Topics(connection, t=[{"v": value} for value in (7, "n/a")])
    labels = f"(values {joined(', ', '(#, -#)', 1000)}) as labels(id, label)"
    assert ask(f"select label from t join {labels} on v = id") == [(-7,)]
    with duckdb.connect(config={"threads": 1, "memory_limit": "1.2GB"}) as larger:
        ask = Topics(larger, t=[{"v": value} for value in (7, "n/a")])
        assert length_of(ask, f"select 1 from t where {joined(' and ', 'v <> #', 800)}")


@pytest.mark.parametrize("count", [100, 1100])
def test_a_sum_that_is_too_deep_is_told_to_use_parentheses(connection, count):
    ask = Topics(connection, t=[{"v": 1}])
    with pytest.raises(InvalidRequest, match=r"each 40 terms .* in parentheses"), explaining_errors():
        ask(f"select {joined(' + ', 'v', count)} from t")
    group = f"({joined(' + ', 'v', 40)})"
    assert ask(f"select {joined(' + ', group, 3)} from t") == [(120,)]
