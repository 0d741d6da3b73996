"""Prints the answers of whichever release runs it to SQL over nested and mixed records, as JSON."""

import json
import tempfile
from pathlib import Path

import zbroker
from zbroker.testing.nodes import running_node

TIDY = [
    {
        "celsius": 9,
        "id": 17,
        "tags": ["dark-red", "sale"],
        "air": {"p": 9, "c": 20.5},
        "time": "2026-03-03T23:30:00+00:00",
        "n": 7,
        "ms": 1772496000000,
        "Temp": 20,
        "codes": [41],
        "items": [{"q": 2, "price": 1.5}],
        "name": "a",
        "price": 19.99,
    },
    {
        "celsius": 100.5,
        "id": 18,
        "tags": ["red"],
        "air": {"p": 100, "q": "x", "c": 21},
        "time": "2026-03-04T01:00:00.5Z",
        "n": 3,
        "ms": 1772496000000,
        "temp": 30,
        "codes": [4, 7],
        "items": [{"q": 1, "price": 2}, {"q": 3, "price": 4}],
        "name": "b",
        "price": 19.99,
    },
    {
        "celsius": 20,
        "id": 17,
        "tags": [],
        "air": {"p": 35, "c": 22},
        "time": "2026-03-04T01:00:00Z",
        "n": 4,
        "ms": 1772496000000,
        "temp": 40,
        "codes": [],
        "items": [],
        "name": "c",
        "price": 19.99,
    },
]
MIXED = [*TIDY, {"celsius": "n/a", "id": "A-17", "air": {"p": "err"}, "name": 5}, {"celsius": "nan", "id": "17"}]
STATEMENTS = [
    "select air->>'c' from t",
    "select avg((air->>'c')::double) from t",
    "select count(*) from t where air->>'c' = '21'",
    "select json_keys(air) from t",
    "select count(*) from t where json_exists(air,'q')",
    "select air from t",
    "select tags from t",
    "select tags::varchar from t",
    "select count(*) from t where tags like '%\"red\"%'",
    "select count(*) from t where tags = '[]'",
    "select codes::double[] from t",
    "select tags->>0, json_array_length(tags) from t",
    "select sum((i->>'q')::int) from (select unnest(items::json[]) i from t)",
    "select count(*) from t where contains(tags, '\"red\"')",
    "select count(*) from t where len(tags) > 2",
    "select time::date from t",
    "select substr(time,1,10) from t",
    "select time from t",
    "select time::timestamptz from t",
    "select count(*) from t where time like '2026-03-04%'",
    "select ms*ms from t",
    "select n + 0.5 from t",
    "select printf('%.1f', n) from t",
    "select n, celsius from t",
    "select max(temp) from t",
    "select * exclude (_timestamp, _raw) from t",
    "select avg(celsius) from m",
    "select max(celsius) from m",
    "select count(*) from m where celsius > 50",
    "select celsius from m",
    "select _key from m order by celsius desc limit 1",
    "select count(celsius) from m",
    "select sum(celsius::decimal(18,2)) from m",
    "select _misfits->>'celsius' from m",
    "select coalesce(id::varchar, _misfits->>'id') from m",
    "select count(*) from m where id = 18",
    "select arg_max(celsius,_offset) from m",
    "select * exclude (_timestamp, _raw) from m",
    "select avg(try_cast(air->>'p' as double)) from m",
    "select avg(try_cast(celsius as double)) from m",
    "select max(name) from m",
    "select name from m order by name",
]


def fill(servers):
    with zbroker.Admin(servers) as admin:
        admin.create_topics(["t", "m"], retention="forever")
    with zbroker.Producer(servers, serializer="json") as producer:
        for topic, rows in {"t": TIDY, "m": MIXED}.items():
            for number, row in enumerate(rows):
                producer.send(topic, row, str(number), partition=0)


def answer(servers, sql):
    """Returns a statement's columns with their types, and its rows as DuckDB prints them."""
    result = zbroker.query(sql, servers=servers, time_zone="Europe/Berlin", archive="")
    columns = [f"{name}: {kind}" for name, kind in zip(result.columns, result.types, strict=True)]
    as_text = ", ".join(f"#{number + 1}::varchar" for number in range(len(columns)))
    return {"columns": columns, "rows": [list(row) for row in result.project(as_text).fetchall()]}


def main():
    with tempfile.TemporaryDirectory() as scratch, running_node(Path(scratch)) as node:
        fill(node.servers)
        answers = [f"{json.dumps(sql)}: {json.dumps(answer(node.servers, sql))}" for sql in STATEMENTS]
    print("{", ",\n".join(answers), "}", sep="\n")


if __name__ == "__main__":
    main()
