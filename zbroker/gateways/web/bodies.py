"""Reads the bodies of HTTP requests, and unpacks gzip, within limits for each body and for all bodies together.

A body counts towards the common limit from its first byte until its request is answered. Large bodies are refused at
that limit, while small ones, such as the readings of devices, are always taken.
"""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import io
import zlib
from collections.abc import Mapping
from functools import partial

from starlette.types import Receive

from zbroker.errors import InvalidRequest, MessageTooLarge, Overloaded
from zbroker.gateways.reading.reading import aside
from zbroker.gateways.web.problems import HttpError

BODY_BYTES_MAX = 8 << 20
ALL_BODIES_BYTES_MAX = 128 << 20
SMALL_BYTES = 16 << 10
"""A body up to this size is always taken, so that large uploads cannot shut the devices out."""
DISCARD_S = 10.0
UNREAD_END = "unread_end"
"""In a request's ASGI state: the rest of a complete body whose client has hung up."""


class BodyMemory:
    """The bytes of all bodies whose requests are being answered."""

    def __init__(self) -> None:
        self.size = 0


class Body:
    """One request's body. It counts in `memory` until `release`."""

    def __init__(
        self, headers: Mapping[str, str], receive: Receive, memory: BodyMemory, state: Mapping[str, bytes] | None = None
    ) -> None:
        self._state = state
        self._headers = headers
        self._receive = receive
        self._memory = memory
        self._size = 0
        self.is_awaited = "100-continue" in headers.get("expect", "").lower()
        """Whether the client waits for permission to send it."""
        self.is_unread = "transfer-encoding" in headers or headers.get("content-length", "0") != "0"

    async def read(self) -> bytes:
        """Returns the whole body, unpacked. Raises `ZBrokerError` as soon as it is known to be too large."""
        encoding = self._headers.get("content-encoding", "identity")
        if encoding.lower() == "identity":
            return await self._read_as_sent()
        if encoding.lower() not in ("gzip", "x-gzip"):
            sentence = f"found Content-Encoding {encoding[:40]!r}; send the body uncompressed or with gzip"
            raise HttpError(415, sentence, {"accept-encoding": "gzip"})
        body = await aside(partial(_unpack, await self._read_as_sent()))
        self.release()
        self._count(len(body))
        return body

    async def _read_as_sent(self) -> bytes:
        if "content-length" not in self._headers and "transfer-encoding" not in self._headers:
            # HTTP takes that for an empty body, so what a device sends behind the head would be lost.
            raise HttpError(411, "the request needs Content-Length or chunks; for an empty value, use curl -d ''")
        _check_size(int(self._headers.get("content-length", 0)))
        self.is_awaited = False
        parts = []
        while True:
            message = await self._receive()
            if message["type"] == "http.disconnect":
                if not self._state or UNREAD_END not in self._state:
                    raise InvalidRequest("the connection was closed before the body's end")
                message = {"body": self._state[UNREAD_END], "more_body": False}
            self.is_unread = message["more_body"]
            parts.append(message["body"])
            self._count(len(message["body"]))
            if not self.is_unread:
                return b"".join(parts)

    def _count(self, size: int) -> None:
        self._size += size
        self._memory.size += size
        _check_size(self._size)
        if self._size > SMALL_BYTES and self._memory.size > ALL_BODIES_BYTES_MAX:
            raise Overloaded(f"requests with {ALL_BODIES_BYTES_MAX >> 20} MiB are being answered already; try again")

    async def discard(self) -> None:
        """Reads on for a while. Many clients see no answer if the connection closes before they have sent all."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(DISCARD_S):
                while self.is_unread and not self.is_awaited:
                    self.is_unread = (await self._receive()).get("more_body", False)

    def release(self) -> None:
        """Notes that the body is no longer kept."""
        self._memory.size -= self._size
        self._size = 0


def _unpack(packed: bytes) -> bytes:
    try:
        with gzip.GzipFile(fileobj=io.BytesIO(packed)) as file:
            body = file.read(BODY_BYTES_MAX + 1)
    except (OSError, EOFError, zlib.error) as error:
        raise HttpError(415, f"the body is not valid gzip ({error}); with curl, use --data-binary") from None
    if len(body) > BODY_BYTES_MAX:
        raise MessageTooLarge(f"an unpacked body has at most {BODY_BYTES_MAX >> 20} MiB; send the records in parts")
    return body


def _check_size(size: int) -> None:
    if size > BODY_BYTES_MAX:
        raise MessageTooLarge(f"a request's body has at most {BODY_BYTES_MAX >> 20} MiB; send the records in parts")
