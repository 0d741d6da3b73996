"""A client that does not use the zbroker package: a REQ socket, MessagePack, and a batch built by hand.

`python bare_client.py HOST:PORT TOPIC` writes one record to partition 0, and then reads only that partition.
Needs pyzmq, msgpack and crc32c. See docs/reference/protocol.md.
"""

import struct
import sys
import time

import crc32c
import msgpack
import zmq

_, address, topic = sys.argv
socket = zmq.Context().socket(zmq.REQ)
socket.ipv6 = address.startswith("[")
socket.connect(f"tcp://{address}")


def ask(op, *body, **fields):
    """Sends a request and returns the reply: its head as a dict, and a list of the other frames."""
    socket.send_multipart([msgpack.packb({"op": op, "topic": topic, **fields}), *body])
    head, *rest = socket.recv_multipart()
    reply = msgpack.unpackb(head)
    if reply["op"] == "error":
        sys.exit(f"{reply['message']} ({reply['code']})")
    return reply, rest


now = int(time.time() * 1000)
payload = msgpack.packb([[0, b"store-7", b"17.50", [["unit", b"EUR"]]]])  # timestamp delta, key, value, headers
zone = struct.pack("<4sBxHIIIqqqqi", b"ZBAT", 1, 0, 1, len(payload), len(payload), now, now, -1, -1, -1)
crc = crc32c.crc32c(zone + payload)
reply, _ = ask("produce", zone + struct.pack("<I40x", crc) + payload, partition=0)
written_at = reply["base_offset"]
print("written at offset", written_at)

while reply.get("next_offset", 0) <= written_at:
    reply, [chunk] = ask("fetch", partition=0, offset=reply.get("next_offset", 0), max_wait=1000)
    while chunk:
        attributes, length, offset = struct.unpack_from("<H4xI44xq", chunk, 6)
        if attributes & 0xEF:
            sys.exit(f"offset {offset} is compressed; read it through the plain port")
        for at, record in enumerate(msgpack.unpackb(chunk[100 : 100 + length]), offset):
            if record is not None and not attributes & 0x10:  # neither removed, nor part of a control batch
                print(at, *record[1:])
        chunk = chunk[100 + length :]
