"""Parses the origin of a web page, such as `http://lab1:8000`, into the spelling that browsers use. Pure.

Users list the origins whose pages may connect to a server. The server compares these with a request's `Origin` header,
so both need the same spelling: lower case, and without the scheme's default port.
"""

from __future__ import annotations

import re

ORIGIN = re.compile(r"https?://(?:\[[0-9a-f:.]+]|[a-z0-9._-]+)(?::[0-9]{1,5})?", re.ASCII)
_DEFAULT_PORT = re.compile(r"(?:(http://.*):80|(https://.*):443)")


def parse_origin(text: str) -> str:
    """Returns an origin as browsers write it. Raises `ValueError`.

    >>> parse_origin("HTTPS://Intranet.example.org:443/")
    'https://intranet.example.org'
    """
    origin = text.lower().removesuffix("/")
    if not ORIGIN.fullmatch(origin):
        raise ValueError(f"found {text!r}, expected a scheme and a host without a path, such as http://lab1:8000")
    if short := _DEFAULT_PORT.fullmatch(origin):
        return short[1] or short[2]
    return origin
