"""Which web pages may send requests. Pure.

A browser adds the visitor's password, and its place in the LAN, to the requests of any page. So a request is refused if
a browser says in any way that another site's page has made it. Programs send none of these headers.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping

from zbroker.errors import Forbidden

_ORIGIN = re.compile(r"https?://(?:\[[0-9a-f:.]+]|[a-z0-9._-]+)(?::[0-9]{1,5})?", re.ASCII)
_DEFAULT_PORT = re.compile(r"(?:(http://.*):80|(https://.*):443)")

PREFLIGHT_HEADERS = {
    "access-control-allow-methods": "GET, HEAD, POST, PUT, DELETE",
    "access-control-allow-headers": (
        "Authorization, Cache-Control, Content-Encoding, Content-Type, Idempotency-Key, If-Match, "
        "If-None-Match, Last-Event-ID"
    ),
    "access-control-max-age": "600",
}


def parse_origin(text: str) -> str:
    """Returns an origin as browsers write it. Raises `ValueError`.

    >>> parse_origin("HTTPS://Intranet.example.org:443/")
    'https://intranet.example.org'
    """
    origin = text.lower().removesuffix("/")
    if not _ORIGIN.fullmatch(origin):
        raise ValueError(f"found {text!r}, expected a scheme and a host without a path, such as http://lab1:8000")
    if short := _DEFAULT_PORT.fullmatch(origin):
        return short[1] or short[2]
    return origin


def check_origin(headers: Mapping[str, str], scheme: str, allowed: Collection[str]) -> None:
    """Raises `Forbidden` if a page of another origin has made the request, unless that origin is allowed."""
    origin = headers.get("origin")
    site = headers.get("sec-fetch-site")
    if origin is None and site in ("same-origin", "none"):
        return
    if origin is None and "referer" in headers:  # over plain HTTP, only this header gives an image or a link away
        found = _ORIGIN.match(headers["referer"].lower())
        origin = found[0] if found else "null"
    if origin is None and site is None:
        return
    if origin in allowed or origin == f"{scheme}://{headers.get('host', '').lower()}":
        return
    if origin is None or not _ORIGIN.fullmatch(origin):
        raise Forbidden("a page of another site, or one opened from a file, may not ask this; serve it with --static")
    origin = origin[:300]
    raise Forbidden(f"pages of {origin} may not ask this; if they are yours, add --allow-origin {origin}")


def cors_headers(origin: str) -> list[tuple[bytes, bytes]]:
    """Returns the headers that let a page of an allowed origin read an answer."""
    return [
        (b"access-control-allow-origin", origin.encode()),
        (b"access-control-allow-credentials", b"true"),
        (b"access-control-expose-headers", b"ETag, Link, Retry-After, Zbroker-Gaps, Zbroker-Warning"),
    ]
