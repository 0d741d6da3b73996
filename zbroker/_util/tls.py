"""The TLS context of a server."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zbroker.errors import ConfigError

if TYPE_CHECKING:
    import ssl


def server_context(cert: str, key: str) -> ssl.SSLContext | None:
    """Returns a server's TLS context, or None without a certificate. Raises `ConfigError` if the files are unusable.

    Args:
        cert: the path of the certificate.
        key: the path of its private key; empty if that is in the certificate's file.
    """
    if not cert:
        return None
    import ssl

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(cert, key or None, password="")
    except OSError as error:
        files = " and ".join(filter(None, (cert, key)))
        raise ConfigError(
            f"{files}: expected a certificate and its private key in PEM, without a password ({error.strerror})"
        ) from None
    return context
