"""`copy … to stdout` at the port, beside a real PostgreSQL."""

import json

import psycopg
import pytest
from gateways.sql.ovens import NOON, write_topic
from gateways.sql.ports import connect
from gateways.sql.raw import SYNC, Raw, bind, describe, execute, parse, query

TEXTS = [
    "", "plain", "a,b", "a;b|c", 'say "hi"', "it's", "back\\slash", "\\.", "\\N", "NULL", "two\nlines\r", "\t\b\f\v",
    " Öl 🔥 ", None,
]  # fmt: skip
NUMBERS = [0.1, -2.0, 0.0, 1e-5, 0.0001, 123456789012345.0, 1e15, -1234567890123456.0, 1.5e16, 1e100, 100.0, None]
FIELDS = 'select _timestamp as Time, name as "a ""name"", too", watts, ok, n + 1 as n from m order by _offset'
TYPES = """
    select 1::int2, -2::int4, 3::int8, 1.5::real, 1e6::real, 1234567.5::real, 'nan'::float8, '-infinity'::float8,
        -12.50::numeric(9, 2), date '2026-03-02', time '12:00:00.5', timestamp '2026-03-02 12:00:00.25',
        interval '1 year 2 months 3 days 04:05:06', '80000000-0000-4000-8000-0000000000ff'::uuid, 'ab'::bytea,
        '{"a":[1,"b"]}'::json, null::int4
"""


@pytest.fixture(scope="module")
def postgres(servers, real):
    """Has the table `m`, as the port has."""
    rows = [
        {"name": name, "watts": NUMBERS[number % len(NUMBERS)], "ok": number % 2 == 0, "n": number}
        for number, name in enumerate(TEXTS)
    ]
    write_topic(servers, "m", [("k", NOON, row) for row in rows])
    own = "_key text, _timestamp timestamptz, _partition int4, _offset int8"
    real.execute(f"create table m ({own}, name text, watts float8, ok bool, n int8)")
    records = [("k", NOON, 0, offset, *row.values()) for offset, row in enumerate(rows)]
    real.cursor().executemany(f"insert into m values ({', '.join(['%s'] * 8)})", records)
    return real


def copied(db, sql):
    """Returns the formats of the columns, each message's bytes, and the count of rows."""
    with db.cursor() as cursor:
        with cursor.copy(sql) as copy:
            formats = [cursor.pgresult.fformat(number) for number in range(cursor.pgresult.nfields)]
            messages = list(map(bytes, copy))
        return formats, messages, cursor.rowcount


@pytest.mark.parametrize(
    "options",
    [
        "",
        "(header)",
        "with (format text, delimiter '|', null 'NULL', header off, encoding 'UTF8')",
        "delimiter as ':' null as ''",
        "(FORMAT CSV)",
        "with csv header",
        r"(format 'csv', header true, delimiter E'\t', null 'NULL')",
        r"(format csv, quote '''', escape '\', header 1)",
        "(format csv, force_quote *, header)",
        "(format csv, force_quote (watts, N))",
        "delimiter $$;$$ csv quote as '|' force quote time, ok header",
        "(format binary)",
        "WITH BINARY",
    ],
)
def test_each_option_gives_postgresqls_bytes(db, postgres, options):
    sql = f"copy ({FIELDS}) to stdout {options}"
    assert copied(db, sql) == copied(postgres, sql)


@pytest.mark.parametrize("options", ["(header)", "csv header", "binary"])
@pytest.mark.parametrize(
    "source",
    ["m", 'public."m" (name)', f"({TYPES})", "(select count(*), ')' as x from m)", "(select name from m where n < 0)"],
    ids=["topic", "column", "types", "names", "empty"],
)
def test_each_source_gives_postgresqls_bytes(db, postgres, source, options):
    sql = f"COPY {source} TO STDOUT {options}"
    assert copied(db, sql) == copied(postgres, sql)


@pytest.mark.parametrize(
    ("rest", "said"),
    [
        ("from stdin", "zbroker produce"),
        ("to 'm.csv'", r"psql's \copy"),
        ("to program 'gzip'", r"psql's \copy"),
        ("to stdout (format parquet)", "expected text, csv or binary"),
        ("to stdout (freeze true)", "no option 'freeze'"),
        ("to stdout (quote '|')", "the format text has no option 'quote'"),
        ("to stdout binary header", "the format binary has no option 'header'"),
        ("to stdout (header match)", "expected true or false"),
        ("to stdout (header, header)", "given twice"),
        ("to stdout (encoding 'latin1')", "always UTF8"),
        ("to stdout (delimiter '||')", "one ASCII character"),
        ("to stdout (delimiter 'n')", "cannot be the delimiter"),
        ("to stdout csv null ','", "cannot contain ','"),
        ("to stdout csv force quote nothing", "no column of the result"),
        ("to stdout (format csv) where n > 1", "syntax error at 'where'"),
        ("(n to stdout", "syntax error at its end"),
    ],
)
def test_a_mistake_is_refused_before_any_row(port, postgres, rest, said):
    with Raw(port) as client:
        assert client.ask(query(f"copy m {rest}")) == "EZ"
        assert said in client.error["M"]


def test_a_copy_takes_its_place_in_both_protocols(port):
    sql = "copy (from range(2)) to stdout"
    with Raw(port) as client:
        assert client.ask(query(f"{sql}; select 1")) == "HddcCTDCZ"
        batch = [parse(sql), describe(b"S"), bind(), describe(b"P"), execute(rows=1), SYNC]
        assert client.ask(*batch) == "1tn2nHddcCZ"
        assert client.bodies(b"d") + client.bodies(b"C") == [b"0\n", b"1\n", b"COPY 2\0"]


def test_a_binary_copy_has_the_types_that_its_query_was_described_with(port, db, admin, producer):
    admin.create_topic("counts")
    producer.send("counts", json.dumps({"n": 2})).result()
    part = "select n from counts where {} <= _offset and _offset < {}"
    with connect(port) as other:
        other.pgconn.prepare(b"", part.format(0, 5).encode())
        assert other.pgconn.describe_prepared(b"").ftype(0) == 20
    producer.send("counts", json.dumps({"n": 2.5})).result()
    for limits in ((0, 5), (1, 10)):
        with pytest.raises(psycopg.errors.FeatureNotSupported, match="types that the driver was told"):
            copied(db, f"copy ({part.format(*limits)}) to stdout binary")
