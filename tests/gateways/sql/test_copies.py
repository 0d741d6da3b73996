"""How far the copies reach, and what a query is told meanwhile. The database's parts run in this process."""

import contextlib
import json
import threading

import pytest
from support.patience import PATIENCE

from zbroker.client.admin.batch_client import StreamsClient
from zbroker.data.views import feed, topic_copy
from zbroker.data.views.cache import Cache
from zbroker.formats.times import now_ms
from zbroker.gateways.sql.database import copies, job
from zbroker.gateways.sql.database.job import Job
from zbroker.gateways.sql.database.topic_query import TopicQuery
from zbroker.gateways.sql.sql_error import SqlError
from zbroker.testing.nodes import wait_for

HOUR = 3_600_000


class Database:
    def __init__(self, client, cache, name):
        self.client = client
        self.cache = cache
        self.name = name
        self.copies = copies.Copies(cache, client, "", pytest.fail)

    @contextlib.contextmanager
    def bound(self, sql):
        connection = self.cache.connect()
        topics = {topic.name: topic for topic in self.client.metadata().topics}
        query = TopicQuery(connection, sql.replace("TOPIC", f'"{self.name}"'), topics, lacks_values=False)
        work = Job()
        while True:
            query.prepare(self.copies, work)
            with query.bound(self.copies, work) as result:
                if result is not None:
                    yield result
                    return

    def ask(self, sql):
        with self.bound(sql) as result:
            return result.fetchall()

    def count(self, hours):
        return self.ask(f"select count(n) from TOPIC where _timestamp > now() - interval {hours} hour")[0][0]

    def in_keeper(self, work=lambda: None):
        return self.copies._keeper.submit(work).result(PATIENCE)


@pytest.fixture
def database(servers, admin, producer, request, tmp_path, monkeypatch):
    """It has a topic with one record for each of the last 100 hours. Only the oldest has the field `old`."""
    monkeypatch.setenv("ZBROKER_STATE_DIR", str(tmp_path))
    name = admin.create_topic(request.node.name[:60], retention="forever").name
    for hours in reversed(range(100)):
        value = {"n": hours} | ({"old": 1} if hours == 99 else {})
        producer.send(name, json.dumps(value), timestamp=now_ms() - hours * HOUR - HOUR // 2)
    producer.flush()
    monkeypatch.setattr(feed, "learn_newest_fields", lambda *_: None)  # it would see all of so small a topic
    with StreamsClient(servers, PATIENCE) as client, contextlib.closing(Cache(None)) as cache:
        found = Database(client, cache, name)
        yield found
        found.copies.forget(name)
        found.in_keeper(lambda: setattr(found.copies._keeper, "_upkeep", lambda _: None))


@pytest.fixture
def copied(monkeypatch):
    """The offsets of all records that are added to a copy."""
    offsets = []
    add = topic_copy.TopicCopy.add

    def noting(self, records, generation):
        offsets.extend(record.offset for record in records)
        add(self, records, generation)

    monkeypatch.setattr(topic_copy.TopicCopy, "add", noting)
    return offsets


def test_zooming_out_copies_each_record_once_and_no_more_than_is_asked(database, copied):
    for hours in (1, 24, 6, 48):
        assert database.count(hours) == hours
    assert sorted(copied) == list(range(52, 100))


def test_an_acknowledged_record_is_in_the_next_answer(database, producer):
    for number in range(1, 21):
        producer.send(database.name, '{"n": 0}', timestamp=now_ms() - (number % 2) * 5 * HOUR).result()
        assert database.count(10) == 10 + number


def test_a_column_that_the_period_lacks_is_null(database):
    assert database.count(1) == 1
    assert database.ask("select old from TOPIC where _timestamp > now() - interval 1 hour") == [(None,)]


def test_a_column_that_the_period_lacks_is_not_taken_for_an_alias(database):
    assert database.ask("select n, 0 as old from TOPIC where _timestamp > now() - interval 1 hour and old = 0") == []


def test_a_query_that_waits_too_long_is_told_how_far_the_copy_is_and_the_copy_goes_on(database, monkeypatch):
    assert database.count(25) == 25
    may_go_on = threading.Event()
    extend = feed.Feed._extend
    monkeypatch.setattr(feed.Feed, "_extend", lambda *arguments: may_go_on.wait(0.01) and extend(*arguments))
    with monkeypatch.context() as patch:
        patch.setattr(copies, "WAIT_MAX_S", 0)
        refusal(database.count, 200)
        database.in_keeper()
        assert "0 % of 100 records are read, and the copy goes on" in refusal(database.count, 200)
    assert database.count(10) == 10
    may_go_on.set()
    wait_for(lambda: database.copies._copies[database.name].progress == (100, 100), PATIENCE)


def refusal(ask, argument):
    with pytest.raises(SqlError) as refused:
        ask(argument)
    return str(refused.value)


def test_too_long_a_period_is_refused_and_not_copied(database, monkeypatch, copied):
    assert database.count(5) == 5
    monkeypatch.setattr(copies, "RECORDS_MAX", 50)
    with monkeypatch.context() as patch:
        patch.setattr(feed.Feed, "_extend", lambda *_: None)  # a slice is too short for so many records
        assert "needs 100 records" in refusal(database.count, 200)
    assert database.count(20) == 20
    assert len(copied) == 20


def test_a_copy_shrinks_to_what_is_still_asked_for_and_is_then_freed(database):
    def rows_in_cache():
        return database.cache.connection.execute(f"select count(*) from ({copy.feed.copy.rows()})").fetchall()[0][0]

    assert database.count(50) == 50
    copy = database.copies._copies[database.name]
    assert database.count(5) == 5
    database.in_keeper(lambda: copy.asked.update({min(copy.asked): -copies.UNUSED_MAX_S}))
    assert database.count(5) == 5
    database.in_keeper(database.copies._feeds.tidy_soon)
    assert database.in_keeper(rows_in_cache) == 5
    database.in_keeper(copy.asked.clear)
    assert database.in_keeper(lambda: database.cache.connection.execute("from duckdb_tables()").fetchall()) == []


def test_a_fraction_that_arrives_during_a_query_is_not_rounded(database, producer):
    with database.bound("select max(n) from TOPIC") as result:
        assert result.types == ["BIGINT"]
        producer.send(database.name, '{"n": 200.6}').result()
        assert database.ask("select max(n) from TOPIC") == [(200.6,)]
        assert result.fetchall() == [(99,)]


def test_a_job_stops_at_its_time_limit(monkeypatch):
    monkeypatch.setattr(job, "RUN_MAX_S", 0.01)
    with pytest.raises(SqlError, match="was stopped after"), Job().holding(threading.Semaphore(0)):
        pass


def test_a_write_has_more_memory_than_the_queries_and_gives_it_back(database, monkeypatch):
    def limit():
        with database.cache.connect() as connection:
            [(text,)] = connection.execute("select current_setting('memory_limit')").fetchall()
            return connection.execute("select parse_formatted_bytes(?)", [text]).fetchall()[0][0]

    during = []
    add = topic_copy.TopicCopy.add

    def noting(self, records, generation):
        during.append(limit())
        add(self, records, generation)

    monkeypatch.setattr(topic_copy.TopicCopy, "add", noting)
    before = limit()
    assert database.count(1) == 1
    assert min(during) > before
    assert database.in_keeper(limit) == before
