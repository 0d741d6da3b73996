"""Prints each frame's temperature, and the checksum so far. Plain ZeroMQ: give it the addresses of both feeds."""

import json
import sys
import zlib

import zmq

socket = zmq.Context().socket(zmq.SUB)
socket.tcp_keepalive, socket.tcp_keepalive_idle, socket.tcp_keepalive_intvl = 1, 5, 5  # notices a lost connection
socket.subscribe(b"")
for address in sys.argv[1:]:
    socket.connect(address)

celsius, checksum = None, 0
while True:
    name, text, *rest = socket.recv_multipart()
    if name == b"cooler":
        celsius = json.loads(text)["celsius"]
    else:
        checksum = zlib.crc32(rest[0], checksum)
        print(f"frame {json.loads(text)['number']} at {celsius} C, checksum {checksum:08x}", flush=True)
