"""Every reader gives the same answer about a period of a topic whose timestamps are out of order."""

import asyncio
import json
import random
from contextlib import ExitStack, suppress
from datetime import UTC, datetime

import pytest
from click.testing import CliRunner
from support.patience import PATIENCE
from support.unreadable import store_undecodable

import zbroker
from zbroker import Consumer, Producer
from zbroker.cli import terminal
from zbroker.cli.commands import consume
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.consumer.consumer import ResumableConsumer
from zbroker.client.logger import log
from zbroker.client.periods import ALWAYS, Period
from zbroker.data.archive.log_reader import LogReader
from zbroker.operations.console.client import ConsoleClient
from zbroker.operations.console.query import Query
from zbroker.operations.console.reading import export
from zbroker.shared.security.keys import find_key
from zbroker.testing.nodes import wait_for

pytestmark = pytest.mark.keyless("test_rights.py has the logins")

START = 1_700_000_000_000
END = START + 10_000
YEAR_2036 = 2_085_978_496_000
PERIOD = {"from_": "2023-11-14T22:13:20Z", "until": "2023-11-14T22:13:30Z"}
BATCHES = [[START - 1, YEAR_2036, START - 1, START], [5, START + 1, END], *[[END] * 4] * 9, [END, END - 1], [7], [END]]
TIMES = [time for batch in BATCHES for time in batch]
WANTED = [offset for offset, time in enumerate(TIMES) if START <= time < END]
FROM_START = [offset for offset, time in enumerate(TIMES) if time >= START]


@pytest.fixture
def untidy(producer, topic):
    """The late upload lies several fetches behind the period's other records."""
    for times in BATCHES:
        producer.send_many(topic, [b"x" * 20_000] * len(times), partition=0, timestamps=times).result()
    return topic


def offsets(page):
    return [record["offset"] for record in page["records"]]


def read_pages(caller, topic, **query):
    found = []
    while True:
        page = caller.page(topic, **query)
        found += offsets(page)
        query["from_"] = page["next"]
        if not page["more"]:
            return found, page["next"]


def test_pages_and_csv_have_exactly_the_period(caller, untidy):
    assert read_pages(caller, untidy, limit=1, **PERIOD)[0] == WANTED
    assert offsets(caller.page(untidy, last=2, **PERIOD)) == WANTED[-2:]
    rows = caller.get(f"/topics/{untidy}/records", format="csv", **PERIOD).body.splitlines()[1:]
    assert [int(row.split(b",")[3]) for row in rows] == WANTED
    for number in END, END // 1000:
        assert caller.get(f"/topics/{untidy}/records", until=number).status == 400


def test_a_stream_keeps_its_period_when_it_reconnects(caller, untidy):
    last_id = None
    for offset in WANTED:
        with caller.follow(untidy, last_id, **PERIOD) as stream:
            event = stream.next()
        assert event.data["offset"] == offset
        last_id = event.id
    with caller.follow(untidy, last_id, **PERIOD) as stream:
        assert stream.next().name == "end"


def test_reading_on_after_a_period_misses_no_later_record(caller, untidy):
    _, bookmark = read_pages(caller, untidy, **PERIOD)
    assert offsets(caller.page(untidy, from_=bookmark, limit=1)) == [TIMES.index(YEAR_2036)]
    with caller.follow(untidy, bookmark) as stream:
        assert stream.next().data["offset"] == TIMES.index(YEAR_2036)


@pytest.mark.parametrize(("end", "timestamp"), [({}, 5), ({"until": "2999-01-01"}, END)])
def test_pages_of_an_unfinished_period_get_new_records(caller, producer, untidy, end, timestamp):
    found, bookmark = read_pages(caller, untidy, from_=PERIOD["from_"], limit=20, **end)
    assert found == FROM_START
    producer.send(untidy, b"new", partition=0, timestamp=timestamp).result()
    assert caller.values(untidy, from_=bookmark, **end) == ["new"]


@pytest.mark.parametrize(("end", "expected"), [(f"--until={PERIOD['until']}", WANTED), ("--until-end", FROM_START)])
def test_consume_writes_exactly_the_period(servers, untidy, monkeypatch, end, expected):
    written = bytearray()
    monkeypatch.setattr(terminal, "write", lambda data, _sizes: written.extend(data))
    monkeypatch.setattr(consume, "log_to_stderr", lambda: None)
    arguments = [untidy, "--servers", servers, "--from", PERIOD["from_"], end, "--format", "%o "]
    assert CliRunner().invoke(consume.consume, arguments, catch_exceptions=False).exit_code == 0
    assert list(map(int, written.split())) == expected


def test_the_console_exports_no_record_before_its_time(servers, untidy):
    async def read():
        async with ConsoleClient([servers], 30, find_key(None), "test") as client:
            return b"".join([lines async for lines in export(client, Query(untidy, seek="time", at=str(START)))])

    assert [json.loads(line)["offset"] for line in asyncio.run(read()).splitlines()] == FROM_START


def test_a_group_warns_only_if_its_stop_hides_records(servers, untidy, caplog):
    def warnings(since, until):
        caplog.clear()
        period = {"start": ("time", since), "until": ("time", until)}
        with Consumer(servers, untidy, group=f"{untidy}.{since}.{until}", fetch_bytes=1, **period) as reader:
            assert list(reader) == []
        log.flush(30)
        return caplog.text

    assert f"the first at offset {WANTED[0]};" in warnings(START, END)
    assert f"the first at offset {WANTED[-1]};" in warnings(START + 2, END)
    assert warnings(START + 2, END - 1) == ""


def test_a_consumer_has_exactly_the_period_without_a_warning(servers, untidy, caplog):
    assert read_period(Consumer, servers, untidy) == WANTED
    assert caplog.text == ""


def test_a_consumer_that_goes_on_from_the_position_misses_no_later_record(servers, producer, topic):
    producer.send_many(topic, [b"x"] * 5, partition=0, timestamps=[START, END, END + 1, START, END + 2]).result()
    start, found = "earliest", []
    for until in END, END + 2, END + 3:
        with Consumer(servers, topic, start=start, until=("time", until)) as reader:
            found.append([record.offset for record in reader])
            start = reader.position()
    assert found == [[0, 3], [1, 2, 3], [4]]


@pytest.mark.parametrize(
    ("place", "since", "first"), [("earliest", 0, 0), (0, 0, 0), (("time", 7), 7, 0), (4, START, 4)]
)
def test_a_seek_before_the_period_moves_its_start(servers, untidy, place, since, first):
    with Consumer(servers, untidy, start={(untidy, 0): ("time", START)}, until=("time", END)) as reader:
        assert [record.offset for record in reader] == WANTED
        reader.seek(untidy, 0, place)
        assert [record.offset for record in reader] == [
            offset for offset, time in enumerate(TIMES) if offset >= first and since <= time < END
        ]


def read_period(kind, servers, topic):
    with kind(servers, topic, start=("time", START), until=("time", END)) as reader:
        found = [record.offset for record in reader]
    log.flush(30)
    return found


@pytest.mark.parametrize("seed", range(2))
def test_readers_find_what_a_look_at_all_records_finds(caller, admin, producer, servers, topic, seed):
    rng = random.Random(seed)
    name = admin.create_topic(f"{topic}.two", 2, segment_size="1MiB").name
    with Producer(servers, transactional_id=name) as other:
        for number in range(80):
            clock = START + number * 60_000
            wrong = [5, YEAR_2036, rng.randrange(START, clock + 1)]
            times = [rng.choice(wrong) if rng.random() < 0.1 else clock for _ in range(rng.choice([1, 5]))]
            batch = {"values": [b"x" * 30_000] * len(times), "partition": number % 2, "timestamps": times}
            if rng.random() < 0.8:
                producer.send_many(name, **batch).result()
                continue
            with suppress(InterruptedError), other.transaction() as transaction:
                transaction.send_many(name, **batch).result()
                if rng.random() < 0.5:
                    raise InterruptedError
    with Consumer(servers, name, start="earliest", until_end=True) as reader:
        everything = sorted((record.partition, record.offset, record.timestamp) for record in reader)
    for _ in range(4):
        since = START + rng.randrange(80) * 60_000
        until = since + rng.choice([1, 5, 30]) * 60_000
        expected = [(partition, offset) for partition, offset, time in everything if since <= time < until]
        with Consumer(servers, name, start=("time", since), until=("time", until)) as reader:
            assert sorted((record.partition, record.offset) for record in reader) == expected
        start, end = (datetime.fromtimestamp(time / 1000, UTC).isoformat() for time in (since, until))
        page = caller.page(name, from_=start, until=end, limit=1000)
        assert sorted((record["partition"], record["offset"]) for record in page["records"]) == expected
        rows = zbroker.query(f'select _partition, _offset from "{name}"', servers=servers, start=start, until=end)
        assert sorted(rows.fetchall()) == expected


def test_a_reader_of_a_period_tells_removed_records_from_those_of_other_times(admin, producer, servers, topic):
    name = admin.create_topic(f"{topic}.once", 1, segment_size="1MiB", min_dirty=1).name
    for _ in range(12):
        producer.send(name, bytes(300_000), key=b"k", timestamp=END).result()
    # Only now: compaction keeps the headers of a producer's last batches, which show that no record was in the period.
    admin.alter_topic(name, cleanup="compact")

    def read(period):
        reader = LogReader(client, find_topic(client, name), 0, 0, print, period=period)
        list(reader.pieces(12))
        return reader

    with BatchClient(servers) as client:
        wait_for(lambda: read(ALWAYS).removed, PATIENCE)
        admin.alter_topic(name, cleanup="delete")
        reader = read(Period(START, END))
    assert 0 == reader.removed.start < reader.removed.stop < reader.compacted_below


def test_a_period_from_before_append_time_stays_whole(caller, admin, servers, untidy, caplog):
    admin.alter_topic(untidy, timestamp="append")
    assert read_pages(caller, untidy, **PERIOD)[0] == WANTED
    assert read_period(Consumer, servers, untidy) == WANTED
    assert read_period(ResumableConsumer, servers, untidy) == []
    assert f"the first at offset {WANTED[0]};" in caplog.text
    rows = zbroker.query(
        f'select _offset from "{untidy}"', servers=servers, start=PERIOD["from_"], until=PERIOD["until"]
    )
    assert sorted(offset for (offset,) in rows.fetchall()) == WANTED


def test_a_stamped_record_ends_a_period_before_an_open_transaction(caller, admin, producer, servers, topic, caplog):
    producer.send(topic, b"x", partition=0, timestamp=START).result()
    admin.alter_topic(topic, timestamp="append")
    producer.send(topic, b"x", partition=0).result()
    with Producer(servers, transactional_id=topic) as other, other.transaction() as transaction:
        transaction.send(topic, b"x", partition=0).result()
        assert not caller.page(topic, **PERIOD)["more"]
        assert read_period(ResumableConsumer, servers, topic) == [0]
        assert read_period(Consumer, servers, topic) == [0]
    assert "stops at" not in caplog.text


def test_a_period_does_not_end_at_an_open_transaction(caller, producer, servers, topic, caplog):
    producer.send_many(topic, [b"x"] * 2, partition=0, timestamps=[START, END]).result()
    with Producer(servers, transactional_id=topic) as other, ExitStack() as streams:
        with other.transaction() as transaction:
            transaction.send(topic, b"x", partition=0, timestamp=END).result()
            assert read_period(Consumer, servers, topic) == [0]
            assert read_period(ResumableConsumer, servers, topic) == [0]
            assert "stops at" not in caplog.text
            assert not caller.page(topic, **PERIOD)["more"]
            producer.send(topic, b"late", partition=0, timestamp=START).result()
            assert read_period(ResumableConsumer, servers, topic) == [0]
            assert "the first at offset 3;" in caplog.text
            reader = streams.enter_context(Consumer(servers, topic, start=("time", START), until=("time", END)))
            assert [record.offset for record in reader.poll(PATIENCE)] == [0]
            page = caller.page(topic, limit=1, **PERIOD)
            assert page["more"]
            stream = streams.enter_context(caller.follow(topic, **PERIOD))
            assert stream.next().data["offset"] == 0
        assert [record.offset for record in reader] == [3]
        assert stream.next().data["offset"] == 3
        assert stream.next().name == "end"
    assert read_pages(caller, topic, from_=page["next"], until=PERIOD["until"])[0] == [3]


@pytest.mark.parametrize(("timestamp", "gaps"), [(END, 0), (START, 1)])
def test_only_malformed_records_of_the_period_are_a_gap(caller, producer, servers, topic, caplog, timestamp, gaps):
    producer.send(topic, b"x", partition=0, timestamp=START).result()
    store_undecodable(servers, topic, count=2, timestamp=timestamp)
    assert len(caller.page(topic, **PERIOD)["gaps"]) == gaps
    zbroker.query(f'from "{topic}"', servers=servers, until=PERIOD["until"])
    log.flush(30)
    assert caplog.text.count("are damaged") == gaps


def test_last_finds_the_newest_records_before_an_old_timestamp(caller, admin, producer, topic):
    name = admin.create_topic(f"{topic}.two", 2).name
    for partition, numbers in enumerate([[50, 51, 1], [11, 12]]):
        times = [START + number for number in numbers]
        producer.send_many(name, list(map(str, numbers)), partition=partition, timestamps=times).result()
    assert caller.values(name, last=2) == [51, 1]
    assert caller.values(name, last=1, filter="value > 1") == [51]


def test_a_period_can_reach_the_ends_of_the_calendar(caller, producer, topic):
    producer.send(topic, b"1").result()
    assert caller.values(topic, from_="0001-01-01T00:00", until="9999-12-31T23:59") == [1]


@pytest.mark.parametrize(("since", "count"), [(PERIOD["from_"], 1), (PERIOD["until"], 0)])
def test_readers_say_that_the_start_of_a_period_has_expired(
    servers, caller, producer, topic, monkeypatch, since, count
):
    producer.send_many(topic, [b"x"] * 5, partition=0, timestamps=[START, START - 9, END, END + 1, END + 2]).result()
    with zbroker.Admin(servers) as admin:
        admin.delete_records(topic, 0, 1)
    assert [gap["reason"] for gap in caller.page(topic, from_=since)["gaps"]] == ["deleted"] * count
    monkeypatch.setattr(terminal, "write", lambda _data, _sizes: None)
    monkeypatch.setattr(consume, "log_to_stderr", lambda: None)
    result = CliRunner().invoke(consume.consume, [topic, "--servers", servers, "--from", since, "--until-end"])
    assert (result.exit_code, result.stderr.count("have expired")) == (0, count)


@pytest.mark.parametrize(("until", "count"), [("2023-11-14T22:13:25Z", 1), ("2023-11-14T22:13:35Z", 0)])
def test_consume_says_that_all_records_before_a_time_have_expired(
    servers, admin, producer, topic, monkeypatch, until, count
):
    producer.send_many(topic, [b"x"] * 2, partition=0, timestamps=[START, END]).result()
    admin.delete_records(topic, 0, 1)
    monkeypatch.setattr(terminal, "write", lambda _data, _sizes: None)
    monkeypatch.setattr(consume, "log_to_stderr", lambda: None)
    result = CliRunner().invoke(consume.consume, [topic, "--servers", servers, "--from", "earliest", "--until", until])
    assert (result.exit_code, result.stderr.count("have expired")) == (0, count)
