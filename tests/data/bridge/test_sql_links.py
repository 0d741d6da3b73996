"""PostgreSQL behind a pooler, and behind a slow link."""

from __future__ import annotations

import itertools

import pytest
from support.bridges import fill, query, row_count, stored
from support.patience import PATIENCE
from support.slow_link import SlowLink
from support.sql import PgBouncer, as_json, open_sink, write_all

from zbroker.testing.nodes import wait_for


@pytest.mark.timeout(300)
@pytest.mark.long
def test_each_record_is_one_row_behind_pgbouncer_whatever_is_killed(servers, topic, postgres, bridge):
    numbers = itertools.count()

    def feed_until(condition):
        def feed():
            fill(servers, topic, as_json(*({"n": n} for n in itertools.islice(numbers, 200))))
            return condition()

        wait_for(feed, PATIENCE)

    def feed_until_more_rows():
        expected = row_count(postgres.url, topic) + 2000
        feed_until(lambda: row_count(postgres.url, topic) >= expected)

    with PgBouncer(postgres) as pooler:
        command = (f"topic:{topic}", f"sql:{pooler.url}", "--table", topic, "--group", topic, "--timeout", 3)
        first = bridge(*command).ready()
        feed_until_more_rows()
        first.kill()
        second = bridge(*command).ready()
        feed_until_more_rows()
        pooler.kill()
        feed_until(lambda: "keeps trying" in second.said)
        pooler.start()
        feed_until_more_rows()
        total = next(numbers)
        wait_for(lambda: row_count(postgres.url, topic) >= total, PATIENCE)
        assert second.stop() == 0
        assert query(pooler.url, "show lock_timeout") == [("0",)]
    assert "prepared statement" not in first.said + second.said
    assert query(postgres.url, f"select count(*), count(distinct n) from {topic}") == [(total, total)]


def test_a_value_may_take_longer_than_the_timeout_to_reach_the_database(servers, topic, postgres):
    fill(servers, topic, as_json(*[{"s": "x"}] * 3, {"s": "x" * 300_000}, {"s": "x"}))
    records = stored(servers, topic)
    with SlowLink(postgres.port, 100_000) as link:
        url = postgres.url.replace(f":{postgres.port}/", f":{link.port}/")
        with open_sink(servers, topic, url, timeout=2) as sink:
            write_all(sink, records[:3])  # the statement is prepared now
            write_all(sink, records[3:])
    assert row_count(postgres.url, topic) == 5
