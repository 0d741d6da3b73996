"""A copy reaches back as far as its readers ask, and gets each record once."""

from __future__ import annotations

import contextlib
import json
import random

import pytest
from support.bridges import fill
from support.patience import PATIENCE
from support.rows import START, replacing, send_result

from zbroker.client.admin.batch_client import BatchClient, StreamsClient
from zbroker.client.periods import ALWAYS, EARLIEST, Period
from zbroker.data.views import archived, backfill, feed, feeds
from zbroker.data.views.cache import Cache
from zbroker.data.views.feed import Need
from zbroker.data.views.topic_copy import TopicCopy
from zbroker.errors import ZBrokerError
from zbroker.testing.nodes import ClusterProcesses, wait_for

HOUR = 3_600_000


def at(hour):
    return START + hour * HOUR


class Copy:
    """One topic's feed, and the number `n` of each row that was added to its copy."""

    def __init__(self, stack, servers, name, archive):
        self.servers = servers
        self.name = name
        self.added = []
        self.cache = stack.enter_context(contextlib.closing(Cache(None)))
        client = stack.enter_context(StreamsClient(servers, PATIENCE))
        self.feeds = feeds.Feeds(self.cache, client, self.added.append)
        [topic] = [one for one in client.metadata().topics if one.name == name]
        self.feed, self.reader = self.feeds.open(topic, archive)
        stack.callback(self.feeds.close, self.feed, self.reader)

    def read(self):
        self.feeds.expect_news(self.name)
        self.feeds.read(self.feed)

    def ask(self, hour, **need):
        self.reader.need = Need(EARLIEST if hour is None else at(hour), **need)

    def finish(self):
        wait_for(lambda: self.read() or self.feed.complete == ALWAYS, PATIENCE, "the copy")

    def reach(self, hour, **need):
        self.ask(hour, **need)
        self.finish()

    def numbers(self, hour=0):
        sql = f"select n from ({self.feed.copy.rows()}) where epoch_ms(_timestamp) >= {at(hour)} order by n"
        return [n for (n,) in self.cache.connection.execute(sql).fetchall()]


@pytest.fixture
def open_copy(servers, name, monkeypatch):
    """Opens a copy whose every read adds one small piece of the older records."""
    monkeypatch.setattr(backfill, "FETCH_BYTES", 1)
    monkeypatch.setattr(archived, "ROWS_AT_ONCE", 1)
    extend = feed.Feed._extend
    monkeypatch.setattr(feed.Feed, "_extend", lambda self, older, need, _deadline: extend(self, older, need, 0))
    monkeypatch.setattr(feed, "SLICE_S", PATIENCE)
    monkeypatch.setattr(feeds.Feeds, "_watch", lambda *_: None)
    add_table = TopicCopy.add_table
    with contextlib.ExitStack() as stack:

        def open_copy(archive="", servers=servers):
            copy = Copy(stack, servers, name, str(archive))

            def count(self, part):
                copy.added += part["n"].to_pylist()
                add_table(self, part)

            monkeypatch.setattr(TopicCopy, "add_table", count)
            return copy

        yield open_copy


@pytest.fixture
def send(site):
    """Sends a batch for each hour, with that hour as `n`. A fraction tells a late record from the others."""

    def send(*hours, **options):
        for hour in hours:
            site.send({"n": hour}, at=int(at(hour)), **options)

    return send


@pytest.mark.parametrize("kept", [None, Period(at(20))], ids=["backwards", "in order"])
def test_zooming_out_copies_no_record_twice(site, send, open_copy, kept):
    site.create(partitions=2, retention="forever")
    send(1, 3, 5, 7, 0.5, 9, partition=0)
    send(2, 4, 6, 8, 4.5, partition=1)
    copy = open_copy()
    copy.reach(7, kept=kept)
    send(2.5, 10, partition=1)
    copy.reach(4, kept=kept)
    assert copy.numbers(4) == [4, 4.5, 5, 6, 7, 8, 9, 10]
    assert (copy.feed.covers(at(4)), copy.feed.covers(at(3))) == (True, False)
    copy.reach(None, kept=kept)
    assert copy.numbers() == sorted(copy.added) == [0.5, 1, 2, 2.5, 3, 4, 4.5, 5, 6, 7, 8, 9, 10]
    assert copy.feed.starts == copy.feed.missing_ends == {0: 0, 1: 0}


@pytest.mark.parametrize("is_archived", [False, True])
def test_a_later_period_has_the_newest_records_while_an_earlier_one_is_copied(
    site, send, archive, open_copy, is_archived
):
    site.create(retention="forever")
    send(*range(10))
    if is_archived:
        archive.catch_up()
        site.admin.delete_records(site.t, 0, 7)
    copy = open_copy(archive.root if is_archived else "")
    copy.reach(8)
    copy.reader.is_reset = False
    copy.ask(2)
    missing = []
    for hour in range(10, 13):
        send(hour)
        copy.read()
        assert copy.numbers(8) == list(range(8, hour + 1))
        assert (copy.feed.covers(at(8)), copy.feed.covers(at(2)), copy.feed.complete) == (True, False, feed.NEVER)
        copied, total = copy.feed.progress()
        assert total == hour - 1
        missing.append(total - copied)
    assert missing[0] > missing[1] > missing[2] > 0
    copy.finish()
    assert copy.numbers() == sorted(copy.added) == list(range(2, 13))
    assert (copy.feed.progress(), copy.reader.is_reset) == ((11, 11), False)


def test_the_shortest_period_of_several_readers_comes_first(site, send, open_copy):
    site.create(retention="forever")
    send(*range(10))
    copy = open_copy()
    copy.ask(1)
    copy.read()
    copy.feed.add_reader().need = Need(at(9))
    copy.read()
    assert (copy.feed.covers(at(9)), copy.added) == (True, [1, 9])
    copy.finish()
    assert sorted(copy.added) == list(range(1, 10))


def test_an_earlier_need_makes_a_feed_due(site, send, open_copy, monkeypatch):
    monkeypatch.setattr(feeds, "LOOK_S", PATIENCE)
    site.create(retention="forever")
    send(1, 2)
    copy = open_copy()
    copy.reach(2)
    copy.ask(1)
    copy.feeds.read(copy.feed)
    assert copy.added == [2, 1]


@pytest.mark.parametrize("wrong_hour", [-1000, 1000])
def test_a_long_history_and_a_wrong_clock_cost_nothing(site, servers, send, open_copy, monkeypatch, wrong_hour):
    site.create(retention="forever")
    send(wrong_hour)
    for hour in range(11):
        values = [json.dumps({"n": hour, "text": "x" * 600}).encode()] * 2000
        fill(servers, site.t, values, timestamps=[at(hour)] * len(values))
    send(wrong_hour)
    fetched = []
    read = BatchClient.read

    def count(*arguments, **options):
        found = read(*arguments, **options)
        fetched.append(found.records)
        return found

    monkeypatch.setattr(BatchClient, "read", count)
    copy = open_copy()
    copy.reach(10)
    assert sorted(copy.added) == [10] * 2000 + [1000] * 2 * (wrong_hour > 0)
    assert sum(fetched) < 3 * 2000  # the leader passes over whole parts of its log


def test_retention_during_the_extension_takes_only_the_deleted_records(site, send, open_copy):
    site.create(retention="forever")
    send(*range(10))
    copy = open_copy()
    copy.reach(8)
    copy.ask(0)
    copy.read()
    site.admin.delete_records(site.t, 0, 4)
    copy.finish()
    assert (copy.numbers(), sorted(copy.added)) == (list(range(4, 10)), [0, *range(4, 10)])
    assert copy.feed.missing_ends == {0: 4}
    assert at(3) < copy.feed.floor == copy.feed.copy_floor <= at(4)


def test_an_extension_learns_what_the_topic_has_deleted_before_the_copy(site, send, open_copy):
    site.create(retention="forever")
    send(*range(10))
    copy = open_copy()
    copy.reach(8)
    site.admin.delete_records(site.t, 0, 4)
    copy.read()
    copy.reach(0)
    assert at(3) < copy.feed.floor == copy.feed.copy_floor <= at(4)


def test_an_earlier_period_has_only_the_newest_versions_of_its_rows(site, servers, open_copy):
    site.create(retention="forever")
    for hour, n in ((0, 1), (1, 2), (0, 3), (1, 4)):
        send_result(servers, site.t, hour, {"n": n})
    copy = open_copy()
    copy.reach(1)
    send_result(servers, site.t, 0, {"n": 5})
    copy.reach(0)
    assert (copy.numbers(), sorted(copy.added)) == ([4, 5], [1, 2, 3, 4, 5])


def test_a_period_with_removable_rows_is_covered_only_with_all_records(site, servers, open_copy):
    site.create(retention="forever")
    send_result(servers, site.t, 5, {"n": 1}, headers=replacing())
    send_result(servers, site.t, 6, {"n": 2}, headers=replacing())
    send_result(servers, site.t, 0, {"n": 3}, headers=replacing(5))
    copy = open_copy()
    copy.ask(5)
    wait_for(lambda: copy.read() or copy.feed.covers(at(5)), PATIENCE, "the copy")
    assert (copy.numbers(5), sorted(copy.added)) == ([2], [1, 2, 3])


def test_an_archives_other_type_for_a_column_begins_the_copy_again(site, send, archive, open_copy):
    site.create(retention="forever")
    send(0)
    archive.catch_up()
    site.send({"n": 1, "state": "on"}, {"n": 1, "state": "on"}, at=at(1))
    archive.send({"n": 2, "state": 1}, timestamps=[at(2)])
    copy = open_copy(archive.root)
    copy.reach(2)
    copy.reach(0)
    sql = f"select state from ({copy.feed.copy.rows()}) order by n"
    assert copy.cache.connection.execute(sql).fetchall() == [(None,), ("on",), ("on",), (None,)]


@pytest.mark.parametrize("is_archived", [False, True])
@pytest.mark.parametrize("seed", range(3))
def test_what_is_covered_equals_what_was_sent(site, send, archive, open_copy, seed, is_archived):
    chance = random.Random(seed)
    site.create(partitions=2, retention="forever")
    sent = []

    def send_one():
        hour = chance.randrange(len(sent) + 1) if chance.random() < 0.3 else len(sent)
        sent.append(hour)
        send(hour, partition=chance.randrange(2))

    for _ in range(12):
        send_one()
    if is_archived:
        archive.catch_up()
    copy = open_copy(archive.root if is_archived else "")
    copy.ask(10)
    for _ in range(25):
        chance.choice([send_one, copy.feed.trim, lambda: copy.ask(chance.randrange(len(sent)))])()
        copy.read()
        covered = next((hour for hour in range(len(sent)) if copy.feed.covers(at(hour))), None)
        if covered is not None:
            assert copy.numbers(covered) == sorted(hour for hour in sent if hour >= covered)
    copy.reach(0)
    assert copy.numbers() == sorted(sent)


def test_an_extension_goes_on_after_a_fail_over(tmp_path, name, open_copy):
    with ClusterProcesses(tmp_path / "cluster", topics={"fsync": "never"}).start(PATIENCE) as cluster:
        cluster.admin.create_topic(name, 1, retention="forever")
        for hour in range(6):
            fill(cluster.servers, name, [json.dumps({"n": hour}).encode()], timestamps=[at(hour)])
        copy = open_copy(servers=cluster.servers)
        copy.reach(5)
        copy.ask(0)
        copy.read()
        cluster.stop(cluster.leader_of(name))

        def is_complete():
            with contextlib.suppress(ZBrokerError):
                copy.read()
            return copy.feed.complete == ALWAYS

        wait_for(is_complete, PATIENCE, "the copy")
        assert copy.numbers() == sorted(copy.added) == list(range(6))
