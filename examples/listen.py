"""Prints a topic's records as they are committed, with a plain SUB socket and without the zbroker package.

    python listen.py HOST:PORT TOPIC

Some records may be missing: the node never waits for a slow subscriber, but drops its messages. It does not publish
what is in or behind an open transaction. PORT is its base port, and it publishes on the next. Needs pyzmq and msgpack.
"""

import os
import re
import sys
from pathlib import Path

import zmq
from msgpack import unpackb

host, _, port = sys.argv[1].rpartition(":")
socket = zmq.Context().socket(zmq.SUB)
socket.tcp_keepalive, socket.tcp_keepalive_idle, socket.tcp_keepalive_intvl = 1, 5, 5  # notices a lost connection
socket.ipv6 = host.startswith("[")
if file := os.environ.get("ZBROKER_KEY"):
    key = dict(re.findall(rb'(?m)^(\w+): \[?"(.*?)"', Path(file).read_bytes()))  # each line's first string
    socket.curve_serverkey = key[b"cluster"]
    socket.curve_publickey, socket.curve_secretkey = key[b"public"], key[b"secret"]
socket.connect(f"tcp://{host}:{int(port) + 1}")
socket.subscribe(f"{sys.argv[2]}/")  # every partition; without the slash, `sales` would also match `sales2`
while True:
    subject, head, *batch = socket.recv_multipart()
    records = [] if not batch or batch[0][6] & 0x10 else "(compressed)" if batch[0][6] else unpackb(batch[0][100:])
    print(subject.decode(), unpackb(head).get("high_watermark", 0), records, flush=True)
