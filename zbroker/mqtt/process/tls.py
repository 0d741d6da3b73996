"""The server's side of one TLS connection, on bytes in memory.

asyncio's own TLS cannot begin with bytes that were read already, as those behind a standby's PROXY line are.
"""

from __future__ import annotations

import contextlib
import ssl

READ_BYTES = 64 << 10
WRITE_BYTES = 16 << 10
"""OpenSSL's buffer keeps its largest size, so it gets one record at a time."""


class TlsStream:
    """Decrypts what arrives, and encrypts what leaves. `has_ended` tells that the peer has closed in order."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self.has_ended = False
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._ssl = context.wrap_bio(self._incoming, self._outgoing, server_side=True)

    def decrypt(self, data: bytes) -> bytes:
        """Returns the text that is complete with these bytes. Raises `ssl.SSLError`. Call `take_output` afterwards."""
        self._incoming.write(data)
        parts = []
        try:
            while part := self._ssl.read(READ_BYTES):
                parts.append(part)
            self.has_ended = True
        except ssl.SSLWantReadError:
            pass
        return b"".join(parts)

    def encrypt(self, data: bytes) -> bytes:
        """Returns the bytes to send for a text. Raises `ssl.SSLError`."""
        view = memoryview(data)
        parts = []
        for start in range(0, len(data), WRITE_BYTES):
            self._ssl.write(view[start : start + WRITE_BYTES])
            parts.append(self._outgoing.read())
        return b"".join(parts)

    def take_output(self) -> bytes:
        """Returns what TLS itself has to send, such as its part of the handshake."""
        return self._outgoing.read()

    def finish(self) -> bytes:
        """Returns the bytes that tell the peer of an orderly end."""
        with contextlib.suppress(ssl.SSLError):
            self._ssl.unwrap()
        return self._outgoing.read()
