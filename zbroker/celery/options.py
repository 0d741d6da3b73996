"""`Options`: what a broker's URL and `broker_transport_options` say, checked. Uses no network."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote, urlparse

import msgspec
from celery.exceptions import ImproperlyConfigured

from zbroker.shared.queue_settings import settings_to_send
from zbroker.shared.security.keys import KeyOption
from zbroker.shared.topics import check_name

_OURS = ("settings", "key", "delivery_timeout")
_KOMBUS = (
    "callback", "connect_retries_timeout", "errback", "interval_max", "interval_start", "interval_step", "max_retries",
)  # fmt: skip
"""Options for connecting, which Kombu reads for every transport."""
_PORT = 5550


class Options(msgspec.Struct, frozen=True):
    """The checked options of a connection. Connections with equal options share their clients."""

    servers: str | None
    namespace: str
    settings: tuple[tuple[str, int | str], ...]
    key: KeyOption
    delivery_timeout: float


def read_options(connection: Any) -> Options:
    """Returns the options of Kombu's `Connection`.

    Raises:
        ImproperlyConfigured: the URL or an option is wrong.
        InvalidSetting: a queue setting is unknown or has an invalid value.
        InvalidTopic: the namespace cannot begin a topic's name.
    """
    given = connection.transport_options
    if unknown := sorted(given.keys() - {*_OURS, *_KOMBUS}):
        raise ImproperlyConfigured(
            f"zbroker does not know {', '.join(unknown)} in broker_transport_options; it takes {', '.join(_OURS)}. "
            "Remove the options of other brokers"
        )
    if connection.userid or connection.password or connection.ssl:
        raise ImproperlyConfigured(
            "zbroker logs in and encrypts with a key; remove the URL's user and password, and broker_use_ssl, "
            'and set ZBROKER_KEY or broker_transport_options = {"key": PATH}'
        )
    settings = given.get("settings") or {}
    if not isinstance(settings, Mapping):
        raise ImproperlyConfigured(f'the option settings is a dict such as {{"lease": "10s"}}, not {settings!r}')
    servers, namespace = _read_urls(connection)
    checked_settings = tuple(sorted(settings_to_send(settings).items()))
    return Options(servers, namespace, checked_settings, given.get("key"), given.get("delivery_timeout", 30.0))


def _read_urls(connection: Any) -> tuple[str | None, str]:
    """Returns servers and namespace. All URLs count at once, whichever of them Kombu has failed over to."""
    places = [(connection.hostname, connection.port, connection.virtual_host or "")]
    if connection.alt:
        urls = [urlparse(url.strip()) for url in connection.alt if url.strip()]
        if any(url.scheme != "zbroker" for url in urls):
            raise ImproperlyConfigured(
                "each of the broker's URLs begins with zbroker://, as in zbroker://a;zbroker://b"
            )
        places = [(url.hostname, url.port, unquote(url.path)) for url in urls]
    if any("," in (host or "") for host, _, _ in places):
        raise ImproperlyConfigured("give each node a URL of its own, as in zbroker://a;zbroker://b")
    namespaces = sorted({path.strip("/") for _, _, path in places} - {""})
    if len(namespaces) > 1:
        raise ImproperlyConfigured(f"the broker's URLs name the namespaces {' and '.join(namespaces)}; choose one")
    namespace = namespaces[0] if namespaces else "celery"
    check_name(namespace)
    servers = sorted({_address(host, port) for host, port, _ in places if host})
    return ",".join(servers) or None, namespace


def _address(host: str, port: int | None) -> str:
    return f"[{host}]:{port or _PORT}" if ":" in host else f"{host}:{port or _PORT}"
