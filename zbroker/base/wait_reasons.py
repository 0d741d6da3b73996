"""Says why a bridge or a notification URL has to wait, in fixed sentences that reveal no secret. Pure.

The reason appears in findings, which `zbroker notify` may send to a chat or a mail server outside the LAN. An error's
own text may have a record's value, a path or a password. So findings use only a `Reason`, which is the name of a
sentence and a place. The process reports it, and the node writes the sentence: `refused` and `db:5432` give "connection
refused by db:5432".
"""

from __future__ import annotations

import re
from typing import NamedTuple

CLUSTER = "the cluster"
DATABASE = "the database"
ARCHIVE = "the archive"
SERVER = "the server"
OTHER_SIDE = "the other side"

SENTENCES = {
    "refused": "connection refused by {}",
    "unknown_host": "the host name of {} cannot be resolved",
    "no_route": "no route to {}",
    "no_answer": "no answer from {}",
    "closed": "connection closed by {}",
    "no_connection": "no connection to {}",
    "not_ready": "{} is starting, stopping or overloaded",
    "certificate": "the certificate of {} is not accepted",
    "login": "login refused by {}",
    "locked": "another session holds a lock in {}",
    "full": "no space left in {}",
    "read_only": "{} is read-only",
    "denied": "no permission to write to {}",
    "not_mounted": "{} is not in its folder, as if its share were not mounted",
    "in_use": "another bridge reads {}",
    "wrong_socket": "the socket at {} is of the wrong type",
    "takes_nothing": "{} takes no records",
    "failed": "an error from {}",
    "no_topic": "the topic {} does not exist",
    "no_leader": "a partition of the topic {} has no leader",
    "restoring": "a backup is being restored into the topic {}",
    "topic_takes_nothing": "the topic {} takes no records",
    "cluster_error": "the cluster answers with the error {}",
}
"""By the names under which processes report them. A node ignores a name that only a newer version has."""

_NAME = re.compile(r"[\w.:*\[\]-]{1,260}", re.ASCII)
"""A host with its port, a topic or an error's code. Neither a URL nor a path fits."""
_PHRASES = {
    "refused": "connection refused|actively refused",
    "unknown_host": "resolve host|translate host|name resolution|service not known|nodename nor|getaddrinfo|no address",
    "no_route": "no route to host|network is unreachable|host is down",
    "not_ready": "system is (starting|shutting|in recovery|not yet accepting)|too many (clients|connections)",
    "closed": "closed the connection|connection reset|connection aborted|broken pipe",
    "no_answer": "timed out|timeout expired",
    "certificate": "certificate verify failed",
    "login": r"error=40[13]\b|^\(535, ",
    "full": "no space left|quota exceeded|disk is full",
    "read_only": "read-only",
    "denied": "permission denied|access.denied",
}
"""How the systems, database drivers and Apprise word these failures."""


class Reason(NamedTuple):
    """A key of `SENTENCES`, and the place that its sentence names."""

    kind: str = ""
    place: str = ""

    @property
    def sentence(self) -> str:
        """The reason for people; empty if its kind is not known.

        >>> Reason("refused", "db:5432").sentence, Reason("refused", "ada:secret@db").sentence
        ('connection refused by db:5432', 'connection refused by the other side')
        """
        is_plain = self.place in (CLUSTER, DATABASE, ARCHIVE, SERVER) or _NAME.fullmatch(self.place)
        return SENTENCES.get(self.kind, "").format(self.place if is_plain else OTHER_SIDE)


UNKNOWN = Reason()


def reason_in(text: str, place: str, otherwise: str = "failed") -> Reason:
    """Returns the reason that an error's text describes. Nothing of the text becomes a part of the reason."""
    kinds = (kind for kind, phrases in _PHRASES.items() if re.search(phrases, text, re.IGNORECASE))
    return Reason(next(kinds, otherwise), place)
