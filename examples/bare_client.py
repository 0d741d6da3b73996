"""A client that does not use the zbroker package: a REQ socket, MessagePack, and a batch built by hand.

    python bare_client.py HOST:PORT TOPIC

Writes one record, and then reads the whole partition. A REQ socket puts an empty frame in front of each
message, and the node does the same in its reply. Needs pyzmq, msgpack and crc32c. See docs/protocol.md.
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
# Each record is a list: timestamp delta, key, value, headers.
payload = msgpack.packb([[0, b"store-7", b"17.50", [["unit", b"EUR"]]]])
zone = struct.pack("<4sBxHIIIqqqqi", b"ZBAT", 1, 0, 1, len(payload), len(payload), now, now, -1, -1, -1)
crc = crc32c.crc32c(zone + payload)
reply, _ = ask("produce", zone + struct.pack("<I40x", crc) + payload, partition=0)
print("written at offset", reply["base_offset"])

reply, [chunk] = ask("fetch", partition=0, offset=0)
while chunk:
    attributes, _span, length = struct.unpack_from("<HII", chunk, 6)
    (offset,) = struct.unpack_from("<q", chunk, 60)
    if not attributes & 0xFF:  # neither compressed nor a control batch
        for number, record in enumerate(msgpack.unpackb(chunk[100 : 100 + length])):
            if record is not None:  # compaction and transactions leave offsets without a record
                print(offset + number, *record[1:])
    chunk = chunk[100 + length :]
