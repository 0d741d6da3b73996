"""The sink `sql:` in a database that has publications, views, partitions and triggers."""

import re

import pytest
from support.bridges import query, stored
from support.sql import connect, open_sink, write_all

from zbroker import Producer
from zbroker.data.bridge.endpoint import Away

pytestmark = pytest.mark.tools

OWN = "_key text, _timestamp timestamptz, _partition bigint, _offset bigint"
PUBLISH = "create publication everything for all tables"


@pytest.fixture
def url(postgres_url, topic):
    with connect(postgres_url) as connection:
        connection.execution_options(isolation_level="AUTOCOMMIT").exec_driver_sql(f"create database {topic}")
    return f"{postgres_url.rpartition('/')[0]}/{topic}"


@pytest.fixture
def write(servers, topic, url):
    """Sends pairs of a key and a value, and has a new sink write them."""

    def write(*pairs, to=url, **options):
        with Producer(servers, serializer="json") as producer:
            for key, value in pairs:
                producer.send(topic, value, key)
        with open_sink(servers, topic, to, **options) as sink:
            write_all(sink, stored(servers, topic)[-len(pairs) :])

    return write


def as_released(url, topic):
    for table in (topic, "zbroker_added_columns"):
        query(url, f"alter table {table} replica identity default")


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_the_bridges_tables_can_be_published(url, topic, write, is_upgraded):
    query(url, PUBLISH)
    write(("a", {"n": 1}), ("b", {"n": 2}))
    query(url, f"update {topic} set n = n")
    if is_upgraded:
        as_released(url, topic)
    write(("a", {"n": 3, "more": 1}), ("b", None), upsert=True)
    assert query(url, f"select n from {topic}") == [(3,)]
    assert ("more",) in query(url, "select column_name from zbroker_added_columns")
    query(url, "delete from zbroker_columns")


def test_a_bridge_that_owns_no_table_goes_on(url, topic, write):
    write(("a", {"n": 1}))
    as_released(url, topic)
    query(url, f"create user {topic} password 's3cret'; grant all on all tables in schema public to {topic}")
    write(("a", {"n": 2}), to=url.replace("ada:", f"{topic}:"))
    query(url, PUBLISH)
    write(("a", {"n": 3}), to=url.replace("ada:", f"{topic}:"))
    assert query(url, f"select n from {topic} order by n") == [(1,), (2,), (3,)]


def test_a_reader_of_an_existing_table_does_not_stop_the_bridge(url, topic, write):
    write(("a", {"n": 1}))
    as_released(url, topic)
    with connect(url) as reader:
        reader.exec_driver_sql(f"select * from {topic}")
        write(("a", {"n": 2}))
    assert query(url, f"select count(*) from {topic}") == [(2,)]


@pytest.mark.parametrize(
    "setup",
    ["create table {t} ({own}, n int)", 'create table "Base" ({own}, n int); create view {t} as select * from "Base"'],
    ids=["table", "view"],
)
def test_the_command_for_a_users_table_is_named_and_helps(servers, url, topic, write, setup):
    query(url, f"{setup.format(t=topic, own=OWN)}; {PUBLISH}")
    write(("a", {"n": 1}))
    with pytest.raises(Away, match="REPLICA IDENTITY FULL") as raised:
        write(("a", {"n": 2}), upsert=True)
    query(url, re.search("`(.*)`", str(raised.value))[1])
    with open_sink(servers, topic, url, upsert=True) as sink:
        write_all(sink, stored(servers, topic)[1:])
    assert query(url, f"select n from {topic}") == [(2,)]


def watch(url, topic, setup):
    """Creates the tables, and returns a function that lists what the trigger on `base` has seen."""
    query(url, setup.format(t=topic, columns=f"{OWN}, n int, more int"))
    query(
        url,
        "create table seen (place serial, n int); create function note() returns trigger language plpgsql as "
        "'begin insert into seen (n) values (new.n); return null; end'; "
        "create trigger g after insert or update or delete on base for each row execute function note()",
    )
    return lambda: [n for (n,) in query(url, "select n from seen order by place")]


VIEWS = "create table base ({columns}); create view v as select * from base; create view {t} as select * from v"
PARTITIONS = (
    "create table {t} ({columns}) partition by list (n); create table p partition of {t} default partition by list (n);"
    "create table base partition of p default"
)


@pytest.mark.parametrize("setup", [VIEWS, PARTITIONS], ids=["views", "partitions"])
def test_a_trigger_behind_the_table_sees_records_in_order(url, topic, write, setup):
    seen = watch(url, topic, setup)
    write(("a", {"n": 1}), ("b", {"n": 2, "more": 0}), ("c", {"n": 3}))
    assert seen() == [1, 2, 3]
    write(("a", {"n": 4}), ("new", {"n": 5}), ("a", {"n": 6}), ("b", None), ("c", {"n": 7}), upsert=True)
    assert seen()[3:] == [5, 6, None, 7]
