"""`--every`, and how seldom a view writes to its disk and to its group."""

from __future__ import annotations

import contextlib
import time

import pytest
from support.command_line import CommandLine
from support.views import TODAY

from zbroker.data.views import cache, periods, progress, worker
from zbroker.data.views.cache import Cache
from zbroker.data.views.definition import Definition, newest_note
from zbroker.data.views.pause import Pause
from zbroker.shared.topics import DAY, HOUR

COUNT = "select count(*) as n from T"
DAILY = "select _timestamp::date as day, count(*) as n from T group by all"


@pytest.fixture(autouse=True)
def looks_in_each_step(monkeypatch):
    monkeypatch.setattr(worker, "LOOK_S", 0)


@pytest.fixture
def skip(monkeypatch):
    """Moves the worker's clock ahead by some seconds."""

    class Clock:
        ahead = 0.0
        thread_time = time.thread_time

        def monotonic(self):
            return time.monotonic() + self.ahead

    def skip_seconds(seconds):
        clock.ahead += seconds

    clock = Clock()
    monkeypatch.setattr(worker, "time", clock)
    monkeypatch.setattr(periods, "time", clock)
    return skip_seconds


def copy_without_refresh(site, running):
    """Steps until the worker's copy has all records."""
    [feed] = running.worker._feeds._feeds.values()
    running.until(lambda: feed.positions == site.admin.offsets(site.t), "the copy")
    running.worker.step()


def counts(site):
    return [record.value["n"] for record in site.records()]


def test_only_a_refresh_with_news_begins_a_pause():
    pause = Pause(10)
    ends = []
    for now, state in ((0, "a"), (10, "b"), (20, "b"), (25, "c")):
        pause.on_refreshed(state, now)
        ends.append(pause.until)
    assert ends == [10, 20, 20, 35]


def test_changes_wait_for_the_end_of_a_pause_but_not_after_a_quiet_time(site, skip, monkeypatch):
    monkeypatch.setattr(progress, "COMMIT_S", 600)
    site.create(retention="forever")
    site.send({})
    running = site.start(COUNT, every=HOUR)
    running.settle()
    for _ in range(3):
        site.send({})
        copy_without_refresh(site, running)
    assert (counts(site), running.worker.troubles, running.worker.served) == ([1], {}, [site.v])
    skip(3600)
    running.settle()
    assert (counts(site), site.admin.describe_group(site.v).lag) == ([1, 4], 0)
    skip(3600)
    running.worker.step()
    site.send({})
    running.until(lambda: counts(site) == [1, 4, 5])


def test_a_view_that_follows_the_clock_writes_at_once_after_a_quiet_time(site, skip):
    site.create()
    site.send({})
    running = site.start(COUNT, start="-1d", every=HOUR)
    running.settle()
    for seconds in (3600, 2):
        skip(seconds)
        running.settle()
    site.send({})
    running.until(lambda: counts(site) == [1, 2])


def test_no_pause_lets_the_last_records_of_a_period_expire_uncounted(site, skip, monkeypatch):
    def set_time(timestamp):
        skip((timestamp - periods.now_ms()) / 1000)
        monkeypatch.setattr(periods, "now_ms", lambda: timestamp)

    yesterday = TODAY - DAY
    monkeypatch.setattr(periods, "now_ms", lambda: TODAY - HOUR)
    site.create(retention="3d")
    site.send({}, at=yesterday)
    running = site.start(DAILY, each="day", every=30 * DAY)
    running.settle()

    site.send({}, at=TODAY - 1)
    copy_without_refresh(site, running)
    assert counts(site) == [1]
    set_time(TODAY + 45_000)  # from a minute after its end, a deletion makes the day final
    running.until(lambda: counts(site) == [1, 2])

    site.send({}, at=TODAY - 2)
    copy_without_refresh(site, running)
    assert counts(site) == [1, 2]
    set_time(yesterday + 3 * DAY - 10_000)  # the day's first record is about to expire
    running.until(lambda: counts(site) == [1, 2, 3])

    set_time(yesterday + 3 * DAY + 10_000)
    site.admin.delete_records(site.t, 0, 3)
    skip(30 * DAY / 1000)
    running.settle()
    assert ([row["n"] for row in site.rows()], running.worker.troubles) == ([3], {})


def test_offsets_are_committed_after_the_first_refresh_and_then_seldom(site, monkeypatch):
    monkeypatch.setattr(progress, "COMMIT_S", 600)
    site.create(retention="forever")
    site.send({})
    running = site.start(COUNT)
    running.settle()
    assert site.admin.describe_group(site.v).lag == 0
    site.send({})
    running.until(lambda: counts(site) == [1, 2])
    assert site.admin.describe_group(site.v).lag == 1


@pytest.mark.parametrize(("view_count", "seconds"), [(1, 1), (5, 5), (300, 20)])
def test_the_views_of_a_worker_share_one_commit_a_second(view_count, seconds):
    uncommitted = progress.Progress(None, "v", Definition(COUNT))
    uncommitted.view_count, uncommitted._committed_at = view_count, 100
    assert uncommitted.commit_at() == 100 + seconds


def test_every_is_no_edit():
    released = Definition("select count(*) as n from t", each="day", time_zone="UTC")
    paced = Definition(released.sql, each="day", time_zone="UTC", every=10_000)
    assert released.digest == paced.digest == "941ecf206478"  # as version 0.22.0 has stored it


def test_every_is_a_key_of_a_view_and_a_default_of_its_file(site, tmp_path):
    site.create(retention="forever")
    site.send({})
    text = f"every: 10s\nviews:\n  U: {{sql: {COUNT}}}\n  V: {{sql: {COUNT}, every: 1m}}"
    (tmp_path / "views.yaml").write_text(site.named(text))
    CommandLine()(f"view run --until-end --servers {site.servers} --config", str(tmp_path / "views.yaml"))
    notes = [newest_note(one.note for one in site.admin.describe_group(name).offsets) for name in (site.u, site.v)]
    assert [(note.definition.every, note.worker) for note in notes] == [(10_000, ""), (60_000, "")]


def test_the_file_is_written_only_after_much_new_data(monkeypatch):
    monkeypatch.setattr(cache, "CHECKPOINT_BYTES", 2 << 20)
    with contextlib.closing(Cache(None)) as copies:
        table = copies.new_table_name()
        copies.connection.execute(f"create table {table} (text varchar)")
        written = []
        for rows in (100, 100, 60_000, 100):
            before = (copies.folder / "cache.db").read_bytes()
            copies.connection.execute(f"insert into {table} select md5(range::text) from range({rows})")
            copies.checkpoint()
            written.append((copies.folder / "cache.db").read_bytes() != before)
    assert written == [False, False, True, False]
