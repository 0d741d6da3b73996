"""One process's share of an app. The thread that calls `run` runs all tasks, and so the application's functions."""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any

import msgspec

from zbroker.client.admin.batch_client import StreamsClient
from zbroker.client.consumer.consumer import Consumer
from zbroker.streams.task.progress import TaskSettings
from zbroker.streams.task.task_manager import TaskManager
from zbroker.streams.topology import Pipeline
from zbroker.streams.worker.host import ClusterHost, log
from zbroker.streams.worker.membership import Membership
from zbroker.streams.worker.registry import register
from zbroker.units import Address

INTERRUPT_AFTER = 7.0
"""Seconds after a signal at which a function that has not returned is interrupted."""


class WorkerSettings(msgspec.Struct, frozen=True):
    """The options of `App` that do not concern tasks. Times are seconds."""

    servers: str | None
    key: str | None
    start: Any
    tasks: int | None
    state_dir: Path | None
    session_timeout: float
    stuck_after: float
    http: Address | None


def state_folder(chosen: Path | None, cluster_id: str, app: str) -> Path:
    """The folder of an app's local stores."""
    cache = os.environ.get("XDG_CACHE_HOME") or os.environ.get("LOCALAPPDATA") or os.path.expanduser("~/.cache")
    return Path(chosen or os.environ.get("ZBROKER_STATE_DIR") or Path(cache, "zbroker", "streams"), cluster_id, app)


class Worker:
    """Connects a `TaskManager` to the cluster. Making a worker checks the app, and creates its internal topics."""

    def __init__(self, pipelines: list[Pipeline], settings: WorkerSettings, task_settings: TaskSettings) -> None:
        self._app, self._settings = pipelines[0].app, settings
        self._logs = [stage.commit_log for pipeline in pipelines for stage in pipeline.stages]
        with contextlib.ExitStack() as resources:
            client = resources.enter_context(
                StreamsClient(settings.servers, key=settings.key, client_id=f"zbroker-app-{self._app}")
            )
            self._host = host = ClusterHost(client, task_settings.concurrency)
            resources.callback(host.jobs.close)
            starts = register(host, pipelines, start=settings.start, tasks=settings.tasks)
            task_settings = msgspec.structs.replace(task_settings, cluster_id=client.metadata().cluster_id)
            host.folder = state_folder(settings.state_dir, task_settings.cluster_id, self._app)
            self._manager = TaskManager(pipelines, host, task_settings, starts)
            resources.callback(self._manager.close)
            if settings.http is not None:
                from zbroker.streams.worker.metrics import serve_metrics

                resources.enter_context(serve_metrics(settings.http, self._app, self._manager))
            self._resources = resources.pop_all()

    def stop(self) -> None:
        """Has `run` commit, deliver, leave the group and return. For any thread, and for signal handlers."""
        self._manager.halt.is_set = True
        self._host.post(self._manager.stop)

    def run(self) -> None:
        """Runs tasks until `stop` is called or the input has ended. Raises the error of a task that has failed."""
        host, manager, settings = self._host, self._manager, self._settings
        open_consumer = partial(
            Consumer, settings.servers, *self._logs, group=self._app, auto_commit=False,
            session_timeout=settings.session_timeout, client_id=host.name, key=settings.key,
        )  # fmt: skip

        def follow_group() -> None:
            manager.assign(membership.assigned)
            if membership.error is not None:
                manager.stop()
            log.info("app %s, worker %s: tasks assigned: %d", self._app, host.name, len(membership.assigned))

        membership = Membership(open_consumer, lambda: host.post(follow_group), settings.stuck_after)
        with contextlib.closing(membership), self._resources:
            wake_at = 0.0
            while not manager.is_done:
                host.wait(wake_at)
                wake_at = manager.step()
                membership.report(frozenset(manager.tasks))
        if error := manager.error or membership.error:
            raise error


class _Abandoned(KeyboardInterrupt):
    """Interrupts a worker that does not stop in time."""


@contextlib.contextmanager
def stopped_by_signals(worker: Worker) -> Iterator[None]:
    """Makes Ctrl-C, SIGTERM and SIGHUP stop a worker in order. A second signal ends the block at once."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    timers: list[threading.Timer] = []
    # Only a signal to the main thread ends a blocking call there. Windows has no such signals.
    repeat = (
        partial(signal.pthread_kill, threading.get_ident()) if hasattr(signal, "pthread_kill") else signal.raise_signal
    )

    def on_signal(number: int, _frame: FrameType | None) -> None:
        if timers:
            raise _Abandoned
        timers.append(threading.Timer(INTERRUPT_AFTER, repeat, (number,)))
        timers[0].start()
        worker.stop()

    numbers = [getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGHUP") if hasattr(signal, name)]
    before = {
        number: signal.signal(number, on_signal) for number in numbers if signal.getsignal(number) is not signal.SIG_IGN
    }
    try:
        yield
    except _Abandoned:
        log.warning("stopped without a last commit; the next start processes the uncommitted records again")
    finally:
        for timer in timers:
            timer.cancel()
        for number, handler in before.items():
            signal.signal(number, handler)
