"""Sums up all that some objects know, so that nobody has to list what a remembered result rests on. Pure."""

from __future__ import annotations

import hashlib
import io
import pickle


def state_of(owner: object, *left_out: str) -> dict[str, object]:
    """Returns an object's attributes, apart from some. So an attribute counts from the day on which it is added."""
    return {name: one for name, one in vars(owner).items() if name not in left_out}


def digest_of(state: object) -> bytes:
    """Returns a few bytes that differ for different states. Equal states nearly always have the same.

    >>> digest_of([{"a": 1}, "b"]) == digest_of([{"a": 1}, "b"]) != digest_of([{"a": True}, "b"])
    True
    """
    written = io.BytesIO()
    pickler = pickle.Pickler(written)
    pickler.fast = True  # or the bytes would tell whether two equal values are one object
    pickler.dump(state)
    return hashlib.sha256(written.getvalue()).digest()
