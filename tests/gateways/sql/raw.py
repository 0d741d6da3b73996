"""A client that sends PostgreSQL's messages one by one, also wrong ones."""

from __future__ import annotations

import socket
import struct

from gateways.sql.ports import login_of
from support.patience import PATIENCE

SYNC = b"S\0\0\0\4"
FLUSH = b"H\0\0\0\4"


def message(kind, *fields):
    body = b"".join(field.encode() + b"\0" if isinstance(field, str) else field for field in fields)
    return kind + struct.pack("!i", len(body) + 4) + body


def startup(version=3 << 16, **options):
    return message(b"", struct.pack("!i", version), *(text for pair in options.items() for text in pair), "")


def query(sql):
    return message(b"Q", sql)


def parse(sql, *oids, name=""):
    return message(b"P", name, sql, struct.pack(f"!H{len(oids)}i", len(oids), *oids))


def bind(*values, statement="", portal="", binary=False):
    cells = (struct.pack("!i", len(value)) + value for value in values)
    formats = struct.pack("!hh", 1, binary)
    return message(b"B", portal, statement, formats, struct.pack("!H", len(values)), *cells, bytes(2))


def describe(kind, name=""):
    return message(b"D", kind, name)


def execute(portal="", rows=0):
    return message(b"E", portal, struct.pack("!i", rows))


class Raw:
    """A connection. It logs in, unless `first` has other bytes to begin with."""

    def __init__(self, port, first=None, key=None, source="127.0.0.1"):
        self.socket = socket.create_connection(("127.0.0.1", port.port), PATIENCE, (source, 0))
        self._input = self.socket.makefile("rb")
        self.messages = []
        if first is not None:
            self.socket.sendall(first)
            return
        login = login_of(key)
        self.socket.sendall(startup(user=login["user"], TimeZone="UTC"))
        if self.receive() == (b"R", struct.pack("!i", 3)):
            self.socket.sendall(message(b"p", login["password"]))
        self.until_ready()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        self._input.close()
        self.socket.close()

    def read(self, size):
        try:
            return self._input.read(size)
        except ConnectionResetError:
            return b""

    def receive(self):
        """Returns the next message's type and body; None at the end of the connection."""
        head = self.read(5)
        return (head[:1], self.read(int.from_bytes(head[1:]) - 4)) if head else None

    def until_ready(self):
        """Returns the types of the messages up to ReadyForQuery or the connection's end, and keeps the messages."""
        self.messages = []
        while found := self.receive():
            self.messages.append(found)
            if found[0] == b"Z":
                break
        return b"".join(kind for kind, _ in self.messages).decode()

    def ask(self, *messages):
        self.socket.sendall(b"".join(messages))
        return self.until_ready()

    def bodies(self, kind):
        return [body for found, body in self.messages if found == kind]

    @property
    def error(self):
        """The fields of the last answer's error."""
        (body,) = self.bodies(b"E")
        return {field[:1].decode(): field[1:].decode() for field in body.split(b"\0") if field}

    @property
    def values(self):
        """The first cell of each row of the last answer, for a result with one column."""
        return [body[6:].decode() for body in self.bodies(b"D")]
