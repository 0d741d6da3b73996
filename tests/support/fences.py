"""Writes what an MQTT server writes to a partition when it takes over."""

from __future__ import annotations

from support.rawclient import RawClient
from zbroker.protocol.markers import encode_fence
from zbroker.protocol.messages import InitProducerId, Produce, ProduceReply


def store_fence(servers, topic, partition=0):
    """Stores a batch with one `nil`, and returns its offset. `servers` is the leader."""
    with RawClient(servers) as client:
        fence = encode_fence(client.ask(InitProducerId()).producer_id, 1)
        reply = client.ask(Produce(topic=topic, partition=partition, any_sequence=True), fence)
    assert isinstance(reply, ProduceReply), reply
    return reply.base_offset
