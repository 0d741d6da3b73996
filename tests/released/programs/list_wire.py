"""Prints the messages of whichever release runs it, a line each: the way, the type, and the bytes in hexadecimal.

Each is there with a value in every field, and with none but the required ones. Then its defaults follow, as JSON.
"""

import json
from typing import get_args

import msgspec
from samples import sample, with_defaults

from zbroker.protocol import batch, messages
from zbroker.protocol import peer_messages as peers

for way, kinds in {
    "request": get_args(messages.Request),
    "reply": get_args(messages.Reply),
    "push": [messages.Push],
    "change": [messages.ClusterChange],
    "envelope": [peers.Envelope],
    "peer": get_args(peers.Peer),
    "forwarded": get_args(peers.ControllerRequest),
    "part": [messages.Node, messages.Partition, messages.GroupOffset, messages.GroupMember, messages.GroupListing],
}.items():
    for kind in kinds:
        print(way, kind.__name__, msgspec.msgpack.encode(sample(kind)).hex())
        least = sample(kind, full=False)
        defaults = json.dumps(with_defaults(least), separators=(",", ":"))
        print(way, kind.__name__, msgspec.msgpack.encode(least).hex(), defaults)

for codec in range(3):
    records = [(0, b"key", b"value" * 20, (("unit", b"EUR"),)), (5, None, None, ())]
    made = batch.encode_batch(
        records, base_timestamp=10, max_timestamp=15, codec=codec, producer_id=2, producer_epoch=3, base_sequence=4
    )
    batch.stamp(made, base_offset=6, append_time=20, leader_epoch=7, run_time=0)
    print("batch", codec, made.hex())
