"""Limits the memory of large responses, however slowly their clients read them.

Only a few pages of records are read from the cluster at a time. A response is then sent in pieces, and counts towards a
common limit until its client has taken it. At that limit, further large responses are refused.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from starlette.responses import Response
from starlette.types import Send

from zbroker.errors import Overloaded

ALL_RESPONSES_BYTES_MAX = 96 << 20
PIECE_BYTES = 64 << 10
"""What a connection gets at a time. A response up to this size is never refused."""
PAGES_MAX = 16
"""Pages that are read from the cluster at a time, for all users together."""
PAGE_REQUESTS_MAX = 1000


class Downloads:
    """The pages that are being read, and the large responses that are being sent."""

    def __init__(self) -> None:
        self._size = 0
        self._pages = asyncio.Semaphore(PAGES_MAX)
        self._page_requests = 0

    @contextlib.asynccontextmanager
    async def page_permit(self, users_pages: asyncio.Semaphore) -> AsyncIterator[None]:
        """Waits until a user may read a page. Raises `Overloaded` if too many requests wait."""
        if self._page_requests >= PAGE_REQUESTS_MAX:
            raise Overloaded(f"{PAGE_REQUESTS_MAX} requests for pages are waiting already; try again")
        self._page_requests += 1
        try:
            async with users_pages, self._pages:
                yield
        finally:
            self._page_requests -= 1

    def check_room(self, size: int) -> None:
        """Raises `Overloaded` unless a response of this size may be sent."""
        if size > PIECE_BYTES and self._size and self._size + size > ALL_RESPONSES_BYTES_MAX:
            raise Overloaded(
                f"other clients are still downloading {self._size >> 20} MiB; try again, or with fewer records"
            )

    async def send(self, response: Response, send: Send) -> None:
        """Sends a response as fast as its client reads, and counts it meanwhile."""
        size = len(response.body)
        self._size += size
        try:
            await send({"type": "http.response.start", "status": response.status_code, "headers": response.raw_headers})
            for start in range(0, size, PIECE_BYTES):
                end = start + PIECE_BYTES
                await send({"type": "http.response.body", "body": response.body[start:end], "more_body": end < size})
                await asyncio.sleep(0)  # lets the server notice a lost connection
        finally:
            self._size -= size
