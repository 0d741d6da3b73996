"""Bridges from topics to topics, and the rights that bridges need."""

from __future__ import annotations

import contextlib
import itertools

import pytest
import zmq
from click.testing import CliRunner
from msgspec.structs import replace
from support.bridges import count, fill, numbers, stored, tcp, values
from support.patience import PATIENCE
from support.sql import write_all

from zbroker import Admin, Producer, TopicPartition
from zbroker.cli.root import cli
from zbroker.client.admin.batch_client import BatchClient
from zbroker.data.bridge.copy.sink import TopicSink
from zbroker.data.bridge.endpoint import BridgeRun, PositionsMoved
from zbroker.data.bridge.settings import BridgeSettings, End
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import running_node, wait_for


def test_a_pattern_copies_each_topic_into_one_like_it(servers, admin, name, bridge):
    source = admin.create_topic(f"{name}.a", 2, cleanup="compact", max_batch="1MiB")
    headers = [("unit", b"K"), ("zbroker.source", b"older/0/0"), ("none", None)]
    fill(servers, source.name, [b"1", None], [b"k", b"k"], partition=1, timestamp=1_700_000_000_000, headers=headers)
    copier = bridge(f"topic:{name}.*", "topic:site.{topic}", "--group", name).ready()
    admin.create_topic(f"{name}.later")
    fill(servers, f"{name}.later", [b"2"])
    wait_for(lambda: len(stored(servers, f"site.{name}.*")) == 3, PATIENCE)
    assert copier.stop() == 0
    sink = admin.describe_topic(f"site.{name}.a")
    assert (len(sink.partitions), sink.settings["cleanup"], sink.settings["max_batch"]) == (2, "compact", "1MiB")
    last = stored(servers, sink.name)[-1]
    assert (last.partition, last.timestamp, last.key, last.value) == (1, 1_700_000_000_000, b"k", None)
    assert last.headers == (("unit", b"K"), ("none", None), ("zbroker.source", f"{source.id}/1/1".encode()))
    assert admin.describe_group(name).lag == 0


def test_the_sink_decides_where_to_go_on_and_deleted_records_are_counted(servers, admin, topic, run):
    command = (f"topic:{topic}", "topic:{topic}.copy", "--until-end", "--group")
    fill(servers, topic, numbers(0, 5))
    assert run(*command, f"{topic}-1")[0] == 0
    fill(servers, topic, numbers(5, 20))
    admin.delete_records(topic, 0, 12)
    status, said = run(*command, f"{topic}-2")
    assert status == 1
    assert f"offsets 5 to 11 of {topic}/0 were deleted before the bridge read them" in said
    assert said.endswith("8 messages, 7 dropped\n")
    assert values(servers, f"{topic}.copy") == numbers(0, 5) + numbers(12, 20)

    admin.delete_topic(topic)
    admin.create_topic(topic)
    fill(servers, topic, [b"of the new topic"])
    assert run(*command, f"{topic}-2")[0] == 0
    assert values(servers, f"{topic}.copy")[13:] == [b"of the new topic"]


@pytest.mark.parametrize("size", [100_000, 900_000])
def test_a_record_that_the_sink_refuses_stops_the_copy_without_a_gap(size, servers, admin, topic, run):
    admin.create_topic(f"{topic}.copy", max_batch="64KiB")
    contents = [b"before", bytes(size), b"after"]
    fill(servers, topic, contents)
    command = (f"topic:{topic}", "topic:{topic}.copy", "--until-end", "--group", topic)
    status, said = run(*command)
    assert status == 1
    assert f"offset 1 of {topic}/0 was not copied" in said
    assert "--set max_batch=SIZE" in said
    admin.alter_topic(f"{topic}.copy", max_batch="1MiB")
    assert run(*command)[0] == 0
    assert values(servers, f"{topic}.copy") == contents


def test_what_is_wrong_at_the_start_is_named_with_the_way_out(admin, topic, run, program, tmp_path):
    admin.create_topic(f"{topic}.wide", 2)
    program(zmq.PUB, bind=(taken := tcp()))
    (tmp_path / "notes").write_text("kept")
    for arguments, expected in [
        ((f"pull:{tcp()}", "topic:nowhere"), "`zbroker topic create nowhere`"),
        (("topic:nowhere", f"push:{tcp()}"), "'nowhere'"),
        ((f"pull:{tcp()}", f"topic:{topic}", "--partition", 1), "has no partition 1"),
        ((f"sub:{taken}", f"topic:{topic}", "--bind"), "leave out --bind"),
        ((f"pull:ipc://{tmp_path}/notes", f"topic:{topic}", "--bind"), "choose another path"),
        ((f"topic:{topic}", f"topic:{topic}", "--group", "g"), "would copy its own copies"),
        (("topic:*.daq", "topic:hall1.{topic}", "--group", "g"), "would copy its own copies"),
        ((f"topic:{topic}.wide", f"topic:{topic}", "--group", "g"), f"`zbroker topic alter {topic} --partitions 2`"),
    ]:
        status, said = run(*arguments)
        assert (status, said.count("\n"), expected in said) == (1, 1, True), said
    assert (tmp_path / "notes").read_text() == "kept"


def test_missing_rights_are_found_at_the_start_and_end_a_running_bridge(servers, topic, run, bridge, tmp_path):
    cluster_key(tmp_path / "cluster.key").write()
    with (
        running_node(tmp_path / "central", key=tmp_path / "cluster.key") as node,
        Admin(node.servers, key=node.key) as central,
    ):
        central.create_topic("open")
        central.add_user("hall1", key := tmp_path / "hall1.key", read=["open"])
        there = ("--servers", node.servers, "--key", key)
        assert "user allow hall1 --write open" in run(f"pull:{tcp()}", "topic:open", *there)[1]
        assert "user allow hall1 --group g" in run("topic:open", f"push:{tcp()}", "--group", "g", *there)[1]
        assert "user allow hall1 --read other" in run("topic:other", f"push:{tcp()}", *there)[1]

        command = (f"topic:{topic}", "topic:hall1.daq", "--group", topic, "--to-key", key)
        central.allow("hall1", write=["hall1.*"])
        assert "`zbroker topic create hall1.daq --partitions 1" in run(*command)[1]
        central.create_topic("hall1.daq")
        assert "user allow hall1 --read hall1.daq" in run(*command)[1]
        central.allow("hall1", read=["hall1.*"])
        uplink = bridge(*command)
        fill(servers, topic, [b"copied"])
        wait_for(lambda: count(central, "hall1.daq") == 1, PATIENCE)
        central.deny("hall1", write=["hall1.*"])
        fill(servers, topic, [b"refused"])
        assert uplink.wait() == 1
        assert f"offset 1 of {topic}/0 was not copied: user hall1 may not write" in uplink.said


def test_a_new_sink_keeps_its_records_for_ever(admin, name, run):
    admin.create_topic(name, retention="30d")
    run(f"topic:{name}", "topic:{topic}.copy", "--group", name, "--until-end")
    assert admin.describe_topic(f"{name}.copy").settings["retention"] == "forever"


@pytest.mark.parametrize(("start", "first"), [((), 0), (("--from", 2), 2), (("--from", "-1h"), 0)])
def test_a_sink_that_was_deleted_is_filled_again(start, first, servers, admin, topic, run):
    command = (f"topic:{topic}", "topic:{topic}.copy", "--group", topic, "--until-end", *start)
    fill(servers, topic, numbers(0, 5))
    assert "warning" not in run(*command)[1]
    admin.delete_topic(f"{topic}.copy")
    fill(servers, topic, numbers(5, 7))
    assert f"it gets the records from offset {first} on" in run(*command)[1]
    assert values(servers, f"{topic}.copy") == numbers(first, 7)


def test_a_running_copy_waits_for_its_deleted_sink(servers, admin, topic, bridge):
    copier = bridge(f"topic:{topic}", "topic:{topic}.copy", "--group", topic).ready()
    fill(servers, topic, numbers(0, 2))
    wait_for(lambda: count(admin, f"{topic}.copy") == 2, PATIENCE)
    admin.delete_topic(f"{topic}.copy")
    fill(servers, topic, numbers(2, 4))
    copier.wait_to_say("has to be restored or created again")
    admin.create_topic(f"{topic}.copy")
    wait_for(lambda: values(servers, f"{topic}.copy") == numbers(0, 4), PATIENCE)


@contextlib.contextmanager
def open_copy(servers, topic, said):
    """Yields the open sink of a copy of the topic. Its warnings are appended to `said`."""
    settings = BridgeSettings(End("topic", topic), End("topic", f"{topic}.copy"), servers, group=topic)
    with (
        BatchClient(servers, PATIENCE) as client,
        contextlib.closing(TopicSink(BridgeRun(settings, said.append, said.append), client)) as copy,
    ):
        copy.open([topic])
        yield copy


@pytest.mark.parametrize("committed", [None, 0])
def test_a_sink_that_is_replaced_before_the_next_commit_gets_all_records(servers, admin, topic, committed):
    sink = f"{topic}.copy"
    tp = TopicPartition(topic, 0)
    fill(servers, topic, numbers(0, 2))
    if committed is not None:
        admin.reset_group(topic, {tp: committed}, [tp])
    with open_copy(servers, topic, []) as copy:
        copy.starts([tp])
        write_all(copy, stored(servers, topic))
        admin.delete_topic(sink)
        admin.create_topic(sink)
        assert copy.starts([tp]) == {tp: 0}


def test_a_replaced_sink_with_another_writer_is_reported_before_the_first_commit(servers, admin, topic):
    sink = f"{topic}.copy"
    tp = TopicPartition(topic, 0)
    fill(servers, topic, numbers(0, 2))
    said = []
    with open_copy(servers, topic, said) as copy:
        copy.starts([tp])
        write_all(copy, stored(servers, topic))
        admin.delete_topic(sink)
        admin.create_topic(sink)
        fill(servers, sink, [b"other"])
        copy.starts([tp])
    assert "has no copy of a record" in "".join(said)


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_partitions_first_copy_does_not_go_into_a_replaced_sink(servers, admin, name, run, has_begun):
    sink = f"{name}.copy"
    admin.create_topic(name, 2)
    partitions = [TopicPartition(name, 0), TopicPartition(name, 1)]
    fill(servers, name, [b"old"], partition=1)
    run(f"topic:{name}", f"topic:{sink}", "--group", name, "--until-end")
    fill(servers, name, [b"first"], partition=0)
    fill(servers, name, [b"new"], partition=1)
    records = {record.value: record for record in stored(servers, name)}
    said = []
    with open_copy(servers, name, said) as copy:
        copy.starts(partitions)
        if has_begun:
            write_all(copy, [records[b"first"]])
        admin.delete_topic(sink)
        admin.create_topic(sink, 2)
        fill(servers, sink, [b"other"], partition=1)
        with pytest.raises(PositionsMoved):
            write_all(copy, [records[b"new"]])
        copy.starts(partitions)
    assert values(servers, sink) == [b"other"]
    assert f"the sink {sink}/1 has no copy of a record" in "".join(said)


def test_an_emptied_sink_goes_on_at_the_groups_offset(servers, admin, topic, run):
    command = (f"topic:{topic}", "topic:{topic}.copy", "--group", topic, "--until-end")
    fill(servers, topic, numbers(0, 5))
    run(*command)
    admin.delete_records(f"{topic}.copy", 0, 5)
    assert "trusts its group's offset, 5" in run(*command)[1]
    assert values(servers, f"{topic}.copy") == []
    reset = ["group", "reset", topic, "--topic", topic, "--to", "earliest", "--yes", "--servers", servers]
    assert CliRunner().invoke(cli, reset).exit_code == 0
    run(*command)
    assert values(servers, f"{topic}.copy") == numbers(0, 5)


def test_the_advice_for_an_emptied_sink_works_after_more_records_were_copied(servers, admin, topic, run):
    options = ("--group", topic, "--until-end")
    fill(servers, topic, numbers(0, 3))
    run(f"topic:{topic}", f"topic:{topic}.copy", *options)
    admin.delete_records(f"{topic}.copy", 0, 3)
    fill(servers, topic, numbers(3, 5))
    _, said = run(f"topic:{topic}", f"topic:{topic}.copy", *options)
    assert "run the bridge with a new topic as its sink and `--from earliest`" in said
    run(f"topic:{topic}", f"topic:{topic}.new", *options, "--from", "earliest")
    assert values(servers, f"{topic}.new") == numbers(0, 5)


def test_the_last_copy_is_found_behind_other_records_and_aborted_transactions(servers, admin, topic, run):
    command = (f"topic:{topic}", "topic:{topic}.copy", "--until-end", "--group")
    admin.create_topic(f"{topic}.copy", timestamp="append")
    fill(servers, topic, numbers(0, 30))
    run(*command, f"{topic}-1")
    fill(servers, f"{topic}.copy", [bytes(5000)] * 300)
    with (
        Producer(servers, transactional_id=topic) as producer,
        contextlib.suppress(KeyError),
        producer.transaction() as tx,
    ):
        for name in (topic, f"{topic}.copy"):
            tx.send(name, b"aborted").result(PATIENCE)
        raise KeyError
    fill(servers, topic, [b"30"])
    assert "warning" not in run(*command, f"{topic}-2")[1]
    assert [value for value in values(servers, f"{topic}.copy") if value.isdigit()] == numbers(0, 31)


@pytest.mark.parametrize("length", [2, 4])
def test_in_a_circle_of_copies_each_topic_gets_each_record_once(length, servers, admin, name, run):
    topics = [admin.create_topic(f"{name}.{number}").name for number in range(length)]
    for topic in topics:
        fill(servers, topic, [topic.encode()])
    said = ""
    for _ in range(3):
        for source, sink in itertools.pairwise([*topics, topics[0]]):
            status, more = run(f"topic:{source}", f"topic:{sink}", "--group", source, "--until-end")
            assert status == 0, more
            said += more
    assert "the copies form a circle" in said
    for topic in topics:
        assert sorted(values(servers, topic)) == [one.encode() for one in topics]


def test_an_archive_can_be_copied_back_to_a_topic_that_has_lost_its_records(servers, admin, topic, run):
    fill(servers, topic, numbers(0, 5))
    run(f"topic:{topic}", "topic:{topic}.archive", "--group", topic, "--until-end")
    admin.delete_records(topic, 0, 3)
    run(f"topic:{topic}.archive", f"topic:{topic}", "--group", f"{topic}-back", "--until-end")
    assert values(servers, topic) == [b"3", b"4", b"0", b"1", b"2"]


def test_a_circle_that_would_create_topics_for_ever_is_stopped(admin, name, run):
    admin.create_topic(f"{name}a.oven")
    there = (f"topic:{name}a.*", f"topic:{name}b.{{topic}}", "--group", f"{name}a", "--until-end")
    back = (f"topic:{name}b.*", f"topic:{name}a.{{topic}}", "--group", f"{name}b", "--until-end")
    assert [run(*command)[0] for command in (there, back, there, back)] == [0] * 4
    status, said = run(*there)
    assert (status, f"'{name}a.oven' has come back as '{name}a.{name}b.{name}a.oven'" in said) == (1, True)


def test_a_copy_starts_although_its_sink_always_has_uncommitted_records(servers, admin, topic, run, monkeypatch):
    sink = admin.create_topic(f"{topic}.busy").name
    describe = BatchClient.describe_topic
    looks = itertools.count()

    def describe_while_another_writes(client, name):
        assert next(looks) < 5, "the bridge waits for a pause"
        found = describe(client, name)
        fill(servers, sink, [b"other"])
        part = found.partitions[0]
        return replace(found, partitions=(replace(part, end_offset=part.end_offset + 1),))

    monkeypatch.setattr(BatchClient, "describe_topic", describe_while_another_writes)
    fill(servers, topic, [b"own"])
    assert run(f"topic:{topic}", f"topic:{sink}", "--group", topic, "--until-end")[0] == 0
    assert values(servers, sink) == [b"other", b"other", b"own"]


@pytest.mark.parametrize("erased_in", [["{}"], ["{}.copy"], ["{}", "{}.copy"]], ids=["source", "sink", "both"])
@pytest.mark.parametrize("kept", [0, 2])
def test_a_copy_goes_on_quietly_behind_erased_records(servers, admin, topic, run, erased_in, kept):
    command = (f"topic:{topic}", "topic:{topic}.copy", "--until-end", "--group", topic)
    fill(servers, topic, numbers(0, 5), [b"kept"] * kept + [b"gone"] * (5 - kept))
    assert run(*command)[0] == 0
    for name in erased_in:
        admin.erase_records(name.format(topic), keys=["gone"])
    fill(servers, topic, numbers(5, 7))
    status, said = run(*command)
    assert (status, "warning" in said) == (0, False), said
    assert values(servers, f"{topic}.copy") == numbers(0, kept) + numbers(5, 7)
