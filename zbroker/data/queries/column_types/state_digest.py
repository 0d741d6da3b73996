"""Computes a digest of all attributes of some objects, for use as the key of a cache. Pure.

The SQL port caches rewritten queries. A cached query is right only while everything that went into it is unchanged,
such as the fields' types and traits. A handwritten list of those inputs would sooner or later miss one, and give wrong
answers. So the key covers all attributes of the objects involved, apart from those that are explicitly left out.

A needless difference only costs a cache miss. The digests are compared within one process, and never stored.
"""

from __future__ import annotations

import hashlib
import io
import pickle


def state_of(owner: object, *left_out: str) -> dict[str, object]:
    """Returns an object's attributes, apart from some. So a newly added attribute is included automatically."""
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
