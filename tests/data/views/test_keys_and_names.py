"""Every view has a key, and no name of a topic or a field has a meaning of its own."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from support.views import TODAY

from zbroker.shared.topics import DAY

INTERNAL_NAMES = [
    "changes", "found", "fresh", "kept", "new", "numbered", "old", "one", "part", "plain", "slots", "split", "steps",
    "t1", "touched", "wanted",
]  # fmt: skip


def keyed(site):
    newest = {record.key.decode(): record.value for record in site.records()}
    return {key: row for key, row in newest.items() if row is not None}


def test_rows_without_key_columns_are_numbered_and_a_change_moves_at_most_one_other_row(site):
    dice = random.Random(1)
    site.create(cleanup="compact")
    site.send({"n": 0}, key="0")
    sql = "select n from T where n < 4"
    running = site.start(sql)
    running.settle()
    assert keyed(site) == {"all": {"n": 0}}
    view = running.worker._jobs[site.v].view
    sent = {"0": 0}
    for _ in range(25):
        written = view.written
        key = str(dice.randrange(8))
        sent[key] = dice.randrange(6)
        site.send({"n": sent[key]}, key=key)
        running.settle()
        assert view.written - written <= 2
    rows = keyed(site)
    assert Counter(row["n"] for row in rows.values()) == Counter(n for n in sent.values() if n < 4)
    assert rows.keys() == {"all", *(f"all#{number}" for number in range(2, len(rows) + 1))}
    assert "after writing 0 changes" in site.refresh(sql)


def test_the_last_row_fills_a_gap(site):
    site.create(cleanup="compact")
    sql = "select _key as id from T order by id"
    for key in "abcd":
        site.send({}, key=key)
    site.refresh(sql)
    site.send(None, key="b")
    site.refresh(sql)
    assert keyed(site) == {"all": {"id": "a"}, "all#2": {"id": "d"}, "all#3": {"id": "c"}}


def test_with_each_the_rows_of_one_time_are_numbered(site):
    site.create()
    sql = "select _timestamp::date as day, n from T"
    site.send({"n": 1}, {"n": 1}, at=1_772_496_000_000)
    site.send({"n": 2}, at=1_772_496_000_000 + DAY)
    site.refresh(sql, each="day")
    assert (sorted(keyed(site)), site.rows()) == (["2026-03-03", "2026-03-03#2", "2026-03-04"], site.query(sql))


def test_a_topic_may_have_the_name_of_an_internal_table(site):
    for name in INTERNAL_NAMES:
        site.create(name)
        for day in (-2, -2, -1):
            site.send({"n": 1}, to=name, at=TODAY + day * DAY)
    sql = " union all ".join(f'select _timestamp::date as day, n from "{name}"' for name in INTERNAL_NAMES)
    for _ in range(2):  # the second worker reads the view's topic
        site.refresh(sql, each="day")
        assert len(site.rows()) == 3 * len(INTERNAL_NAMES)


@pytest.mark.parametrize("cleanup", ["compact", "delete"])
def test_a_field_may_have_the_name_of_an_internal_column(site, cleanup):
    names = [*INTERNAL_NAMES, "RowId", "id", "is_shown", "key", "time", "value", "hash", "place", "number", "marks"]
    site.create(partitions=2, cleanup=cleanup, retention="forever")
    site.send(dict.fromkeys(names, 7))
    running = site.start(f"select {', '.join(names)} from T")
    for key, n in (("b", 1), ("c", 1), ("a", 2), ("b", 3)):
        site.send(dict.fromkeys(names, n), key=key)
        running.settle()
    assert site.rows() == site.query(f"select {', '.join(names)} from T")
    assert len(site.rows()) == (3 if cleanup == "compact" else 5)
