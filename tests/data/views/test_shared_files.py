"""Views over the state folder's files: these are only a cache, and an archive's files are not."""

from __future__ import annotations

import contextlib
import random

import pytest
from support.archives import data_files
from support.views import TODAY

from zbroker.data.archive.columns import COLUMNS_MAX
from zbroker.data.archive.store import ArchiveError
from zbroker.data.queries.column_types.binding import Binder
from zbroker.data.views import cache
from zbroker.data.views.cache import Cache
from zbroker.data.views.feeds import DAMAGES_MAX
from zbroker.shared.topics import DAY

SUMS = "select _key as k, count(*) as records, sum(n) as n from T group by all"
DAILY = "select _timestamp::date as day, count(*) as records, sum(n) as n from T group by all"
LOGGED = {str(time): 0.5 for time in range(COLUMNS_MAX + 10)}
"""A logger's record, which has times as names."""


def test_a_view_and_a_query_convert_a_record_once(site, state):
    site.create(retention="forever")
    site.send(*({"n": n} for n in range(9)))
    site.refresh(SUMS)
    site.refresh(SUMS)
    assert (site.rows(), state.converted) == (site.query(SUMS), 9)


def test_last_without_an_order_takes_the_newest_record_of_all_files(site, state):
    site.create(retention="forever")
    site.send(*({"n": n, "state": "on" if n // 3 % 2 else 1} for n in range(11)))
    site.refresh("select _key, first(n) as oldest, last(n) as newest from T group by all")
    assert site.rows() == [{"_key": "a", "oldest": 0, "newest": 10}]


def test_a_list_of_a_compacted_topics_records_has_the_logs_order(site, state):
    site.create(cleanup="compact")
    for n in (*range(6), 3, 1):
        site.send({"n": n}, key=f"k{n}")
    sql = "select _partition as p, list(n) as numbers from T group by all"
    site.refresh(sql)
    assert site.query(sql) == site.rows() == [{"p": 0, "numbers": [0, 2, 4, 5, 3, 1]}]


@pytest.mark.parametrize("seed", range(10))
def test_deleted_and_damaged_files_change_no_row(site, state, seed):
    chance = random.Random(seed)
    site.create(partitions=2, retention="forever")
    site.send({"n": 0})
    views = {site.u: site.definition(SUMS), site.v: site.definition(DAILY, each="day")}
    running = site.start_all(views)
    for turn in range(8):
        for _ in range(5):
            value = {"n": chance.choice([1, 2, 3, 0.5, "n/a", "4"][: turn + 1])}
            site.send(value, key=chance.choice("abc"), at=TODAY - chance.randrange(3 * DAY))
        if turn % 3 == 2:
            since = TODAY - chance.randrange(3 * DAY)
            period = {"since": since, "until": since + DAY}
            site.admin.erase_records(site.t, **chance.choice([period, {"keys": ["b"]}, {"keys": ["a"], **period}]))
        if chance.random() < 0.3:
            running.worker.close()
            running = site.start_all(views)
        for _ in range(2):
            state.harm(chance, links=True)
            running.worker.step()
        running.settle()
        assert (site.rows("U"), site.rows()) == (site.query(SUMS), site.query(DAILY))
        assert "state folder" not in running.said


def test_many_files_that_are_damaged_at_once_are_no_failure(site, state):
    site.create(retention="forever")
    site.send(*({"n": n} for n in range(43)))
    running = site.start("select median(n) as n from T")
    running.settle()
    assert len(state.links()) > DAMAGES_MAX + 1
    for path in state.links():
        path.write_bytes(bytes(path.stat().st_size))
    site.send({"n": 1000})
    running.until(lambda: site.rows() == [{"n": 21.5}], "the new median")
    assert "state folder" not in running.said


def test_an_archives_damaged_file_fails_the_view_and_stays(site, archive, state):
    site.create(retention="forever")
    site.send({"n": 1}, {"n": 2})
    archive.catch_up()
    site.admin.delete_records(site.t, 0, 2)
    [path] = data_files(archive.folder)
    intact = path.read_bytes()
    path.write_bytes(intact[:20] + bytes(20) + intact[40:])
    with pytest.raises(ArchiveError, match="restore or remove it"):
        site.refresh(SUMS, archive=str(archive.root))
    assert path.stat().st_size == len(intact)
    path.write_bytes(intact)
    site.refresh(SUMS, archive=str(archive.root))
    assert (site.rows(), state.files()) == ([{"k": "a", "records": 2, "n": 3}], [])


@pytest.mark.parametrize("place", ["log", "archive", "compacted"])
def test_a_named_field_is_found_after_a_logger_has_taken_all_columns(site, archive, place):
    site.create(**{"cleanup": "compact"} if place == "compacted" else {"retention": "forever"})
    site.send(LOGGED, key="logger")
    site.send({"celsius": 180}, key="oven")
    options = {}
    if place == "archive":
        archive.catch_up()
        site.admin.delete_records(site.t, 0, 2)
        options["archive"] = str(archive.root)
    site.refresh("select max(celsius) as hottest from T", **options)
    assert site.rows() == [{"hottest": 180}]


@pytest.mark.long
def test_a_star_has_the_fields_of_each_key(site):
    site.create(retention="forever")
    site.send(LOGGED, key="logger")
    running = site.start("select * from T where _key = 'oven'")
    running.settle()
    site.send({"celsius": 180}, key="oven")
    running.settle()
    assert [row["celsius"] for row in site.rows()] == [180]
    assert site.rows() == site.query("select * from T where _key = 'oven'")


def test_a_named_field_is_found_when_its_first_value_arrives(site):
    site.create(retention="forever")
    site.send({"celsius": None}, LOGGED)
    running = site.start("select max(celsius) as hottest from T")
    running.settle()
    site.send(LOGGED | {"celsius": 180})
    running.settle()
    assert site.rows() == [{"hottest": 180}]


def test_a_view_is_bound_again_only_for_a_fields_first_fraction_and_first_stray_value(site, state, monkeypatch):
    sql = "select sum(n) as n from T"
    site.create(retention="forever")
    site.send({"n": 1})
    running = site.start(sql)
    running.settle()
    bound = []
    bind = Binder.bind
    monkeypatch.setattr(Binder, "bind", lambda *given: bound.append(None) or bind(*given))
    total = 1
    for value, is_new in ((2, False), (3, False), (4, False), (0.5, True), (1.5, False), ("7", True), (1, False)):
        bound.clear()
        site.send({"n": value})
        running.settle()
        total += float(value)
        assert (site.rows(), bool(bound)) == ([{"n": total}], is_new), value


def test_a_cache_leaves_a_node_the_last_tenth_of_its_disk(monkeypatch):
    monkeypatch.setattr(cache, "CHECKPOINT_BYTES", 1)
    with contextlib.closing(Cache(None)) as own:
        file = own.folder / "cache.db"
        empty = file.stat().st_size
        own.connection.execute(f"create table {own.new_table_name()} as select md5(range::text) from range(50000)")
        for lacking, is_written in ((1, False), (-(1 << 40), True)):
            monkeypatch.setattr(cache, "lacking_bytes", lambda _folder, lacking=lacking: lacking)
            own.checkpoint()
            [(spill_max,)] = own.connection.execute("select current_setting('max_temp_directory_size')").fetchall()
            assert (file.stat().st_size > empty, spill_max != "0 bytes") == (is_written, is_written)
