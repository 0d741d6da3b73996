"""A producer's fence in a node: it refuses lower epochs, and queues do not count it."""

from __future__ import annotations

from support.fences import store_fence
from support.rawclient import RawClient, batch

from zbroker import QueueWorker
from zbroker.protocol.batch import read_header
from zbroker.protocol.markers import encode_fence, is_blank
from zbroker.protocol.messages import InitProducerId, Produce
from zbroker.testing.nodes import running_node


def test_readers_take_a_fence_for_a_blank():
    assert is_blank(read_header(encode_fence(7, 1)))


def test_a_fence_refuses_the_lower_epoch_and_is_no_waiting_job(tmp_path):
    with running_node(tmp_path, topics={"fsync": "never"}) as node, RawClient(node.servers) as client:
        client.create_topic("t")
        producer = client.ask(InitProducerId()).producer_id

        def write(data):
            return client.ask(Produce(topic="t", any_sequence=True), data)

        assert write(batch(b"1", producer_id=producer, producer_epoch=1, base_sequence=0)).base_offset == 0
        assert write(encode_fence(producer, 2)).base_offset == 1
        assert write(batch(b"2", producer_id=producer, producer_epoch=1, base_sequence=1)).code == "producer_fenced"
        jobs = []
        with QueueWorker(node.servers, "t", queue="q") as worker:
            worker.run(jobs.append, until_empty=True)
        store_fence(node.servers, "t")
        queue = node.admin.describe_queue("q")
    assert ([job.value for job in jobs], queue.waiting, queue.lost) == ([b"1"], 0, 0)
