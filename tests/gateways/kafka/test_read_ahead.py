"""A consumer that is behind gets the same records, whether the gateway has read ahead or not."""

from __future__ import annotations

import asyncio
import math
from contextlib import closing

import pytest
from gateways.kafka.kafka_clients import batch, batches_in
from gateways.kafka.test_races import gateway_of

from zbroker.gateways.kafka import gateway, read_ahead, records, wire
from zbroker.gateways.kafka.apis import fetch
from zbroker.gateways.kafka.client import tails
from zbroker.gateways.kafka.errors import Code
from zbroker.protocol import messages

BATCHES = 40
LIMIT = 4500
"""Bytes for up to four batches."""


@pytest.fixture(autouse=True)
def filled(raw, topic, monkeypatch):
    """Both partitions have a batch for each offset. No consumer counts as slow, however busy the machine is."""
    monkeypatch.setattr(tails, "FRESH", 1e6)
    monkeypatch.setattr(read_ahead, "FRESH", 1e6)
    for _ in range(BATCHES):
        raw.send_produce(topic, batch(bytes(1000)), batch(bytes(1000)))
    for _ in range(BATCHES):
        assert raw.produced().error_code == 0


class Consumer:
    """Calls the handler of Fetch, and notes the offsets that the node is asked for."""

    def __init__(self, node, topic):
        self.session = gateway.Session(gateway_of(node), "")
        self.topic = topic
        self.asked = []
        send = self.session.client.send

        def note_and_send(message, *more, **options):
            if isinstance(message, messages.Fetch):
                self.asked.append(message.offset)
            return send(message, *more, **options)

        self.session.client.send = note_and_send

    async def fetch(self, offsets, **fields):
        """Returns each partition's offsets, or its error code."""
        wanted = [{"partition": at, "fetch_offset": each, "partition_max_bytes": LIMIT} for at, each in offsets.items()]
        request = {"max_wait_ms": 500, "min_bytes": 1, "topics": [{"topic": self.topic, "partitions": wanted}]}
        data = wire.encode("FetchRequest", 4, request | fields)
        response = await fetch.fetch(self.session, wire.codec("FetchRequest", 4).read(wire.Reader(data)))
        return {
            part["partition_index"]: part["error_code"]
            or [each.base_offset for each in batches_in(b"".join(part["records"]))]
            for part in response["responses"][0]["partitions"]
        }

    async def read(self, start, responses, **fields):
        """Returns the offsets in so many consecutive responses of partition 0."""
        found = []
        for _ in range(responses):
            found += (await self.fetch({0: start + len(found)}, **fields))[0]
        return found

    async def pause(self):
        """Waits until the gateway has done what it does between two fetches."""
        await asyncio.gather(*(asyncio.all_tasks() - {asyncio.current_task()}))


@pytest.fixture
def run(node, topic):
    async def with_consumer(steps):
        consumer = Consumer(node, topic)
        with closing(consumer.session.client):
            await steps(consumer)

    return lambda steps: asyncio.run(with_consumer(steps))


def test_the_next_response_is_ready_before_the_consumer_asks(run, monkeypatch):
    async def steps(consumer):
        offset = len(await consumer.read(0, 3))
        await consumer.pause()
        consumer.asked.clear()
        with monkeypatch.context() as patch:
            patch.delattr(tails, "to_kafka")
            patch.delattr(records, "to_kafka")
            assert (await consumer.fetch({0: offset}))[0][:2] == [offset, offset + 1]
            assert consumer.asked == []

    run(steps)


def test_a_consumer_reads_up_to_the_end_and_then_gets_pushes(run):
    async def steps(consumer):
        found = []
        while len(found) < BATCHES:
            found += await consumer.read(len(found), 1)
        assert found == list(range(BATCHES))
        assert consumer.session.client.tails.by_id

    run(steps)


@pytest.mark.parametrize("offset", [0, 13, 22])
def test_a_consumer_that_seeks_gets_what_it_asks_for(run, offset):
    async def steps(consumer):
        await consumer.read(0, 3)
        found = await consumer.read(offset, 4)
        assert found == list(range(offset, offset + max(4, len(found))))

    run(steps)


def test_after_a_pause_the_node_is_asked_again(run, admin, topic):
    async def steps(consumer):
        offset = len(await consumer.read(0, 3))
        await consumer.pause()
        admin.delete_records(topic, 0, 20)
        consumer.session.gateway.read_aheads.on_tick(math.inf)
        assert await consumer.fetch({0: offset}) == {0: Code.OFFSET_OUT_OF_RANGE}

    run(steps)


@pytest.mark.parametrize(("fresh", "fields"), [(-1, {}), (1e6, {"max_wait_ms": 0})], ids=["slow", "does not wait"])
def test_nothing_is_read_ahead_for_a_consumer_that_would_not_use_it(run, monkeypatch, fresh, fields):
    monkeypatch.setattr(read_ahead, "FRESH", fresh)

    async def steps(consumer):
        await consumer.read(0, 3, **fields)
        await consumer.pause()
        assert len(consumer.asked) == 3

    run(steps)


def test_a_partition_that_is_read_ahead_does_not_crowd_out_another(run):
    async def steps(consumer):
        offset = len(await consumer.read(0, 3, max_bytes=LIMIT))
        assert (await consumer.fetch({1: 0, 0: offset}, max_bytes=LIMIT))[1]

    run(steps)
