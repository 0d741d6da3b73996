"""A user's rate on a real node. Only lower bounds on time are checked: a slow machine cannot fail them."""

from __future__ import annotations

import json
import time
import urllib.request

import confluent_kafka
import pytest
import zmq
from gateways.kafka.kafka_clients import member, rdkafka, take
from shared.security.lab import Lab
from support.patience import PATIENCE
from support.rawclient import batch

from zbroker import Consumer, Producer, User
from zbroker.backup import backup
from zbroker.errors import InvalidRequest
from zbroker.protocol import messages
from zbroker.testing.nodes import wait_for

pytestmark = pytest.mark.slow

RATE = 400_000
VALUES = [b"%05d" % number * 200 for number in range(1000)]
"""Two and a half seconds' worth, of which one is allowed at once."""


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with Lab(tmp_path_factory.mktemp("lab"), http=True, kafka={}) as running:
        yield running


def send(lab, topic, key, values=VALUES, **options):
    with Producer(lab.servers, key=key, batch_bytes=50_000, **options) as producer:
        for value in values:
            producer.send(topic, value)


def read(consumer, count=None):
    found, deadline = [], time.monotonic() + PATIENCE
    while len(found) < (count or len(VALUES)) and time.monotonic() < deadline:
        found += [record.value for record in consumer.poll()]
    return found


def stored(lab, topic):
    with Consumer(lab.servers, topic, start="earliest", key=lab.key) as consumer:
        return read(consumer)


def slowed(lab, key):
    return {(one.user, one.direction) for one in lab.raw(key).ask(messages.Status()).slowed}


@pytest.mark.parametrize(
    "options", [{}, {"acks": "leader", "request_timeout": 0.3}, {"compression": "zstd"}, {"acks": "none"}], ids=str
)
def test_writing_is_slowed_and_every_record_is_there_once_in_order(lab, options):
    key = lab.user(write="*", rate=RATE)

    def send_and_check():
        topic, began = lab.topic(), time.monotonic()
        send(lab, topic, key, **options)
        assert time.monotonic() - began > 1.3
        assert stored(lab, topic) == VALUES
        return slowed(lab, key)

    # On a busy machine, the producer may be slower than its rate, and the node is then right not to list it.
    assert wait_for(send_and_check, PATIENCE, "the user to be slowed") == {(key.stem, "write")}


def test_the_time_for_which_a_producer_is_slowed_does_not_count_against_its_records(lab):
    topic, key = lab.topic(), lab.user(write="*", rate=RATE // 2)
    send(lab, topic, key, delivery_timeout=2.5)  # they take 4 s, most of it in `close`
    assert stored(lab, topic) == VALUES


def test_writing_without_acknowledgements_loses_nothing(lab):
    topic, key, began = lab.topic(), lab.user(write="*", rate=RATE), time.monotonic()
    raw = lab.raw(key)
    for first in range(0, len(VALUES), 50):
        raw.send(messages.Produce(topic=topic, acks="none"), batch(*VALUES[first : first + 50]))
    assert stored(lab, topic) == VALUES
    assert time.monotonic() - began > 1.3


def test_fetching_is_slowed_and_the_metrics_say_so(lab):
    topic, key = lab.topic(), lab.user(read="*", rate=RATE)
    send(lab, topic, lab.key)
    began = time.monotonic()
    with Consumer(lab.servers, topic, start="earliest", key=key) as consumer:
        assert read(consumer) == VALUES
    assert time.monotonic() - began > 1.2
    assert (key.stem, "read") in slowed(lab, lab.key)
    assert slowed(lab, lab.user()) == set()

    def metrics():
        with urllib.request.urlopen(f"http://127.0.0.1:{lab.node.http_port}/metrics") as page:
            lines = (line.rsplit(" ", 1) for line in page.read().decode().splitlines() if f'"{key.stem}"' in line)
            return {name: float(value) for name, value in lines}

    seconds = 'zbroker_user_slowed_seconds_total{direction="%s",user="%s"}'
    wait_for(lambda: metrics().get(seconds % ("read", key.stem)), PATIENCE)
    assert metrics()[seconds % ("write", key.stem)] == 0
    assert metrics()[f'zbroker_user_rate_bytes{{user="{key.stem}"}}'] == RATE


def test_a_live_consumer_is_slowed_and_other_subscribers_keep_their_pushes(lab):
    topic, key = lab.topic(), lab.user(read="*", rate=RATE)
    rated, other = lab.subscriber(key, f"{topic}/"), lab.subscriber(lab.user(read="*"), f"{topic}/")

    def pushed(socket, count):
        sizes = []
        while len(sizes) < count:
            sizes += map(len, socket.recv_multipart()[2:])
        return sizes

    send(lab, topic, lab.key, VALUES[:1])
    assert pushed(rated, 1) == pushed(other, 1)  # below its rate, a user notices nothing
    with rated.get_monitor_socket(zmq.EVENT_DISCONNECTED) as ended:
        with Consumer(lab.servers, topic, start="earliest", key=key) as consumer:
            assert read(consumer, 1) == VALUES[:1]
            began = time.monotonic()
            send(lab, topic, lab.key)
            assert read(consumer) == VALUES
        assert time.monotonic() - began > 1.2
        assert ended.poll(0)
    size = 0
    while size < sum(map(len, VALUES)):
        size += pushed(other, 1)[0]
    assert "refused" not in lab.node.said()


def test_a_backup_waits_for_batches_of_more_than_a_second(lab, tmp_path, monkeypatch):
    topic = lab.topic()
    send(lab, topic, lab.key, [b"x" * 130_000] * 2)
    monkeypatch.setenv("ZBROKER_KEY", str(lab.user(read=topic, rate=50_000)))
    report = backup(lab.servers, tmp_path, [topic])
    assert (report.records, report.problems) == (2, [])


def test_kafkas_clients_are_slowed_at_the_gateway(lab):
    topic, key = lab.topic(), lab.user(write="*", read="*", group="*", rate=RATE)
    producer, failures = confluent_kafka.Producer(rdkafka(lab.node.kafka, key, batch_size=50_000)), []
    began = time.monotonic()
    for value in VALUES:
        producer.produce(topic, value, on_delivery=lambda error, _: error and failures.append(error))
    assert (producer.flush(PATIENCE), failures) == (0, [])
    assert time.monotonic() - began > 1.3
    with member(lab.node.kafka, key, topic, topic, group_protocol="consumer") as consumer:
        assert [one.value() for one in take(consumer, len(VALUES))] == VALUES
    assert slowed(lab, key) == {(key.stem, "write"), (key.stem, "read")}


def test_a_rate_stays_until_it_is_changed(lab):
    name = lab.user(read="a").stem
    assert lab.admin.allow(name, rate="1MiB/s").rate == 1 << 20
    assert lab.admin.allow(name, read="b").rate == lab.admin.deny(name, read="a").rate == 1 << 20
    version = lab.raw(lab.key).ask(messages.DescribeUsers()).version
    lab.raw(lab.key).ask(messages.AlterUsers(users=[User(name=name, read=("c",))], version=version))  # an older client
    assert User(name=name, read=("c",), rate=1 << 20) in lab.admin.users()
    lab.admin.allow(name, rate="unlimited")
    assert User(name=name, read=("c",)) in lab.admin.users()


@pytest.mark.parametrize("rate", ["1MiB", "1Mb/s", "fast", "0B/s", 0, -1, True, "1MiB/h", "10B/s"])
def test_a_rate_that_could_be_misread_is_refused(lab, rate):
    with pytest.raises(InvalidRequest, match=r"rate: found .*, expected"):
        lab.admin.allow("anybody", rate=rate)


def test_the_commands_set_and_show_a_rate(lab, tmp_path, monkeypatch):
    from click.testing import CliRunner

    from zbroker.cli.commands.user import user

    def run(*words):
        done = CliRunner().invoke(user, [*words, "--servers", lab.servers, "--key", str(lab.key)])
        assert done.exit_code == 0, done.output
        return done.output

    monkeypatch.chdir(tmp_path)
    run("add", "oven", "--write", "a", "--rate", "100KiB/s")
    assert "write a, rate 100KiB/s" in run("list")
    assert "rights of oven: write a, rate 1MiB/s" in run("allow", "oven", "--rate", "1MiB/s")
    (tmp_path / "users.yaml").write_text("oven: {write: [a], rate: 2MiB/s}")
    assert "- oven: rate 1MiB/s\n+ oven: rate 2MiB/s" in run("apply", "users.yaml", "--yes")
    assert [one["rate"] for one in json.loads(run("list", "--json"))] == [2 << 20]
