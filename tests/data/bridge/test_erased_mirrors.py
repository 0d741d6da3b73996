"""A mirror loses the copies of erased records, and no other record."""

import contextlib
import json
import re
from unittest.mock import Mock, patch

import pytest
from click.testing import CliRunner
from support.bridges import stored
from support.copies import lagging, one_day, send_readings, wait_for_lagging
from support.patience import PATIENCE
from support.sql import rows_of

from zbroker import Admin, Producer
from zbroker.cli.root import cli
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import find_topic
from zbroker.data.bridge.copy import erasing
from zbroker.data.bridge.copy.own_prefix import OwnPrefix
from zbroker.data.bridge.copy.sink import TopicSink
from zbroker.data.bridge.endpoint import NotFollowed
from zbroker.data.bridge.outbound import following
from zbroker.protocol.messages import Erasure, Topic
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import running_node, wait_for


@pytest.fixture
def copy(run):
    def copy(source, sink, *more):
        status, said = run(f"topic:{source}", f"topic:{sink}", "--group", f"{source}-{sink}", "--until-end", *more)
        assert (status, "warning" in said) == (0, False), said
        return said

    return copy


def numbers_in(servers, topic, **options):
    return [json.loads(record.value)["n"] for record in stored(servers, topic, **options) if record.value]


def test_other_sites_keep_their_records_in_the_mirror_and_behind_it(
    servers, admin, topic, copy, run, sqlite_url, tmp_path
):
    other, middle, last = admin.create_topic(f"{topic}.b").name, f"{topic}.all", f"{topic}.last"

    def follow():
        for source, sink in (topic, middle), (other, middle), (middle, last):
            copy(source, sink)
        assert run(f"topic:{middle}", f"sql:{sqlite_url}", "--table", "t", "--group", "db", "--until-end")[0] == 0
        assert run(f"topic:{middle}", f"parquet:{tmp_path}/archive", "--group", "files", "--until-end")[0] == 0

    for number in 1, 2:
        send_readings(servers, topic, ("a", 1, number), ("b", 1, 10 * number))
        send_readings(servers, other, ("a", 1, 100 * number))
        follow()
    admin.erase_records(topic, keys=["a"])
    send_readings(servers, topic, ("a", 1, 3))
    wait_for_lagging(admin, topic, f"{topic}-{middle}")
    for _ in range(2):
        follow()
        assert numbers_in(servers, middle) == numbers_in(servers, last) == [10, 100, 20, 200, 3]
        assert [row["n"] for row in rows_of(sqlite_url, "t")] == [10, 100, 20, 200, 3]
        admin.delete_group(f"{topic}-{middle}")  # so it applies the erasure again
    parquet = pytest.importorskip("pyarrow.parquet")
    files = sorted((tmp_path / "archive" / middle).glob("*.parquet"))
    assert [number for file in files for number in parquet.read_table(file)["n"].to_pylist()] == [10, 100, 20, 200, 3]
    [erasure] = find_topic(admin, middle).erasures
    assert not erasure.is_whole_keys
    wait_for_lagging(admin, middle)


def test_a_running_mirror_follows_a_correction_in_each_partition(servers, admin, name, bridge):
    admin.create_topic(name, partitions=2)
    for partition in 0, 1:
        send_readings(servers, name, ("a", 0, 4), ("a", 1, 5000), partition=partition)
    running = bridge(f"topic:{name}", f"topic:{name}.copy", "--group", name).ready()
    wait_for(lambda: len(numbers_in(servers, f"{name}.copy")) == 4, PATIENCE, "the copies")
    admin.erase_records(name, keys=["a"], **one_day(1), once="fix")
    send_readings(servers, name, ("a", 1, 5))
    wait_for(lambda: sorted(numbers_in(servers, f"{name}.copy")) == [4, 4, 5], PATIENCE, "the correction")
    wait_for_lagging(admin, name)
    assert (running.stop(), "warning" in running.said) == (0, False)


class Site:
    """A topic, its mirror, and the mirror's table. Other sites send numbers from 100 on."""

    def __init__(self, servers, admin, topic, run, url):
        self.servers, self.admin, self.topic, self.run, self.url = servers, admin, topic, run, url
        self.mirror = admin.create_topic(f"{topic}.copy").name
        self.said = ""

    def send(self, *readings):
        send_readings(self.servers, self.topic, *readings)

    def send_from_elsewhere(self, *readings):
        send_readings(self.servers, self.mirror, *readings)

    def copy(self):
        status, self.said = self.run(
            f"topic:{self.topic}", f"topic:{self.mirror}", "--group", self.topic, "--until-end"
        )
        return status

    def rows(self):
        load = (f"topic:{self.mirror}", f"sql:{self.url}", "--table", "t", "--group", self.mirror, "--until-end")
        assert self.run(*load)[0] == 0
        return sorted(row["n"] for row in rows_of(self.url, "t"))

    def expire(self, keep=0):
        """Has all but the mirror's last records left only in its table."""
        self.rows()
        self.admin.delete_records(self.mirror, 0, self.admin.offsets(self.mirror)[0] - keep)

    def erase(self, key="a", **period):
        """Returns the bridge's status and the table's rows after an erasure."""
        self.admin.erase_records(self.topic, keys=[key], **period)
        return self.copy(), self.rows()

    def settle(self, key):
        """Runs the command that the bridge has named."""
        command = re.findall(r"`zbroker (topic erase .*?)`", self.said)[-1].split()
        done = CliRunner().invoke(cli, [*command, "--record-key", key, "--yes", "--servers", self.servers])
        assert done.exit_code == 0, done.output


@pytest.fixture
def pair(servers, admin, topic, run, sqlite_url):
    return Site(servers, admin, topic, run, sqlite_url)


@contextlib.contextmanager
def storing_no_proof():
    """As in 0.28, or if the bridge is killed before its commit."""
    with patch.object(TopicSink, "proof", return_value=None):
        yield


@pytest.mark.parametrize("keep", [0, 1])
def test_expired_copies_are_reached_whatever_their_offsets(pair, admin, keep):
    pair.send(("a", 0, 0))
    admin.delete_records(pair.topic, 0, 1)
    with Producer(pair.servers, serializer="json", transactional_id=pair.topic) as producer:
        for key, number in ("a", 1), ("b", 2):
            with producer.transaction() as transaction:
                transaction.send(pair.topic, {"n": number}, key)
    pair.copy()
    pair.expire(keep)
    assert pair.erase() == (0, [2])
    assert [one.is_whole_keys for one in find_topic(admin, pair.mirror).erasures] == [True]  # so an app forgets


def test_equal_offsets_erase_no_row_of_another_site_and_the_mirror_is_named(pair, admin):
    pair.send_from_elsewhere(("a", 0, 100))
    pair.send(("a", 0, 0), ("a", 0, 1), ("b", 0, 2))
    admin.delete_records(pair.topic, 0, 1)
    pair.copy()
    pair.expire(keep=2)
    assert pair.erase() == (1, [2, 100])
    pair.send(("c", 0, 3))
    assert pair.erase("b") == (1, [3, 100])
    wait_for(lambda: "2 erasures" in lagging(admin, pair.topic).get(pair.topic, ""), PATIENCE, "the finding")
    assert len(find_topic(admin, pair.mirror).erasures) == 2
    pair.settle("unused")
    assert (pair.copy(), pair.rows()) == (0, [3, 100])
    wait_for_lagging(admin, pair.topic)


def test_copies_that_expired_without_a_proof_go_by_the_named_command(pair):
    pair.send(("a", 0, 1), ("b", 1, 2), ("c", 2, 3))
    with storing_no_proof():
        pair.copy()
    pair.expire(keep=1)
    assert pair.erase("c", **one_day(2)) == (0, [1, 2])  # nothing of that day has expired
    assert pair.erase() == (1, [1, 2])
    pair.settle("a")
    assert (pair.copy(), pair.rows()) == (0, [2])


def test_labels_make_up_for_a_lost_proof(pair, admin):
    pair.send(("a", 0, 1), ("b", 0, 2), ("c", 0, 3))
    with storing_no_proof():
        pair.copy()
        pair.erase("b")
    pair.copy()
    pair.expire()
    assert pair.erase() == (0, [3])


def test_labels_are_not_read_while_the_group_cannot_store_a_proof(pair):
    pair.send(("a", 0, 1))
    with patch.object(BatchClient, "feature_level", return_value=18), patch.object(OwnPrefix, "read_on") as read_on:
        assert (pair.copy(), pair.copy(), read_on.call_count) == (0, 0, 0)
    with patch("zbroker.data.bridge.copy.sink.LONG_READ_S", 0):
        assert (pair.copy(), "copying waits" in pair.said) == (0, True)
        assert (pair.copy(), "copying waits" in pair.said) == (0, False)


def test_a_purge_while_the_bridge_runs_hides_no_other_site(pair, admin):
    write = TopicSink.write

    def write_behind_a_purge(sink, records):
        if not admin.offsets(pair.mirror)[0]:
            pair.send_from_elsewhere(("a", 0, 100))
            pair.rows()
            admin.erase_records(pair.mirror, until=one_day(0)["until"])
        if done := write(sink, records):
            sink._check_at = 0
            sink.idle()
        return done

    pair.send(("a", 1, 1))
    with patch.object(TopicSink, "write", write_behind_a_purge):
        pair.copy()
    assert pair.erase() == (1, [100])


def test_another_sites_record_that_expires_during_the_search_keeps_its_row(pair, admin):
    pair.send_from_elsewhere(("a", 0, 100))
    pair.send(("a", 0, 1), ("b", 0, 2))
    pair.copy()
    pair.rows()
    search = erasing._Mirror.search

    def search_late(mirror, erasures):
        admin.delete_records(pair.mirror, 0, 1)
        return search(mirror, erasures)

    with patch.object(erasing._Mirror, "search", search_late):
        assert pair.erase() == (1, [2, 100])


def test_another_site_ends_the_proof_and_counts_once_its_record_has_expired(pair):
    pair.send(("a", 0, 1), ("b", 0, 2))
    pair.copy()
    pair.send_from_elsewhere(("a", 0, 100), ("b", 0, 200))
    pair.send(("c", 0, 3))
    pair.copy()
    pair.expire(keep=3)
    assert pair.erase() == (0, [2, 3, 100, 200])
    pair.expire(keep=1)
    assert pair.erase("b") == (1, [2, 3, 100, 200])


def test_an_erasure_that_comes_late_spares_an_expired_correction(pair, admin):
    pair.send(("a", 0, 5000))
    pair.copy()
    admin.erase_records(pair.topic, keys=["a"], **one_day(0))
    pair.send(("a", 0, 5))
    with patch.object(TopicSink, "follow", side_effect=NotFollowed("no right")):
        pair.copy()
    pair.expire()
    assert (pair.copy(), pair.rows()) == (1, [5, 5000])


@pytest.mark.parametrize("has_other_site", [False, True])
def test_what_a_purge_has_taken_from_the_mirror_counts_as_expired(pair, admin, has_other_site):
    pair.send(("a", 1, 1), ("a", 0, 2))
    pair.copy()
    pair.send_from_elsewhere(*[("a", 0, 100)] * has_other_site)
    pair.rows()
    admin.erase_records(pair.mirror, until=one_day(0)["until"])
    assert pair.erase() == ((1, [2, 100]) if has_other_site else (0, []))
    assert pair.copy() == has_other_site


def test_a_bridge_takes_the_proof_of_another_members_partition_from_the_group(pair, admin):
    for name in pair.mirror, pair.topic:
        admin.alter_topic(name, partitions=2)
    send_readings(pair.servers, pair.topic, ("a", 0, 1), ("b", 0, 2), partition=1)
    pair.copy()
    pair.rows()
    admin.delete_records(pair.mirror, 1, 2)
    follow = TopicSink.follow
    with patch.object(TopicSink, "follow", lambda sink, topic, noted: follow(sink, topic, {0: noted[0]})):
        assert pair.erase() == (0, [2])


def test_a_new_bridge_has_missed_no_earlier_erasure(pair):
    pair.send_from_elsewhere(("a", 0, 100))
    pair.expire()
    pair.send(("a", 0, 1), ("b", 0, 2))
    assert (pair.erase(), pair.copy()) == ((0, [2, 100]), 0)


def test_a_deleted_group_hides_no_expired_copy_and_repeats_no_erasure(pair, admin):
    pair.send(("a", 0, 1), ("b", 0, 2), ("c", 0, 3))
    pair.copy()
    pair.expire(keep=1)
    assert pair.erase() == (0, [2, 3])
    admin.delete_group(pair.topic)
    assert pair.erase("b") == (1, [2, 3])
    assert "1 erasure cannot" in pair.said


def test_an_expired_period_in_a_mirror_with_times_of_arrival_is_named(pair, admin):
    admin.alter_topic(pair.mirror, timestamp="append")
    pair.send(("a", 0, 1))
    pair.copy()
    pair.expire()
    assert pair.erase(**one_day(0)) == (1, [1])


@pytest.mark.parametrize("partition", [0, 1])
def test_a_key_that_another_site_shares_is_not_erased_whole(servers, admin, topic, copy, partition):
    sink = admin.create_topic(f"{topic}.copy", partitions=2).name
    send_readings(servers, topic, ("a", 0, 1))
    copy(topic, sink)
    send_readings(servers, sink, ("a", 0, 100), partition=partition)
    admin.erase_records(topic, keys=["a"])
    copy(topic, sink)
    [erasure] = find_topic(admin, sink).erasures
    assert (numbers_in(servers, sink), erasure.is_whole_keys, erasure.reopens) == ([100], False, False)


def test_a_mirror_with_times_of_arrival_objects_only_to_a_period_that_it_has(servers, admin, topic, copy, run):
    sink = admin.create_topic(f"{topic}.copy", timestamp="append").name
    send_readings(servers, topic, ("a", 0, 1), ("a", 1, 2), ("b", 2, 3), ("c", 2, 4))
    admin.erase_records(topic, **one_day(0))
    copy(topic, sink)
    admin.erase_records(topic, keys=["a"], **one_day(2))
    copy(topic, sink)
    admin.erase_records(topic, **one_day(1))
    admin.erase_records(topic, keys=["b"])
    status, said = run(f"topic:{topic}", f"topic:{sink}", "--group", f"{topic}-{sink}", "--until-end")
    assert (status, "time of their arrival" in said, numbers_in(servers, sink)) == (1, True, [2, 4])


def test_a_cluster_that_would_ignore_the_offsets_is_an_obstacle(servers, admin, topic, copy, run):
    sink = admin.create_topic(f"{topic}.copy").name
    send_readings(servers, sink, ("a", 0, 100))
    send_readings(servers, topic, ("a", 0, 1))
    copy(topic, sink)
    admin.erase_records(topic, keys=["a"])
    with patch.object(BatchClient, "feature_level", return_value=18):
        status, said = run(f"topic:{topic}", f"topic:{sink}", "--group", f"{topic}-{sink}", "--until-end")
    assert (status, "finish-upgrade" in said, numbers_in(servers, sink)) == (1, True, [100, 1])
    copy(topic, sink)
    assert numbers_in(servers, sink) == [100]


def test_an_erasure_does_not_go_round_a_circle(servers, admin, topic, run):
    other = admin.create_topic(f"{topic}.b").name
    send_readings(servers, topic, ("a", 0, 1))
    send_readings(servers, other, ("a", 0, 2))
    for is_erased in False, True, True:
        if is_erased:
            admin.erase_records(topic, keys=["a"], **one_day(0), once="fix")
        for source, sink in (topic, other), (other, topic):
            assert run(f"topic:{source}", f"topic:{sink}", "--group", source, "--until-end")[0] == 0
    assert numbers_in(servers, other) == [2]
    assert [len(find_topic(admin, name).erasures) for name in (topic, other)] == [1, 1]


@pytest.mark.parametrize("cleanup", ["compact", "delete"])
def test_a_compacted_mirror_gets_a_tombstone_and_a_compaction(servers, admin, topic, copy, cleanup):
    admin.alter_topic(topic, cleanup=cleanup)
    sink = admin.create_topic(f"{topic}.copy", cleanup="compact").name
    send_readings(servers, topic, ("a", 0, 1), ("b", 0, 2))
    copy(topic, sink)
    admin.erase_records(topic, keys=["a"])
    copy(topic, sink)
    assert [(record.key, bool(record.value)) for record in stored(servers, sink)] == [(b"b", True), (b"a", False)]
    assert sorted(one.is_compaction for one in find_topic(admin, sink).erasures) == [False, True]
    wait_for_lagging(admin, topic)


@pytest.mark.keyless("it makes its own key")
def test_a_mirror_without_the_right_goes_on_and_follows_later(servers, admin, topic, run, tmp_path):
    key = tmp_path / "cluster.key"
    cluster_key(key).write()
    with running_node(tmp_path / "sink", key=key) as node, Admin(node.servers, PATIENCE, key=key) as sink:
        sink.create_topic(topic)
        sink.add_user("site", tmp_path / "site.key", read=topic, write=topic)
        command = (f"topic:{topic}", f"topic:{topic}", "--group", topic, "--until-end", "--to-servers", node.servers)
        command += ("--to-key", tmp_path / "site.key")
        send_readings(servers, topic, ("a", 0, 4), ("a", 1, 5000))
        assert run(*command)[0] == 0
        admin.erase_records(topic, keys=["a"], **one_day(1))
        send_readings(servers, topic, ("a", 1, 5))
        assert (run(*command)[0], numbers_in(node.servers, topic, key=key)) == (1, [4, 5000, 5])
        advice = f"user allow NAME --manage {topic}"
        wait_for(lambda: advice in wait_for_lagging(admin, topic, topic)[topic], PATIENCE, "the right")
        sink.allow("site", manage=topic)
        assert (run(*command)[0], numbers_in(node.servers, topic, key=key)) == (0, [4, 5])
    wait_for_lagging(admin, topic)


def test_deleting_the_group_ends_the_finding_and_a_reset_does_not(servers, admin, topic, copy):
    with Producer(servers) as producer:
        producer.send(topic, b"1", b"a")
    copy(topic, f"{topic}.copy")
    group = f"{topic}-{topic}.copy"
    admin.reset_group(group, "earliest")
    admin.erase_records(topic, keys=["a"])
    wait_for_lagging(admin, topic, group)
    admin.delete_group(group)
    wait_for_lagging(admin, topic)


def test_a_quiet_bridge_notices_the_end_of_an_upgrade(monkeypatch):
    clock, admin = Mock(return_value=0), Mock(**{"feature_level.side_effect": [18, 19]})
    monkeypatch.setattr(following, "monotonic", clock)
    watch = following.UpgradeWatch(admin)
    assert [watch.is_finished(), watch.is_finished()] == [False, False]
    clock.return_value = following.UPGRADE_LOOK_S
    assert [watch.is_finished(), watch.is_finished()] == [True, True]


def test_an_erasure_that_reaches_copies_shows_the_end_of_an_upgrade_at_once():
    watch = following.UpgradeWatch(Mock(**{"feature_level.return_value": 18}))
    for reaches_copies in False, True:
        watch.note(Topic(name="t", erasures=(Erasure("e", (), reaches_copies=reaches_copies),)))
        assert watch.is_finished() == reaches_copies
