"""The bare server: the least that Python over ZeroMQ must do to store records, and to hand them out."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import zmq


def serve(port: str, folder: str) -> None:
    """Flushes what it is told to write, and answers a read with the frames that it was last told to keep."""
    kept: list[bytes] = []
    with zmq.Context() as context, context.socket(zmq.REP) as socket, Path(folder, "bare").open("wb", 0) as file:
        socket.bind(f"tcp://127.0.0.1:{port}")
        while True:
            verb, *frames = socket.recv_multipart()
            if verb == b"write":
                file.write(b"".join(frames))
                os.fdatasync(file.fileno())
            elif verb == b"keep":
                kept = frames
            socket.send_multipart(kept if verb == b"read" else [b"ok"])


if __name__ == "__main__":
    serve(*sys.argv[1:])
