"""The server's end of a user's database: starts the process, asks it questions, and collects their rows."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import queue
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from time import monotonic

from zbroker.base.system.node_processes import OWN_GROUP, start_python
from zbroker.base.units import format_size
from zbroker.client.logger import log
from zbroker.gateways.sql import channel, wire
from zbroker.gateways.sql.channel import Answer, Question
from zbroker.gateways.sql.sql_error import SqlError, State

RESULT_MEMORY_BYTES = 8 << 20
"""A larger result waits for its client in a temporary file. A dashboard's results should not wear the disk."""
CHUNK_BYTES = 64 << 10
STOP_S = 3.0
"""For how long a database may take to remove its files."""


class Result:
    """A statement's rows, as messages for the client. It is whole before the first row is sent.

    So a slow client holds up no database, and an error never follows some rows.

    Attributes:
        size: the bytes that it takes; 0 once it is closed.
    """

    def __init__(self) -> None:
        self.answer = Answer()
        self.rows_left = 0
        self.size = 0
        self._rows = tempfile.SpooledTemporaryFile(RESULT_MEMORY_BYTES)  # noqa: SIM115 (closed by `close`)

    def add(self, rows: bytes) -> None:
        """Appends rows; no rows begin again. Raises `OSError` on a full disk, and `ValueError` after `close`."""
        if not rows:
            self._rows.truncate(0)
            self.size = self._rows.seek(0)
        self.size += self._rows.write(rows)

    def finish(self, answer: Answer) -> Result:
        """Makes the rows readable, and returns the result."""
        self.answer = answer
        self.rows_left = answer.row_count
        self._rows.seek(0)
        return self

    def take(self, count: int) -> Iterator[bytes]:
        """Yields the messages of the next rows, in pieces."""
        self.rows_left -= count
        if not self.rows_left:
            yield from iter(lambda: self._rows.read(CHUNK_BYTES), b"")
            return
        for _ in range(count):
            head = self._rows.read(5)
            yield head + self._rows.read(wire.body_size(head[1:], 1 << 32))

    def close(self) -> None:
        """Frees the rows."""
        self.size = 0
        with contextlib.suppress(OSError):  # of rows that a full disk has not taken
            self._rows.close()


class DatabaseProcess:
    """One process. It has to be made on the event loop.

    Attributes:
        used_at: when its last question ended.
        has_ended: whether the process is gone, or is about to go.
    """

    def __init__(self, start: channel.Start, owner: str) -> None:
        self.used_at = monotonic()
        self.has_ended = False
        self._owner = owner
        self._memory = start.memory
        self._unfetched: list[Result] = []
        self._loop = asyncio.get_running_loop()
        self._numbers = itertools.count(1)
        self._open: dict[int, tuple[Result, asyncio.Future[Answer | SqlError]]] = {}
        self._outgoing: queue.SimpleQueue[channel.Message | None] = queue.SimpleQueue()
        self._outgoing.put(start)
        self._child = start_python(
            ["-P", "-m", "zbroker.gateways.sql.database"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, **OWN_GROUP
        )
        # On Windows, the event loop that can listen cannot wait for pipes.
        self._writer = threading.Thread(target=self._write, name="zbroker-sql-writer", daemon=True)
        self._writer.start()
        threading.Thread(target=self._read, name="zbroker-sql-reader", daemon=True).start()

    @property
    def is_busy(self) -> bool:
        """Whether a question waits for its answer."""
        return bool(self._open)

    async def ask(self, question: Question) -> Result:
        """Returns a question's result, or raises `SqlError`. If the call is cancelled, so is the work."""
        number = next(self._numbers)
        result = Result()
        outcome: asyncio.Future[Answer | SqlError] = self._loop.create_future()
        self._open[number] = (result, outcome)
        self._outgoing.put(channel.Ask(number, question))
        try:
            answer = await outcome
            if isinstance(answer, SqlError):
                raise answer
            self._keep(result)
            return result.finish(answer)
        except BaseException:
            self._outgoing.put(channel.Cancel(number))
            result.close()
            raise
        finally:
            del self._open[number]
            self.used_at = monotonic()

    def close(self) -> None:
        """Ends the process without waiting."""
        self.has_ended = True
        self._outgoing.put(None)

    def wait_until_closed(self) -> None:
        """Blocks until the process has ended after `close`, or else kills it."""
        self._writer.join(STOP_S)
        self._child.kill()

    def _keep(self, result: Result) -> None:
        """Counts a result until it is closed. Raises `SqlError` if the user's clients have left too much unfetched."""
        self._unfetched = [other for other in self._unfetched if other.size]
        if sum(other.size for other in self._unfetched) > self._memory:
            problem = f"results of more than {format_size(self._memory)} wait for their clients; fetch or close them"
            raise SqlError(State.OUT_OF_RESOURCES, problem)
        self._unfetched.append(result)

    def _write(self) -> None:
        assert self._child.stdin is not None
        with contextlib.suppress(OSError), self._child.stdin as pipe:
            for message in iter(self._outgoing.get, None):
                channel.send(pipe, message)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._child.wait(STOP_S)
        self._child.kill()

    def _read(self) -> None:
        assert self._child.stdout is not None
        reason = ""
        with self._child.stdout as pipe:
            for message in channel.receive_all(pipe):
                match message:
                    case channel.Rows():
                        self._add_rows(message)
                    case Answer():
                        self._post(message.number, message)
                    case channel.Failure():
                        self._post(message.number, SqlError(message.state, message.message))
                    case channel.Ending():
                        reason = message.reason
        status = self._child.wait()
        with contextlib.suppress(RuntimeError):  # the server has stopped
            self._loop.call_soon_threadsafe(self._on_end, reason or f"its process ended with the status {status}")

    def _add_rows(self, rows: channel.Rows) -> None:
        try:
            self._open[rows.number][0].add(rows.data)
        except (KeyError, ValueError):
            pass  # the question was cancelled
        except OSError as error:
            problem = f"the result cannot be kept in {tempfile.gettempdir()}: {error.strerror}; free space there"
            self._post(rows.number, SqlError(State.OUT_OF_RESOURCES, problem))

    def _post(self, number: int, outcome: Answer | SqlError) -> None:
        with contextlib.suppress(RuntimeError):  # the server has stopped
            self._loop.call_soon_threadsafe(self._settle, number, outcome)

    def _settle(self, number: int, outcome: Answer | SqlError) -> None:
        if number in self._open and not (future := self._open[number][1]).done():
            future.set_result(outcome)

    def _on_end(self, reason: str) -> None:
        problem = f"the database of {self._owner} has ended, and the next query starts another: {reason}"
        if not self.has_ended:
            log.warning("%s", problem)
        self.close()
        for number in self._open:
            self._settle(number, SqlError(State.OUT_OF_RESOURCES, problem))
