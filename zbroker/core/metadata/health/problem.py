"""A problem that a health check has found."""

from __future__ import annotations

from typing import NamedTuple

DEPLOY = "zbroker cluster deploy FOLDER"
"""The remedy for wrong files on nodes that were deployed, since the next deployment would undo an edit there."""


class Problem(NamedTuple):
    """A problem that a health check has found.

    Attributes:
        subject: the node or topic with the problem; empty if it concerns the whole cluster. Two problems of one check
            never have the same subject.
        sentence: what is wrong, and the consequences.
        command: the command that solves the problem; empty if there is none.
        is_warning: this case is not unhealthy, even if its check is.
    """

    subject: str
    sentence: str
    command: str = ""
    is_warning: bool = False
