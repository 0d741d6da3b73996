"""The server's side of one TLS connection, on bytes in memory.

asyncio's own TLS cannot begin with bytes that were read already, as those behind a standby's PROXY line are.
"""

from __future__ import annotations

import contextlib
import ssl

from zbroker.base.tls import RSA_CIPHERS

READ_BYTES = 64 << 10
WRITE_BYTES = 16 << 10
"""OpenSSL's buffer keeps its largest size, so it gets one record at a time."""
HELLO_BYTES = 512
"""So much of a handshake's beginning has the client's ciphers."""
_SESSION_ID_AT = 43
"""Behind the headers of the record and of the ClientHello, the version and the random bytes."""


class TlsStream:
    """Decrypts what arrives, and encrypts what leaves. `has_ended` tells that the peer has closed in order."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self.has_ended = False
        self._hello = b""
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._ssl = context.wrap_bio(self._incoming, self._outgoing, server_side=True)

    def decrypt(self, data: bytes) -> bytes:
        """Returns the text that is complete with these bytes. Raises `ssl.SSLError`. Call `take_output` afterwards."""
        if len(self._hello) < HELLO_BYTES:
            self._hello += data[: HELLO_BYTES - len(self._hello)]
        self._incoming.write(data)
        parts = []
        try:
            while part := self._ssl.read(READ_BYTES):
                parts.append(part)
            self.has_ended = True
        except ssl.SSLWantReadError:
            pass
        return b"".join(parts)

    def describe(self, error: ssl.SSLError) -> str:
        """Returns the likely cause of an error of `decrypt`, for the log."""
        if error.reason != "NO_SHARED_CIPHER":
            return f"TLS has failed ({error.reason}); does the client use TLS, and trust the certificate?"
        if RSA_CIPHERS.keys().isdisjoint(_offered_ciphers(self._hello)):
            return "TLS has failed: the client offers no cipher that this server can use with its certificate"
        return (
            "TLS has failed: the client offers only ciphers with RSA key exchange; to allow those, write "
            "`tls_rsa_key_exchange: true` under `mqtt:`, and use a certificate with an RSA key"
        )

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


def _offered_ciphers(hello: bytes) -> list[int]:
    """Returns the numbers of the ciphers in the beginning of a ClientHello."""
    size_at = _SESSION_ID_AT + 1 + int.from_bytes(hello[_SESSION_ID_AT : _SESSION_ID_AT + 1])
    size = int.from_bytes(hello[size_at : size_at + 2])
    ciphers = hello[size_at + 2 : size_at + 2 + size]
    return [int.from_bytes(ciphers[at : at + 2]) for at in range(0, len(ciphers), 2)]
