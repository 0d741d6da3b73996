"""Decides from a node's `hello` whether this client can use it. A node before 0.25 would ignore fields of requests."""

from __future__ import annotations

import re

from zbroker.errors import UnsupportedVersion
from zbroker.protocol import messages

_OLDEST = (0, 25)


def is_too_old(hello: messages.HelloReply) -> bool:
    """Returns whether a node names a version before 0.25."""
    found = re.match(r"zbroker (\d{1,9})\.(\d{1,9})", hello.software)
    return found is not None and (int(found[1]), int(found[2])) < _OLDEST


def too_old(hello: messages.HelloReply, *, outcome_unknown: bool) -> UnsupportedVersion:
    """Returns the error for a request to such a node."""
    return UnsupportedVersion(
        f"node {hello.node} runs {hello.software}, and this client needs 0.25 or later; upgrade the nodes "
        "(docs/reference/before-0.25.md), or use a client of their version",
        outcome_unknown=outcome_unknown,
        nodes=[hello.node],
    )


def is_transactional(message: messages.Message) -> bool:
    """Returns whether a request belongs to a transaction, whose records such a node would store as plain ones."""
    return bool(getattr(message, "transaction", "") or getattr(message, "transactional_id", ""))
