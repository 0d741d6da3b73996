"""Holds the results of SQL statements until their clients have fetched them, in memory or in a temporary file.

One user's waiting results have a limit. A new result always gets its room, and those that were used least recently are
dropped. The client of a dropped result gets an error, so it cannot take a part of the rows for all of them.
"""

from __future__ import annotations

import bisect
import contextlib
import tempfile
from collections.abc import Iterator
from time import monotonic

from zbroker.base.units import format_size
from zbroker.gateways.sql.channel import Answer
from zbroker.gateways.sql.sql_error import SqlError, State

RESULT_MEMORY_BYTES = 8 << 20
"""A larger result waits for its client in a temporary file. A dashboard's results should not wear the disk."""
CHUNK_BYTES = 64 << 10


class Result:
    """A statement's rows, as messages for the client. It is whole before the first row is sent.

    So a slow client holds up no database, and no error of the query follows some rows.

    Attributes:
        size: the bytes that it takes; 0 once it is closed.
        used_at: when it was finished, or its client last took some of it.
    """

    def __init__(self) -> None:
        self.answer = Answer()
        self.rows_left = 0
        self.size = 0
        self.used_at = monotonic()
        self._rows = tempfile.SpooledTemporaryFile(RESULT_MEMORY_BYTES)  # noqa: SIM115 (closed by `close`)
        self._starts: list[int] = []
        """Where some of the messages begin."""
        self._loss: SqlError | None = None
        self._rest = b""
        """After a loss, the end of the message that the client has got in part."""

    def add(self, rows: bytes) -> None:
        """Appends rows. Empty bytes discard the rows so far, because the statement runs again.

        Raises `OSError` on a full disk, and `ValueError` after `close`.
        """
        if not rows:
            self._rows.truncate(0)
            self._starts.clear()
            self.size = self._rows.seek(0)
        self._starts.append(self.size)
        self.size += self._rows.write(rows)

    def finish(self, answer: Answer) -> Result:
        """Makes the rows readable, and returns the result."""
        self.answer = answer
        self.rows_left = answer.row_count
        self.used_at = monotonic()
        self._rows.seek(0)
        return self

    def take(self, count: int) -> Iterator[bytes]:
        """Yields the next rows' messages in pieces, and frees the last. Raises `SqlError` if they were dropped."""
        self.rows_left -= count
        while self.size and (count or not self.rows_left):
            self.used_at = monotonic()
            if self.rows_left:
                count -= 1
                piece = self._read_message()
            else:
                piece = self._rows.read(CHUNK_BYTES)
                if self._rows.tell() == self.size:
                    self.close()
            yield piece
        if self._loss is not None:
            rest, self._rest = self._rest, b""
            yield rest
            raise self._loss

    def drop(self, reason: SqlError) -> None:
        """Frees the rows, and has `take` fail after a whole message."""
        position = self._rows.tell()
        self._rows.seek(self._starts[bisect.bisect_right(self._starts, position) - 1])
        while self._rows.tell() < position:
            message = self._read_message()
            self._rest = message[len(message) - (self._rows.tell() - position) :]
        self._loss = reason
        self.close()

    def close(self) -> None:
        """Frees the rows."""
        self.size = 0
        with contextlib.suppress(OSError):  # of rows that a full disk has not taken
            self._rows.close()

    def _read_message(self) -> bytes:
        head = self._rows.read(5)
        return head + self._rows.read(int.from_bytes(head[1:]) - 4)


class Unfetched:
    """One user's results. A new result always gets its room, so a hung client harms only itself."""

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        self._results: list[Result] = []

    def add(self, result: Result) -> None:
        """Counts a result until it is closed. Drops each other one that does not fit beside those used after it."""
        others = sorted((one for one in self._results if one.size), key=lambda one: one.used_at)
        self._results = [result]
        room = self._size_max - result.size
        for one in reversed(others):
            if one.size <= room:
                room -= one.size
                self._results.append(one)
            else:
                problem = (
                    f"the result was dropped, since more than {format_size(self._size_max)} of this user's results "
                    "waited for their clients; run the query again and fetch it at once, or raise --memory"
                )
                one.drop(SqlError(State.OUT_OF_RESOURCES, problem))
