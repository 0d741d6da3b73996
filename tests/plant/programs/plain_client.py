"""The plant's programs on the plain port, written as the manual says: `plain_client.py PROGRAM TOPIC SERVER...`."""

import itertools
import json
import os
import re
import signal
import sys
import threading
import time
from pathlib import Path

import zmq

MAX = "max=4"
"""A reply has to cross the slow link before the timeout."""


class Client:
    def __init__(self, servers):
        self._servers = itertools.cycle(servers)
        self._connect_to_next()

    def _connect_to_next(self):
        server = next(self._servers)
        self._socket = zmq.Context.instance().socket(zmq.REQ)
        self._socket.linger = 0
        key = dict(re.findall(rb'(?m)^(\w+): \[?"(.*?)"', Path(os.environ["ZBROKER_KEY"]).read_bytes()))
        self._socket.curve_serverkey = key[b"cluster"]
        self._socket.curve_publickey = key[b"public"]
        self._socket.curve_secretkey = key[b"secret"]
        self._socket.connect(f"tcp://{server}")

    def ask(self, *request):
        while True:
            self._socket.send_multipart([frame.encode() for frame in request])
            reply = self._socket.recv_multipart() if self._socket.poll(3000) else []
            match [frame.decode() for frame in reply]:
                case ["ok", *results]:
                    return results
                case ["warning", token, code, sentence, *_]:
                    print(f"plain warning {code}: {sentence}", file=sys.stderr)
                    return [token]
                case ["error", code, sentence]:
                    sys.exit(f"plain error {code}: {sentence}")
                case other:
                    print(f"trying again: {other}", file=sys.stderr)
            self._socket.close()
            time.sleep(0.1)
            self._connect_to_next()


def stop_between_requests():
    """Returns an event that SIGTERM sets."""
    stopped = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopped.set())
    return stopped


def produce(client, topic):
    """Sends each line of its input, and prints the numbers that are acknowledged."""
    [ticket] = client.ask("ticket", topic)
    for line in sys.stdin:
        key, value = line.rstrip("\n").split(" ", 1)
        ticket, *_ = client.ask("produce", ticket, key, value)
        print(json.loads(value)["n"])


def consume_in_group(client, topic):
    [cursor] = client.ask("consume", topic, f"group={topic}", "name=desk", "timeout=10", MAX)
    stopped = stop_between_requests()
    while not stopped.is_set():
        cursor, *records = client.ask("fetch", cursor)
        for value in records[2::3]:
            print(json.loads(value)["n"])
    client.ask("leave", cursor)


def follow(client, topic):
    """Prints each cursor on one line with its records' numbers, and resumes from the last line of that output."""
    lines = Path("output").read_text().splitlines()
    cursor, *_ = json.loads(lines[-1]) if lines else client.ask("consume", topic, "from=earliest", MAX)
    stopped = stop_between_requests()
    while not stopped.is_set():
        cursor, *records = client.ask("fetch", cursor)
        numbers = [json.loads(value)["n"] for value in records[2::3]]
        sys.stdout.write(json.dumps([cursor, *numbers]) + "\n")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    globals()[sys.argv[1]](Client(sys.argv[3:]), sys.argv[2])
