"""A stream app on a simulated cluster, and the rule `exactly-once`: an input has each of its results once.

The tasks are the real ones. In place of the group, tasks are assigned at random, and each worker hears of that after a
delay of its own. So a task often has two owners, which is worse than anything that a group does. Workers are also
killed, with and without their disks, frozen, and stopped.
"""

from __future__ import annotations

import random
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from math import inf
from typing import Any
from zlib import crc32

import msgspec

from zbroker.client.admin.batch_client import submit
from zbroker.client.admin.requests import AdminRequests
from zbroker.client.network.backoff import earliest
from zbroker.client.runner import OnReply
from zbroker.protocol import messages
from zbroker.protocol.batch import Buffer
from zbroker.streams import App, State, fold, tumbling
from zbroker.streams.operators.base import Job
from zbroker.streams.task.partition import partitions_of
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.task.task_manager import TaskId, TaskManager
from zbroker.streams.worker.registry import internal_topics
from zbroker.testing.simulator.clients import SimulatedAdmin, SimulatedClient, SimulatedProducer
from zbroker.testing.simulator.cluster import SimulatedCluster
from zbroker.testing.simulator.history import History
from zbroker.testing.simulator.timeline import MS, SECOND

KINDS = ("numbers", "windows", "join")
FINISH_SECONDS = 60.0


def make_app(kind: str, idle: str) -> App:
    """An app whose results name the input values that they come from."""
    app = App("app", late="late", idle=idle, future="36500d")  # the clocks of nodes may be years behind
    values = app.stream("in", str)

    def number(value: str, seen: State[int]) -> Iterator[Any]:
        seen.value = (seen.value or 0) + 1
        yield {"values": [value], "number": seen.value}

    if kind == "join":
        pairs = values.key(str).join(values.key(str), within="1s", how="left")
        pairs.map(lambda pair: {"values": [pair.right]}).to("out")
        return app
    keyed = values.key(lambda value: crc32(value.encode()) % 5)
    if kind == "numbers":
        keyed.process(number).to("out")
    else:
        keyed.window(tumbling("1s", grace="100ms")).aggregate(values=fold([], lambda seen, one: [*seen, one])).to("out")
    return app


class DictStore(dict[bytes, bytes]):
    """A `LocalStore` that outlives its process."""

    def get_many(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        return {key: self[key] for key in keys if key in self}

    def scan(self, low: bytes, high: bytes, limit: int = -1) -> dict[bytes, bytes]:
        return self.get_many(sorted(key for key in self if low <= key < high)[: None if limit < 0 else limit])

    def write(self, changes: Mapping[bytes, bytes | None]) -> None:
        for key, value in changes.items():
            if value is None:
                self.pop(key, None)
            else:
                self[key] = value

    def scrub(self) -> None:
        pass

    def close(self) -> None:
        pass


class SimulatedWorker(SimulatedClient):
    """A machine that runs a worker; the `Host` of its tasks. Requests of a killed worker may still arrive."""

    def __init__(self, name: str, cluster: SimulatedCluster, app: App) -> None:
        super().__init__(name, cluster)
        self.disk: dict[str, DictStore] = defaultdict(DictStore)
        self.frozen_until = 0.0
        self.reader = Scheduler(self)
        self._app = app
        self._assigned: list[TaskId] = []
        self._requests = AdminRequests(self.network, self.metadata, self.rng.random)
        self.manager = TaskManager(app.pipelines(), self, app.task_settings, {})

    def restart(self, *, until_end: bool = False) -> None:
        """Kills the process, and starts another."""
        self.manager.close()
        if self.rng.random() < 0.5:
            self._requests = AdminRequests(self.network, self.metadata, self.rng.random)
        settings = msgspec.structs.replace(self._app.task_settings, until_end=until_end)
        self.manager = TaskManager(self._app.pipelines(), self, settings, {})
        self.assign(self._assigned)

    def assign(self, tasks: list[TaskId]) -> None:
        self._assigned = tasks
        self.manager.assign(tasks)
        self.wake_soon()

    def step(self) -> float | None:
        if self.now < self.frozen_until:
            return self.frozen_until
        self._requests.step(self.now)  # may end requests, and so wake tasks
        self.reader.step()
        wake_at = min(self.manager.step(), self.reader.wake_at)
        assert self.manager.error is None, f"exactly-once: {self.manager.error}"
        return earliest(self._requests.step(self.now), None if wake_at == inf else max(wake_at, self.now))

    def clock(self) -> float:
        return self.now

    def wall_time(self) -> int:
        return round(self.now * 1000)

    def submit(self, message: messages.Request, body: Buffer | None, on_reply: OnReply) -> None:
        submit(self._requests, message, body, on_reply, 6.0, self.now)

    def metadata_version(self) -> int:
        return self.metadata.version

    def new_nonce(self) -> bytes:
        return self.rng.randbytes(16)

    def open_store(self, name: str) -> DictStore:
        return self.disk[name]

    def run_jobs(self, jobs: Sequence[Job]) -> None:
        raise AssertionError("these apps have no async functions")

    def warn(self, sentence: str) -> None:
        self.cluster.trace.note(self.name, sentence)


class StreamWorkload:
    """A producer, an app and three workers.

    Attributes:
        checked: how many input records the check has followed to their results.
    """

    def __init__(self, cluster: SimulatedCluster, admin: SimulatedAdmin) -> None:
        self.checked = 0
        self._cluster = cluster
        self._rng = rng = random.Random(f"{cluster.seed} streams")
        self._kind = rng.choice(KINDS)
        self._may_be_late = self._kind == "windows" and rng.random() < 0.5
        """Whether an outage may outlast `idle`. Otherwise no record may be late, whatever happens."""
        app = make_app(self._kind, "2s" if self._may_be_late else "1h")
        (pipeline,) = app.pipelines()
        counts = {"in": rng.choice((1, 2)), "out": rng.choice((1, 2)), "late": 1}
        internal = internal_topics(pipeline, counts, None)
        for name, count in counts.items():
            admin.create_topic(name, partitions=count)
        for name, settings in internal.items():
            small = {"segment_size": rng.choice(("8KiB", "1MiB")), "max_batch": "1MiB", "tombstone_grace": "2s"}
            admin.create_topic(name, **settings | small)
        cluster.run(0.2)  # a real worker has seen its topics before it opens a task
        self._tasks = [(stage.commit_log, task) for stage in pipeline.stages for task in range(counts["in"])]
        self._workers = [SimulatedWorker(f"w{number}", cluster, app) for number in range(3)]
        self._producer = SimulatedProducer("s0", cluster, History(), {"in": counts["in"]}, interval=(20 * MS, 200 * MS))
        self._wild = True
        self._reassign()
        self._disturb()

    def _reassign(self) -> None:
        owners = {task: self._rng.choice(self._workers) for task in self._tasks}
        for worker in self._workers:
            own = [task for task, owner in owners.items() if owner is worker]
            if self._wild:
                self._cluster.timeline.after(
                    self._rng.choice((0, 0, 50 * MS, SECOND)), partial(self._tell, worker, own)
                )
            else:
                worker.assign(own)

    def _tell(self, worker: SimulatedWorker, tasks: list[TaskId]) -> None:
        if self._wild:
            worker.assign(tasks)

    def _disturb(self) -> None:
        if not self._wild:
            return
        worker, fault = self._rng.choice(self._workers), self._rng.choice(("kill", "lose_disk", "freeze", "move"))
        self._cluster.trace.note(worker.name, fault)
        if fault == "lose_disk":
            worker.disk.clear()
        if fault == "freeze":
            worker.frozen_until = worker.now + self._rng.uniform(0.1, 3.0)
        if fault in ("kill", "lose_disk"):
            worker.restart()
        else:
            self._reassign()
        self._cluster.timeline.after(self._rng.randint(20 * MS, SECOND), self._disturb)

    def stop_changes(self) -> None:
        """No more records are sent, and each task has one owner from now on."""
        self._wild = self._producer.sending = False
        self._reassign()

    def finish(self) -> list[str]:
        """Lets the app finish on the healed cluster, and says what is wrong with its results."""
        cluster = self._cluster
        cluster.run_until(lambda: self._producer.is_idle, FINISH_SECONDS, "the app's input is sent")
        if self._kind == "windows" and not self._may_be_late:
            for worker in self._workers:
                worker.restart(until_end=True)
            cluster.run_until(
                lambda: all(one.manager.is_done for one in self._workers), FINISH_SECONDS, "exactly-once: the app ends"
            )
        deadline = cluster.now + FINISH_SECONDS
        while (problems := self._problems()) and cluster.now < deadline and all("missing" in one for one in problems):
            cluster.run(2.0)
        for worker in self._workers:
            worker.manager.stop()
            worker.wake_soon()
        cluster.run_until(
            lambda: all(one.manager.is_done for one in self._workers), FINISH_SECONDS, "exactly-once: the app stops"
        )
        return problems or self._problems()

    def close(self) -> None:
        """Ends the coroutines of a run that has failed."""
        for worker in self._workers:
            worker.manager.close()
            worker.reader.close()

    def _read(self, topic: str) -> list[tuple[bytes | None, bytes]]:
        worker, done = self._workers[0], []

        async def read() -> None:
            records = []
            for partition in await partitions_of(worker.reader, [topic]):
                await partition.scan(0, (await partition.offsets()).offset, records.extend)
            done.append(records)

        worker.reader.spawn(read())
        worker.wake_soon()
        self._cluster.run_until(lambda: done, FINISH_SECONDS, f"{topic} is read")
        return [(record.key, record.value or b"") for record in done[0]]

    def _problems(self) -> list[str]:
        sent, late = (Counter(value.decode() for _, value in self._read(topic)) for topic in ("in", "late"))
        results = [(key, msgspec.json.decode(value)) for key, value in self._read("out")]
        found = late + Counter(value for _, result in results for value in result["values"])
        windows = Counter((key, result["end"]) for key, result in results if "end" in result)
        numbers: dict[bytes | None, list[int]] = defaultdict(list)
        for key, result in results:
            numbers[key] += [result["number"]] if "number" in result else []
        self.checked = sent.total()
        wrong: dict[str, Any] = {
            "results are missing": sent - found,
            "results are there twice": found - sent,
            "records are late": () if self._may_be_late else late,
            "windows have two results": [window for window, count in windows.items() if count > 1],
            "counts are wrong": [key for key, seen in numbers.items() if seen != list(range(1, len(seen) + 1))],
        }
        return [f"exactly-once: {what} ({self._kind}): {list(cases)[:3]}" for what, cases in wrong.items() if cases]
