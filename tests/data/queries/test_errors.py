"""An SQL error names its column, and its advice works."""

from __future__ import annotations

import json
import re
from decimal import Decimal

import pytest
from support.bridges import fill

import zbroker
from zbroker import InvalidRequest
from zbroker.cli.root import cli

ROWS = [
    {
        "takings": "2.55",
        "time": "2026-03-01 10:00",
        "day": "1.3.2026",
        "v": 1,
        "mixed": "1",
        "ENERGY": {"Power": 40, "Total": "1.5", "Phase 1": {"Volt": 230}},
        "note": "\x1b[2J\nzbroker",
    },
    {"takings": "0.125", "time": "2026-03-01 11:00", "day": "2.3.2026", "v": 2, "mixed": "1e3"},
]


@pytest.fixture(scope="module")
def ask(shared_node):
    for topic in ("hours", "rooms-daily"):
        shared_node.admin.create_topic(topic)
        fill(shared_node.servers, topic, [json.dumps(row).encode() for row in ROWS])
    return lambda sql: zbroker.query(sql, servers=shared_node.servers, archive="").fetchall()


@pytest.mark.parametrize("totals", [[0.5, 0.6, "2.20"], ["0.50", "0.60", 2.2]], ids=["numbers", "strings"])
@pytest.mark.parametrize("kind", ["number", "string", ["number", "string"]], ids=str)
def test_with_a_schema_decimals_from_files_and_from_programs_are_summed_together(shared_node, kind, totals):
    topic = f"orders_{len(shared_node.admin.topics())}"
    shared_node.admin.create_topic(topic)
    fill(shared_node.servers, topic, [json.dumps({"total": total}).encode() for total in totals])
    shared_node.admin.set_schema(topic, {"properties": {"total": {"type": kind}}}, mode="warn")
    found = []
    sql = f"select sum(total::decimal(18, 2)) from {topic}"
    rows = zbroker.query(sql, servers=shared_node.servers, archive="", on_basis=found.append).fetchall()
    assert (rows, found[0].notes) == ([(Decimal("3.30"),)], ())


@pytest.mark.parametrize(
    ("sql", "wrong", "advice"),
    [
        ("select date_trunc('day', {})::varchar from hours", "time", "_timestamp"),
        ("select strftime({}, '%Y') from hours", "day", "_timestamp"),
        ("select v, 1-2 from {} where v-1 > 0", "rooms-daily", '"rooms-daily"'),
        ("select count(*) from hours join {} using (v)", "rooms-daily", '"rooms-daily"'),
    ],
)
def test_following_the_last_line_of_an_error_works(sql, wrong, advice, ask):
    with pytest.raises(InvalidRequest) as error:
        ask(sql.format(wrong))
    [hint] = [line for line in str(error.value).splitlines() if "write " in line]
    assert wrong in hint
    assert advice in hint
    ask(sql.format(advice))


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("select sum(v), sum(takings) from hours", [(3, 2.675)]),
        ("select distinct sum(h.takings) over () from hours h", [(2.675,)]),
        ("select mixed * 2 * v from hours order by v", [(2,), (None,)]),
        ("select v from hours where takings > 2", [(1,)]),
        ("with x as (from hours) select avg(takings) from x", [(1.3375,)]),
        ("select v from hours where time between timestamp '2026-03-01 10:30' and timestamp '2027-01-01'", [(2,)]),
        ("select avg(ENERGY ->> 'Power'), avg(h.ENERGY.Total) from hours h", [(40, 1.5)]),
        ("select avg((h.ENERGY -> 'Phase 1') ->> 'Volt') from hours h", [(230,)]),
        ("select max(takings) - min(takings) from hours", [(2.425,)]),
        ("select takings - lag(takings) over (order by v) from hours order by v", [(None,), (-2.425,)]),
        ("select lower(v) from hours order by v", [("1",), ("2",)]),
    ],
)
def test_numbers_and_times_in_quotes_need_no_cast(sql, expected, ask):
    assert ask(sql) == expected


def test_decimals_are_summed_exactly(ask):
    assert ask("select sum(takings::decimal(18, 3)) from hours") == [(Decimal("2.675"),)]


def test_an_error_without_a_hint_still_names_its_place(ask):
    with pytest.raises(InvalidRequest, match=r"(?s)lower\(TIMESTAMP WITH TIME ZONE\).*\nin lower\(_timestamp\)$"):
        ask("select lower(note), lower(_timestamp) from hours")
    with pytest.raises(InvalidRequest, match=r"\nLINE 1: select 1-2 form hours x\n +\^+$"):
        ask("select 1-2 form hours x")


@pytest.mark.parametrize(
    "sql", ["select note::date from hours", "select\t'\x1b[2J' 1 2", "select sum(v > 1, 2) from hours"]
)
def test_the_command_prints_lines_but_no_control_codes(sql, ask, servers, capsys):
    with pytest.raises(SystemExit) as end:
        cli.main(["query", sql, "--servers", servers], prog_name="zbroker")
    first, *others = capsys.readouterr().err.removesuffix("\n").split("\n")
    assert (end.value.code, first.startswith("zbroker: error: "), bool(others)) == (1, True, True)
    assert all(line.startswith("  ") for line in others)
    assert all(line.isprintable() and "\\t" not in line for line in (first, *others))


def test_archived_decimals_of_both_forms_are_summed_together(archive, topic, admin):
    admin.set_schema(topic, {"properties": {"total": {"type": ["number", "string"]}}})
    archive.send({"total": 0.5}, {"total": 0.6}, {"total": "2.20"})
    archive.catch_up()
    admin.delete_records(topic, 0, 3)
    assert archive.query("select sum(total::decimal(18, 2)) from T") == [(Decimal("3.30"),)]


@pytest.mark.parametrize(
    ("sql", "objects"),
    [
        ("select _key, avg(_number) from T group by _key", 1),
        ("select _key, avg(_number) from T where _key <> 'updated' group by all", 0),
        ("select avg(_number) from T", 3),
        ("select _key, avg(_number) from T group by rollup (_key)", 3),
        ("select _key from T group by 1 having max(_number) > 100", 3),
    ],
)
def test_objects_get_a_note_unless_the_result_shows_that_their_key_has_no_number(sql, objects, topic, servers):
    with zbroker.Producer(servers) as producer:
        for key, value in [("plain", b"1"), ("updated", b"2"), ("updated", b'{"c": 3}'), *[("json", b'{"c": 4}')] * 2]:
            producer.send(topic, value, key=key)
    found = []
    zbroker.query(sql.replace("T", f'"{topic}"'), servers=servers, archive="", on_basis=found.append).fetchall()
    assert re.findall(r"in place of (\d+) object", " ".join(found[0].notes)) == ([str(objects)] if objects else [])
