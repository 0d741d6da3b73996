"""A copy reaches back as far as its readers ask, and gets each record once."""

from __future__ import annotations

import contextlib
import json
import random

import pytest
from support.bridges import fill
from support.patience import PATIENCE
from support.rows import START, replacing, send_result

from zbroker.client.admin.batch_client import BatchClient, StreamsClient, count_records
from zbroker.client.periods import ALWAYS, EARLIEST, Period
from zbroker.data.columns.pieces import PieceMaker
from zbroker.data.views import feed, feeds, filed_copy
from zbroker.data.views.cache import Cache
from zbroker.data.views.readers import NEVER, Need
from zbroker.errors import ZBrokerError
from zbroker.testing.nodes import ClusterProcesses, wait_for

HOUR = 3_600_000


def at(hour):
    return START + hour * HOUR


class Copy:
    """One topic's feed, and the number `n` of each record that was converted for its copy."""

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
        self.feeds.fill(self.feed, self.reader)

    @property
    def complete(self):
        return self.feed.complete_for(self.reader)

    def covers(self, hour):
        return self.feed.covers(Period(at(hour)))

    def ask(self, hour, **need):
        self.reader.need = Need(EARLIEST if hour is None else at(hour), **need)

    def finish(self):
        wait_for(lambda: self.read() or self.complete == ALWAYS, PATIENCE, "the copy")

    def reach(self, hour, **need):
        self.ask(hour, **need)
        self.finish()

    def numbers(self, hour=0):
        sql = f"select n from ({self.feed.copy.rows()}) where epoch_ms(_timestamp) >= {at(hour)} order by n"
        return [n for (n,) in self.cache.connection.execute(sql).fetchall()]


@pytest.fixture
def open_copy(servers, name, state, monkeypatch):
    """Opens a copy whose every read adds a file of one record for each period, and which samples no newest record."""
    state.set_records(1)
    for module in (feed, filed_copy):
        monkeypatch.setattr(module, "SAMPLE_RECORDS", 0)
    monkeypatch.setattr(feed, "SLICE_S", -1)
    monkeypatch.setattr(feeds.Feeds, "_watch", lambda *_: None)
    pieces = PieceMaker.pieces
    with contextlib.ExitStack() as stack:

        def open_copy(archive="", servers=servers):
            copy = Copy(stack, servers, name, str(archive))

            def count(maker, records, first):
                copy.added += [json.loads(record.value)["n"] for record in records]
                return pieces(maker, records, first)

            monkeypatch.setattr(PieceMaker, "pieces", count)
            return copy

        yield open_copy


@pytest.fixture
def send(site):
    """Sends a batch for each hour, with that hour as `n`. A fraction tells a late record from the others."""

    def send(*hours, **options):
        for hour in hours:
            site.send({"n": hour}, at=int(at(hour)), **options)

    return send


@pytest.mark.parametrize("counts_late", [False, True])
def test_zooming_out_copies_no_record_twice(site, send, open_copy, counts_late):
    site.create(partitions=2, retention="forever")
    send(1, 3, 5, 7, 0.5, 9, partition=0)
    send(2, 4, 6, 8, 4.5, partition=1)
    copy = open_copy()
    copy.reach(7, counts_late=counts_late)
    send(2.5, 10, partition=1)
    copy.reach(4, counts_late=counts_late)
    assert copy.numbers(4) == [4, 4.5, 5, 6, 7, 8, 9, 10]
    assert (copy.covers(4), copy.covers(2)) == (True, False)
    copy.reach(None, counts_late=counts_late)
    assert copy.numbers() == sorted(copy.added) == [0.5, 1, 2, 2.5, 3, 4, 4.5, 5, 6, 7, 8, 9, 10]
    assert copy.feed.starts == copy.feed.missing_ends == {0: 0, 1: 0}


def test_a_later_period_has_the_newest_records_while_an_earlier_one_is_copied(site, send, open_copy):
    site.create(retention="forever")
    send(*range(10))
    copy = open_copy()
    copy.reach(8)
    copy.reader.is_reset = False
    copy.ask(0)
    missing = []
    for hour in range(10, 13):
        send(hour)
        copy.read()
        assert copy.numbers(8) == list(range(8, hour + 1))
        assert (copy.covers(8), copy.covers(0), copy.complete) == (True, False, NEVER)
        copied, total = copy.feed.progress(copy.reader.need)
        assert total == hour + 1
        missing.append(total - copied)
    assert missing[0] > missing[1] > missing[2] > 0
    copy.finish()
    assert copy.numbers() == sorted(copy.added) == list(range(13))
    assert (copy.feed.progress(copy.reader.need), copy.reader.is_reset) == ((13, 13), False)


def test_an_archives_files_are_read_where_they_are(site, send, archive, open_copy):
    site.create(retention="forever")
    send(*range(8))
    archive.catch_up()
    send(8, 9)
    site.admin.delete_records(site.t, 0, 7)
    copy = open_copy(archive.root)
    copy.reach(8)
    copy.reach(2)
    assert (copy.numbers(2), sorted(copy.added)) == (list(range(2, 10)), [8, 9])


def test_a_reader_does_not_wait_for_anothers_longer_period(site, send, open_copy):
    site.create(retention="forever")
    send(*range(10))
    copy = open_copy()
    copy.ask(1)
    copy.read()
    recent = copy.feed.add_reader()
    recent.need = Need(at(9))
    copy.feeds.fill(copy.feed, recent)
    assert (copy.feed.complete_for(recent), copy.added) == (ALWAYS, [1, 9])
    copy.finish()
    assert sorted(copy.added) == list(range(1, 10))


@pytest.mark.parametrize("few_offsets", [0, feed.FEW_OFFSETS], ids=["backlogs", "news"])
def test_every_partition_is_read_although_the_first_always_has_news(site, send, open_copy, monkeypatch, few_offsets):
    monkeypatch.setattr(feed, "FEW_OFFSETS", few_offsets)
    site.create(partitions=4, retention="forever")
    for number in range(4):
        send(number, partition=number)
    copy = open_copy()
    for _ in range(4):
        send(9, partition=0)
        copy.read()
    assert set(copy.added) >= {0, 1, 2, 3}


def test_an_earlier_need_makes_a_feed_due(site, send, open_copy, monkeypatch):
    monkeypatch.setattr(feeds, "LOOK_S", PATIENCE)
    site.create(retention="forever")
    send(1, 2)
    copy = open_copy()
    copy.reach(2)
    copy.ask(1)
    copy.feeds.read(copy.feed)
    copy.feeds.fill(copy.feed, copy.reader)
    assert copy.added == [2, 1]


@pytest.mark.parametrize("wrong_hour", [-1000, 1000])
def test_a_long_history_and_a_wrong_clock_cost_nothing(site, servers, send, open_copy, state, monkeypatch, wrong_hour):
    state.set_records(0)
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
        fetched.append(count_records(found[1]))
        return found

    monkeypatch.setattr(BatchClient, "read", count)
    copy = open_copy()
    copy.reach(10)
    assert copy.numbers(10) == [10] * 2000 + [1000] * 2 * (wrong_hour > 0)
    assert len(copy.added) < 5 * 2000  # the period's surroundings
    assert sum(fetched) < 8 * 2000  # the leader passes over whole parts of its log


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
    assert at(3) < copy.feed.complete_from <= at(4)


def test_an_extension_learns_what_the_topic_has_deleted_before_the_copy(site, send, open_copy):
    site.create(retention="forever")
    send(*range(10))
    copy = open_copy()
    copy.reach(8)
    site.admin.delete_records(site.t, 0, 4)
    copy.read()
    copy.reach(0)
    assert at(3) < copy.feed.complete_from <= at(4)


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
    wait_for(lambda: copy.read() or copy.covers(5), PATIENCE, "the copy")
    assert (copy.numbers(5), sorted(copy.added)) == ([2], [1, 2, 3])


def test_an_archive_and_the_log_may_have_other_types_for_a_field(site, archive):
    site.create(retention="forever")
    site.send({"state": "on"}, {"state": "on"}, at=at(1))
    archive.catch_up()
    site.send({"state": 1}, at=at(2))
    site.refresh("select _offset, state from T", archive=str(archive.root))
    assert [row["state"] for row in site.rows()] == ["on", "on", 1]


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
        covered = next((hour for hour in range(len(sent)) if copy.covers(hour)), None)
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
            return copy.complete == ALWAYS

        wait_for(is_complete, PATIENCE, "the copy")
        assert copy.numbers() == sorted(copy.added) == list(range(6))
