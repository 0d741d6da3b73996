"""Lends DuckDB connections to the statements of a user's database, and keeps a few to use them again.

A new connection costs milliseconds, which matters for a dashboard's small queries. But a statement may leave temporary
views, macros or a random seed behind, which would change the next statement's result. So a connection is used again
only if its statement is known to have left nothing but the time zone. Any other is closed.
"""

from __future__ import annotations

import contextlib
import queue
from collections.abc import Iterator
from dataclasses import dataclass

import duckdb

from zbroker.data.queries.statement import literal
from zbroker.data.views.cache import Cache


@dataclass
class Loan:
    """A connection for one statement.

    Attributes:
        is_unchanged: whether the statement is known to have left nothing on the connection, apart from the zone.
    """

    connection: duckdb.DuckDBPyConnection
    is_unchanged: bool = False
    _zone: str = ""

    def set_zone(self, zone: str) -> None:
        """Sets the time zone."""
        if zone != self._zone:
            self.connection.execute(f"set TimeZone = {literal(zone)}")
            self._zone = zone


class Connections:
    """The connections of a cache. Thread-safe."""

    def __init__(self, cache: Cache, spare_max: int) -> None:
        self._cache = cache
        self._spare: queue.LifoQueue[Loan] = queue.LifoQueue(spare_max)

    @contextlib.contextmanager
    def lent(self) -> Iterator[Loan]:
        """Yields a connection, which may have any zone. It serves again only if the block marks it as unchanged."""
        try:
            loan = self._spare.get_nowait()
        except queue.Empty:
            loan = Loan(self._cache.connect())
        loan.is_unchanged = False
        with contextlib.ExitStack() as stack:
            stack.callback(self._cache.disconnect, loan.connection)
            yield loan
            if loan.is_unchanged:
                with contextlib.suppress(queue.Full):
                    self._spare.put_nowait(loan)
                    stack.pop_all()
