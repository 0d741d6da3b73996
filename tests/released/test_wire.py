"""The frozen bytes of the messages of 0.28.0 mean today what they meant then."""

from __future__ import annotations

import json
from typing import NamedTuple

import msgpack
import msgspec
import pytest
from released.programs.samples import with_defaults
from released.releases import HERE, LAST

from zbroker.protocol import frames, messages, peer_messages
from zbroker.protocol.batch import decode_records, iter_batches

DECODERS = {
    "request": frames.decode_request,
    "reply": frames.decode_reply,
    "push": frames.decode_push,
    "change": frames.decode_cluster_change,
    "envelope": peer_messages.decode_envelope,
    "peer": peer_messages.decode,
    "forwarded": msgspec.msgpack.Decoder(peer_messages.ControllerRequest).decode,
}


class Frozen(NamedTuple):
    way: str
    name: str
    data: bytes
    defaults: object
    """Every field's value, if only the required ones are in `data`; None if all are."""


def frozen(*ways):
    rows = [line.split(" ") for line in (HERE / f"data/wire-{LAST}.txt").read_text().splitlines()]
    found = [
        Frozen(way, name, bytes.fromhex(data), json.loads(*rest) if rest else None) for way, name, data, *rest in rows
    ]
    return [one for one in found if one.way in ways]


def decode(one):
    if one.way == "part":
        return msgspec.msgpack.decode(one.data, type=getattr(messages, one.name))
    return DECODERS[one.way](one.data)


def limited_to(value, model):
    """A value without the fields that its model lacks, as a list of pairs for each map: their order counts."""
    if isinstance(model, dict):
        return [(name, limited_to(field, model[name])) for name, field in value.items() if name in model]
    if isinstance(model, list) and len(model) == len(value):
        return list(map(limited_to, value, model))
    return value


@pytest.mark.parametrize("one", frozen(*DECODERS, "part"), ids=lambda one: f"{one.way}-{one.name}")
def test_a_message_is_read_and_written_alike(one):
    message = decode(one)
    assert msgpack.unpackb(frames.encode(message)) == msgpack.unpackb(one.data)
    if one.defaults is not None:
        assert limited_to(with_defaults(message), one.defaults) == limited_to(one.defaults, one.defaults)


@pytest.mark.parametrize("codec", range(3))
def test_batches(codec):
    data = frozen("batch")[codec].data
    ((_, header),) = iter_batches(data)
    assert (header.compression, header.base_timestamp, header.max_timestamp, header.append_time) == (codec, 10, 15, 20)
    assert (header.producer_id, header.producer_epoch, header.base_sequence) == (2, 3, 4)
    assert (header.base_offset, header.leader_epoch) == (6, 7)
    assert decode_records(data, 0, header) == [(0, b"key", b"value" * 20, (("unit", b"EUR"),)), (5, None, None, ())]
