"""The parts that read a client's bytes and text. Whatever they get, they return a value or raise `SqlError`."""

import contextlib
import random

import duckdb
import pytest
from gateways.sql import raw

from zbroker.gateways.sql import pg_types, wire
from zbroker.gateways.sql.commands import parse_command
from zbroker.gateways.sql.copy_statement import parse_copy
from zbroker.gateways.sql.database import parameters
from zbroker.gateways.sql.sql_error import SqlError
from zbroker.gateways.sql.sql_text import count_parameters, split_statements

MESSAGES = [
    raw.query("select 1"),
    raw.parse("select $1", 23, name="s"),
    raw.bind(b"12", b"", statement="s", portal="p"),
    raw.describe(b"P", "p"),
    raw.execute("p", 5),
    raw.message(b"C", b"S", "s"),
    raw.SYNC,
]


def mutated(rng, data):
    data = bytearray(data)
    for _ in range(rng.randint(1, 3)):
        place = rng.randrange(len(data) + 1)
        data[place : place + rng.choice([0, 1, 1, 4])] = rng.choice([b"", b"\0", b"\xff" * 4, rng.randbytes(2)])
    return bytes(data)


def test_a_damaged_message_is_parsed_or_refused():
    rng = random.Random(1)
    outcomes = set()
    for _ in range(20_000):
        body = mutated(rng, rng.choice(MESSAGES)[5:])
        try:
            outcomes.add(type(wire.parse_request(rng.choice(wire.KINDS), body)).__name__)
            wire.parse_options(body)
        except SqlError as error:
            outcomes.add(error.state)
    assert outcomes >= {"Query", "Parse", "Bind", "Describe", "Execute", "Close", "08P01", "22021", "22023"}


def test_a_damaged_copy_or_command_is_parsed_or_refused():
    rng = random.Random(4)
    seeds = [
        r"""copy (select ')') to stdout with (format csv, header, null E'\\N\x41', force_quote ("a""b", c))""",
        "copy t (a, b) to stdout csv delimiter as $$;$$ force quote *",
        'fetch forward 5 from "c"',
        "rollback to savepoint a",
    ]
    outcomes = set()
    for _ in range(1000):
        sql = mutated(rng, rng.choice(seeds).encode()).decode(errors="ignore")
        try:
            outcomes.add(parse_copy(sql)[1].kind if sql.startswith("copy") else type(parse_command(sql)).__name__)
        except SqlError as error:
            outcomes.add(error.state)
    assert outcomes >= {"csv", "Command", "NoneType", "42000", "0A000"}


@pytest.mark.slow
def test_any_parameter_becomes_one_constant_or_is_refused():
    rng = random.Random(2)
    seeds = [b"1.5", b'{a,"b\'\\"",NULL}', b"\\x00", b"'); select ('", bytes(16), bytes(8), bytes(4), b"1e999", b"\1"]
    seeds.append(b"\0\0\0\1" + bytes(8) + b"\0\0\0\1" * 3 + b"'")
    oids = [0, 26, 9999, *(oid for one in pg_types.TYPES for oid in (one.oid, one.array_oid))]
    passed = 0
    with duckdb.connect() as connection:
        for _ in range(4000):
            value = rng.choice(seeds)
            parameter = wire.Parameter(mutated(rng, value) if rng.random() < 0.6 else value, rng.random() < 0.5)
            with contextlib.suppress(SqlError):
                sql = parameters.with_values("select $1, 7", [rng.choice(oids)], [parameter])
                tree = connection.execute(
                    "select json_serialize_sql(?)->'$.statements[*].node.select_list[*].class'", [sql]
                )
                assert len(tree.fetchall()[0][0]) == 2, sql
                passed += 1
    assert passed > 500


@pytest.mark.parametrize(
    "text",
    [
        "';'",
        "'it''s;'",
        r"E'\';'",
        r"'\'",
        "$$;'$$",
        "$a$;$$;$a$",
        '1 as ";"',
        "1 /* ; /* ' */ ; */",
        "1 -- ; '\n",
        "1 as a$1",
    ],
)
def test_statements_end_where_duckdb_ends_them(text):
    both = f"select {text}; select $1"
    with duckdb.connect() as connection:
        first, second = split_statements(both)
        assert connection.execute(first).fetchall() == connection.execute(f"select {text}").fetchall()
    assert (count_parameters(first), second) == (0, "select $1")


def test_a_comment_without_an_end_hides_nothing():
    assert split_statements("select 1 /* where x") == ["select 1 /* where x"]
