"""A node with keys and a plain port, and clients of that port."""

from __future__ import annotations

import contextlib
import itertools
import time

import pytest
import zmq
from msgspec.structs import replace

from zbroker.client.admin.batch_client import BatchClient
from zbroker.gateways.plain.tokens import format_token, parse_token
from zbroker.shared.security.keys import cluster_key, read_key
from zbroker.testing.nodes import running_node

NAMES = (f"t{number}" for number in itertools.count())
KEYS = (b"d", b"a")
"""They go to partitions 0 and 1 of two."""


def attempts():
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        yield
    pytest.fail("waited in vain")


class Caller:
    """A client. With `chance`, it throws replies away and repeats their requests."""

    def __init__(self, socket):
        self.socket = socket
        self.chance = None

    def ask(self, *frames):
        for _ in attempts():
            self.socket.send_multipart([frame.encode() if isinstance(frame, str) else frame for frame in frames])
            reply = self.socket.recv_multipart()
            assert reply[:2] != [b"again", b"internal"]
            if reply[0] != b"again" and not (self.chance and self.chance.random() < 0.4):
                break
        return reply

    def token(self, *frames):
        reply = self.ask(*frames)
        assert reply[0] == b"ok", reply
        return reply[1]

    def drain(self, cursor):
        """Returns the values up to the empty cursor."""
        values = []
        for _ in attempts():
            status, cursor, *records = self.ask("fetch", cursor)
            assert status == b"ok", records
            values += records[2::3]
            if not cursor:
                break
        return values

    def read(self, cursor, count):
        values = []
        for _ in attempts():
            status, cursor, *records = self.ask("fetch", cursor)
            assert status == b"ok", records
            values += records[2::3]
            if len(values) >= count:
                break
        return cursor, values


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    key = cluster_key(folder / "cluster.key")
    key.write()
    with running_node(folder, key=key.path, plain=True, topics={"fsync": "never"}) as running:
        yield running


@pytest.fixture(scope="module")
def admin(node):
    with BatchClient(node.servers, key=node.key) as client:
        client.add_user("ann", node.config.with_name("ann.key"), read="t*", write="t*", group="t*")
        client.add_user("writer", node.config.with_name("writer.key"), write="t*")
        client.add_user("reader", node.config.with_name("reader.key"), read="t*")
        client.add_user("gone", node.config.with_name("gone.key"), read="t*")
        yield client


@pytest.fixture
def connect(node, admin):
    def connect(user, address=node.plain, kind=zmq.REQ):
        socket = stack.enter_context(context.socket(kind))
        socket.linger = 0
        socket.rcvtimeo = 60_000
        if user:
            key = read_key(node.config.with_name(f"{user}.key"))
            key.connect(socket, key.cluster[0])
        socket.connect(f"tcp://{address}")
        return Caller(socket)

    with zmq.Context() as context, contextlib.ExitStack() as stack:
        yield connect


@pytest.fixture
def ann(connect):
    return connect("ann")


@pytest.fixture
def topic(admin):
    return admin.create_topic(next(NAMES), partitions=2).name


def forged(text, kind, **fields):
    return format_token(replace(parse_token(text, kind), **fields))
