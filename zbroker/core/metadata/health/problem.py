"""A problem that a health check has found."""

from __future__ import annotations

import msgspec

DEPLOY = "zbroker cluster deploy FOLDER"
"""The remedy for wrong files on nodes that were deployed, since the next deployment would undo an edit there."""


class Problem(msgspec.Struct, frozen=True, order=True):
    """A problem that a health check has found.

    Attributes:
        subject: the node or topic with the problem; empty if it concerns the whole cluster. Two problems of one check
            never have the same subject.
        sentence: what is wrong, and the consequences.
        command: the command that solves the problem; empty if there is none.
        is_warning: this case is not unhealthy, even if its check is.
        count, key, missing_topic, lacks_worker: as in `Finding`. A program reads these, and never the sentence.
    """

    subject: str
    sentence: str
    command: str = ""
    is_warning: bool = False
    count: int = 0
    key: str = ""
    missing_topic: str = ""
    lacks_worker: bool = False
