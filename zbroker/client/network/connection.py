"""Runs a client's background thread, which owns its sockets and drives its pure core.

ZeroMQ sockets must not be shared by threads, and heartbeats and retries have to go on while the application is busy. So
each client has this thread. In each turn it reads what has arrived (`sockets`), lets the core decide
(`LoopHandler.step`), carries out the sends that the core has asked for, and sleeps until the core has something to do.
A turn that has only read pushed batches in order skips the step.

Other threads can `wake` it, and `post` functions that it calls. A function that `post` has accepted is called even if
the thread is ending, so that no caller waits in vain. When the thread ends for any reason, the core fails all that is
pending. Ctrl-C may interrupt the calling thread at any point, which is why some steps are repeated after an exception.
"""

from __future__ import annotations

import math
import os
import socket
import threading
from collections import deque
from collections.abc import Callable
from time import monotonic

from zbroker.base.gil_send import WakeupWriter
from zbroker.base.zmq_calls import POLLIN, poll
from zbroker.client.latch import WAIT_MAX, Latch, check_real_threads, client_threads
from zbroker.client.logger import log
from zbroker.client.network.context import shared_context
from zbroker.client.network.descriptors import needing_descriptors
from zbroker.client.network.loop_handler import LoopHandler
from zbroker.client.network.sockets import NODE_DESCRIPTORS, ClientSockets
from zbroker.errors import ClientClosed, InternalError, ZBrokerError
from zbroker.shared.security.keys import KeyFile

STOP_TIMEOUT = 2.0
"""Seconds that `stop` waits for the thread's end. An `on_delivery` that does not return delays it."""
ORPHAN_LINGER = 1000
"""Milliseconds that the sockets of a client that was not closed have to send what is queued."""
SUSPENSION_MIN = 1.0
"""Seconds that the thread wakes late at least if the process was stopped, with Ctrl-Z for instance."""
AWAKE = -math.inf
START_DESCRIPTORS = 2 + NODE_DESCRIPTORS
"""For the sockets that wake the thread, and those to a first node. With fewer, a consumer would just poll in vain."""

orphans: dict[Connection, None] = {}
"""Clients that were garbage collected without `close`, while their threads finish. Changed without a lock."""


class Connection:
    """One client's connection to the cluster: its thread, which owns the sockets. The first use starts it."""

    def __init__(self, handler: LoopHandler, name: str, *, sub_rcvhwm: int = 1000, key: KeyFile | None = None) -> None:
        self._key = key
        self.handler = handler
        self.name = name
        self.error: ZBrokerError | None = None
        """Why the thread ended, if it was not told to."""
        self.orphaned = False
        """Whether the client was garbage collected without `close`."""
        self.on_start: Callable[[], object] = lambda: None
        """Called before the thread is started."""
        self._sub_rcvhwm = sub_rcvhwm
        self._start_lock = threading.RLock()  # a signal's handler may come between
        self._post_lock = threading.RLock()
        self._thread: threading.Thread | None = None
        self._starting = False
        self._run_lock = threading.Lock()
        """The thread holds it. If Ctrl-C has led to two threads, the second one ends at once."""
        self._ident = 0
        self._thread_ended = Latch()
        """Set once the thread has ended."""
        self._pid = 0
        """The process in which the thread was started."""
        self._commands: deque[Callable[[float], None]] = deque()
        self._commands_closed = False
        """Whether `post` refuses functions, because the thread ends."""
        self._sleep_until = AWAKE
        self._woken = False
        self._stopping = False
        self._linger = 0
        self._wakeup_reader: socket.socket | None = None
        self._wakeup_writer: WakeupWriter | None = None

    # Any thread ---

    def start(self) -> None:
        """Starts the thread, once.

        Raises:
            InvalidRequest: gevent or eventlet has taken the place of Python's threads.
            LimitReached: the process is out of file descriptors. A later call tries again.
        """
        if self._thread is not None:
            return
        check_real_threads()
        self.on_start()
        with self._start_lock:
            if self._thread is not None or self._starting or self._stopping:
                return  # this is a signal's handler that has interrupted the start
            try:
                self._starting = True
                self._start_thread()
            finally:
                self._starting = False

    def _start_thread(self) -> None:
        """Starts the thread. If Ctrl-C interrupts that, the thread may run or not, and the next call starts another."""
        self._pid = os.getpid()
        shared_context()  # here, so that the caller gets its error
        if self._wakeup_reader is None:
            with needing_descriptors(START_DESCRIPTORS):
                ends = socket.socketpair()
                for end in ends:
                    end.setblocking(False)
                self._wakeup_reader, self._wakeup_writer = ends[0], WakeupWriter(ends[1])
        thread = threading.Thread(target=self._run, name=self.name, daemon=True)
        try:
            thread.start()
        except RuntimeError:  # there are too many, or the interpreter exits
            self._close_wakeup_sockets()
            self._wakeup_reader = self._wakeup_writer = None
            raise
        self._thread = thread

    @property
    def started(self) -> bool:
        """Whether the thread was ever started."""
        return self._thread is not None

    @property
    def running(self) -> bool:
        """Whether the thread was started in this process and has not been told to end."""
        return self._thread is not None and not self._stopping and os.getpid() == self._pid

    def wake(self, by: float = 0.0) -> None:
        """Wakes the thread, unless it will wake by itself before the monotonic time `by`.

        With such a time, the caller keeps the GIL, since it does not wait for the thread.
        """
        self._woken = True
        if self._sleep_until > by:
            self._sleep_until = AWAKE
            try:
                self._send_wakeup(keeps_gil=by > 0)
            except BaseException:  # Ctrl-C has come before it, and nobody else would do it now
                self._send_wakeup()
                raise

    @property
    def failure(self) -> ZBrokerError:
        """Why the thread has ended, or does not start."""
        return self.error or ClientClosed("the client was closed")

    def post(self, command: Callable[[float], None]) -> bool:
        """Has the thread call `command(now)`; False if it has ended and never will."""
        with self._post_lock:
            if self._commands_closed or (self._stopping and self._thread is None):
                return False
            self._commands.append(command)
        try:
            self.wake()
        except BaseException:  # Ctrl-C: what is posted is done all the same
            self.wake()
            raise
        return True

    def stop(self, linger: float = 0.0) -> None:
        """Ends the thread and waits for that; `linger`: seconds that the sockets have to send what is queued."""
        with self._start_lock:
            self._stopping = True
            self._linger = int(linger * 1000)
            thread = self._thread
        if thread is None or os.getpid() != self._pid:
            return
        self._request_stop()
        if not self.is_current() and not self.join(linger + STOP_TIMEOUT):
            log.warning(
                "%s: the client's thread is busy, perhaps with an on_delivery that does not return, and ends later",
                self.name,
            )

    def orphan(self) -> None:
        """Lets the thread finish and then end, because the client was garbage collected.

        Takes no lock, since the garbage collector may run at any moment, in any thread.
        """
        if self.running:
            orphans[self] = None
            self._linger = ORPHAN_LINGER
            self.orphaned = True
            self._woken = True
            self._send_wakeup()

    def join(self, timeout: float) -> bool:
        """Waits for the thread's end, for at most `timeout` seconds; True if it has ended."""
        if self._thread is None:
            return True
        # Not `Thread.join`: once Ctrl-C has interrupted that, Python takes a thread that runs for one that has ended.
        deadline = monotonic() + (0.0 if self.is_current() else timeout)
        while not self._thread_ended.wait(min(deadline - monotonic(), WAIT_MAX)):
            if monotonic() >= deadline:
                return False
        return True

    def abort(self, reason: str) -> None:
        """Ends the thread without waiting; everything pending fails with this reason."""
        self.error = self.error or ClientClosed(reason)
        self._linger = 0
        self._request_stop()

    def reset_after_fork(self) -> None:
        """Cuts a forked child's ties to the parent's threads, which may have held the locks, and must not be woken."""
        self._start_lock = threading.RLock()
        self._post_lock = threading.RLock()
        self._close_wakeup_sockets()  # only the child's copies
        self._wakeup_reader = self._wakeup_writer = None

    def is_current(self) -> bool:
        """Whether this is the thread."""
        return self._ident == threading.get_ident()

    def _request_stop(self) -> None:
        """Ends the thread without waiting."""
        self._stopping = True
        self._woken = True
        self._send_wakeup()

    def _send_wakeup(self, *, keeps_gil: bool = False) -> None:
        writer = self._wakeup_writer
        if writer is None:
            return
        if keeps_gil:
            writer.wake_keeping_gil()
        else:
            writer.wake()

    # The thread ---

    def _run(self) -> None:
        if not self._run_lock.acquire(blocking=False):
            return
        self._thread, self._ident = threading.current_thread(), threading.get_ident()
        client_threads.add(self._ident)
        log.start()
        sockets = ClientSockets(self.handler, self.name, self.post, self._sub_rcvhwm, self._key)
        try:
            self._loop(sockets)
            self.error = self.error or sockets.refusal
        except Exception as error:
            log.error("%s: the client's thread failed", self.name, cause=error)
            self.error = InternalError(
                f"the client's thread failed ({type(error).__name__}: {error}); open another client"
            )
        finally:
            self._stopping = True
            self._run_last_commands()
            try:
                self.handler.on_failure(self.failure)
                self.handler.after_step()
            except Exception as error:
                log.error("%s: closing failed", self.name, cause=error)
            sockets.close(self._linger)
            self._close_wakeup_sockets()
            orphans.pop(self, None)
            client_threads.discard(self._ident)
            self._ident = 0  # another thread may get it
            self._thread_ended.set()

    def _run_last_commands(self) -> None:
        """Calls what was posted before the end, so that no caller waits in vain; `post` refuses more."""
        with self._post_lock:
            self._commands_closed = True
        while self._commands:
            try:
                self._commands.popleft()(monotonic())
            except Exception as error:
                log.error("%s: closing failed", self.name, cause=error)

    def _close_wakeup_sockets(self) -> None:
        for end in (self._wakeup_reader, self._wakeup_writer):
            if end is not None:
                end.close()

    def _loop(self, sockets: ClientSockets) -> None:
        handler, wakeup_socket = self.handler, self._wakeup_reader
        assert wakeup_socket is not None
        wakeup_fd = wakeup_socket.fileno()
        sockets.descriptors.append((wakeup_fd, POLLIN))
        now = wake_at = monotonic()
        finishing = False
        while not self._stopping and sockets.refusal is None:
            ready = sockets.unsignalled() if sockets.used else []
            self._sleep_until = wake_at = min(wake_at, handler.lend_sockets(sockets.send_frames, now) or math.inf)
            if self._woken or ready:
                timeout = 0
            else:
                timeout = -1 if wake_at == math.inf else max(0, math.ceil((wake_at - monotonic()) * 1000))
            try:
                ready += poll(sockets.descriptors, timeout)
            finally:
                self._sleep_until = AWAKE
                now = monotonic()
                handler.reclaim_sockets(now)
            must_step = self._woken or now >= wake_at or not ready
            if must_step:
                self._woken = False
            if now - wake_at > SUSPENSION_MIN:
                handler.on_suspended(now - wake_at)
            for descriptor, _ in ready:
                if descriptor == wakeup_fd:
                    self._drain_wakeups(wakeup_socket)
                must_step |= sockets.read(descriptor, now)
            if must_step or self._commands:
                wake_at = self._step(sockets, now)
            handler.after_step()
            if self.orphaned:
                if handler.wind_down(now):
                    self._stopping = True
                elif not finishing:
                    finishing = self._woken = True  # it has only begun to: there is something to send

    def _step(self, sockets: ClientSockets, now: float) -> float:
        """Calls what was posted, and lets the core decide. Returns when the next step is due."""
        commands = self._commands
        while commands:
            commands.popleft()(now)
        wake_at = sockets.step(now)
        if sockets.sent_oneway:
            self._woken = True
        return wake_at

    @staticmethod
    def _drain_wakeups(wakeup_socket: socket.socket) -> None:
        try:
            while len(wakeup_socket.recv(4096)) == 4096:
                pass
        except OSError:
            pass
