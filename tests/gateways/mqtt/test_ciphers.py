"""Clients whose TLS library has only RSA key exchange."""

from __future__ import annotations

import contextlib
import ssl
from unittest import mock

import pytest
import trustme

from zbroker.base.tls import RSA_CIPHERS, server_context
from zbroker.gateways.mqtt.process.tls import TlsStream


@pytest.fixture(scope="module")
def pem(tmp_path_factory):
    path = tmp_path_factory.mktemp("tls") / "mqtt.pem"
    trustme.CA().issue_cert("a", key_type=trustme.KeyType.RSA).private_key_and_cert_chain_pem.write_to_path(path)
    return str(path)


def context_of(pem, **options):
    """Returns the server's context as with a Python that has no RSA key exchange by default. Debian's Python has."""
    bare = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    bare.set_ciphers("ECDHE+AESGCM")
    with mock.patch("ssl.SSLContext", return_value=bare):
        return server_context(pem, "", **options)


def shake_hands(context, ciphers):
    """Returns the cipher that a client of TLS 1.2 gets, or the server's sentence. Its bytes arrive one by one."""
    settings = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    settings.check_hostname, settings.verify_mode = False, ssl.CERT_NONE
    settings.maximum_version = ssl.TLSVersion.TLSv1_2
    settings.set_ciphers(ciphers)
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = settings.wrap_bio(incoming, outgoing), TlsStream(context)
    for _ in range(2):
        with contextlib.suppress(ssl.SSLWantReadError):
            client.do_handshake()
        try:
            for byte in outgoing.read():
                server.decrypt(bytes([byte]))
        except ssl.SSLError as error:
            return server.describe(error)
        incoming.write(server.take_output())
    client.do_handshake()
    return client.cipher()[0]


@pytest.mark.parametrize("cipher", RSA_CIPHERS.values())
def test_rsa_key_exchange_is_named_in_the_log_and_needs_the_setting(pem, cipher):
    sentence = shake_hands(context_of(pem), cipher)
    assert "only ciphers with RSA key exchange; to allow those, write `tls_rsa_key_exchange: true`" in sentence
    assert shake_hands(context_of(pem, rsa_key_exchange=True), cipher) == cipher


def test_the_setting_gives_no_other_client_a_weaker_cipher(pem):
    better = "ECDHE-RSA-AES128-GCM-SHA256"
    assert shake_hands(context_of(pem, rsa_key_exchange=True), f"AES256-GCM-SHA384:{better}") == better


def test_the_setting_is_not_advised_where_it_would_not_help(pem):
    sentence = shake_hands(context_of(pem), "ECDHE-ECDSA-AES128-GCM-SHA256")
    assert sentence.endswith("offers no cipher that this server can use with its certificate")
