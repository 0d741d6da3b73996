"""Workers as real processes, with clients for their topics."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

from support.patience import PATIENCE

from zbroker import Consumer, InvalidApp, Producer, Record
from zbroker.streams import AppAdmin
from zbroker.testing.nodes import wait_for

COUNTER = 'from streams.apps import counter\napp = counter(session_timeout="2s")'


class Deployment(contextlib.ExitStack):
    """Everything that it starts ends with it. Apps in this process find the cluster and the state folder too."""

    def __init__(self, servers: str, folder: Path) -> None:
        super().__init__()
        self.servers, self.folder, self.state, self.log = servers, folder, folder / "state", folder / "workers.log"
        path = os.pathsep.join(filter(None, (str(Path(__file__).parents[1]), os.environ.get("PYTHONPATH"))))
        self.enter_context(
            mock.patch.dict(os.environ, ZBROKER_SERVERS=servers, ZBROKER_STATE_DIR=str(self.state), PYTHONPATH=path)
        )
        self.admin = self.enter_context(AppAdmin(servers, PATIENCE))
        self.producer = self.enter_context(Producer(servers, serializer="json"))

    def create(self, *topics: str, partitions: int = 1) -> None:
        for topic in topics:
            self.admin.create_topic(topic, partitions)

    def write_program(self, source: str) -> None:
        (self.folder / "program.py").write_text(source)

    def start(self, *options: str) -> subprocess.Popen[bytes]:
        """Runs `zbroker app run program`."""
        with self.log.open("ab") as log:
            command = [sys.executable, "-m", "zbroker", "app", "run", "program", *options]
            process = subprocess.Popen(
                command, cwd=self.folder, stdin=subprocess.DEVNULL, stderr=log, start_new_session=True
            )
        self.callback(_end, process)
        return process

    def command(self, *words: str, status: int = 0) -> str:
        """What `zbroker app …` prints."""
        done = subprocess.run(
            [sys.executable, "-m", "zbroker", "app", *words], cwd=self.folder, stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False, timeout=PATIENCE,
        )  # fmt: skip
        assert done.returncode == status, done.stdout
        return done.stdout

    def send(self, values: Any, keys: int = 1) -> None:
        """Sends numbers to `in`, each under its remainder as the key."""
        self.producer.send_many("in", list(values), [b"%d" % (value % keys) for value in values]).result(PATIENCE)

    def read(self, topic: str = "out") -> list[Record]:
        with Consumer(self.servers, topic, start="earliest", until_end=True, deserializer="json") as consumer:
            return list(consumer)

    def values(self, topic: str = "out") -> list[Any]:
        return sorted(record.value for record in self.read(topic))

    def size(self, topic: str = "out") -> int:
        return sum(self.admin.offsets(topic).values())

    def wait_for_results(self, count: int, topic: str = "out", patience: float = PATIENCE) -> None:
        wait_for(lambda: self.size(topic) >= count, patience, f"{count} records in {topic}")

    def wait_for_workers(self, count: int, app: str = "app") -> list[int]:
        """The process id of each task's worker, once so many workers share all tasks."""

        def owners() -> list[int] | None:
            with contextlib.suppress(InvalidApp):
                found = [task.worker for task in self.admin.describe_app(app).tasks]
                if None not in found and len(set(found)) == count:
                    return [int(name.rpartition(":")[2]) for name in found]
            return None

        return wait_for(owners, PATIENCE, f"{count} workers")


def _end(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def numbered(count: int, keys: int = 1) -> list[list[int]]:
    """The results of `counter` for `send(range(count), keys)`."""
    return [[value, value // keys + 1] for value in range(count)]
