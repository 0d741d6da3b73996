"""A bridge that sets records aside: its finding, and `--retry` after the correction."""

import json

import pytest
import zmq
from support.bridges import fill, query, stored
from support.patience import PATIENCE
from support.sql import as_json

from zbroker import Producer
from zbroker.client.admin.batch_client import BatchClient
from zbroker.protocol.messages import PartOutcomes, ReportOutcomes
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import running_node, wait_for

NUMBERS = {"type": "integer"}


@pytest.fixture
def errors(admin, topic):
    return admin.create_topic(f"{topic}.errors").name


def test_a_retry_writes_the_rows_once_with_their_own_offsets(servers, topic, errors, url, load):
    query(url, f"create table {topic} (n integer)")
    fill(servers, topic, as_json({"n": 1}, {"n": "two"}, {"n": 3}, {"n": "four"}))
    assert load("--errors-to", errors)[0] == 0
    with Producer(servers) as producer:
        place = {"zbroker.timestamp": b"1", "zbroker.topic": topic.encode(), "zbroker.partition": b"0"}
        unnamed = place | {"zbroker.offset": b"7", "zbroker.error": b"from an earlier version"}
        for headers in (unnamed, unnamed, unnamed | {"zbroker.offset": b"8", "zbroker.bridge": b"another"}):
            producer.send(errors, b'{"n": "seven"}', headers=list(headers.items()))
    status, said = load("--errors-to", errors, "--retry")
    assert (status, f"still do not fit, and are in '{errors}' again: 3" in said) == (1, True), said

    query(url, f"alter table {topic} rename column n to former")
    for delivered in (3, 0):
        status, said = load("--errors-to", errors, "--retry")
        assert (status, f"ended: {delivered} messages" in said) == (0, True), said
    assert load("--errors-to", errors)[0] == 0
    rows = query(url, f"select _offset, n from {topic} order by _offset")
    assert [tuple(row) for row in rows] == [(0, None), (1, "two"), (2, None), (3, "four"), (7, "seven")]


def test_one_devices_record_keeps_no_other_out_of_the_table(servers, admin, topic, sqlite_url, bridge, run):
    def rows():
        return [tuple(row) for row in query(sqlite_url, f"select _key, _offset from {topic} order by _offset")]

    def findings():
        return [one for one in admin.cluster().findings if (one.code, one.subject) == ("bridge_failing", topic)]

    query(sqlite_url, f"create table {topic} (n integer)")
    command = (f"topic:{topic}", f"sql:{sqlite_url}", "--table", topic, "--group", topic)
    status, said = run(*command, "--retry")
    assert (status, "nothing is retried" in said) == (1, True), said
    fill(servers, topic, as_json({"n": 1}, {"n": "two"}, {"n": 3}), [b"good", b"bad", b"good"])
    bridge(*command)
    (finding,) = wait_for(findings, PATIENCE, "the finding")
    assert (finding.unhealthy, finding.key) == (False, "bad")
    assert rows() == [("good", 0), ("good", 2)]
    query(sqlite_url, f"alter table {topic} rename column n to former")
    assert run(*command, "--retry")[0] == 0
    assert rows() == [("good", 0), ("bad", 1), ("good", 2)]
    wait_for(lambda: not findings(), PATIENCE, "the end of the finding")


@pytest.mark.parametrize("kind", ["table", "table with --errors-to", "copy", "pull"])
@pytest.mark.long_cases("table")
def test_one_devices_flood_is_a_warning(kind, servers, admin, topic, errors, sqlite_url, bridge, program, tmp_path):
    aside = f"zbroker.refused.{topic}" if kind == "table" else errors
    options = () if kind == "table" else ("--errors-to", errors)

    def findings():
        return [one for one in admin.cluster().findings if one.code == "bridge_failing" and topic in one.subject]

    # With so many keys, a node does not wait for more before it judges.
    keys = [b"p%d" % number for number in range(10)] + [b"bad"] * 30
    values = [b"1" if kind in ("copy", "pull") else b'{"n": 1}'] * 10 + [b'{"n": "SENSOR ERROR"}'] * 30
    sink = admin.create_topic(f"{topic}.sink").name
    admin.set_schema(sink, NUMBERS)
    if kind == "pull":
        address = f"ipc://{tmp_path}/s"
        bridge(f"pull:{address}", f"topic:{sink}", "--bind", *options)
        push = program(zmq.PUSH, connect=address)
        for message in zip(keys, values, strict=True):
            push.send_multipart(message)
    else:
        fill(servers, topic, values, keys)
        query(sqlite_url, f"create table {topic} (n integer)")
        end = (f"topic:{sink}",) if kind == "copy" else (f"sql:{sqlite_url}", "--table", topic)
        bridge(f"topic:{topic}", *end, "--group", topic, *options)
    (finding,) = wait_for(findings, PATIENCE, "the finding")
    assert (finding.unhealthy, finding.key) == (False, "bad"), finding.sentence
    assert aside in finding.sentence


def test_the_rights_that_the_errors_name_suffice_for_the_bridges_own_topic(sqlite_url, bridge, run, tmp_path):
    def is_failing():
        return "bridge_failing" in {one.code for one in node.admin.cluster().findings}

    cluster_key(tmp_path / "cluster.key").write()
    query(sqlite_url, "create table t (n integer)")
    with running_node(tmp_path / "node", key=tmp_path / "cluster.key") as node:
        node.admin.create_topic("t")
        node.admin.add_user("db", tmp_path / "db.key", read="t", group="db")
        with Producer(node.servers, key=node.key) as producer:
            producer.send_many("t", as_json({"n": 1}, {"n": "two"}, {"n": 3}))
        there = ("--servers", node.servers, "--key", tmp_path / "db.key")
        command = ("topic:t", f"sql:{sqlite_url}", "--table", "t", "--group", "db", *there)
        assert "nothing is retried" in run(*command, "--retry")[1]
        assert "the rights write and manage on zbroker.refused.db" in run(*command)[1]

        node.admin.allow("db", write="zbroker.refused.db", manage="zbroker.refused.db")
        running = bridge(*command)
        wait_for(is_failing, PATIENCE)
        running.stop()
        assert node.stop(PATIENCE) == 0
        node.start()
        wait_for(is_failing, PATIENCE, "the finding after a reboot")
        query(sqlite_url, "alter table t rename column n to former")
        assert "user allow db --read zbroker.refused.db" in run(*command, "--retry")[1]

        node.admin.allow("db", read="zbroker.refused.db")
        assert run(*command, "--retry")[0] == 0
        assert len(query(sqlite_url, "select * from t")) == 3

        # The node is told of the record again, and so is like one that has missed the retry.
        part = PartOutcomes("db", taken=3, malformed=1, rejected_key="k")
        with BatchClient(node.servers, PATIENCE, key=node.key) as client:
            client.report_outcomes([ReportOutcomes(topic="zbroker.refused.db", parts=[part])])
        wait_for(is_failing, PATIENCE)
        assert run(*command, "--retry")[0] == 0
        wait_for(lambda: not is_failing(), PATIENCE, "the end of the finding")


def test_a_retried_record_does_not_replace_a_newer_row(servers, topic, errors, url, load):
    query(url, f"create table {topic} (n integer)")
    fill(servers, topic, as_json({"n": 1}, {"n": "two"}, {"n": 3}), [b"k"] * 3)
    assert load("--errors-to", errors, "--upsert")[0] == 0
    query(url, f"alter table {topic} rename column n to former")
    assert load("--errors-to", errors, "--upsert", "--retry")[0] == 0
    assert [tuple(row) for row in query(url, f"select _offset, former from {topic}")] == [(2, 3)]


def test_a_copys_records_reach_their_partition_once(servers, admin, name, run):
    source, sink, errors = (admin.create_topic(f"{name}.{part}", 2).name for part in ("source", "sink", "errors"))
    admin.set_schema(sink, NUMBERS)
    with Producer(servers) as producer:
        for value in (b"1", b'"two"', b"[3]"):
            producer.send(source, value, b"k", partition=1, timestamp=1_700_000_000_000, headers=[("own", b"1")])
    command = (f"topic:{source}", f"topic:{sink}", "--group", name, "--until-end", "--errors-to", errors)
    assert run(*command)[0] == 0
    admin.set_schema(sink, {"type": ["integer", "string"]})
    assert run(*command, "--retry")[0] == 1
    admin.set_schema(sink, {})
    assert [run(*command, "--retry")[0], run(*command, "--retry")[0], run(*command)[0]] == [0, 0, 0]
    found = [(one.value, one.partition, one.timestamp, one.headers[0]) for one in stored(servers, sink)]
    assert found == [(value, 1, 1_700_000_000_000, ("own", b"1")) for value in (b"1", b'"two"', b"[3]")]


def test_a_retry_leaves_out_what_a_restarted_copy_has_delivered_itself(servers, admin, name, run):
    source, sink, errors = (admin.create_topic(f"{name}.{part}").name for part in ("source", "sink", "errors"))
    admin.set_schema(sink, NUMBERS)
    fill(servers, source, [b'"zero"', b"1", b'"two"'])
    command = (f"topic:{source}", f"topic:{sink}", "--group", name, "--until-end", "--errors-to", errors)
    assert run(*command)[0] == 0
    admin.set_schema(sink, {})
    assert [run(*command)[0], run(*command, "--retry")[0], run(*command)[0]] == [0, 0, 0]
    assert [one.value for one in stored(servers, sink)] == [b"1", b'"two"', b'"zero"']


def test_a_bridge_that_sets_most_messages_aside_is_a_finding(
    servers, admin, topic, errors, bridge, program, run, tmp_path
):
    def findings():
        return [
            one for one in admin.cluster().findings if (one.code, one.subject) == ("bridge_failing", f"topic:{topic}")
        ]

    admin.set_schema(topic, NUMBERS)
    address = f"ipc://{tmp_path}/s"
    command = (f"pull:{address}", f"topic:{topic}", "--bind", "--errors-to", errors)
    bridge(*command)
    push = program(zmq.PUSH, connect=address)
    for number in range(6):
        push.send_json(str(number))
    (finding,) = wait_for(findings, PATIENCE, "the finding")
    assert f"sets most records aside in the topic {errors}" in finding.sentence
    wait_for(lambda: len(stored(servers, errors)) == 6, PATIENCE, "the messages")
    admin.set_schema(topic, {})
    assert run(*command, "--retry")[0] == 0
    assert [json.loads(one.value) for one in stored(servers, topic)] == list("012345")
    for number in range(30):
        push.send_json(number)
    wait_for(lambda: not findings(), PATIENCE, "the finding's end")


def test_a_retry_needs_the_topic_for_errors(run):
    status, said = run("pull:tcp://127.0.0.1:1", "topic:t", "--retry")
    assert (status, "there is no topic _mqtt.refused.t" in said) == (1, True)
    status, said = run("topic:t", "push:tcp://127.0.0.1:1", "--retry")
    assert (status, "--retry is for the sinks topic: and sql:" in said) == (2, True)
