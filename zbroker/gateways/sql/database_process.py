"""The server's end of a user's database: starts the process, asks it questions, and collects their rows."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import queue
import subprocess
import tempfile
import threading
from time import monotonic

from zbroker.base.system.node_processes import OWN_GROUP, start_python
from zbroker.client.logger import log
from zbroker.gateways.sql import channel
from zbroker.gateways.sql.channel import Answer, Question
from zbroker.gateways.sql.results import Result
from zbroker.gateways.sql.sql_error import SqlError, State

STOP_S = 3.0
"""For how long a database may take to remove its files."""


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
                    case channel.RowData():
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

    def _add_rows(self, rows: channel.RowData) -> None:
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
