"""A new reader of a view's topic starts from a snapshot, which changes no answer and outlasts no compaction."""

from __future__ import annotations

import contextlib
import json
import random

import pytest
from support.patience import PATIENCE
from support.sites import running_site
from support.state_folder import StateFolder
from support.views import Site

from zbroker import Producer
from zbroker.client.admin.batch_client import StreamsClient
from zbroker.client.periods import ALWAYS
from zbroker.data.views import keyed_copy, snapshot_rows
from zbroker.data.views.cache import Cache
from zbroker.data.views.feeds import Feeds
from zbroker.errors import Forbidden
from zbroker.formats.row_versions import KEYS, REPLACES_HEADER, ROW_HEADER, TABLE_HEADER
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import NodeProcess, running_node, wait_for

SUMS = "select _key as k, sum(x)::decimal(9, 2) as x, min(_timestamp) as first from T group by all having sum(x) <> 0"
SHOWN = "select k, x, typeof(x) as type, first, _offset as place from U"


@pytest.fixture
def state(state_folder, monkeypatch):
    """A folder in which three records get a snapshot. `keyed` counts the converted records of compacted topics."""
    found = StateFolder(state_folder, monkeypatch, 1)
    monkeypatch.setattr(snapshot_rows, "SHORT_FILES", 3)
    found.keyed = 0
    add = keyed_copy.KeyedCopy.add

    def counting(copy, records, generation):
        found.keyed += len(records)
        add(copy, records, generation)

    monkeypatch.setattr(keyed_copy.KeyedCopy, "add", counting)
    return found


def snapshots(state):
    return sorted(state.path.glob("columns/topics/*/*/snapshot*/*.parquet"))


def write_sums(site, values, sql=SUMS):
    """Adds to the sums in the view U, where a sum of 0 has no row."""
    for key, x in values.items():
        site.send({"x": x}, key=key)
    running = site.start_all({site.u: site.definition(sql)}, until_end=True)
    running.worker.run()
    running.worker.close()
    assert not running.worker.errors


@pytest.fixture
def sums(site, state):
    site.create(retention="forever")
    write_sums(site, {"a": 1, "b": 2, "c": 3, "d": 4})
    site.refresh(SHOWN)
    assert len(snapshots(state)) == 1


def test_a_new_reader_converts_only_the_later_records(site, state, sums):
    write_sums(site, {"a": 0.5, "b": -2})
    state.keyed = 0
    site.refresh(SHOWN)
    assert state.keyed == 2
    assert [(row["k"], row["x"], row["type"]) for row in site.rows()] == [
        (key, x, "DECIMAL(9,2)") for key, x in (("a", 1.5), ("c", 3), ("d", 4))
    ]


def test_a_reader_of_exact_bytes_has_its_own_snapshot(site, state, sums):
    sql = "select k, decode(_raw) as text from U"
    for _ in range(2):
        site.refresh(sql)
        assert site.rows() == site.query(sql)
    assert len(snapshots(state)) == 2


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 4))])
def test_running_and_new_readers_equal_the_query(site, state, sums, seed):
    chance = random.Random(seed)
    running = site.start_all({f"{site.v}r": site.definition(SHOWN)})
    totals = {"a": 1, "b": 2, "c": 3, "d": 4}
    for turn in range(6):
        keys = chance.sample("abcde", chance.randint(1, 4))
        values = {key: chance.choice([1, -totals.get(key, 1)]) for key in keys} | {"always": 1}
        totals |= {key: totals.get(key, 0) + x for key, x in values.items()}
        write_sums(site, values, SUMS if turn < 4 else SUMS.replace("9, 2", "12, 3"))
        for path in snapshots(state) if chance.random() < 0.4 else ():
            path.write_bytes(chance.choice([b"", bytes(20) + path.read_bytes()[20:]]))
        wanted = site.query(SHOWN)
        site.refresh(SHOWN)
        assert site.rows() == wanted
        running.until(lambda wanted=wanted: site.rows(f"{site.v}r") == wanted)
        assert len(snapshots(state)) <= 1


def test_erased_records_leave_the_snapshot(site, state, sums):
    [old] = snapshots(state)
    site.admin.erase_records(site.u, keys=["b"])
    site.refresh(SHOWN)
    assert ([row["k"] for row in site.rows()], old.exists()) == (["a", "c", "d"], False)


def test_deleted_records_leave_the_snapshot(site, state, sums):
    running = site.start(SHOWN)
    running.settle()
    site.admin.delete_records(site.u, 0, site.records("U")[1].offset)
    site.query("select 1")
    assert snapshots(state) == []
    running.until(lambda: len(site.rows()) == 3)
    assert site.rows() == site.query(SHOWN)


def compact_behind_the_snapshot(site):
    site.admin.alter_topic(site.u, min_dirty=1, segment_age="1ms")
    first = site.records("U")[0].offset

    def is_compacted():
        write_sums(site, dict.fromkeys("abcd", 1))
        return site.records("U")[0].offset > first + 8

    wait_for(is_compacted, PATIENCE, "a compaction")


def test_any_query_removes_a_snapshot_that_compaction_has_passed(site, state, sums):
    site.query("select 1")
    assert len(snapshots(state)) == 1
    compact_behind_the_snapshot(site)
    site.query("select 1")
    assert snapshots(state) == []


@pytest.mark.real_starts
def test_a_node_removes_a_snapshot_that_compaction_has_passed(tmp_path, state, monkeypatch):
    monkeypatch.setenv("_ZBROKER_COLUMNS_INTERVAL_S", "0.1")
    monkeypatch.delenv("ZBROKER_STATE_DIR")
    node = NodeProcess(tmp_path / "node").start()
    try:
        state.path = node.data / "app-state"
        with Site(node.servers, node.admin, "t") as site:
            monkeypatch.setenv("ZBROKER_STATE_DIR", str(state.path))
            site.create(retention="forever")
            write_sums(site, {"a": 1, "b": 2, "c": 3, "d": 4})

            def has_snapshot():
                site.refresh(SHOWN)  # so eager a cleaner may remove the topic's folder before that has its label
                return snapshots(state)

            found = wait_for(has_snapshot, PATIENCE, "a snapshot")
            assert has_snapshot() == found
            monkeypatch.setenv("ZBROKER_STATE_DIR", str(tmp_path / "elsewhere"))
            compact_behind_the_snapshot(site)
            wait_for(lambda: not snapshots(state), PATIENCE, "the node to remove the snapshot")
    finally:
        node.close()


@contextlib.contextmanager
def reading_sums(client, topic):
    """Yields a function that brings a copy of the view's topic up to date, as the port does, and returns its sums."""
    with contextlib.closing(Cache(None)) as cache:
        feeds = Feeds(cache, client, print)
        feed, reader = feeds.open(topic, "")

        def is_complete():
            feeds.expect_news(topic.name)
            feeds.read(feed)
            feeds.fill(feed, reader)
            return feed.complete_for(reader) == ALWAYS

        def read():
            wait_for(is_complete, PATIENCE, "the copy")
            return dict(cache.connection.execute(f"select k, x from ({feed.copy.rows()})").fetchall())

        yield read


def test_a_snapshot_shows_nothing_to_a_user_who_may_not_read(state, tmp_path):
    cluster_key(tmp_path / "admin.key").write()
    with running_node(tmp_path / "node", key=tmp_path / "admin.key") as node:
        node.admin.create_topic("sums", cleanup="compact")
        node.admin.add_user("device", tmp_path / "device.key", write="sums")
        with Producer(node.servers, key=node.key) as producer:
            for key in "abc":
                headers = {ROW_HEADER: key, REPLACES_HEADER: "", TABLE_HEADER: KEYS}
                producer.send("sums", json.dumps({"k": key, "x": 1}), key, headers=headers).result(PATIENCE)
        with StreamsClient(node.servers, PATIENCE, key=node.key) as client:
            [topic] = [one for one in client.metadata().topics if one.name == "sums"]
            with reading_sums(client, topic) as read:
                assert read() == dict.fromkeys("abc", 1)
        [snapshot] = snapshots(state)
        with (
            StreamsClient(node.servers, PATIENCE, key=tmp_path / "device.key") as client,
            reading_sums(client, topic) as read,
            pytest.raises(Forbidden),
        ):
            read()
        assert snapshots(state) == [snapshot]


@pytest.mark.real_starts
def test_a_reader_gives_up_its_snapshot_when_the_node_starts_from_an_old_image(state, tmp_path):
    with running_site(tmp_path) as machine, Site(machine.servers, machine.node.admin, "t") as site:
        site.create(retention="forever")
        write_sums(site, {"a": 1, "b": 2, "c": 3})
        machine.take_image()
        write_sums(site, {"a": 10})
        site.refresh(SHOWN)
        with StreamsClient(site.servers, PATIENCE) as client:
            [topic] = [one for one in client.metadata().topics if one.name == site.u]
            with reading_sums(client, topic) as read:
                state.keyed = 0
                assert (read(), state.keyed) == ({"a": 11, "b": 2, "c": 3}, 0)
                machine.boot_image()
                with site.afresh() as booted:
                    write_sums(booted, {"b": 20, "c": 30})
                assert read() == {"a": 1, "b": 22, "c": 33}


def test_a_column_that_no_row_has_any_more_is_not_passed_on(site, state):
    site.create(retention="forever")
    write_sums(site, dict.fromkeys("abcd", 1), SUMS.replace("as first", "as first, 'x' as dropped"))
    running = site.start(SHOWN)
    running.settle()
    [before] = snapshots(state)
    write_sums(site, dict.fromkeys("abcd", 1))
    wanted = site.query(SHOWN)
    running.until(lambda: site.rows() == wanted)
    assert snapshots(state) == [before], "only this one goes with the column's values"
