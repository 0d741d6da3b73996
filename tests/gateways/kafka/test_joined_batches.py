"""Kafka's clients get the same records and errors, whether the gateway joins small batches to runs or not."""

import asyncio
from contextlib import closing

import pytest
from gateways.kafka.kafka_clients import batches_in
from gateways.kafka.test_races import gateway_of
from support.packed_topics import with_packs
from support.untidy_logs import IN_THE_PAYLOAD, damaged, same_without_runs, untidy_batches

from zbroker.gateways.kafka import gateway, read_ahead, wire
from zbroker.gateways.kafka.apis import fetch
from zbroker.gateways.kafka.client import tails
from zbroker.protocol import loose_packs, messages
from zbroker.protocol.batch import read_header

LIMIT = 6000


def serve(client, log):
    """Answers the client's fetches from pairs of header and batch."""
    send = client.send

    def answer(message, *more, **options):
        if not isinstance(message, messages.Fetch):
            return send(message, *more, **options)
        chunk, offset, size = b"", message.offset, 0
        for header, data in log:
            if header.next_offset > offset:
                assert message.packs
                size += header.plain_size
                if chunk and size > message.max_bytes:
                    break
                chunk, offset = chunk + data, header.next_offset
        future = asyncio.Future()
        future.set_result((messages.FetchReply(next_offset=offset, high_watermark=log[-1][0].next_offset), chunk))
        return future

    client.send = answer


async def read(node, topic, log, wait_ms):
    """Returns the records and the errors. Steps over an error by one offset."""
    session = gateway.Session(gateway_of(node), "")
    found, offset = [], 0
    with closing(session.client):
        serve(session.client, log)
        while offset < log[-1][0].next_offset:
            wanted = [{"partition": 0, "fetch_offset": offset, "partition_max_bytes": LIMIT}]
            request = {"max_wait_ms": wait_ms, "min_bytes": 1, "topics": [{"topic": topic, "partitions": wanted}]}
            data = wire.encode("FetchRequest", 4, request)
            response = await fetch.fetch(session, wire.codec("FetchRequest", 4).read(wire.Reader(data)))
            (part,) = response["responses"][0]["partitions"]
            if part["error_code"]:
                found.append((offset, part["error_code"]))
                offset += 1
            sent = b"".join(part["records"])
            for each in batches_in(sent):
                kind = each.is_control_batch, each.timestamp_type
                records = [(one.offset, one.timestamp, one.key, one.value, one.headers, kind) for one in each]
                assert len(sent) <= LIMIT or len(records) <= 3, "only a single stored batch may exceed the limit"
                found += records
                offset = each.next_offset
    return found


@pytest.mark.parametrize("wait_ms", [0, 1], ids=["from the leader", "read ahead"])
def test_untidy_malformed_and_damaged_batches(node, topic, monkeypatch, wait_ms):
    monkeypatch.setattr(tails, "FRESH", 1e6)
    monkeypatch.setattr(read_ahead, "FRESH", 1e6)
    for seed in range(17):
        log = [(read_header(data), data) for data in untidy_batches(seed, count=300)]
        header, data = log[250]
        log[250] = header, damaged(data, seed)
        found = same_without_runs(lambda log=log: asyncio.run(read(node, topic, log, wait_ms)))
        assert len(found) > 300
        log[:250] = [(read_header(data), data) for data in with_packs([data for _, data in log[:250]])]
        assert asyncio.run(read(node, topic, log, wait_ms)) == found


@pytest.mark.parametrize("wait_ms", [0, 1], ids=["from the leader", "read ahead"])
def test_loose_packs(node, topic, monkeypatch, wait_ms):
    monkeypatch.setattr(tails, "FRESH", 1e6)
    monkeypatch.setattr(read_ahead, "FRESH", 1e6)
    monkeypatch.setattr(loose_packs, "CHUNK_BYTES_MIN", 1)
    for seed in range(len(IN_THE_PAYLOAD)):
        log = [(read_header(data), data) for data in untidy_batches(seed, IN_THE_PAYLOAD, count=300)]
        assert len(same_without_runs(lambda log=log: asyncio.run(read(node, topic, log, wait_ms)), loose=True)) > 300
