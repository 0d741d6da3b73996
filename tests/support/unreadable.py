"""Stores records on a real node that no reader can read."""

from __future__ import annotations

import time

from support.rawclient import RawClient
from zbroker.core.broker.client_activity import OWN_SOFTWARE
from zbroker.protocol.batch import encode_batch
from zbroker.protocol.messages import Hello, Produce, ProduceReply


def store_undecodable(servers, topic, partition=0, *, count=1, timestamp=None):
    """Stores a batch whose values are numbers, as older nodes did. Returns its offsets. `servers` is the leader."""
    timestamp = int(time.time() * 1000) if timestamp is None else timestamp
    batch = encode_batch([(0, b"bad", 17, ())] * count, base_timestamp=timestamp, max_timestamp=timestamp)
    with RawClient(servers) as client:
        skip_record_check(client)
        reply = client.ask(Produce(topic=topic, partition=partition), batch)
    assert isinstance(reply, ProduceReply), reply
    return range(reply.base_offset, reply.base_offset + count)


def skip_record_check(client):
    """Has a `RawClient` pass for zbroker's own client, whose records a node does not decode."""
    client.ask(Hello(software=OWN_SOFTWARE))
