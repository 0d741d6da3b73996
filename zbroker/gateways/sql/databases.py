"""Starts and ends the *databases* of `zbroker sql`: one process with DuckDB for each user.

A database reads topics with its user's key, so users share no records. In a cluster without keys, all clients share one
database. A database starts with its user's first statement, and ends after `IDLE_MAX_S` without one. There are at most
`DATABASES_MAX`: another user takes the place of the one that has been idle for longest, and is refused if all are busy.
"""

from __future__ import annotations

from collections import defaultdict

import msgspec

from zbroker.gateways.sql.channel import Question, Start
from zbroker.gateways.sql.database_process import DatabaseProcess
from zbroker.gateways.sql.results import Result, Unfetched
from zbroker.gateways.sql.sql_error import SqlError, State
from zbroker.shared.security.keys import KeyFile

DATABASES_MAX = 4
IDLE_MAX_S = 3600.0


class Databases:
    """The databases, one for each key. Without keys, all clients share one.

    Args:
        start: what all databases have in common.
    """

    def __init__(self, start: Start) -> None:
        self._start = start
        self._processes: dict[str, DatabaseProcess] = {}
        self._unfetched: dict[str, Unfetched] = defaultdict(lambda: Unfetched(2 * start.memory))
        """By key, since results outlast the process that has computed them."""

    async def ask(self, key: KeyFile | None, question: Question) -> Result:
        """Returns the result from a user's database, which is started if necessary. Raises `SqlError`."""
        public = key.pair.public if key else ""
        self._processes = {other: one for other, one in self._processes.items() if not one.has_ended}
        if public not in self._processes:
            self._make_room()
            self._processes[public] = self._open(key)
        result = await self._processes[public].ask(question)
        self._unfetched[public].add(result)
        return result

    def on_tick(self, now: float) -> None:
        """Frees the databases that have had no query for long."""
        for public, process in list(self._processes.items()):
            if not process.is_busy and now - process.used_at > IDLE_MAX_S:
                self._processes.pop(public).close()

    def close(self) -> None:
        """Ends all databases, and waits for them to remove their files."""
        for process in self._processes.values():
            process.close()
        for process in self._processes.values():
            process.wait_until_closed()

    def _open(self, key: KeyFile | None) -> DatabaseProcess:
        start = msgspec.structs.replace(self._start, key=key.text() if key else "")
        try:
            return DatabaseProcess(start, key.user if key else "all clients")
        except OSError as error:
            raise SqlError(State.OUT_OF_RESOURCES, f"the database cannot be started: {error.strerror}") from None

    def _make_room(self) -> None:
        if len(self._processes) < DATABASES_MAX:
            return
        idle = [public for public, process in self._processes.items() if not process.is_busy]
        if not idle:
            raise SqlError(
                State.OUT_OF_RESOURCES,
                f"{DATABASES_MAX} other users have queries in progress; try again, or run another `zbroker sql`",
            )
        longest_idle = min(idle, key=lambda public: self._processes[public].used_at)
        self._processes.pop(longest_idle).close()
