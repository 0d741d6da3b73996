"""A running view follows the rule for untidy JSON, whichever kinds of values arrive after its start."""

from __future__ import annotations

import random

import pytest
from data.queries.oracle import draw_question, expected_rows, value_at, wrong_rows
from data.queries.payloads import NANOSECONDS, fleet
from support.seeds import seeds


@pytest.fixture(autouse=True)
def topic(site):
    site.create(retention="forever")


def reach(site, running, expected):
    """Waits until the view has caught up, and compares its rows."""
    end = site.admin.offsets(site.t)[0]

    def has_read_all():
        assert not running.worker.errors
        feeds = [feed for job in running.worker._jobs.values() for feed in job.view.query.feeds]
        return feeds and all(feed.positions.get(0) == end for feed in feeds)

    running.until(has_read_all, "the new records")
    running.settle()
    assert wrong_rows([tuple(row.values()) for row in site.rows()], expected) == {}, running.said


@pytest.mark.parametrize("seed", seeds(100))
def test_a_running_view_equals_the_oracle(seed, site):
    chance = random.Random(seed)
    records, paths = fleet(chance)
    path = chance.choice(paths)
    first = next(record["n"] for record in records if value_at(record, path) is not None) + 1
    ends = sorted({first, *(chance.randint(first, len(records)) for _ in range(2)), len(records)})
    question, _ = draw_question(chance, [path], *(records[:end] for end in ends))
    running = None
    for start, end in zip([0, *ends], ends, strict=False):
        for record in records[start:end]:
            site.send(record, key=record["device"])
        sql = question.replace("V", path).replace("from t", "from T")
        running = running or site.start(sql, key_fields=("id",))
        reach(site, running, expected_rows(question, path, records[:end]))


@pytest.mark.parametrize("path", ["v", "o.v"])
@pytest.mark.parametrize(("stray", "total"), [(0.5, 7.5), ("n/a", 7), ("0.5", 7.5), ([1], 7)], ids=str)
def test_a_fields_first_fraction_or_stray_value_changes_no_other_keys_row(stray, total, path, site):
    def send(value, key):
        site.send({"v": value, "o": {"v": value}}, key=key)

    send(7, "steady")
    send(7, "odd")
    cells = f"sum({path}) as total, max({path}) // 2 as half, 'size ' || max({path}) as label"
    running = site.start(f"select _key as id, {cells} from T group by all")
    reach(site, running, {"steady": (7, 3, "size 7"), "odd": (7, 3, "size 7")})
    send(stray, "odd")
    reach(site, running, {"steady": (7, 3, "size 7"), "odd": (total, 3, "size 7")})
    assert [record.key for record in site.records()].count(b"steady") == 1


def test_long_whole_numbers_stay_exact_after_a_stray_value(site):
    site.send({"o": {"ns": NANOSECONDS}})
    running = site.start("select _key as id, max(o.ns) + 1 as next, max(o.ns) - min(o.ns) as span from T group by all")
    reach(site, running, {"a": (NANOSECONDS + 1, 0)})
    site.send({"o": {"ns": "n/a"}}, {"o": {"ns": NANOSECONDS + 2}})
    reach(site, running, {"a": (NANOSECONDS + 3, 2)})


def test_a_view_goes_on_when_the_last_record_with_a_member_expires(site):
    site.send({"air": {"ppm": 400}}, {"air": {"celsius": 20}})
    sql = "select _key as id, count(*) as n, max(air.ppm) as ppm from T group by all"
    running = site.start(sql)
    reach(site, running, {"a": (2, 400)})
    site.admin.delete_records(site.t, 0, 1)
    site.send({"air": {"celsius": 0.5}}, {"air": "off"})
    running.until(lambda: site.rows() == [{"id": "a", "n": 3, "ppm": None}], "the row without the member")
    running.worker.close()
    site.send({"air": {"celsius": 21}})
    reach(site, site.start(sql), {"a": (4, None)})
