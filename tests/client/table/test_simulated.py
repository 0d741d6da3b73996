"""Tables in the simulated cluster: rival writers, fail-overs, lost replies, and logs that change under a reader."""

from __future__ import annotations

import random

import msgspec
import pytest
from client.table.simulated_table import SimulatedTable
from simulation.scenario import Scenario

from zbroker.client.admin.operations import ask
from zbroker.client.partition_writer import PartitionWriter
from zbroker.client.table.writer import ABSENT
from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.core.broker.requests import conditional_produce, request_handler
from zbroker.errors import (
    Conflict,
    Forbidden,
    InvalidRequest,
    MessageTooLarge,
    UnknownTopic,
    ZBrokerError,
)
from zbroker.protocol import messages
from zbroker.protocol.batch import encode_batch
from zbroker.protocol.features import FEATURE_LEVEL
from zbroker.testing.simulator.clients import SimulatedAdmin
from zbroker.testing.simulator.cluster import SimulatedCluster


def one_node(keys=None, **settings):
    cluster = SimulatedCluster(1, 1, **({} if keys is None else {"keys": keys}))
    cluster.form()
    admin = SimulatedAdmin("admin", cluster)
    admin.create_topic("t", **{"partitions": 1, "cleanup": "compact", **settings})
    return cluster, admin


def log_of(cluster):
    (log,) = (each[0].log for each in cluster.machines["n1"].broker.partitions.values() if each[0].topic == "t")
    return log


async def increase(table, key, times, revisions):
    """Adds 1 so many times. `revisions` has those of all finished writes of the key."""
    while times:
        finished = max(revisions, default=ABSENT)
        await table.reader.catch_up()
        record = table.reader.copy.records.get(key)
        count, revision = (int(record.value), record.offset) if record else (0, ABSENT)
        assert revision >= finished, "a stale read"
        try:
            revisions.append(await table.writer.write(key, b"%d" % (count + 1), revision))
        except Conflict:
            continue
        times -= 1


@pytest.mark.slow
def test_one_create_wins():
    cluster = Scenario(cleanup="compact").cluster
    tables = [SimulatedTable(cluster) for _ in range(5)]
    for key in (b"a", b"b", b""):
        ends = [table.start(table.writer.write(key, table.name.encode(), ABSENT)) for table in tables]
        cluster.run_until(lambda ends=ends: all(ends), 20)
        ((winner, revision),) = (
            (table, end) for table, (end,) in zip(tables, ends, strict=True) if not isinstance(end, Conflict)
        )
        assert [end.details["revision"] for (end,) in ends if end != revision] == [revision] * 4
        assert {table.items()[key] for table in tables} == {winner.name.encode()}


@pytest.mark.long_cases("[2-4]")
@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (2, 3, 4))])
def test_a_counter_is_exact_through_fail_overs_and_lost_replies(seed):
    scenario, chance, revisions = Scenario(seed, cleanup="compact"), random.Random(seed), []
    cluster = scenario.cluster
    tables = [SimulatedTable(cluster, timeout=40.0) for _ in range(3)]
    watcher, watched = SimulatedTable(cluster, timeout=40.0), []

    async def watch():
        while True:
            watched.extend(int(record.value) for record in (await watcher.reader.changes()))

    assert watcher.changes() == []
    watch_end = watcher.start(watch())
    for table in tables:
        table.reply_loss = 0.2
    faults = [lambda node: node.kill(), lambda node: node.freeze(), scenario.cut_off]
    for fault in chance.sample(faults, 3):
        ends = [table.start(increase(table, b"n", 8, revisions)) for table in tables]
        some = len(revisions) + chance.randint(1, 10)
        cluster.run_until(lambda some=some: len(revisions) >= some, 60)
        cluster.run(chance.random() / 100)
        fault(scenario.leader)
        cluster.run_until(lambda ends=ends: all(ends), 120)
        assert ends == [[None]] * 3
        cluster.run_until(lambda: len(watched) >= len(revisions), 20, "the watch has left the old leader")
        cluster.heal()
        cluster.run_until(scenario.in_sync, 30)
    assert SimulatedTable(cluster).items() == {b"n": b"72"}
    assert (watched, watch_end) == (list(range(1, 73)), [])
    assert sum(table.duplicates for table in tables)


@pytest.mark.slow
def test_writers_of_different_keys_never_conflict_and_all_get_turns():
    cluster = Scenario(cleanup="compact").cluster
    tables = [SimulatedTable(cluster) for _ in range(3)]

    async def write(table):
        revision = ABSENT
        while True:
            revision = await table.writer.write(table.name.encode(), b"", revision)

    ends = [table.start(write(table)) for table in tables]
    cluster.run_until(lambda: any(ends) or all((table.writer.sequence or 0) >= 5 for table in tables), 5)
    assert not any(ends)


@pytest.mark.slow
def test_conditional_writes_are_not_starved_by_writes_to_other_keys():
    cluster = Scenario(cleanup="compact").cluster
    table, *others = (SimulatedTable(cluster) for _ in range(5))

    async def write(other):
        while True:
            await other.writer.write(other.name.encode(), b"", None)

    ends = [other.start(write(other)) for other in others]
    cluster.run_until(lambda: all(other.reader.answers > 3 for other in others), 5)
    first = revision = table.put(b"k", b"", ABSENT)
    before = table.reader.answers
    for _ in range(10):
        revision = table.put(b"k", b"", revision)
    assert revision - first > 40, "the others have written in between"
    assert table.reader.answers - before <= 10 * 4
    assert not any(ends)


@pytest.mark.slow
def test_a_leader_that_ignores_by_key_still_compares_and_sets(monkeypatch):
    holds = conditional_produce._condition_holds

    def holds_for_all_keys(partition, request, *rest):
        return holds(partition, msgspec.structs.replace(request, by_key=False), *rest)

    monkeypatch.setattr(conditional_produce, "_condition_holds", holds_for_all_keys)
    cluster, _ = one_node()
    tables = [SimulatedTable(cluster) for _ in range(4)]
    ends = [table.start(increase(table, b"%d" % (number % 2), 5, [])) for number, table in enumerate(tables)]
    cluster.run_until(lambda: all(ends), 20)
    assert tables[0].items() == {b"0": b"10", b"1": b"10"}


@pytest.mark.slow
@pytest.mark.parametrize(("settings", "keeps_history"), [({}, False), ({"segment_age": "7d"}, True)])
def test_a_table_is_compacted_once_half_of_it_is_new_unless_its_segments_are_set(settings, keeps_history):
    cluster, _ = one_node(**settings)
    table = SimulatedTable(cluster)
    for _ in range(3):
        for number in range(30):
            table.put(b"%d" % (number % 2), bytes([number]) * 10_000)
        cluster.run(5)
        assert (log_of(cluster).size > 290_000) == keeps_history
    assert SimulatedTable(cluster).items() == table.items() == {b"0": b"\x1c" * 10_000, b"1": b"\x1d" * 10_000}


def test_a_key_is_not_missed_if_its_value_is_compacted_away_during_a_read():
    cluster, _ = one_node()
    writer, reader = SimulatedTable(cluster), SimulatedTable(cluster)
    writer.put(b"k", b"first")
    reader.items()
    end = writer.put(b"k", b"acknowledged") + 1  # the read is told this end, and is slow to fetch
    for number in range(4):
        writer.put(b"%d" % number, bytes(600_000))
    writer.put(b"k", b"newest")
    writer.put(b"filler", bytes(600_000))
    cluster.run_until(lambda: log_of(cluster).cleaner.state.first_dirty_offset > end + 4, 20)
    reader.call(reader.reader.catch_up(end))
    assert reader.reader.copy.records[b"k"].value == b"newest"


def test_a_write_after_one_that_was_given_up_is_no_duplicate():
    cluster, _ = one_node()
    table = SimulatedTable(cluster, timeout=1.0)
    table.put(b"k", b"first")
    table.reply_loss = 1.0
    with pytest.raises(ZBrokerError) as failed:
        table.put(b"k", b"unknown")
    assert failed.value.outcome_unknown
    table.reply_loss = 0.0
    assert table.put(b"other", b"next") == 2
    assert table.items() == {b"k": b"unknown", b"other": b"next"}


@pytest.mark.slow
def test_a_deposed_leader_answers_no_conflict():
    scenario = Scenario(cleanup="compact")
    table, old = SimulatedTable(scenario.cluster), scenario.leader
    table.put(b"k", b"1")
    scenario.cut_off(old)
    scenario.another_leads(old)
    table.put(b"k", b"2")
    batch = encode_batch([(0, b"k", b"3", ())], base_timestamp=1, max_timestamp=1)
    answers = scenario.ask(old.name, messages.ProduceIf(topic="t", expected_end_offset=2), batch)
    scenario.cluster.run_until(lambda: answers, 20)
    assert (answers[0].retriable, answers[0].outcome_unknown) == (True, False)


@pytest.mark.slow
def test_a_record_that_is_never_committed_causes_no_conflict():
    scenario = Scenario(cleanup="compact")
    SimulatedTable(scenario.cluster).put(b"k", b"1")
    old, batch = scenario.leader, encode_batch([(0, b"k", b"2", ())], base_timestamp=1, max_timestamp=1)
    scenario.cut_off(old)
    first, second = (
        scenario.ask(old.name, messages.ProduceIf(topic="t", expected_end_offset=1, timeout=2000), batch) for _ in "12"
    )
    scenario.cluster.run_until(lambda: first and second, 20)
    assert [(each.retriable, each.outcome_unknown) for each in first + second] == [(True, True), (True, False)]


@pytest.mark.slow
def test_a_write_that_a_returning_leader_commits_is_not_reported_as_refused():
    scenario = Scenario(cleanup="compact", replicas=2)
    cluster, old, (new,) = scenario.cluster, scenario.leader, scenario.followers
    table, revision = with_log_version(cluster)
    cluster.run(0.5)  # the follower learns the high watermark
    scenario.cut_off(old)
    with pytest.raises(ZBrokerError) as failed:
        table.put(b"k", b"2", revision)
    new.kill()
    cluster.network.mend()
    cluster.run_until(lambda: scenario.state.leader == old.name, 60)
    new.start()
    cluster.run_until(scenario.in_sync, 60)
    assert (table.items(), failed.value.outcome_unknown) == ({b"k": b"2"}, True)


@pytest.mark.slow
def test_a_reader_that_has_missed_a_tombstone_starts_over():
    cluster, _ = one_node(segment_size="64KiB", tombstone_grace="1s", min_dirty=1)
    writer, reader, watcher = (SimulatedTable(cluster) for _ in range(3))
    for key in (b"kept", b"gone", b"changed", b""):
        writer.put(key, b"")
    assert list(reader.items().items()) == watcher.changes()
    tombstone = writer.put(b"gone", None)
    writer.put(b"changed", b"new")
    while log_of(cluster).cleaner.state.tombstones_removed_below <= tombstone or log_of(cluster).cleaner.is_running:
        assert cluster.now < 300
        writer.put(b"filler", bytes(40_000))
        cluster.run(1)
    writer.put(b"filler", None)
    assert reader.items() == SimulatedTable(cluster).items() == {b"kept": b"", b"changed": b"new", b"": b""}
    assert watcher.changes() == [(b"gone", None), (b"changed", b"new")]


@pytest.mark.slow
def test_a_reader_forgets_what_the_cluster_has_lost():
    scenario = Scenario(cleanup="compact", replicas=2, min_insync=1)
    cluster, old, (behind,) = scenario.cluster, scenario.leader, scenario.followers
    table, watcher = SimulatedTable(cluster), SimulatedTable(cluster)
    table.put(b"kept", b"1")
    behind.kill()
    lost = table.put(b"lost", b"2")
    assert list(table.items().items()) == watcher.changes()
    old.kill()
    behind.start()
    cluster.run_until(lambda: scenario.state.leader is None, 30)
    scenario.invariants.committed_log(partition_folder(scenario.topic_id, 0)).given_up = True
    scenario.admin.call(messages.AcceptLoss(topic_id=scenario.topic_id, request_id="loss"))
    assert SimulatedTable(cluster).put(b"new", b"3") == lost
    assert table.put(b"lost", b"4", ABSENT) == lost + 1
    assert table.items() == {b"kept": b"1", b"new": b"3", b"lost": b"4"}
    assert watcher.changes() == [(b"new", b"3"), (b"lost", b"4")]


@pytest.mark.slow
def test_deleted_records_are_gone_for_old_readers_too():
    cluster, admin = one_node()
    table, watcher = SimulatedTable(cluster), SimulatedTable(cluster)
    table.put(b"a", b"1")
    table.put(b"b", b"2")
    assert list(table.items().items()) == watcher.changes()
    admin.call(messages.DeleteRecords(topic="t", before_offset=1))
    assert (table.items(), watcher.changes()) == ({b"b": b"2"}, [(b"a", None)])
    admin.call(messages.DeleteRecords(topic="t", before_offset=2))
    assert table.put(b"b", b"3", ABSENT) == 2


def with_log_version(cluster, value=b"1"):
    """Returns a table whose next conditional write does not ask first, and the revision of its key `k`."""
    table = SimulatedTable(cluster)
    revision = table.put(b"k", value, ABSENT)
    assert table.reader.copy.log_version
    return table, revision


@pytest.mark.parametrize("timestamp", ["create", "append"])
def test_a_series_of_conditional_writes_takes_one_request_each(timestamp):
    cluster, admin = one_node()
    table, revision = with_log_version(cluster)
    admin.call(messages.AlterTopic(name="t", settings={"timestamp": timestamp}))
    before = table.reader.answers
    for value in (b"2", b"3", b"4"):
        revision = table.put(b"k", value, revision)
    assert table.reader.answers == before + 3
    other = SimulatedTable(cluster)
    other.items()
    assert (table.reader.copy.records, table.reader.copy.last) == (other.reader.copy.records, other.reader.copy.last)


def test_a_copy_that_is_behind_neither_accepts_an_old_revision_nor_refuses_the_new_one():
    cluster, _ = one_node()
    table, old = with_log_version(cluster)
    rival = SimulatedTable(cluster)
    new = rival.put(b"k", b"2")
    with pytest.raises(Conflict) as refused:
        table.put(b"k", b"stale", old)
    assert refused.value.details["revision"] == new
    table.items()
    table.put(b"k", b"4", rival.put(b"k", b"3"))
    assert rival.items() == {b"k": b"4"}


def test_a_write_behind_another_keys_record_does_not_skip_that_record():
    cluster, _ = one_node()
    table, old = with_log_version(cluster)
    SimulatedTable(cluster).put(b"other", b"1")
    table.put(b"k", b"2", old)
    with pytest.raises(Conflict):
        table.put(b"k", b"stale", old)
    assert table.items() == {b"k": b"2", b"other": b"1"}


def test_a_revision_that_was_just_deleted_is_refused():
    cluster, admin = one_node()
    table, revision = with_log_version(cluster)
    admin.call(messages.DeleteRecords(topic="t", before_offset=revision + 1))
    with pytest.raises(Conflict, match="has no value"):
        table.put(b"k", b"stale", revision)


def test_a_log_version_does_not_return_with_an_old_disk_image():
    cluster, _ = one_node()
    machine, versions = cluster.machines["n1"], []
    SimulatedTable(cluster).put(b"other", b"1")
    image = machine.copy_folder()
    for _ in range(2):
        machine.kill()
        machine.restore_folder(image)
        machine.start()
        table = SimulatedTable(cluster)
        table.items()
        versions.append(table.reader.copy.log_version)
    assert all(versions)
    assert versions[0] != versions[1]


def test_a_cluster_that_may_have_older_nodes_gives_no_log_version(monkeypatch):
    monkeypatch.setattr(request_handler, "LOG_VERSION_LEVEL", FEATURE_LEVEL + 1)
    table = SimulatedTable(one_node()[0])
    revision = table.put(b"k", b"1", ABSENT)
    assert not table.reader.copy.log_version
    assert table.put(b"k", b"2", revision) == revision + 1


def test_a_topic_that_is_made_again_is_a_new_table():
    cluster, admin = one_node()
    table, blind, watcher = (SimulatedTable(cluster) for _ in range(3))
    revision = blind.put(b"k", b"old")
    blind.put(b"other", b"old")
    assert list(table.items().items()) == watcher.changes()
    admin.delete_topic("t")
    admin.create_topic("t", partitions=1, cleanup="compact")
    assert blind.put(b"k", b"new") == revision
    with pytest.raises(Conflict):
        table.put(b"k", b"from old", revision)
    assert (table.items(), watcher.changes()) == ({b"k": b"new"}, [(b"other", None), (b"k", b"new")])
    admin.delete_topic("t")
    for call in (table.items, watcher.changes, lambda: blind.put(b"k", b"")):
        with pytest.raises(UnknownTopic, match="`zbroker topic create t --partitions 1 --set cleanup=compact`"):
            call()


@pytest.mark.parametrize("change", [{"partitions": 2}, {"cleanup": "delete"}, {"cleanup": "compact,delete"}])
def test_a_topic_that_is_changed_is_no_table_any_more(change):
    cluster, admin = one_node()
    table, watcher = SimulatedTable(cluster), SimulatedTable(cluster)
    table.put(b"k", b"1")
    watcher.changes()
    admin.call(messages.AlterTopic(name="t", settings=change, request_id="alter"))
    cluster.run(1)
    for call in (table.items, watcher.changes, lambda: table.put(b"k", b"2")):
        with pytest.raises(InvalidRequest, match="so it is not a table"):
            call()


def test_a_record_that_is_too_large_is_refused_for_certain():
    table = SimulatedTable(one_node(max_batch="1KiB")[0])
    with pytest.raises(MessageTooLarge, match="max_batch=1024") as refused:
        table.put(b"k", bytes(1024))
    assert not refused.value.outcome_unknown
    assert table.put(b"k", bytes(900), ABSENT) == 0


def test_conditional_writes_keep_to_their_users_rate():
    cluster, admin = one_node(keys=True)
    admin.limit_clients(read=("t",), write=("t",), rate=100_000)
    table, revision, began = SimulatedTable(cluster), ABSENT, cluster.now
    batch = encode_batch([(0, b"k", bytes(100_000), ())], base_timestamp=1, max_timestamp=1)
    table.call(table.reader.check_topic())
    for end in range(5):
        writer = PartitionWriter(table.reader.exchange, table.reader.leader.partition, 30_000)
        reply = table.call(writer.append(batch, expected_end_offset=end))
        revision = reply.base_offset
    assert reply.slowed
    assert cluster.now - began >= 3
    assert table.put(b"k", b"", revision) == 5


def test_a_condition_needs_the_right_to_read():
    cluster, admin = one_node(keys=True)
    admin.limit_clients(write=("t",))
    table = SimulatedTable(cluster)
    revision = table.put(b"k", b"1")
    with pytest.raises(Forbidden, match="--read"):
        table.put(b"k", b"2", revision)


@pytest.mark.slow
def test_the_jobs_of_a_queue_are_not_compacted_early():
    cluster = SimulatedCluster(1, 3)
    cluster.form()
    admin = SimulatedAdmin("admin", cluster)
    admin.create_topic("t", partitions=1, cleanup="compact")
    table = SimulatedTable(cluster)
    table.call(ask(messages.DeclareQueue(queue="q", topics=["t"]), messages.DeclareQueueReply))
    for _ in range(30):
        table.put(b"k", bytes(10_000))
    cluster.run(5)
    for machine in cluster.machines.values():
        (log,) = (each[0].log for each in machine.broker.partitions.values() if 0 in each and each[0].topic == "t")
        assert log.size > 300_000
