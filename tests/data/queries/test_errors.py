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
        ("select sum(v), sum({}) from hours", "takings", "try_cast(takings as double)"),
        ("select sum({}) over () from hours h", "h.takings", "try_cast(h.takings as double)"),
        ("select {} * 2 * v from hours", "mixed", "try_cast(mixed as double)"),
        ("from hours where note = 'a' and {} > 2", "takings", "try_cast(takings as double)"),
        ("with x as (from hours) select avg({}) from x", "takings", "try_cast(takings as double)"),
        ("select date_trunc('day', {})::varchar from hours", "time", "_timestamp"),
        ("select strftime({}, '%Y') from hours", "day", "_timestamp"),
        ("select v from hours where {} between now() and now()", "time", '"time"::timestamptz'),
        ("select avg({}) from hours", "(ENERGY ->> 'Power')", "ENERGY.Power"),
        ("select avg({}) from hours h", "((h.ENERGY -> 'Phase 1') ->> 'Volt')", 'h.ENERGY."Phase 1".Volt'),
        ("select avg({}) from hours h", "h.ENERGY.Total", "try_cast(h.ENERGY.Total as double)"),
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


@pytest.mark.parametrize("sql", ["select max({0}) - min({0})", "select {0} - lag({0}) over (order by v)"])
def test_a_cast_is_advised_inside_a_function_that_picks_a_value(sql, ask):
    with pytest.raises(InvalidRequest) as error:
        ask(f"{sql.format('takings')} from hours")
    hints = [line for line in str(error.value).splitlines() if "write " in line]
    assert hints == ["takings is text; write try_cast(takings as double) for its numbers"]


def test_decimals_are_summed_exactly(ask):
    assert ask("select sum(takings::decimal(18, 3)) from hours") == [(Decimal("2.675"),)]


def test_an_error_without_a_hint_still_names_its_place(ask):
    with pytest.raises(InvalidRequest, match=r"(?s)lower\(DOUBLE\).*\nin lower\(v\)$"):
        ask("select lower(note), lower(v) from hours")
    with pytest.raises(InvalidRequest, match=r"\nLINE 1: select 1-2 form hours x\n +\^+$"):
        ask("select 1-2 form hours x")


@pytest.mark.parametrize(
    "sql", ["select note::int from hours", "select\t'\x1b[2J' 1 2", "select sum(v > 1, 2) from hours"]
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
