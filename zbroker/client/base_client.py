"""Provides the base class of all clients, which lets them finish their work when the program ends without `close`.

A client sends from a background thread, so a program that simply ends would lose its last records and commits. This
module keeps the list of the process's open clients, and hooks into the interpreter's exit, SIGTERM, forks and the
garbage collector. It also refuses to pickle a client, and never touches a socket.

=========================================== ==========================================================================
how a client ends                           what happens to pending records and commits
=========================================== ==========================================================================
`close()`, or the end of `with`             finished, as described at the client's `close`
`with` is left by an exception or Ctrl-C    finished, within `EXIT_TIMEOUT`
SIGTERM, if the program has no handler      as Ctrl-C, and the process ends within 10 s (`termination`)
it is garbage collected                     its thread finishes them, and ends; Python warns of the unclosed client if
                                            such warnings are on (`python -X dev`)
the interpreter exits, or a process that    finished, within `EXIT_TIMEOUT` for all clients together
`multiprocessing` has started
a `multiprocessing.Pool` is terminated      the same, in a worker that has used a producer (`pool_workers`)
Ctrl-C during one of these                  given up at once
a fork                                      finished by the parent. In the child, a producer, an admin client and a
                                            table start afresh, and other clients are closed if they were used
`os._exit`, a signal that kills             lost
=========================================== ==========================================================================

The log says how many records of each topic were given up. If the program was not told, `exit_status` fails it.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import sys
import warnings
import weakref
from collections.abc import Callable, Iterable
from functools import partial
from time import monotonic
from typing import NoReturn, Protocol

# Exit hooks run last to first. This module's hook frees what is being sent, so it is registered before the clients'.
import zmq.utils.garbage  # noqa: F401

from zbroker.base.system.forks import after_fork_in_child
from zbroker.base.units import Address, UnitError, parse_servers
from zbroker.client import exit_status
from zbroker.client.latch import client_threads, on_client_thread
from zbroker.client.logger import log
from zbroker.client.network.connection import Connection, orphans
from zbroker.client.termination import exit_at_sigterm
from zbroker.errors import ClientClosed, InvalidRequest
from zbroker.shared.security.keys import KeyFile

EXIT_TIMEOUT = 5.0
"""Seconds that clients have to finish when a program ends with an error, or without closing them."""
REPORT_TIMEOUT = 1.0
"""Seconds that writing the log may take after that."""
ORPHANS_MAX = 20
"""Most clients that may be finishing after they were garbage collected. Each has a thread and 8 or more descriptors."""

SERVERS_VARIABLE = "ZBROKER_SERVERS"

FORKED = (
    "the process forked after this consumer or worker was used, and its records and jobs stay with the parent; open "
    "another one in the child"
)


class NotPicklable(InvalidRequest, TypeError):
    """A client was pickled, or sent to another process."""


class Unreported(Protocol):
    """A failure that the application does not know of yet."""

    def report(self) -> None:
        """Logs the failure, since the application will not ask for it."""


unreported: weakref.WeakSet[Unreported] = weakref.WeakSet()
"""Failures that are logged when the process ends."""


class BaseClient:
    """The base class of all clients.

    A client cannot be pickled. After a fork, the child process never sends or finishes what its parent has begun.
    """

    _closed_reason: str | None = "an argument of its constructor was wrong"
    """Why the client cannot be used any more; None while it can."""

    def __init__(self, connection: Connection) -> None:
        self._closed_reason = None
        self._attach(connection)
        _open_clients.add(self)
        exit_at_sigterm(_end_overdue)  # the first use may be in another thread

    def _attach(self, connection: Connection) -> None:
        self._connection = connection
        connection.on_start = _prepare_exit
        self._finalizer = weakref.finalize(self, connection.orphan)
        self._finalizer.atexit = False

    def _after_fork(self) -> None:
        """Closes an open client in a forked child if the parent has used it. Clients that start afresh override it."""
        if self._connection.started:
            self._closed_reason = FORKED

    def _start_afresh(self, connection: Connection) -> None:
        """Replaces the parent's connection in a forked child. The first use starts the new one."""
        self._finalizer.detach()
        self._attach(connection)

    def _at_exit(self) -> None:
        """Has an open client finish, because the interpreter exits. Never waits."""
        self._closed_reason = self._closed_reason or "the interpreter exits"
        self._connection.orphan()

    def __del__(self, warn: Callable[..., None] = warnings.warn) -> None:
        if self._closed_reason is None and (self._connection.running or self._connection.orphaned):
            if on_client_thread():  # showing a warning may run the application's code, and others wait for this thread
                log.call_later(partial(warn, f"unclosed {self!r}", ResourceWarning))
            else:
                warn(f"unclosed {self!r}", ResourceWarning, source=self, stacklevel=2)

    def _unregister(self) -> None:
        """The client is being closed: neither the garbage collector nor the interpreter's exit needs to end it."""
        _open_clients.discard(self)
        self._finalizer.detach()

    def _check_open(self) -> None:
        if self._closed_reason is not None:
            raise ClientClosed(self._closed_reason)

    def __reduce__(self) -> NoReturn:
        raise NotPicklable(
            f"a {type(self).__name__} holds sockets and a thread and cannot be pickled; pass its servers and options, "
            "and create a new client in the other process"
        )

    def __repr__(self) -> str:
        return f"<{type(self).__name__}{' closed' if self._closed_reason else ''}>"


_open_clients: weakref.WeakSet[BaseClient] = weakref.WeakSet()


def open_clients() -> list[BaseClient]:
    """The clients of this process that are not closed. Other threads may add to them meanwhile."""
    references = _open_clients.data.copy()  # type: ignore[attr-defined]
    return [client for reference in references if (client := reference()) is not None]


def wait_for_orphans(timeout: float | None) -> bool:
    """Waits while `ORPHANS_MAX` clients are finishing; True if another client's thread may start."""
    deadline = None if timeout is None else monotonic() + timeout
    while len(orphans) >= ORPHANS_MAX:
        working = list(orphans)
        if any(each.is_current() for each in working):
            return True  # a callback on such a thread: the others may wait for this one
        remaining = 0.1 if deadline is None else min(0.1, deadline - monotonic())
        if remaining <= 0:
            return False
        if working[0].join(remaining):
            orphans.pop(working[0], None)
    return True


def _after_fork() -> None:
    orphans.clear()
    client_threads.clear()
    unreported.clear()
    exit_status.losses.clear()
    log.after_fork()
    for client in list(_open_clients):
        client._connection.reset_after_fork()
        if client._closed_reason is None:
            client._after_fork()
        if client._closed_reason is not None:
            # The child's exit neither ends it nor waits for locks that the parent's threads held.
            _open_clients.discard(client)


def _at_exit(*, flush_logging: bool = False) -> None:
    deadline = monotonic() + EXIT_TIMEOUT
    try:
        if flush_logging and _open_clients:
            log.call_later(_flush_log_handlers)  # on the log's thread, since a handler may wait for ever
            log.flush(EXIT_TIMEOUT / 2)
        _end_all(deadline - monotonic())
    except KeyboardInterrupt:  # nobody wants to wait any longer
        _end_all(0.0)
    except SystemExit:  # SIGTERM asks for what is under way
        _end_all(deadline - monotonic())
    exit_status.set_at_end()


def finish_clients() -> None:
    """Has all clients finish, for a process that ends without its exit hooks."""
    _end_all(EXIT_TIMEOUT)


def _end_overdue(timeout: float) -> None:
    """Has all clients finish in a program that has not ended after SIGTERM, and writes what it has printed."""
    _end_all(timeout)
    flush_output()


def flush_output() -> None:
    """Flushes the standard streams that are still open."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(AttributeError, OSError, ValueError):
            stream.flush()


def _flush_log_handlers() -> None:
    """Has handlers pass on what they buffer, perhaps to a producer. `logging` does so only after the clients' end."""
    for reference in reversed(list(getattr(logging, "_handlerList", ()))):
        with contextlib.suppress(Exception):  # `logging` tries again, and reports it
            reference().flush()


def _end_all(timeout: float) -> None:
    """Has all clients finish within `timeout` seconds, and logs what was given up."""
    for client in list(_open_clients):
        client._at_exit()
    _join_all(list(orphans), timeout)
    for thread in list(orphans):
        thread.abort("the process ended before it could be finished")
    _join_all(list(orphans), REPORT_TIMEOUT)
    for failure in list(unreported):
        failure.report()
    log.flush(REPORT_TIMEOUT)


def _join_all(threads: Iterable[Connection], seconds: float) -> None:
    """Waits for all threads, for so many seconds altogether."""
    deadline = monotonic() + seconds
    for thread in threads:
        thread.join(max(0.0, deadline - monotonic()))


_hooked_pid = 0
"""The process in which `_prepare_exit` was called last."""


def _prepare_exit() -> None:
    """Has `_at_exit` called after SIGTERM, and in a process of `multiprocessing`, which ends without `atexit`."""
    global _hooked_pid
    exit_at_sigterm(_end_overdue)
    if _hooked_pid == os.getpid():
        return
    _hooked_pid = os.getpid()
    process = sys.modules.get("multiprocessing.process")
    if process is not None and process.parent_process() is not None:
        from multiprocessing.util import Finalize

        Finalize(None, _at_exit, exitpriority=100)


after_fork_in_child(_after_fork)
atexit.register(_at_exit, flush_logging=True)


def require(condition: bool, sentence: str) -> None:
    """Refuses a constructor's argument (`InvalidRequest`) unless the condition holds."""
    if not condition:
        raise InvalidRequest(sentence)


def check_transactional_id(name: str) -> str:
    """Returns a transactional id, or refuses it (`InvalidRequest`)."""
    is_valid = isinstance(name, str) and 0 < len(name) <= 255 and name.isprintable()
    require(is_valid, f"a transactional_id is a name of 1 to 255 printable characters, not {name!r:.300}")
    return name


def parse_server_argument(servers: str | Iterable[str] | None, key: KeyFile | None = None) -> tuple[Address, ...]:
    """Parses the `servers` of a constructor (`InvalidRequest` if they are wrong).

    None stands for those in `ZBROKER_SERVERS`, else those of the key file, else `localhost:5550`, as for commands.
    """
    source = "servers"
    if servers is None and (servers := os.environ.get(SERVERS_VARIABLE, "").strip() or None):
        source = SERVERS_VARIABLE
    if servers is None:
        servers = (key.servers if key else "") or "localhost:5550"
    try:
        return parse_servers(servers)
    except (UnitError, TypeError, AttributeError) as error:
        raise InvalidRequest(f"{source}: {error}") from None
