"""Which web pages may send requests. Pure.

A browser adds the visitor's password, and its place in the LAN, to the requests of any page. So a request is refused if
a browser says in any way that another site's page has made it. Programs send none of these headers.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from zbroker.base.origins import ORIGIN
from zbroker.errors import Forbidden

PREFLIGHT_HEADERS = {
    "access-control-allow-methods": "GET, HEAD, POST, PUT, DELETE",
    "access-control-allow-headers": (
        "Authorization, Cache-Control, Content-Encoding, Content-Type, Idempotency-Key, If-Match, "
        "If-None-Match, Last-Event-ID"
    ),
    "access-control-max-age": "600",
}


def check_origin(headers: Mapping[str, str], scheme: str, allowed: Collection[str]) -> None:
    """Raises `Forbidden` if a page of another origin has made the request, unless that origin is allowed."""
    origin = headers.get("origin")
    site = headers.get("sec-fetch-site")
    if origin is None and site in ("same-origin", "none"):
        return
    if origin is None and "referer" in headers:  # over plain HTTP, only this header gives an image or a link away
        found = ORIGIN.match(headers["referer"].lower())
        origin = found[0] if found else "null"
    if origin is None and site is None:
        return
    # A proxy may have dropped the port from `Host`, so that header does not overrule the browser's own verdict.
    is_own = origin == f"{scheme}://{headers.get('host', '').lower()}" and site not in ("same-site", "cross-site")
    if is_own or origin in allowed:
        return
    if origin is None or not ORIGIN.fullmatch(origin):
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
