"""Readers name damaged and malformed records, and get past them as their messages say."""

import json
import re
import shlex
import urllib.request

import pytest
import zmq
from click.testing import CliRunner
from support.bridges import fill, query, stored, tcp, values
from support.patience import PATIENCE
from support.rawclient import RawClient
from support.unreadable import store_undecodable

from zbroker import Admin, Consumer, DataDamaged, InvalidRecord, KeyValueTable, QueueWorker
from zbroker.cli.root import cli
from zbroker.errors import AppFailed
from zbroker.protocol.batch import encode_batch
from zbroker.protocol.messages import Produce
from zbroker.streams import App
from zbroker.testing.nodes import running_node, wait_for
from zbroker.testing.web import WebProcess

KINDS = ["damaged", "malformed"]
GOOD = [b'{"n": 0}', b'{"n": 3}']


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    """Offsets 1 and 2 of each topic are unreadable. Offset 3 has a str as key and value."""
    with running_node(tmp_path_factory.mktemp("node")) as node:
        with Admin(node.servers, PATIENCE) as admin, RawClient(node.servers) as raw:
            for kind in KINDS:
                for topic, cleanup in ((kind, "delete"), (f"{kind}-table", "compact")):
                    admin.create_topic(topic, cleanup=cleanup)
                    fill(node.servers, topic, GOOD[:1], [b"first"])
                    if kind == "damaged":
                        fill(node.servers, topic, [b"intact"] * 2, [b"bad"] * 2)
                    else:
                        store_undecodable(node.servers, topic, count=2)
                    last = [(0, "last", GOOD[1].decode(), ())]
                    raw.ask(Produce(topic=topic), encode_batch(last, base_timestamp=1, max_timestamp=1))
        node.stop()
        for segment in node.data.glob("topics/**/*.log"):
            segment.write_bytes(segment.read_bytes().replace(b"intact", b"broken"))
        yield node.start()


@pytest.fixture(params=KINDS)
def kind(request):
    return request.param


@pytest.fixture
def command(servers):
    """Runs a command line, and returns its result."""
    return lambda line: CliRunner().invoke(cli, [*shlex.split(line), "--servers", servers])


@pytest.fixture
def address():
    """The address of a program's PULL socket."""
    with zmq.Context() as context, context.socket(zmq.PULL) as socket:
        socket.bind(address := tcp())
        yield address


def advised(message):
    return re.findall(r"`zbroker ([^`]+)`", str(message))


def test_a_consumer_skips_when_it_is_told_to(servers, kind):
    with Consumer(servers, kind, start="earliest", until_end=True) as consumer:
        assert [record.value for record in consumer.poll(PATIENCE)] == GOOD[:1]
        with pytest.raises((DataDamaged, InvalidRecord), match="offsets 1 to 2"):
            consumer.poll(PATIENCE)
        consumer.skip_damaged()
        assert [record.value for record in consumer] == GOOD[1:]


def test_consume_and_its_group_go_on_as_advised(command, kind, name):
    line = f"consume {kind} --from earliest --until-end"
    (later,) = advised(command(line).stderr)
    assert command(f"{later} --until-end").stdout_bytes.splitlines() == GOOD[1:]
    (reset,) = advised(command(f"{line} --group {name}").stderr)
    assert command(reset).exit_code == 0
    assert command(f"{line} --group {name}").stdout_bytes.splitlines() == GOOD[1:]


@pytest.mark.parametrize("sink", ["topic", "sql", "push"])
def test_a_bridge_stops_until_it_may_skip(run, servers, kind, topic, sink, sqlite_url, address):
    sinks = {
        "topic": [f"topic:{topic}"],
        "sql": [f"sql:{sqlite_url}", "--table", "t"],
        "push": [f"push:{address}"],
    }
    line = [f"topic:{kind}", *sinks[sink], "--group", topic, "--from", "earliest", "--until-end"]
    status, said = run(*line)
    assert status == 1
    assert re.search(f"offsets 1 to 2 of {kind}/0 .* add --skip-unreadable", said)
    status, said = run(*line, "--skip-unreadable")
    assert status == 1
    assert "ended: 1 message, 2 dropped" in said
    assert run(*line)[0] == 0
    if sink == "topic":
        assert values(servers, topic) == GOOD
    if sink == "sql":
        assert query(sqlite_url, "select n from t order by n") == [(0,), (3,)]


def test_archives_and_queries_leave_them_out(run, servers, kind, name, tmp_path, caplog):
    from zbroker.data.queries.query import query as ask

    line = [f"topic:{kind}", f"parquet:{tmp_path}/archive", "--group", name, "--until-end"]
    assert f"offsets 1 to 2 of {kind}/0" in run(*line)[1]
    assert run(*line)[0] == 0
    for options in ({}, {"archive": tmp_path / "archive"}):
        caplog.clear()
        assert ask(f"select n from {kind} order by n", servers=servers, **options).fetchall() == [(0,), (3,)]
        assert f"offsets 1 to 2 of {kind}/0 are damaged" in caplog.text


@pytest.fixture
def bad_tail(servers, admin, name):
    """A topic that ends with two unreadable records."""
    topic = admin.create_topic(f"{name}-tail", 1).name
    fill(servers, topic, GOOD[:1])
    store_undecodable(servers, topic, count=2)
    return topic


def test_consume_counts_an_unreadable_tail_once(command, bad_tail, name):
    line = f"consume {bad_tail} --until-end --skip-unreadable"
    assert [command(f"{line} --from earliest --group {name}").exit_code for _ in range(2)] == [1, 0]
    assert "lacks 1 range of" in command(f"{line} --last 1").stderr


def test_an_archive_counts_an_unreadable_tail_once(run, servers, bad_tail, name, tmp_path):
    line = [f"topic:{bad_tail}", f"parquet:{tmp_path}/archive", "--group", name, "--until-end"]
    assert [run(*line)[0] for _ in range(2)] == [1, 0]
    store_undecodable(servers, bad_tail, count=2)
    assert run(*line)[0] == 1


def test_a_table_is_usable_again_as_advised(servers, command, kind):
    with KeyValueTable(servers, f"{kind}-table") as table:
        with pytest.raises((DataDamaged, InvalidRecord), match="offsets 1 to 2") as caught:
            table.items()
        save, delete = advised(caught.value)
        assert json.loads(command(save).stdout)["key"] == "first"
        assert command(delete).exit_code == 0
        table.put("first", GOOD[0])
        assert table.items() == {b"first": GOOD[0], b"last": GOOD[1]}


def test_a_queue_counts_them_as_lost(shared_node, servers, admin, kind, name):
    got = []
    admin.declare_queue(name, kind)
    with QueueWorker(servers, kind, queue=name) as worker:
        worker.run(lambda job: got.append(job.value), until_empty=True)
    assert sorted(got) == GOOD
    assert admin.describe_queue(name).lost == 2
    wait_for(lambda: re.search(f"{name}.*at offsets? [12]", shared_node.said()), PATIENCE, "the log to name them")


@pytest.mark.long
def test_an_app_goes_on_as_advised(servers, command, kind, topic, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    app = App(topic)
    app.stream(kind).to(topic)
    with pytest.raises(AppFailed, match="offsets 1 to 2") as caught:
        app.run(servers, until_end=True)
    assert command(f"{advised(caught.value)[0]} --yes").exit_code == 0
    app.run(servers, until_end=True)
    assert [json.loads(value)["n"] for value in values(servers, topic)] == [0, 3]


@pytest.mark.long
def test_a_page_has_a_gap(servers, kind, tmp_path):
    with WebProcess(tmp_path, servers) as web:
        url = f"http://127.0.0.1:{web.port}/topics/{kind}/records?from=earliest"
        with urllib.request.urlopen(url) as answer:
            page = json.load(answer)
    assert [record["offset"] for record in page["records"]] in ([0, 3], [3, 0])
    assert "1 to 2" in str(page["gaps"])


@pytest.mark.parametrize("timestamp", [1_600_000_000_000, 1_600_000_000])
@pytest.mark.parametrize("sink", ["topic", "sql"])
def test_a_record_that_is_set_aside_keeps_its_time(run, servers, admin, topic, sqlite_url, sink, timestamp):
    errors = admin.create_topic(f"{topic}-errors").name
    with RawClient(servers) as raw:
        batch = encode_batch([(0, None, b'{"n": -1}', ())], base_timestamp=timestamp, max_timestamp=timestamp)
        raw.ask(Produce(topic=topic), batch)
    if sink == "sql":
        query(sqlite_url, "create table t (n integer check (n > 0))")
        to = [f"sql:{sqlite_url}", "--table", "t"]
    else:
        admin.set_schema(admin.create_topic(f"{topic}-sink").name, {"type": "string"})
        to = [f"topic:{topic}-sink"]
    assert run(f"topic:{topic}", *to, "--group", topic, "--until-end", "--errors-to", errors)[0] == 0
    (record,) = stored(servers, errors)
    assert dict(record.headers)["zbroker.timestamp"] == b"%d" % timestamp
    assert (record.timestamp == timestamp) == (timestamp > 10**12)  # producers refuse seconds
