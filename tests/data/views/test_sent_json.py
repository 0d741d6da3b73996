"""SQL over nested and mixed records equals plain Python, across an archive's border and in a running view."""

from __future__ import annotations

import json
import random
from collections import Counter, defaultdict
from datetime import UTC, datetime

import duckdb
import pytest
from data.queries.sent_json import identity, number
from support.seeds import seeds
from support.views import TODAY

from zbroker.shared.topics import DAY

NUMBERS = [17, 17.0, -3, 2.5, 100, 9, 0.125]
OTHERS = ["17", "2.5", "4.00", "007", "A-17", "n/a", "nan", "", True, None, {"error": 1}]
PATHS = ["v", "o.in.w", "l[1]", "items[1].w"]
TIDY_QUERIES = [
    "select sum(len(tags)) as n, count(*) filter ('red' in tags) as red, max(tags[-1]) as last from {}",
    "select count(distinct tag) as n, min(tag) as first from (select unnest(tags) as tag from {})",
    "select sum(line.qty * line.price) as euros from {}, unnest(lines) u(line)",
    "select max(air.p) as p, sum(air['in'].c) as c, count(air.unit) as units from {}",
    "select sum(list_sum([line.qty for line in lines])) as qty from {}",
]


def random_records(chance):
    """Returns records that have one mixed value at each depth, beside tidy objects and lists."""
    kinds = chance.sample(NUMBERS, chance.randint(1, 4)) * chance.choice([1, 4]) + chance.sample(
        OTHERS, chance.randint(0, 4)
    )
    values = [chance.choice(NUMBERS), *chance.choices(kinds, k=11), *["n/a"] * chance.choice([0, 0, 15])]
    chance.shuffle(values)

    def record(value, is_first):
        lines = [{"qty": chance.randrange(9), "price": chance.choice([2, 2.5])} for _ in range(3)]
        air = {"p": chance.randrange(200), "in": {"c": chance.choice([9, 10.5])}, "unit": "hPa"}
        least = 3 if is_first else 0
        return {
            "v": value,
            "o": {"in": {"w": value}},
            "l": [value],
            "items": [{"w": value}],
            "tags": chance.sample(["red", "dark-red", "sale"], chance.randint(least, 3)),
            "lines": lines[: chance.randint(least, 3)],
            "air": dict(chance.sample(sorted(air.items()), chance.randint(least, 3))),
        }

    return [record(value, at == 0) for at, value in enumerate(values)]


def by_read_json(sql, records, folder):
    file = folder / "records.json"
    file.write_text("\n".join(json.dumps({name: one[name] for name in ("tags", "lines", "air")}) for one in records))
    with duckdb.connect(config={"threads": 1}) as connection:
        return connection.sql(sql.format(f"read_json('{file}')")).fetchall()


def calculated(records):
    numbers = [found for one in records if (found := number(one["v"])) is not None]
    return (sum(numbers), max(numbers)) if numbers else (None, None)


def group_sizes(records):
    return sorted(Counter(identity(one["v"]) for one in records).values())


def check_query(archive, records, path, chance, folder):
    border = chance.randint(1, len(records))
    archive.send(*records[:border])
    archive.catch_up(*chance.choice([(), ("--no-raw",)]))
    if records[border:]:
        archive.send(*records[border:])
    assert archive.query(f"select sum({path}), max({path} + 0) from T") == [calculated(records)]
    assert sorted(n for (n,) in archive.query(f"select count(*) from T group by {path}")) == group_sizes(records)
    sql = chance.choice(TIDY_QUERIES)
    assert archive.query(sql.format("T")) == by_read_json(sql, records, folder)


def check_view(site, records, path, chance):
    """Sends the records in a few steps and into two days, so that the types change under the running view."""
    records.insert(0, records.pop(next(at for at, one in enumerate(records) if type(one["v"]) in (int, float))))
    calculates = chance.random() < 0.5
    shown = f"sum({path}) as total, max({path} + 0) as top" if calculates else f"{path} as x, count(*) as n"
    sql = f"select _timestamp::date as day, {shown} from T group by all"
    days = defaultdict(list)

    def expected():
        return {day: calculated(found) if calculates else group_sizes(found) for day, found in days.items()}

    def found():
        rows = site.rows()
        if calculates:
            return {row["day"]: (row["total"], row["top"]) for row in rows}
        return {day: sorted(row["n"] for row in rows if row["day"] == day) for day in {row["day"] for row in rows}}

    running = None
    ends = sorted(chance.sample(range(1, len(records)), 2))
    for first, end in zip([0, *ends], [*ends, len(records)], strict=True):
        at = TODAY - chance.randint(1, 2) * DAY
        days[datetime.fromtimestamp(at / 1000, UTC).date().isoformat()] += records[first:end]
        site.send(*records[first:end], at=at)
        running = running or site.start(sql, each="day")
        running.settle()
        running.until(lambda: found() == expected(), f"the rows {expected()}")


@pytest.mark.parametrize("seed", seeds(100))
def test_sql_sees_what_was_sent(seed, site, archive, tmp_path):
    chance = random.Random(seed)
    records = random_records(chance)
    path = chance.choice(PATHS)
    site.create(retention="forever")
    if chance.random() < 0.5:
        check_query(archive, records, path, chance, tmp_path)
    else:
        check_view(site, records, path, chance)
