"""Loads the TLS context of a server. `certificates` keeps it up to date."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zbroker.errors import ConfigError

if TYPE_CHECKING:
    import ssl

RSA_CIPHERS = {
    0x9D: "AES256-GCM-SHA384",
    0x9C: "AES128-GCM-SHA256",
    0x3D: "AES256-SHA256",
    0x3C: "AES128-SHA256",
    0x35: "AES256-SHA",
    0x2F: "AES128-SHA",
}
"""The ciphers with RSA key exchange, by their numbers in TLS. Some small TLS libraries have no others."""


def server_context(cert: str, key: str, *, rsa_key_exchange: bool = False) -> ssl.SSLContext | None:
    """Returns a server's TLS context, or None without a certificate. Raises `ConfigError` if the files are unusable.

    Args:
        cert: the path of the certificate.
        key: the path of its private key; empty if that is in the certificate's file.
        rsa_key_exchange: whether to allow `RSA_CIPHERS` to clients that have nothing better.
    """
    if not cert:
        return None
    import ssl

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    if rsa_key_exchange:
        usual = [cipher["name"] for cipher in context.get_ciphers()]
        context.set_ciphers(":".join([*usual, *RSA_CIPHERS.values()]))
    try:
        context.load_cert_chain(cert, key or None, password="")
    except OSError as error:
        files = " and ".join(filter(None, (cert, key)))
        raise ConfigError(
            f"{files}: expected a certificate and its private key in PEM, without a password ({error.strerror})"
        ) from None
    return context
