"""A panel that is asked again gets the answer of a first call. The database runs in this process."""

import itertools
import json
import random
import weakref
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from unittest import mock

import pytest
from support.patience import PATIENCE
from support.state_folder import StateFolder

from zbroker import Producer
from zbroker.data.columns import key_rows
from zbroker.data.columns.parts import Part
from zbroker.data.queries.column_types import topic_fields
from zbroker.data.queries.column_types.binding import Binder
from zbroker.data.queries.column_types.state_digest import state_of
from zbroker.data.queries.session import explaining_errors
from zbroker.errors import ZBrokerError
from zbroker.formats.times import now_ms
from zbroker.gateways.sql import pg_types
from zbroker.gateways.sql.channel import Question, Start
from zbroker.gateways.sql.database import copies, guard, job, plans, topic_query
from zbroker.gateways.sql.database.answers import Answers
from zbroker.gateways.sql.database.connections import Connections
from zbroker.gateways.sql.database.job import Job
from zbroker.gateways.sql.database.topic_query import TopicQuery
from zbroker.gateways.sql.sql_error import SqlError
from zbroker.testing.nodes import wait_for

pytestmark = pytest.mark.keyless("it has keys of its own")

HOUR = 3_600_000
ZONES = ("UTC", "Asia/Kolkata", "America/Denver")
MEANS = "select date_trunc('hour', _timestamp), avg(v) from TOPIC where PERIOD and _key = 'k1' group by 1 order by 1"
NEWEST = "select * from TOPIC order by _timestamp desc, _offset desc limit 3"
PANELS = (
    MEANS,
    NEWEST,
    "select _timestamp::varchar, n, state, _misfits from TOPIC where PERIOD and _key = 'k2'",
    "select sum(n) / 7, last(v), max(state), count(rh) from TOPIC where PERIOD and _key = 'k1'",
    "select _key, max(n), count(*) filter (state > '5') from TOPIC where PERIOD group by 1 order by 1",
    "select hall, sum(r.v) from TOPIC r join devices d on r._key = d._key where r.PERIOD group by 1 order by 1",
    "select state::boolean from TOPIC where PERIOD and _key = 'k0'",
)
_numbers = itertools.count()


class Database:
    """A user's database with a topic of a few hours. `planned` counts the answers that had a plan."""

    def __init__(self, lab, producer, name):
        self.admin, self.producer, self.name = lab.admin, producer, name
        self.chance = random.Random(7)
        self.time = now_ms() - 20 * HOUR
        self.planned = 0
        self.admin.create_topic(name, retention="forever")
        key = lab.user(read=[name, "devices"], write=name)
        self.user = key.stem
        self.answers = Answers(Start(lab.servers, PATIENCE, "", 192 << 20, key.read_text()), pytest.fail)
        self.copies = self.answers._copies

    def send(self, count, key=None, **fields):
        for _ in range(count):
            self.time += self.chance.randrange(1, 20_000)
            value = {"v": self.chance.uniform(0, 99), "n": self.chance.randrange(99), "state": "true"} | fields
            self.producer.send(self.name, json.dumps(value), key or f"k{self.chance.randrange(3)}", timestamp=self.time)
        self.producer.flush()

    def sql(self, panel, hours=9):
        """Returns a panel's query, with other times at each call."""
        ends = (self.time - hours * HOUR + self.chance.randrange(60_000), self.time + self.chance.randrange(1, 60_000))
        since, until = (f"{datetime.fromtimestamp(one / 1000, UTC):%Y-%m-%dT%H:%M:%S.%f}"[:-3] + "Z" for one in ends)
        return panel.replace("TOPIC", self.name).replace("PERIOD", f"_timestamp between '{since}' and '{until}'")

    def ask(self, sql, zone="UTC", **options):
        """Returns the rows' messages with the columns and the notes, or else an error's text."""
        pieces = []
        question = Question("run", sql, settings={"timezone": zone, "session_authorization": self.user}, **options)
        try:
            with explaining_errors():
                answer = self.answers.answer(question, Job(), lambda one: pieces.append(one) if one else pieces.clear())
        except (SqlError, ZBrokerError) as error:
            return str(error)
        return b"".join(pieces), answer

    def ask_without_caches(self, sql, zone="UTC", **options):
        with (
            mock.patch.object(TopicQuery, "use_plans"),
            mock.patch.object(TopicQuery, "_keep_to_newest"),
            mock.patch.object(self.answers, "_connections", Connections(self.answers._cache, 1)),
        ):
            return self.ask(sql, zone, **options)

    def compare(self, sql, zone="UTC", **options):
        found = self.ask(sql, zone, **options)
        assert found == self.ask_without_caches(sql, zone, **options), sql
        return found

    def sizes(self):
        """Returns the bytes of the plans and of the keys' rows, once the keeper has done its upkeep."""
        return self.copies._keeper.submit(lambda: (self.copies.plans.size, self.copies.key_rows.size)).result(PATIENCE)


@pytest.fixture(scope="module")
def sender(lab):
    lab.admin.create_topic("devices", cleanup="compact")
    with Producer(lab.servers, key=lab.key) as producer:
        for number in range(3):
            producer.send("devices", json.dumps({"hall": f"hall {number % 2}"}), f"k{number}")
        yield producer


@pytest.fixture
def database(lab, sender, request, tmp_path, monkeypatch):
    StateFolder(tmp_path, monkeypatch, records=100)
    monkeypatch.setattr(topic_query, "MANY_RECORDS", 0)
    monkeypatch.setattr(copies, "WAIT_MAX_S", 10 * PATIENCE)
    monkeypatch.setattr(job, "RUN_MAX_S", 10 * PATIENCE)
    found = Database(lab, sender, f"{getattr(request, 'param', '')}ovens{next(_numbers)}")
    column_names = TopicQuery.column_names

    def count(query, result):
        found.planned += query.plan is not None
        return column_names(query, result)

    monkeypatch.setattr(TopicQuery, "column_names", count)
    found.send(330)
    yield found
    for name in (found.name, "devices"):
        found.copies.forget(name)
    found.copies._keeper.submit(lambda: setattr(found.copies._keeper, "_upkeep", lambda _: None)).result(PATIENCE)
    found.answers._client.close()
    found.answers._cache.close()


def go_through_changes(database, seed):
    """Compares the panels after each change, and one of them also for another period or zone."""
    chance = database.chance = random.Random(seed)
    admin, name = database.admin, database.name

    def compare_all():
        for panel in PANELS:
            sql = database.sql(panel)
            first = database.compare(sql)  # must not take an outdated plan
            assert database.ask(sql) == first, sql  # has the new plan, if there is one

    def revoke():
        admin.deny(database.user, read=name)
        assert "may not read" in database.compare(database.sql(MEANS))
        admin.allow(database.user, read=name)

    def untidy(**fields):
        database.send(1, "k1", **fields)

    def erase():
        admin.erase_records(name, keys=["k1"])

    schema = {"properties": {"n": {"type": "number"}, "rh": {"type": "string"}}}
    changes = [
        [lambda: untidy(rh=40)],
        [lambda: database.send(1, "k0", n=0.5)],  # another key's fraction changes the type
        [lambda: untidy(v="n/a", state="12"), erase],
        [lambda: admin.set_schema(name, schema, force=True), lambda: admin.remove_schema(name)],
        [lambda: database.send(1, "k0", state="warm")],
        [revoke],
    ]
    chance.shuffle(changes)
    compare_all()
    for change in itertools.chain.from_iterable(changes):
        change()
        database.send(chance.choice((1, 5, 60)))
        compare_all()
        database.compare(database.sql(chance.choice(PANELS), hours=chance.choice((0, 9))), chance.choice(ZONES))


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in (2, 3, 4))])
def test_the_caches_change_no_answer(database, seed):
    go_through_changes(database, seed)
    assert database.planned > 20


def test_the_comparison_notices_a_key_that_lacks_what_is_known_of_the_values(database, monkeypatch):
    monkeypatch.setattr(topic_fields, "state_of", lambda owner, *names: state_of(owner, *names, "traits", "_traits"))
    database.compare(database.sql(MEANS))
    database.send(1, "k1", v="n/a")
    with pytest.raises(AssertionError):
        database.compare(database.sql(MEANS))


@pytest.mark.parametrize("database", ["", "hall."], indirect=True)
def test_a_panel_is_guarded_at_each_call_but_not_rewritten_and_reads_no_file_again(database, monkeypatch):
    for _ in range(2):
        database.ask(database.sql(MEANS))
    database.send(3, "k1")
    sql = database.sql(MEANS)
    expected = database.ask_without_caches(sql)
    read_at, files = Part.read_at, []
    monkeypatch.setattr(
        Part, "read_at", lambda part, *place: files.append(not part.is_in_memory) or read_at(part, *place)
    )
    monkeypatch.setattr(Binder, "prepare", pytest.fail)
    with mock.patch.object(guard, "check_functions") as check:
        assert database.ask(sql) == expected
    assert (check.call_count, any(files)) == (1, False)


def test_the_newest_rows_of_a_complete_copy_come_from_its_newest_parts(database, monkeypatch):
    database.producer.send(database.name, '{"n": -1}', timestamp=database.time - 9 * HOUR).result()
    database.ask(database.sql("select count(*) from TOPIC"))
    expected = database.ask_without_caches(database.sql(NEWEST))
    read_at, offsets = Part.read_at, []
    monkeypatch.setattr(Part, "read_at", lambda part, *at: offsets.append(part.offsets.start) or read_at(part, *at))
    assert database.ask(database.sql(NEWEST)) == expected
    assert min(offsets) >= 200


@pytest.mark.parametrize(
    "panel",
    [
        "select count(*) from TOPIC where PERIOD and _key = '2026-01-01T01:00:00+01:00'",
        "select * from (select PERIOD from TOPIC where _offset = 0)",
        "select max(air.co2) from TOPIC where PERIOD",
        "select r::varchar from TOPIC r where PERIOD and _key = 'k1'",
        "with TOPIC as (select n from TOPIC where PERIOD) select sum(n) from TOPIC -- the end",
        "select sum(main.TOPIC.n) from TOPIC where PERIOD;",
        "select time_bucket(interval 1 day, _timestamp), count(*) from TOPIC where PERIOD group by 1 order by 1",
    ],
)
def test_an_unusual_panel_keeps_its_answer(database, panel):
    database.send(1, "2026-01-01T00:00:00Z", air={"co2": 400})
    database.ask(database.sql(panel), ZONES[1])
    assert not isinstance(database.compare(database.sql(panel), ZONES[1]), str)


def test_a_plan_gives_the_types_that_the_client_was_told(database):
    described = [pg_types.Column("max", pg_types.FLOAT8.oid)]
    for _ in range(2):
        _, answer = database.compare(database.sql("select max(n) from TOPIC where PERIOD"), described=described)
    assert (answer.columns, database.planned) == (described, 1)


def test_a_connection_serves_again_only_without_an_earlier_statements_traces(database):
    spare = database.answers._connections._spare
    for panel, count in ((MEANS, 1), ("select setseed(0.5) from TOPIC", 0), ("select current_user from TOPIC", 0)):
        for _ in range(3):
            database.ask(database.sql(panel))
        assert spare.qsize() == count
        for loan in spare.queue:
            assert loan.connection.execute("from duckdb_views() where not internal").fetchall() == []


def test_an_erasure_empties_the_caches_of_an_idle_database(database, monkeypatch):
    for _ in range(2):
        database.ask(database.sql(MEANS))
    assert all(database.sizes())
    database.admin.erase_records(database.name, keys=["k1"])
    monkeypatch.setattr(copies, "UPKEEP_S", 0.05)
    database.sizes()
    wait_for(lambda: not database.copies.plans.size + database.copies.key_rows.size, PATIENCE, "empty caches")


def test_the_last_query_keeps_no_erased_record_in_an_idle_database(database, monkeypatch):
    monkeypatch.setattr(copies, "UPKEEP_S", 0.05)
    database.ask(database.sql(MEANS))
    [feed] = (copy.feed for copy in database.copies._copies.values())
    parts = weakref.WeakSet(feed.copy._parts())
    del feed
    database.ask(database.sql(MEANS))  # the keeper refers to its last work until it gets further work
    assert parts
    database.admin.erase_records(database.name, keys=["k1"])
    wait_for(lambda: not parts, PATIENCE, "the end of the parts")


def test_twenty_panels_at_once_get_their_answers_although_only_some_keys_fit(database):
    database.copies.key_rows = key_rows.KeyRows(800_000)
    for number in range(20):
        database.send(1, f"k{number}")
    panels = [MEANS.replace("k1", f"k{number}") for number in range(20)]
    with ThreadPoolExecutor(20) as pool:
        first = list(pool.map(database.ask, queries := list(map(database.sql, panels))))
        assert list(pool.map(database.ask, queries)) == first
    assert (database.planned, len({rows for rows, _ in first})) == (20, 20)
    assert 400_000 < database.sizes()[1] <= 800_000


def test_the_plans_that_were_used_last_stay_within_their_bound():
    kept = plans.Plans()
    plan = plans.Plan(plans.Template(("x" * 100_000,), ()), [], [], [])
    for number in range(100):
        kept.add(b"%d" % number, plan)
        assert kept.get(b"0") == plan
    assert (kept.get(b"1"), kept.get(b"99")) == (None, plan)
    assert kept.size <= plans.BYTES_MAX
