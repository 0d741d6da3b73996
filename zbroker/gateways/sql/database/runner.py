"""Takes the server's questions, gives each a thread, and ends the process if a query cannot be contained.

DuckDB's memory limit leaves out what a single function allocates, such as `range(200000000)` in a `select`, and such a
function cannot be interrupted. Only the end of the process stops it.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from functools import partial
from typing import IO, NoReturn

import duckdb
import msgspec

from zbroker.base.system.memory import resident_bytes
from zbroker.base.units import format_size
from zbroker.client.logger import log
from zbroker.data.queries.sent_values.size_limit import SizeLimit
from zbroker.data.queries.session import explaining_errors
from zbroker.data.queries.sql_errors import first_line
from zbroker.errors import ZBrokerError
from zbroker.gateways.sql import channel
from zbroker.gateways.sql.database.answers import Answers
from zbroker.gateways.sql.database.job import POLL_S, Job
from zbroker.gateways.sql.sql_error import SqlError, State, from_zbroker

STOP_S = 10.0
"""For how long a query may go on after it was told to stop, beside its waits for a node."""
OVERHEAD_BYTES = 256 << 20
"""The process may take this much, and twice DuckDB's limit."""


class Runner:
    """The process's main loop.

    Args:
        questions, answers: the pipes from and to the server.
    """

    def __init__(self, questions: IO[bytes], answers: IO[bytes]) -> None:
        self._messages = channel.receive_all(questions)
        self._pipe = answers
        self._pipe_lock = threading.Lock()
        self._jobs: dict[int, Job] = {}
        self._has_jobs = threading.Event()
        start = next(self._messages, None)
        if not isinstance(start, channel.Start):
            raise SystemExit("only `zbroker sql` starts this process")
        self._resident_max = 2 * start.memory + OVERHEAD_BYTES
        SizeLimit.is_memory_enforced = True
        self._stop_s = STOP_S + 2 * start.timeout
        try:
            self._answers = Answers(start, self._end)
        except (OSError, ZBrokerError, duckdb.Error) as error:
            self._send(channel.Ending(first_line(error)))
            raise SystemExit(1) from None

    def run(self) -> NoReturn:
        """Works until the server closes its pipe."""
        threading.Thread(target=self._watch, name="watchdog", daemon=True).start()
        for message in self._messages:
            if isinstance(message, channel.Ask):
                job = Job()
                self._jobs[message.number] = job
                self._has_jobs.set()
                threading.Thread(target=self._work, args=(message, job), daemon=True).start()
            elif isinstance(message, channel.Cancel) and (found := self._jobs.get(message.number)):
                found.cancel()
        self._exit(0)

    def _work(self, ask: channel.Ask, job: Job) -> None:
        try:
            answer = self._answer(ask, job)
            self._send(msgspec.structs.replace(answer, number=ask.number))
        except SqlError as error:
            self._send(channel.Failure(ask.number, error.state, str(error)))
        except Exception as error:
            log.error("a query has failed", cause=error)
            self._send(channel.Failure(ask.number, State.INTERNAL_ERROR, f"zbroker has failed: {first_line(error)}"))
        finally:
            del self._jobs[ask.number]

    def _answer(self, ask: channel.Ask, job: Job) -> channel.Answer:
        try:
            with explaining_errors():
                try:
                    return self._answers.answer(ask.question, job, partial(self._send_rows, ask.number))
                except duckdb.FatalException as error:
                    self._end(first_line(error))
                except duckdb.OutOfMemoryException as error:
                    problem = f"{first_line(error)}; simplify the query, or give the port more with --memory"
                    raise SqlError(State.OUT_OF_RESOURCES, problem) from None
        except KeyboardInterrupt:  # how `explaining_errors` reports an interrupted statement
            job.check()
            raise
        except ZBrokerError as error:
            raise from_zbroker(error) from None

    def _send_rows(self, number: int, data: bytes) -> None:
        self._send(channel.RowData(number, data))

    def _send(self, message: channel.Message) -> None:
        with self._pipe_lock, contextlib.suppress(OSError):  # the server has ended, which `run` notices
            channel.send(self._pipe, message)

    def _watch(self) -> None:
        while self._has_jobs.wait():
            self._has_jobs.clear()
            while self._jobs:
                time.sleep(POLL_S)
                self._enforce_limits(time.monotonic())

    def _enforce_limits(self, now: float) -> None:
        if resident_bytes() > self._resident_max:
            self._end(f"its queries took more than {format_size(self._resident_max)}; check them, or raise --memory")
        for job in list(self._jobs.values()):
            if now >= job.deadline:
                job.interrupt()
            if now >= job.deadline + self._stop_s:
                self._end("a query could not be stopped")

    def _end(self, reason: str) -> NoReturn:
        self._send(channel.Ending(reason))
        self._exit(1)

    def _exit(self, status: int) -> NoReturn:
        """Ends the process at once. It has nothing to save, and Python's own exit would wait for DuckDB's threads."""
        self._answers.remove_files()
        os._exit(status)
