"""The frozen bytes of each released commit's messages mean today what they meant then."""

from __future__ import annotations

import json
from typing import NamedTuple

import msgpack
import msgspec
import pytest
from released.programs.samples import with_defaults
from released.releases import (
    EIGHTH,
    FIFTH,
    FIRST,
    FOURTH,
    HERE,
    NINTH,
    SECOND,
    SEVENTH,
    SIXTH,
    TENTH,
    THIRD,
    THIRTEENTH,
    TWELFTH,
)

from zbroker.core.broker.first_release import FIELDS, FirstReleaseClients
from zbroker.core.broker.interfaces import RequestContext
from zbroker.errors import MalformedMessage
from zbroker.protocol import first_batch, frames, messages, peer_messages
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


def frozen(commit, *ways):
    rows = [line.split(" ") for line in (HERE / f"data/wire-{commit}.txt").read_text().splitlines()]
    found = [
        Frozen(way, name, bytes.fromhex(data), json.loads(*rest) if rest else None) for way, name, data, *rest in rows
    ]
    return [one for one in found if one.way in ways]


def each(commit, *ways):
    return pytest.mark.parametrize("one", frozen(commit, *ways), ids=lambda one: f"{one.way}-{one.name}")


def assert_read_and_written_alike(one):
    message = decode(one)
    assert msgpack.unpackb(frames.encode(message)) == msgpack.unpackb(one.data)
    if one.defaults is not None:
        assert limited_to(with_defaults(message), one.defaults) == limited_to(one.defaults, one.defaults)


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


def first_defaults(message):
    names = {today: first for first, today in FIELDS.get(type(message), {}).items()}
    return {names.get(name, name): value for name, value in with_defaults(message).items()}


def leaves(value):
    if isinstance(value, dict):
        return [leaves(field) for name, field in value.items() if name != "op"]
    return list(map(leaves, value)) if isinstance(value, list) else value


@each(SECOND, *DECODERS, "part")
def test_a_message_of_the_second_release_is_read_and_written_alike(one):
    assert_read_and_written_alike(one)


@each(THIRD, *DECODERS, "part")
def test_a_message_of_the_third_release_is_read_and_written_alike(one):
    assert_read_and_written_alike(one)


@each(FOURTH, *DECODERS, "part")
def test_a_message_of_the_fourth_release_is_read_and_written_alike(one):
    assert_read_and_written_alike(one)


@each(FIFTH, *DECODERS, "part")
def test_a_message_of_the_fifth_release_is_read_and_written_alike(one):
    assert_read_and_written_alike(one)


@each(SIXTH, *DECODERS, "part")
def test_a_message_of_the_sixth_release_is_read_and_written_alike(one):
    assert_read_and_written_alike(one)


@each(SEVENTH, *DECODERS, "part")
def test_a_message_of_the_seventh_release_is_read_and_written_alike(one):
    assert_read_and_written_alike(one)


@each(EIGHTH, *DECODERS, "part")
def test_a_message_of_the_eighth_release_is_read_and_written_alike(one):
    assert_read_and_written_alike(one)


@each(NINTH, *DECODERS, "part")
def test_a_message_of_the_ninth_release_is_read_and_written_alike(one):
    assert_read_and_written_alike(one)


@each(TENTH, *DECODERS, "part")
def test_a_message_of_the_tenth_release_is_read_and_written_alike(one):
    assert_read_and_written_alike(one)


@each(TWELFTH, *DECODERS, "part")
def test_a_message_of_the_twelfth_release_is_read_and_written_alike(one):
    assert_read_and_written_alike(one)


@each(THIRTEENTH, *DECODERS, "part")
def test_a_message_of_the_thirteenth_release_is_read_and_written_alike(one):
    assert_read_and_written_alike(one)


def first_client():
    clients = FirstReleaseClients()
    clients.translate_request(b"c", msgpack.packb({"op": "hello", "client": "mine"}), [])
    return clients


@each(FIRST, "request")
def test_a_request_of_the_first_release_loses_no_field(one):
    """The fields have kept their order, which shows without the tables that each value is in the right one."""
    request = frames.decode_request(first_client().translate_request(b"c", one.data, [])[0])
    assert leaves(msgspec.to_builtins(request)) == leaves(msgpack.unpackb(one.data))
    if one.defaults is not None:
        assert first_defaults(request).items() >= one.defaults.items()


@each(FIRST, "reply")
def test_a_reply_to_the_first_release_has_its_fields(one):
    """Today's reply with all fields has the names of the first release's, in their order and with their defaults."""
    first = msgpack.unpackb(one.data)
    replies = [decode(other) for other in frozen(SECOND, "reply") if (other.defaults is None) == (one.defaults is None)]
    sent = [first_client().translate_reply(RequestContext(b"c", False, 0), reply, None)[0] for reply in replies]
    ((reply, plain),) = [
        (reply, plain) for reply, plain in zip(replies, sent, strict=True) if plain["op"] == first["op"]
    ]
    assert names(msgpack.unpackb(frames.encode(plain)), first) == names(first, first)
    if one.defaults is not None and "topic" not in one.defaults:  # whose own defaults have grown
        assert first_defaults(reply).items() >= one.defaults.items()


def names(value, model):
    """The names of the fields in a value that its model has too, in their order and at any depth.

    A made-up key, such as `s7` in a map of settings, is no field.
    """
    if isinstance(model, list):
        return list(map(names, value, model))
    if not isinstance(model, dict):
        return type(value)
    return [(name, names(field, model[name])) for name, field in value.items() if name in model and name[1:2].isalpha()]


@pytest.mark.parametrize("one", [one for one in frozen(FIRST, "part") if one.defaults], ids=lambda one: one.name)
def test_the_parts_of_replies_have_the_defaults_of_the_first_release(one):
    (same,) = [two for two in frozen(SECOND, "part") if two.name == one.name and two.defaults is not None]
    assert first_defaults(decode(same)).items() >= one.defaults.items()


@each(FIRST, "peer")
def test_a_node_of_the_first_release_is_not_taken_for_a_peer(one):
    """Only a request for a vote has kept its name, and no vote is given to a node without a handshake."""
    if one.name == "VoteRequest":
        assert isinstance(decode(one), peer_messages.VoteRequest)
    else:
        with pytest.raises(MalformedMessage):
            decode(one)


@pytest.mark.parametrize("codec", range(3))
def test_batches(codec):
    first, second = (frozen(commit, "batch")[codec].data for commit in (FIRST, SECOND))
    assert frozen(THIRD, "batch")[codec].data == second
    assert frozen(FOURTH, "batch")[codec].data == second
    assert frozen(FIFTH, "batch")[codec].data == second
    assert frozen(SIXTH, "batch")[codec].data == second
    assert frozen(SEVENTH, "batch")[codec].data == second
    assert frozen(EIGHTH, "batch")[codec].data == second
    assert frozen(NINTH, "batch")[codec].data == second
    assert frozen(TENTH, "batch")[codec].data == second
    assert (first_batch.to_current(first), first_batch.to_first(second)) == (second, first)
    ((_, header),) = iter_batches(second)
    assert (header.compression, header.base_timestamp, header.max_timestamp, header.append_time) == (codec, 10, 15, 20)
    assert (header.producer_id, header.producer_epoch, header.base_sequence) == (2, 3, 4)
    assert (header.base_offset, header.leader_epoch) == (6, 7)
    assert decode_records(second, 0, header) == [(0, b"key", b"value" * 20, (("unit", b"EUR"),)), (5, None, None, ())]
