"""The partition reader and writer, in the simulated cluster and with scripted replies."""

import pytest
from client.table.simulated_table import SimulatedTable
from simulation.scenario import Scenario

from zbroker.client.admin.operations import exchange, find_topic, reader_of
from zbroker.client.partition_reader import NamedPartition, PartitionReader
from zbroker.client.partition_writer import PartitionWriter
from zbroker.client.waiter import run
from zbroker.errors import Conflict, ProducerFenced
from zbroker.protocol.batch import encode_batch
from zbroker.protocol.messages import FetchReply, InitProducerId


def batch_of(*numbers):
    return encode_batch([(0, b"k", b"%d" % each, ()) for each in numbers], base_timestamp=1, max_timestamp=1)


def open_partition(client):
    """Returns the reader of t/0, and a function that returns the writer of an epoch."""
    _, topic = client.call(find_topic("t"))
    reply, _ = client.call(exchange(InitProducerId()))
    reader = reader_of(topic, 0, size=1)
    return reader, lambda epoch: PartitionWriter(exchange, reader.partition, 3000, reply.producer_id, epoch)


async def read(reader, count, found):
    offset, epoch = 0, -1
    while len(found) < count:
        reply, batches = await reader.fetch(offset, epoch, wait_ms=500)
        found += [int(record.value) for batch in batches for record in batch.records(offset)[1]]
        offset, epoch = reply.next_offset, reply.last_fetched_epoch


def test_each_record_is_stored_and_read_once_through_a_fail_over_and_lost_replies():
    scenario, found = Scenario(1), []
    writing, reading = (SimulatedTable(scenario.cluster, timeout=40.0) for _ in range(2))
    reader, writer_of = open_partition(writing)
    writer = writer_of(0)
    writing.reply_loss = 0.3

    async def write():
        for number in range(0, 40, 2):
            await writer.append(batch_of(number, number + 1))

    ends = [writing.start(write()), reading.start(read(reader, 40, found))]
    scenario.cluster.run_until(lambda: len(found) >= 10, 60)
    scenario.leader.kill()
    scenario.cluster.run_until(lambda: all(ends), 120)
    assert (ends, found, writer.sequence) == ([[None], [None]], list(range(40)), 40)
    assert reading.call(reader.offsets()).offset == 40
    assert writing.duplicates


def test_a_refused_batch_leaves_its_sequence_to_the_next_and_a_later_epoch_fences():
    client = SimulatedTable(Scenario(1).cluster)
    _, writer_of = open_partition(client)
    writer = writer_of(0)
    with pytest.raises(Conflict):
        client.call(writer.append(batch_of(0), expected_end_offset=5))
    assert client.call(writer.append(batch_of(1), expected_end_offset=0)).base_offset == 0
    assert client.call(writer_of(1).append(batch_of(2))).base_offset == 1
    with pytest.raises(ProducerFenced):
        client.call(writer.append(batch_of(3)))


def test_a_fetch_is_repeated_if_an_erasure_becomes_known_while_it_is_under_way():
    erasures, asked = [""], []

    async def answer(message, _body):
        asked.append(message.erasure)
        erasures.append("first")
        return FetchReply(next_offset=len(asked)), None

    reader = PartitionReader(answer, NamedPartition("t", "id", 0), last_erasure=lambda: erasures[-1])
    assert run(reader.fetch, 0) == (FetchReply(next_offset=2), [])
    assert asked == ["", "first"]
