"""A client of the harness that speaks WebSocket. It builds and parses frames itself, without the server's library."""

from __future__ import annotations

import itertools

from gateways.mqtt import packets
from gateways.mqtt.harness import DEVICE_HOST, Client

ORIGIN = "http://hmi.example"
SETTINGS = {"websocket_origins": (ORIGIN,)}
CONTINUATION, TEXT, BINARY, CLOSE, PING, PONG = 0, 1, 2, 8, 9, 10
MASK = b"\x11\x22\x33\x44"


def request(**changes):
    """Returns a browser's request, with the key of RFC 6455's example. A header that is None is left out."""
    headers = {
        "Host": "10.0.0.1:1883",
        "Origin": ORIGIN,
        "Connection": "keep-alive, Upgrade",
        "Upgrade": "websocket",
        "Sec-WebSocket-Version": "13",
        "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
        "Sec-WebSocket-Protocol": "mqtt",
        "Sec-WebSocket-Extensions": "permessage-deflate; client_max_window_bits",
    } | {name.replace("_", "-"): value for name, value in changes.items()}
    lines = [f"{name}: {value}\r\n" for name, value in headers.items() if value is not None]
    return f"GET /mqtt HTTP/1.1\r\n{''.join(lines)}\r\n".encode()


def frame(payload=b"", opcode=BINARY, *, is_last=True, size=None):
    """Returns a client's frame. With `size`, it is only the beginning of a frame of that size."""
    size = size or len(payload)
    length = bytes([0x80 | size]) if size < 126 else b"\xfe" + size.to_bytes(2) if size < 1 << 16 else None
    masked = bytes(byte ^ key for byte, key in zip(payload, itertools.cycle(MASK)))
    return bytes([is_last << 7 | opcode]) + (length or b"\xff" + size.to_bytes(8)) + MASK + masked


class Page(Client):
    """A connection whose `send` makes one frame. It has sent nothing yet.

    Attributes:
        response: the head of the server's HTTP response, in lower case.
        frames: the opcode and the payload of each frame of the server.
        rest: the bytes behind those.
    """

    def __init__(self, rig, node="n1", *, version=5, host=DEVICE_HOST):
        super().__init__(rig, rig.servers[node].address, version, host)
        self.response = ""
        self.frames = []
        self.rest = b""

    def upgrade(self, **headers):
        self.send_raw(request(**headers))
        return self

    def log_in(self, client_id="page", **options):
        self.send(packets.connect(client_id, version=self.version, **options))
        assert self.expect(packets.CONNACK).reason == 0
        return self

    def send(self, *data):
        self.send_raw(frame(b"".join(data)))

    def send_raw(self, *data):
        super().send(*data)

    def on_data(self, data):
        self.rest += data
        if not self.response:
            head, _, self.rest = self.rest.partition(b"\r\n\r\n")
            self.response = head.decode().lower()
        while " 101 " in self.response and len(self.rest) >= 2:
            start = 2 + {126: 2, 127: 8}.get(self.rest[1], 0)
            end = start + (int.from_bytes(self.rest[2:start]) or self.rest[1])
            if end > len(self.rest):
                return
            opcode, payload, self.rest = self.rest[0] & 15, self.rest[start:end], self.rest[end:]
            self.frames.append((opcode, payload))
            if opcode == BINARY:
                super().on_data(payload)
