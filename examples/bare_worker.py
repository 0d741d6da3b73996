"""A worker of a queue that does not use the zbroker package: only REQ sockets and MessagePack.

    python bare_worker.py HOST:PORT[,HOST:PORT…] TOPIC QUEUE

The program declares the queue, and prints each job's value as a number; other jobs are rejected. It ends once the queue
is empty. Needs pyzmq and msgpack. See docs/guides/queues.md.
"""

import itertools
import os
import re
import sys
import time
from pathlib import Path

import msgpack
import zmq

if len(sys.argv) != 4:
    sys.exit(__doc__)
_, servers, topic, queue = sys.argv
nodes, numbers, me = itertools.cycle(servers.split(",")), itertools.count(1), os.urandom(8).hex()
context, sockets = zmq.Context(), {}


def connect(address):
    socket = context.socket(zmq.REQ)
    socket.ipv6, socket.linger, socket.rcvtimeo = address.startswith("["), 0, 10_000
    if file := os.environ.get("ZBROKER_KEY"):
        key = dict(re.findall(rb'(?m)^(\w+): \[?"(.*?)"', Path(file).read_bytes()))  # each line's first string
        socket.curve_serverkey = key[b"cluster"]
        socket.curve_publickey, socket.curve_secretkey = key[b"public"], key[b"secret"]
    socket.connect(f"tcp://{address}")
    return socket


def ask(address, op, **fields):
    """The reply; None if it is worth asking again, perhaps another node."""
    if address not in sockets:
        sockets[address] = connect(address)
    sockets[address].send(msgpack.packb({"op": op, "queue": queue, **fields}))
    try:
        reply = msgpack.unpackb(sockets[address].recv())
    except zmq.Again:
        print(f"{address} does not answer", file=sys.stderr)
        sockets.pop(address).close()
        return None
    if reply["op"] != "error":
        return reply
    if reply.get("hint", "give_up") == "give_up" or reply["code"] == "unknown_topic":
        sys.exit(f"{reply['message']} ({reply['code']})")
    if reply["code"] not in ("not_ready", "not_coordinator"):  # these are usual at a start or a fail-over
        print(f"{reply['message']}; trying again", file=sys.stderr)
    time.sleep(0.1)
    return None


def find_coordinator():
    while not (found := ask(next(nodes), "find_coordinator")):
        pass
    return f"[{found['host']}]:{found['port']}" if ":" in found["host"] else f"{found['host']}:{found['port']}"


def work(**fields):
    """Reports outcomes and asks for jobs. A repeated request has the same outcomes, and a new number."""
    global coordinator
    while not (reply := ask(coordinator, "work", worker_id=me, number=next(numbers), **fields)):
        coordinator = find_coordinator()
    return reply


while not ask(next(nodes), "declare_queue", topics=[topic]):
    pass
coordinator = find_coordinator()
done, failed = [], []
# Jobs that take longer than the queue's `lease` would need a `work(holding=receipts)` in between.
while not (reply := work(ack=done, reject=failed, max_jobs=10, max_wait=5000, until_empty=True)).get("empty"):
    done, failed = [], []
    for job in reply.get("jobs", []):
        try:
            print(float(job.get("value")), flush=True)
            done.append(job["receipt"])
        except (TypeError, ValueError):
            failed.append({"receipt": job["receipt"], "error": "not a number"})
work(leave=True)
