"""The yardstick for latency: a lone record over zbroker's sockets in Python, without the work of a broker or a client.

The leader sends each record to its followers, if it has any. All of them append it to a file. Once the followers have
answered, the leader publishes the record and acknowledges it. Messages have as many frames as zbroker's. Nothing is
encoded or checked, and the clients have no threads of their own.
"""

from __future__ import annotations

import os
import time
from collections import deque
from typing import Any

import zmq

from bench.harness import load
from bench.harness.load import LoadArgs
from zbroker.base.zmq_calls import MORE, NOBLOCK, POLLIN, poll, send

HEAD = bytes(80)
"""Stands for a message's head."""
REQUESTS, PUSHES, ANSWERS, APPENDS = range(4)
"""The ports, counted from a node's base port."""


def _open(kind: int, address: str, port_offset: int, *, bind: bool = False) -> zmq.Socket[bytes]:
    host, _, port = address.partition(":")
    socket = zmq.Context.instance().socket(kind)
    socket.sndhwm = socket.rcvhwm = socket.linger = 0
    (socket.bind if bind else socket.connect)(f"tcp://{host}:{int(port) + port_offset}")
    return socket


def _send(socket: zmq.Socket[bytes], *frames: bytes) -> None:
    for frame in frames[:-1]:
        send(socket, frame, MORE)
    send(socket, frames[-1], NOBLOCK)


def lead(args: LoadArgs) -> dict[str, Any]:
    """The first of the `nodes`, until it is killed."""
    address, *others = args.nodes.split(",")
    log = os.open(args.log, os.O_CREAT | os.O_WRONLY | os.O_APPEND)
    followers = [_open(zmq.PUSH, other, APPENDS) for other in others]
    answers, publisher = _open(zmq.PULL, address, ANSWERS, bind=True), _open(zmq.PUB, address, PUSHES, bind=True)
    router = _open(zmq.ROUTER, address, REQUESTS, bind=True)
    uncommitted: deque[tuple[bytes, bytes]] = deque()
    answered = {other.encode(): 0 for other in others}
    committed = 0
    while True:
        for socket, _ in poll([(router, POLLIN), (answers, POLLIN)], -1) if followers else [(router, POLLIN)]:
            if socket is router:
                client, _, value = router.recv(), router.recv(), router.recv()
                for follower in followers:
                    _send(follower, HEAD, HEAD, value)
                os.write(log, value)
                uncommitted.append((client, value))
            else:
                answered[answers.recv()] += 1
                answers.recv()
        while uncommitted and all(count > committed for count in answered.values()):
            client, value = uncommitted.popleft()
            _send(publisher, b"t/0/", HEAD, value)
            _send(router, client, HEAD)
            committed += 1


def follow(args: LoadArgs) -> dict[str, Any]:
    """Another one, until it is killed."""
    log, name = os.open(args.log, os.O_CREAT | os.O_WRONLY | os.O_APPEND), args.address.encode()
    leader = _open(zmq.PUSH, args.nodes.partition(",")[0], ANSWERS)
    appends = _open(zmq.PULL, args.address, APPENDS, bind=True)
    while True:
        _, _, value = appends.recv(), appends.recv(), appends.recv()
        os.write(log, value)
        _send(leader, name, HEAD)


def latency_produce(args: LoadArgs) -> dict[str, Any]:
    """Sends at a pace, and counts the acknowledgements that have come meanwhile."""
    dealer = _open(zmq.DEALER, args.servers, REQUESTS)
    _send(dealer, HEAD, load.warm_value(args))
    dealer.recv()
    acknowledged = 0

    def produce(value: bytes) -> None:
        nonlocal acknowledged
        _send(dealer, HEAD, value)
        while poll([(dealer, POLLIN)], 0):
            dealer.recv()
            acknowledged += 1

    load.wait_for_start()
    count = load.paced(args, produce, time.sleep)
    for _ in range(count - acknowledged):
        dealer.recv()
    return {"records": count}


def latency_consume(args: LoadArgs) -> dict[str, Any]:
    """How late each record is here."""
    found, subscriber = load.Latencies(args), _open(zmq.SUB, args.servers, PUSHES)
    subscriber.subscribe(b"t/0/")
    subscriber.poll(500)  # a SUB cannot tell when its subscription has arrived
    load.wait_for_start()
    while True:
        _, _, value = subscriber.recv(), subscriber.recv(), subscriber.recv()
        if found.take((value,)):
            return found.result()


if __name__ == "__main__":
    load.main({"lead": lead, "follow": follow, "latency_produce": latency_produce, "latency_consume": latency_consume})
