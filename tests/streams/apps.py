"""What the tests of stream apps share."""

from __future__ import annotations

import contextlib
import runpy
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec

from zbroker.errors import NotLeader
from zbroker.protocol import messages
from zbroker.streams import App, AppSimulation, State, count
from zbroker.streams.memory_broker import MemoryLog
from zbroker.streams.simulation import START
from zbroker.streams.skipping import find_skips
from zbroker.streams.task.progress import Progress
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.task.task_manager import TaskManager
from zbroker.streams.windows import Windows

EXAMPLES = Path(__file__).parents[2] / "examples" / "streams"


def example(name: str) -> App:
    return runpy.run_path(str(EXAMPLES / f"{name}.py"))["app"]


def counter(name: str = "app", **options: Any) -> App:
    """Writes each record of `in` to `out`, as [its value, its number among the records of its key]."""
    app = App(name, **options)

    @app.each(app.stream("in"), to="out")
    def number(value: Any, seen: State[int]) -> Any:
        seen.value = (seen.value or 0) + 1
        yield [value, seen.value]

    return app


def window_counter(windows: Windows, *, rekey: bool = False, **options: Any) -> App:
    """Counts the records of `in` by window. With `rekey`, their values are their keys."""
    app = App("app", late="late", **options)
    stream = app.stream("in", str)
    (stream.key(str) if rekey else stream).window(windows).aggregate(n=count()).to("out")
    return app


def send_at(test: AppSimulation, *times: int, key: str = "k", topic: str = "in", **options: Any) -> None:
    """Sends a record for each time, in ms since the simulation's start."""
    for time in times:
        test.send(topic, key, key, timestamp=START + time, **options)


def values(test: AppSimulation, topic: str = "out") -> list[Any]:
    return [record.value for record in test.read(topic)]


def times(test: AppSimulation, topic: str = "late") -> list[int]:
    return sorted(record.timestamp - START for record in test.read(topic))


def counts(test: AppSimulation) -> list[tuple[str, int, int, int]]:
    """Key, start, end and count of the new results of a `window_counter`."""
    return sorted(
        (one.key, one.value["start"] - START, one.value["end"] - START, one.value["n"]) for one in test.read("out")
    )


def other_worker(test: AppSimulation, app: App) -> TaskManager:
    """Gives all tasks to a second worker, and returns the first. That one is frozen, and knows nothing of it."""
    frozen, test.manager = test.manager, TaskManager(test.pipelines, test.host, app.task_settings, {})
    test._resources.callback(test.manager.close)
    test.manager.assign(frozen._assigned)
    return frozen


def thaw(test: AppSimulation, frozen: TaskManager) -> None:
    """Lets a frozen worker go on beside the present one."""
    while test.step() | (frozen.step() <= test.host.seconds) | bool(test.host.requests):
        pass


def step_to_append(test: AppSimulation, topic: str) -> None:
    """Runs until the app has sent a batch to a topic whose name ends so. The batch has not arrived yet."""
    while True:
        wake_at = test.manager.step()
        if not test.host.requests:
            assert wake_at <= test.host.seconds, f"nothing is sent to {topic}"
            continue
        message = test.host.requests[0][0]
        if isinstance(message, messages.Produce) and message.topic.endswith(topic):
            return
        test.broker.handle(*test.host.requests.popleft())


@contextlib.contextmanager
def without_leader(test: AppSimulation, topic: str, partition: int = 0) -> Iterator[None]:
    """Has a partition refuse all requests."""
    handle = test.broker.handle

    def refuse(message: Any, body: Any, on_reply: Any) -> None:
        if (getattr(message, "topic", None), getattr(message, "partition", None)) == (topic, partition):
            on_reply(NotLeader("it has no leader"), None)
        else:
            handle(message, body, on_reply)

    with mock.patch.object(test.broker, "handle", refuse):
        yield


def commit_log(test: AppSimulation, task: int = 0) -> MemoryLog:
    """A partition of the last stage's commit log."""
    return test.broker.logs[test.pipelines[0].stages[-1].commit_log][task]


def committed(test: AppSimulation, task: int = 0) -> Progress:
    return msgspec.msgpack.decode(commit_log(test, task).batches[-1].records(0)[1][-1].value, type=Progress)


def late_count(test: AppSimulation) -> int:
    """Returns the late records of all tasks. A late record alone causes no commit."""
    test.run()
    return sum(task.progress.counts.late for task in test.manager.tasks.values())


def skip(test: AppSimulation) -> list[str]:
    """Does what `zbroker app skip` does, and starts the app again. Returns what is given up."""
    skips = []

    async def find(scheduler: Scheduler) -> None:
        skips.extend(await find_skips(scheduler, [stage.commit_log for one in test.pipelines for stage in one.stages]))

    test.host.call(find)
    for log, records, _ in skips:
        for key, value in records.items():
            test.send(log.topic.name, value, key, partition=log.number, run=False)
    test.crash()
    return [reason for one in skips for reason in one.reasons]
