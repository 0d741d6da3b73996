"""A request's timeout counts from the last progress of its connection."""

from __future__ import annotations

import contextlib
import queue
import sys

import pytest
from support.slow_link import SlowLink

from zbroker import Admin, Consumer, Producer
from zbroker.base.units import Address
from zbroker.client.admin.batch_client import StreamsClient
from zbroker.client.admin.partition_history import PartitionHistory, find_topic
from zbroker.client.network.network_client import LinkProgress, NetworkClient
from zbroker.errors import RequestTimedOut, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.batch import encode_batch
from zbroker.testing.nodes import free_ports, running_node

NODE = Address("node", 5550)
RATE = 100_000
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells what a connection has carried")


class Requests:
    """A network client whose requests have 5 seconds, on a link whose progress a test sets."""

    def __init__(self):
        self.network = NetworkClient()
        self.network.link_progress = lambda *_: self.progress
        self.progress = LinkProgress()
        self.outcomes = []

    def send(self, now, body=None):
        return self.network.send(NODE, messages.Hello(), self._on_complete, now=now, timeout=5, body=body)

    def _on_complete(self, _request, outcome, _body, _now):
        self.outcomes.append(type(outcome))

    def has_timed_out(self, now):
        self.network.expire_requests(now)
        return RequestTimedOut in self.outcomes


@pytest.mark.parametrize("direction", LinkProgress._fields)
def test_a_request_fails_its_timeout_after_the_last_progress(direction):
    requests = Requests()
    requests.send(0, bytes(100_000))
    requests.progress = LinkProgress(**{direction: 4})
    assert not requests.has_timed_out(5)
    requests.progress = LinkProgress(**{direction: 8})
    assert not requests.has_timed_out(9)
    assert requests.network.next_deadline() == 13
    assert requests.has_timed_out(13)


def test_small_requests_that_a_frozen_nodes_machine_takes_are_no_progress():
    requests = Requests()
    requests.send(0)
    requests.send(4)
    requests.progress = LinkProgress(sent_at=4)
    assert requests.has_timed_out(5)


def test_a_busy_link_does_not_hide_a_missing_answer():
    requests = Requests()
    requests.send(0)
    requests.progress = LinkProgress(received_at=5)
    assert not requests.has_timed_out(5)
    later = requests.send(6)
    requests.network.on_reply(NODE, messages.HelloReply(id=later.id), None, 7)
    requests.progress = LinkProgress(received_at=10)
    assert requests.has_timed_out(10)


def test_a_batch_that_is_queued_at_its_leader_may_be_overtaken_for_a_minute():
    requests = Requests()
    requests.network.send(NODE, messages.Produce(), requests._on_complete, now=0, timeout=5, body=b"batch")
    for now in range(5, 65, 5):
        requests.network.on_reply(NODE, messages.HelloReply(id=requests.send(now).id), None, now)
        requests.progress = LinkProgress(received_at=now)
        assert requests.has_timed_out(now) == (now == 60)


@contextlib.contextmanager
def distant_node(folder):
    """Yields a node's address behind a slow link, and the link. The node has the topic `t`."""
    port = free_ports(5)
    near_port = free_ports(2)
    addresses = {"address": f"127.0.0.1:{port}", "advertised": f"127.0.0.1:{near_port}"}
    cluster = {"name": "test", "nodes": {"node1": addresses}}
    with SlowLink(port, RATE, near_port) as link, running_node(folder, port=port, cluster=cluster):
        with Admin(addresses["advertised"]) as admin:
            admin.create_topic("t")
        yield addresses["advertised"], link


@on_linux
def test_a_batch_may_take_longer_than_a_request_or_a_session(tmp_path):
    with distant_node(tmp_path) as (servers, link):
        before = link.connections
        with Producer(servers, request_timeout=1, delivery_timeout=40) as producer:
            producer.send("t", bytes(5 * RATE)).result()
        assert link.connections == before + 1
        with Consumer(servers, "t", group="g", start="earliest", request_timeout=1, session_timeout=3) as consumer:
            assert [len(record.value) for record in consumer.poll(40)] == [5 * RATE]
        assert link.connections == before + 2


@on_linux
def test_the_record_at_a_position_may_take_longer_than_an_admins_timeout(tmp_path):
    with distant_node(tmp_path) as (servers, link), Admin(servers, 2) as admin:
        link.rate = 1000 * RATE
        with Producer(servers) as producer:
            producer.send("t", bytes(4 * RATE))
        link.rate = RATE
        topic = find_topic(admin, "t")
        histories = [PartitionHistory(admin, topic, 0) for _ in range(2)]
        assert len(histories[0].record_at(0).value) == 4 * RATE
        link.flowing.clear()
        with pytest.raises(ZBrokerError, match="in time"):
            histories[1].record_at(0)


@on_linux
def test_a_stream_tasks_batches_may_take_longer_than_its_clients_timeout(tmp_path):
    batch = encode_batch([(0, None, bytes(3 * RATE), ())], base_timestamp=0, max_timestamp=0)
    replies = queue.SimpleQueue()
    with distant_node(tmp_path) as (servers, _), StreamsClient(servers, 2) as client:
        place = {"topic": "t", "topic_id": find_topic(client, "t").topic_id, "partition": 0}
        client.submit(messages.Produce(**place), batch, lambda *reply: replies.put(reply))
        assert isinstance(replies.get(timeout=40)[0], messages.ProduceReply)
        client.submit(messages.Fetch(**place, offset=0), None, lambda *reply: replies.put(reply))
        assert len(replies.get(timeout=40)[1]) == len(batch)


@on_linux
@pytest.mark.soak
def test_a_node_waits_for_a_batch_that_outlasts_its_pings(tmp_path):
    with distant_node(tmp_path) as (servers, link), Producer(servers, delivery_timeout=60) as producer:
        before = link.connections
        producer.send("t", bytes(25 * RATE)).result()
        assert link.connections == before + 1
