"""Helps a client to refuse nodes older than 0.28, which may silently ignore fields of its requests.

A client learns a node's version from the hello that begins each connection. Most requests follow the hello without
waiting for its reply. A request of a transaction has to wait, since an old node might store its records as plain ones.
"""

from __future__ import annotations

from zbroker.errors import UnsupportedVersion
from zbroker.protocol import messages


def too_old(hello: messages.HelloReply, *, outcome_unknown: bool) -> UnsupportedVersion:
    """Returns the error for a request to such a node."""
    return UnsupportedVersion(
        f"node {hello.node} runs {hello.software}, and this client needs 0.28 or later; upgrade the nodes "
        "through 0.28 or with one stop of the cluster (docs/guides/upgrading.md), or use a client of their version",
        outcome_unknown=outcome_unknown,
        nodes=[hello.node],
    )


def is_transactional(message: messages.Message) -> bool:
    """Returns whether a request belongs to a transaction, whose records such a node would store as plain ones."""
    return bool(getattr(message, "transaction", "") or getattr(message, "transactional_id", ""))
