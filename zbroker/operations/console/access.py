"""Keeps track of the browsers that are signed in to the console, and of the key with which each of them acts.

A *visit* is one browser's session. A *personal* console serves only the person who started it, and a *shared* console
serves several people over HTTPS.

======== =========================================== ====================================================
console  a visit begins with                         and acts with
======== =========================================== ====================================================
personal the one-time token of the link it printed   the key of the console's process, if there is one
shared   a key file that the cluster accepts         that key, which stays in memory
======== =========================================== ====================================================

A visit has two secrets, and each request needs both. Scripts cannot read the cookie, but browsers send it to every port
of the host. The proof is kept in the page's own storage, which a server on another port cannot read.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable

from zbroker.operations.console.views import RateMeter
from zbroker.shared.security.keys import KeyFile

IDLE_S = 12 * 3600
"""A shared console forgets a visit and its key after so long without an open page."""
VISITS_MAX = 16
"""Visits with one key. Another one ends the oldest."""


class Visit:
    """One browser that is signed in. Its streams end when `ended` is set."""

    def __init__(self, key: KeyFile | None, now: float) -> None:
        self.key, self.seen_at = key, now
        self.cookie, self.proof = secrets.token_urlsafe(32), secrets.token_urlsafe(16)
        self.meter = RateMeter()
        self.ended = asyncio.Event()


class Visits:
    """All visits. Times are monotonic, in seconds."""

    def __init__(self, on_token: Callable[[str], None]) -> None:
        """`on_token` is called with the next token whenever one was used."""
        self.token = secrets.token_urlsafe(24)
        self._on_token = on_token
        self._visits: dict[str, Visit] = {}

    def redeem(self, token: str) -> bool:
        """Whether this is the token. It is valid no more then."""
        if not _equal(token, self.token):
            return False
        self.token = secrets.token_urlsafe(24)
        self._on_token(self.token)
        return True

    def begin(self, key: KeyFile | None, now: float) -> Visit:
        """A new visit."""
        same = [
            visit
            for visit in self._visits.values()
            if not (key and visit.key) or visit.key.pair.public == key.pair.public
        ]
        if len(same) >= VISITS_MAX:
            self.end(min(same, key=lambda visit: visit.seen_at))
        visit = Visit(key, now)
        self._visits[visit.cookie] = visit
        return visit

    def find(self, cookie: str, proof: str, now: float) -> Visit | None:
        """The visit with these secrets."""
        visit = self._visits.get(cookie)
        if visit is None or not _equal(proof, visit.proof):
            return None
        visit.seen_at = now
        return visit

    def end(self, visit: Visit) -> None:
        """Forgets a visit and its key."""
        self._visits.pop(visit.cookie, None)
        visit.ended.set()

    def end_idle(self, now: float) -> None:
        """Ends the visits that were not seen for `IDLE_S`."""
        for visit in [visit for visit in self._visits.values() if now - visit.seen_at > IDLE_S]:
            self.end(visit)


def _equal(found: str, secret: str) -> bool:
    return found.isascii() and secrets.compare_digest(found, secret)
