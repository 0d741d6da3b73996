"""A node's memory after many slow sensors have written for days, and many devices have come and gone.

    python -m bench.probes.memory [--topics 1000] [--writes 3000] [--connections 2000] [--rounds 10]

Each write is a batch of one record, from an idempotent producer. The topics have `fsync: never`, so that the disk does
not set the pace. Half of the connections are for requests, and half for pushes. Reads /proc, so it runs on Linux only.
"""

from __future__ import annotations

import argparse
import resource
import tempfile
import time
from pathlib import Path

import zmq

from bench.peers.base import resident
from zbroker import Admin
from zbroker.base.heap import INTERVAL_MIN
from zbroker.protocol import frames, messages
from zbroker.protocol.batch import encode_batch
from zbroker.testing.nodes import NodeProcess, running_node

PATIENCE_S = 600.0
DEVICES_AT_ONCE = 50
TOPICS_AT_ONCE = 100
"""Topics that are written to in turn. With all of them at once, the probe would take several times as long."""
REST_S = 6 * INTERVAL_MIN
"""Time for the node to return freed memory."""


def write(node: NodeProcess, topics: list[str], writes: int) -> None:
    """Writes one record to each topic in turn, as one idempotent producer. A bare socket leaves the CPU to the node."""
    heads = [frames.encode(messages.Produce(topic=topic, id=1)) for topic in topics]
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        socket.set(zmq.RCVTIMEO, int(PATIENCE_S * 1000))
        socket.set(zmq.LINGER, 0)
        socket.connect(f"tcp://{node.servers}")
        socket.send(frames.encode(messages.InitProducerId(id=1)))
        identity = frames.decode_reply(socket.recv())
        assert isinstance(identity, messages.InitProducerIdReply), identity
        for sequence in range(writes):
            now = time.time_ns() // 1_000_000
            batch = encode_batch(
                [(0, None, b"x" * 100, ())],
                base_timestamp=now,
                max_timestamp=now,
                producer_id=identity.producer_id,
                producer_epoch=0,
                base_sequence=sequence,
            )
            _produce(socket, heads, bytes(batch))


def _produce(socket: zmq.Socket[bytes], heads: list[bytes], batch: bytes) -> None:
    for head in heads:
        socket.send(head, zmq.SNDMORE)
        socket.send(batch)
    for _ in heads:
        reply = frames.decode_reply(socket.recv())
        assert isinstance(reply, messages.ProduceReply), reply


def come_and_go(node: NodeProcess, topics: list[str], devices: int) -> float:
    """Connects devices, and disconnects them all. Returns the node's MiB while they are there."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    context.set(zmq.MAX_SOCKETS, 2 * devices)
    sockets = []
    try:
        for first in range(0, devices, DEVICES_AT_ONCE):
            greeting = []
            for number in range(first, min(first + DEVICES_AT_ONCE, devices)):
                pushes = context.socket(zmq.SUB)
                pushes.subscribe(frames.subject(topics[number % len(topics)], 0))
                pushes.connect(f"tcp://127.0.0.1:{node.port + 1}")
                requests = context.socket(zmq.DEALER)
                requests.connect(f"tcp://{node.servers}")
                requests.send(frames.encode(messages.Hello(client_id=f"device-{number}")))
                greeting += [requests, pushes]
            for socket in greeting:
                if not socket.poll(int(PATIENCE_S * 1000)):
                    raise TimeoutError("the node has not sent a device its greeting or its beacon")
            sockets += greeting
        return resident(node.pid)
    finally:
        context.destroy(linger=0)


def measure(folder: Path, topic_count: int, writes: int, connections: int, rounds: int) -> float:
    """Prints the node's memory after each step, and returns its MiB at the end."""
    topics = [f"sensor-{number}" for number in range(topic_count)]
    with running_node(folder) as node:
        print(f"at the start: {resident(node.pid):.0f} MiB", flush=True)
        with Admin(node.servers, timeout=PATIENCE_S) as admin:
            admin.create_topics(topics, fsync="never")
        print(f"with {topic_count} topics: {resident(node.pid):.0f} MiB", flush=True)
        for first in range(0, topic_count, TOPICS_AT_ONCE):
            write(node, topics[first : first + TOPICS_AT_ONCE], writes)
            done = min(first + TOPICS_AT_ONCE, topic_count)
            print(f"after {writes} writes to each of {done} topics: {resident(node.pid):.0f} MiB", flush=True)
        peaks = [come_and_go(node, topics, connections // 2) for _ in range(rounds)]
        print(f"with {connections} connections: {', '.join(f'{peak:.0f}' for peak in peaks)} MiB", flush=True)
        time.sleep(REST_S)
        last = resident(node.pid)
        print(f"{REST_S:.0f} s after the last of them has gone: {last:.0f} MiB", flush=True)
        return last


def main() -> None:
    """Measures in a temporary folder."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--topics", type=int, default=1000)
    parser.add_argument("--writes", type=int, default=3000, help="to each topic")
    parser.add_argument("--connections", type=int, default=2000)
    parser.add_argument("--rounds", type=int, default=10, help="how often the connections come and go")
    args = parser.parse_args()
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with tempfile.TemporaryDirectory() as folder:
        measure(Path(folder), args.topics, args.writes, args.connections, args.rounds)


if __name__ == "__main__":
    main()
