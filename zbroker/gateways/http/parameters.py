"""Reads the numbers in a request's query. Pure."""

from __future__ import annotations

import re

from zbroker.errors import InvalidRequest


def parse_number(text: str, what: str) -> int:
    """An offset, a time or a partition's number. Raises `InvalidRequest`."""
    if not re.fullmatch(r"[0-9]{1,19}", text) or int(text) >= 2**63:
        raise InvalidRequest(f"{what}: found {text[:40]!r}, expected a whole number from 0 on")
    return int(text)
