"""How far the copies reach, and what a query is told meanwhile. The database's parts run in this process."""

import contextlib
import json
import re
import threading

import pytest
from support.patience import PATIENCE
from support.state_folder import StateFolder

from zbroker.client.admin.batch_client import StreamsClient
from zbroker.data.columns import folder
from zbroker.data.columns.pieces import PieceMaker
from zbroker.data.queries import few_rows
from zbroker.data.queries.sent_values import syntax
from zbroker.data.views import feed, filed_copy
from zbroker.data.views.cache import Cache
from zbroker.formats.times import now_ms
from zbroker.gateways.sql.database import copies, job, topic_query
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
        query.look_at_few(self.client, self.copies, work)
        while True:
            query.prepare(self.copies, work)
            with query.bound(self.copies, work, None) as result:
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
def state(tmp_path, monkeypatch):
    return StateFolder(tmp_path, monkeypatch, records=1)


@pytest.fixture
def database(servers, admin, producer, request, state, monkeypatch):
    """It has a topic with one record for each of the last 100 hours. Only the oldest has the field `old`."""
    name = admin.create_topic(re.sub(r"\W", "_", request.node.name[-60:]), retention="forever").name
    for hours in reversed(range(100)):
        value = {"n": hours} | ({"old": 1} if hours == 99 else {})
        producer.send(name, json.dumps(value), timestamp=now_ms() - hours * HOUR - HOUR // 2)
        if hours % 2 == 0:  # a batch is converted as a whole
            producer.flush()
    for module in (feed, filed_copy):
        monkeypatch.setattr(module, "SAMPLE_RECORDS", 1)  # the sample would have all of so small a topic
    with StreamsClient(servers, PATIENCE) as client, contextlib.closing(Cache(None)) as cache:
        found = Database(client, cache, name)
        yield found
        found.copies.forget(name)
        found.in_keeper(lambda: setattr(found.copies._keeper, "_upkeep", lambda _: None))


@pytest.fixture
def copied(monkeypatch):
    """The offsets of all records that are converted."""
    offsets = []
    pieces = PieceMaker.pieces

    def noting(maker, records, first):
        offsets.extend(record.offset for record in records)
        return pieces(maker, records, first)

    monkeypatch.setattr(PieceMaker, "pieces", noting)
    return offsets


def test_an_idle_copy_lets_go_of_erased_records(database, admin, state, monkeypatch):
    assert database.ask("select count(old) from TOPIC") == [(1,)]
    admin.erase_records(database.name, until=now_ms() - 99 * HOUR)
    monkeypatch.setattr(copies, "UPKEEP_S", 0.05)
    database.in_keeper()

    def is_gone():
        with contextlib.suppress(FileNotFoundError):
            return not any(b'"old"' in path.read_bytes() for path in state.files() + state.links())

    wait_for(is_gone, PATIENCE, "the files to go")
    assert database.count(200) == 99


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


def test_a_query_that_waits_too_long_is_told_how_far_the_copy_is_and_the_copy_goes_on(copied, database, monkeypatch):
    assert database.count(25) == 25
    may_go_on = threading.Event()
    convert = filed_copy.FiledCopy.convert
    monkeypatch.setattr(feed, "SLICE_S", 0)
    monkeypatch.setattr(filed_copy.FiledCopy, "convert", lambda *given: may_go_on.wait(0.01) and convert(*given))
    with monkeypatch.context() as patch:
        patch.setattr(copies, "WAIT_MAX_S", 0)
        refusal(database.count, 200)
        database.in_keeper()
        assert "25 % of 100 records are read, and the copy goes on" in refusal(database.count, 200)
    assert database.count(10) == 10
    may_go_on.set()
    wait_for(lambda: len(copied) == 100, PATIENCE)


def refusal(ask, argument):
    with pytest.raises(SqlError) as refused:
        ask(argument)
    return str(refused.value)


def test_a_period_for_which_the_disk_has_no_room_is_refused(database, state, monkeypatch):
    monkeypatch.setattr(folder, "lacking_bytes", lambda _folder: 1)
    monkeypatch.setattr(folder, "MEMORY_BYTES_MAX", 50_000)
    assert "less than a tenth of the disk is free" in refusal(database.count, 200)
    assert database.count(2) == 2
    assert state.files() == state.links() == []


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("select n from TOPIC limit 3", [99, 98, 97]),
        ("select n, * from TOPIC limit 2 offset 1", [98, 97]),
        ("select n, * from TOPIC order by _timestamp desc limit 3", [0, 1, 2]),
        ("select n from TOPIC order by _timestamp limit 3", [99, 98, 97]),
        ("select n from TOPIC order by _offset desc limit 3", [0, 1, 2]),
        ("select n, * from TOPIC where _timestamp > now() - interval 2 hour", [1, 0]),
    ],
    ids=["first", "skipping", "newest", "oldest", "last", "period"],
)
def test_a_look_at_a_few_rows_converts_only_a_few(database, copied, monkeypatch, sql, expected):
    monkeypatch.setattr(few_rows, "FEW_RECORDS", 6)
    monkeypatch.setattr(topic_query, "_OFFSET_STEP", 2)
    assert [row[0] for row in database.ask(sql)] == expected
    assert len(copied) <= 8


def test_a_look_goes_on_until_it_has_its_rows_and_its_columns(database, monkeypatch):
    monkeypatch.setattr(few_rows, "FEW_RECORDS", 2)
    assert database.ask("select n from TOPIC where n % 20 = 0 order by _timestamp desc limit 2") == [(0,), (20,)]
    assert database.ask("select old from TOPIC order by _timestamp desc limit 1") == [(None,)]
    assert database.ask("select n from TOPIC where n < 1 limit 2") == [(0,)]


def test_only_a_fraction_of_the_period_makes_a_column_a_double(database, producer):
    producer.send(database.name, '{"n": 0.5}', timestamp=now_ms() - 3 * HOUR).result()
    for hours, kind in ((5, "DOUBLE"), (2, "BIGINT"), (200, "DOUBLE")):
        with database.bound(f"select n from TOPIC where _timestamp > now() - interval {hours} hour") as result:
            assert result.types == [kind]


def test_a_warm_panel_converts_nothing_and_its_rewriting_asks_duckdb_nothing(database, copied, monkeypatch):
    sql = "select n from TOPIC where _timestamp > now() - interval 5 hour order by _timestamp limit 10"
    rows = database.ask(sql)
    copied.clear()
    monkeypatch.setattr(topic_query, "find_windows", pytest.fail)
    answers = dict(syntax._answers)
    assert (database.ask(sql), copied, syntax._answers) == (rows, [], answers)


def test_a_copy_shrinks_to_what_is_still_asked_for_and_is_then_freed(database, state):
    def rows_in_cache():
        return database.cache.connection.execute(f"select count(*) from ({copy.feed.copy.rows()})").fetchall()[0][0]

    assert database.count(50) == 50
    copy = database.copies._copies[database.name]
    assert database.count(5) == 5
    database.in_keeper(lambda: copy.asked.update({min(copy.asked): -copies.UNUSED_MAX_S}))
    assert database.count(5) == 5
    database.in_keeper(database.copies._feeds.tidy_soon)
    assert 5 <= database.in_keeper(rows_in_cache) < 50  # it frees whole files
    database.in_keeper(copy.asked.clear)
    wait_for(lambda: not state.links(), PATIENCE)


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
    pieces = PieceMaker.pieces
    monkeypatch.setattr(PieceMaker, "pieces", lambda *given: during.append(limit()) or pieces(*given))
    before = limit()
    assert database.count(1) == 1
    assert min(during) > before
    assert database.in_keeper(limit) == before
