"""A bridge to SQLite commits a steady stream's rows together, since each commit wears the disk."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from support.bridges import fill, query, row_count, wait_for_position
from support.patience import PATIENCE
from support.unreadable import store_undecodable

from zbroker import Record
from zbroker.data.bridge.endpoint import BridgeError, BridgeRun
from zbroker.data.bridge.outbound import gathering, topic_reader
from zbroker.data.bridge.outbound.gathering import BYTES_MAX, FREE_WRITES, RECORDS_MAX, Gathering
from zbroker.data.bridge.run import run_bridge
from zbroker.data.bridge.settings import BridgeSettings, parse_sink, parse_source
from zbroker.data.bridge.sql.sink import SQLITE_WRITE_INTERVAL_S
from zbroker.testing.nodes import wait_for


def record(value=b"1", headers=()):
    return Record("t", 0, 0, 0, None, value, headers)


def write_times(times, interval=8):
    """Returns when a reader writes that gets a record at each of these times."""
    pace, written = Gathering(interval), []
    for now in times:
        pace.add([record()], now)
        if not pace.goes_on(now):
            pace.on_written(now)
            written.append(now)
    return written


def test_a_steady_stream_is_written_once_in_each_interval():
    written = write_times(range(1000))
    assert written[:FREE_WRITES] == list(range(FREE_WRITES))
    assert [now for now in written if now >= 800] == list(range(800, 1000, 8))


@pytest.mark.parametrize(("times", "interval"), [(range(0, 1000, 9), 8), ([0] * 100, 0)])
def test_rare_records_and_those_of_other_sinks_never_wait(times, interval):
    assert write_times(times, interval) == list(times)


@pytest.mark.parametrize(
    "much", [[record()] * RECORDS_MAX, [record(bytes(BYTES_MAX))], [record(None, (("part", bytes(BYTES_MAX)),))]]
)
def test_a_backlog_is_written_at_once_and_delays_later_records_by_one_interval_at_most(much):
    pace = Gathering(8)
    for _ in range(3 * FREE_WRITES):
        pace.add(much, 0)
        assert not pace.goes_on(0)
        pace.on_written(0)
    assert (pace.goes_on(7.9), pace.goes_on(8)) == (True, False)


class Clocked(Gathering):
    """Has a time that only the test moves, and counts the polled records."""

    now = polled = 0

    def goes_on(self, _now):
        return super().goes_on(self.now)

    def add(self, records, _now):
        super().add(records, self.now)
        self.polled += len(records)

    def on_written(self, _now):
        super().on_written(self.now)


@pytest.fixture
def gathered(servers, topic, sqlite_url, monkeypatch):
    """A running bridge that has written one record, and holds three more back."""
    paces = []
    monkeypatch.setattr(gathering, "FREE_WRITES", 0)
    monkeypatch.setattr(topic_reader, "COMMIT_INTERVAL_S", 0.1)
    monkeypatch.setattr(topic_reader, "Gathering", lambda interval: paces.append(Clocked(interval)) or paces[0])
    ends = parse_source(f"topic:{topic}"), parse_sink(f"sql:{sqlite_url}")
    job = BridgeRun(BridgeSettings(*ends, servers, group=topic, table=topic, timeout=PATIENCE), print, print)
    fill(servers, topic, [b'{"n": 0}'])
    with ThreadPoolExecutor(1) as pool:
        outcome = pool.submit(run_bridge, job)
        try:
            wait_for(lambda: job.messages == 1, PATIENCE, "the first row")
            for number in (1, 2, 3):
                fill(servers, topic, [b'{"n": %d}' % number])
                wait_for(lambda number=number: paces[0].polled > number, PATIENCE, "the poll")
            assert row_count(sqlite_url, topic) == 1
            yield SimpleNamespace(job=job, pace=paces[0], outcome=outcome)
        finally:
            job.stop()


def numbers_in(url, table):
    return [number for (number,) in query(url, f"select n from {table} order by rowid")]


def test_gathered_rows_come_after_the_interval_and_count_as_the_groups_lag_until_then(
    gathered, admin, topic, sqlite_url
):
    wait_for_position(admin, topic, 1)
    gathered.pace.now = SQLITE_WRITE_INTERVAL_S
    wait_for_position(admin, topic, 4)
    assert numbers_in(sqlite_url, topic) == [0, 1, 2, 3]


def test_a_bridge_that_is_stopped_writes_what_it_has_gathered(gathered, topic, sqlite_url):
    gathered.job.stop()
    gathered.outcome.result(PATIENCE)
    assert (numbers_in(sqlite_url, topic), gathered.job.unfinished) == ([0, 1, 2, 3], "")


def test_a_bridge_that_ends_at_an_unreadable_record_writes_those_before_it(gathered, servers, topic, sqlite_url):
    store_undecodable(servers, topic)
    with pytest.raises(BridgeError, match="--skip-unreadable"):
        gathered.outcome.result(PATIENCE)
    assert numbers_in(sqlite_url, topic) == [0, 1, 2, 3]


def test_gathered_records_are_not_written_past_a_position_that_has_gone_back(gathered, admin, topic, sqlite_url):
    query(sqlite_url, f"delete from {topic}")
    query(sqlite_url, "update zbroker_positions set next_offset = 0")
    gathered.pace.now = SQLITE_WRITE_INTERVAL_S
    wait_for_position(admin, topic, 4)
    assert numbers_in(sqlite_url, topic) == [0, 1, 2, 3]
