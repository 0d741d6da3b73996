"""A user's rate slows its Kafka clients. No record is lost or changes its place, and other users are served."""

import asyncio
import time
from types import SimpleNamespace

import confluent_kafka
import pytest
from gateways.kafka.kafka_clients import RawClient, batch, member, rdkafka, stored, take
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.errors import Overloaded
from zbroker.gateways.kafka.apis import produce
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import running_node, wait_for

pytestmark = pytest.mark.slow

RATE, SIZE = 100_000, 10_000


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    folder = tmp_path_factory.mktemp("rates")
    cluster_key(folder / "cluster.key").write()
    with running_node(folder, key=folder / "cluster.key", kafka={}, topics={"fsync": "never"}) as node:
        yield node


@pytest.fixture
def key(admin, name, tmp_path):
    """That of a user with a rate. It has the test's name, as do its topic and its group."""
    admin.create_topic(name, partitions=1)
    admin.add_user(name, tmp_path / "user.key", read=name, write=name, group=name, rate=RATE)
    return tmp_path / "user.key"


def values(count):
    return [str(number).encode().ljust(SIZE) for number in range(count)]


def numbers_in(node, topic, count):
    return [int(record.value) for record in stored(node.servers, topic, count, key=node.key)]


def seconds_for(count):
    """A second's worth is free, and the last batch may leave a debt."""
    return (count - 2) * SIZE / RATE - 1


@pytest.mark.parametrize("settings", [{"enable_idempotence": True}, {"acks": 0}], ids=str)
def test_a_producer_is_slowed_for_longer_than_the_node_holds_a_write(node, name, key, settings):
    errors, began = [], time.monotonic()
    options = rdkafka(node.kafka, key, request_timeout_ms=1000, batch_num_messages=1, **settings)
    producer = confluent_kafka.Producer(options)
    for number, value in enumerate(values(35)):
        producer.produce(name, value, on_delivery=lambda error, _: errors.append(error))
        producer.poll(0.04 * (number > 20))  # later ones arrive while earlier ones are refused
    assert (producer.flush(PATIENCE), errors) == (0, [None] * 35)
    assert numbers_in(node, name, 35) == list(range(35))
    assert time.monotonic() - began > seconds_for(35)


def send_without_acks(client, topic, some):
    for value in some:
        data = [{"name": topic, "partition_data": [{"index": 0, "records": [batch(value)]}]}]
        client.send("Produce", acks=0, timeout_ms=1000, topic_data=data)  # the node holds it for half a second


def test_writes_without_acks_stay_in_order_and_outlive_their_client(node, name, key):
    with RawClient(node.kafka, key) as client:
        send_without_acks(client, name, values(35)[:30])
        numbers_in(node, name, 19)  # by now the others were refused once
        send_without_acks(client, name, values(35)[30:])
    assert numbers_in(node, name, 35) == list(range(35))


def test_a_write_without_acks_is_repeated_for_as_long_as_a_rate_refuses_it(monkeypatch):
    async def outcome_of(*replies):
        left = list(replies)

        def send():
            (sent := asyncio.get_running_loop().create_future()).set_result((left.pop(0), None))
            return sent

        append = produce._Append(None, "t", SimpleNamespace(index=0, records=b""))
        append._send_again = send
        return (await append._outcome(send()))[0]

    monkeypatch.setattr(produce, "TIMEOUT_MAX_MS", 0)
    slowed, busy = Overloaded("over its rate", user="u", rate=1024), Overloaded("no memory")
    assert asyncio.run(outcome_of(slowed, slowed, slowed, "written")) == "written"
    assert asyncio.run(outcome_of(busy, "written")) is busy


def test_a_consumer_is_slowed_and_gets_every_record(node, name, key):
    with Producer(node.servers, key=node.key) as producer, member(node.kafka, key, name, name) as consumer:
        producer.send(name, b"-1").result(PATIENCE)
        take(consumer, 1)
        began = time.monotonic()
        for value in values(30):
            producer.send(name, value).result(PATIENCE)
        assert [int(record.value()) for record in take(consumer, 30)] == list(range(30))
        assert time.monotonic() - began > seconds_for(30) - 0.5  # a fetch brings a quarter of a second's worth


def test_another_user_is_served_while_writes_wait_and_a_lifted_rate_frees_them(node, admin, raw, name, key):
    admin.allow(name, rate=1024)
    with RawClient(node.kafka, key) as slow:
        assert slow.produce(name, batch(b"0".ljust(100 * SIZE))).error_code == 0  # a debt of a quarter of an hour
        slow.send_produce(name, batch(b"2"))
        assert raw.produce(name, batch(b"1")).base_offset == 1
        admin.allow(name, rate="unlimited")
        if slow.produced().error_code:
            wait_for(lambda: slow.produce(name, batch(b"2")).error_code == 0, PATIENCE)
    assert numbers_in(node, name, 3) == [0, 1, 2]
