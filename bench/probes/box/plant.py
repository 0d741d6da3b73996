"""A node with a day of readings, its services, and two open pages."""

from __future__ import annotations

import contextlib
import json
import sqlite3
import time
import uuid
from collections.abc import Iterator
from http.client import HTTPConnection, HTTPResponse, IncompleteRead
from itertools import count, islice
from pathlib import Path
from threading import Thread

import psutil

from bench.harness.worker import BenchError
from bench.usual import workload
from bench.usual.sealed import RESTORED_AT_ONCE, live_batches
from bench.wear.views import VIEWS
from zbroker import KeyValueTable, Producer
from zbroker.client.admin.batch_client import BatchClient
from zbroker.operations.console.app import PROOF_HEADER
from zbroker.testing.console import ConsoleProcess
from zbroker.testing.nodes import NodeProcess, free_ports, wait_for

TOPIC = "readings"
RATE = 10
"""Readings a second, as in the history."""
OVENS = 20
HELPERS = "helper processes"
PATIENCE_S = 600
STORED_AFTER_MAX_S = 60


class Plant:
    """The plant, with all of its files in one folder. `running` starts it."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self._folder = folder
        self._stack = stack
        self._node = NodeProcess(folder, key="", plain=True)
        stack.callback(self._node.close)
        self._web_port = free_ports(1)
        self._numbers = count()
        self._pages: list[Thread] = []

    def start(self, history: int) -> None:
        """Starts the plant with so many old readings, and waits until all parts have dealt with them."""
        self._node.start()
        self._restore(history)
        self._node.stop()
        self._add_services()
        self._node.start()
        self._stack.callback(self._node.stop)  # which waits for the services, whose files are on the device
        self._producer = self._stack.enter_context(Producer(self._node.servers, serializer="json", key=""))
        self._console = self._stack.enter_context(ConsoleProcess(self._folder, self._node.servers))
        wait_for(lambda: self._has_caught_up(history), PATIENCE_S, "the views and bridges")
        self._open_pages()
        self._first_parts = self.parts()
        self._numbers = count(history)

    def send(self, topic: str) -> None:
        """Sends a reading, and waits for its acknowledgement."""
        reading = workload.reading(next(self._numbers))
        self._producer.send(topic, reading, reading["sensor"]).result(PATIENCE_S)

    def parts(self) -> dict[str, int]:
        """Returns the process of each part, by name."""
        services = {service.name: service.pid for service in self._node.admin.services() if service.pid}
        return {"node": self._node.pid, **services, "console": self._console.process.pid}

    def memory(self) -> dict[str, float]:
        """Returns each part's PSS in MiB, and that of the node's other processes together."""
        parts = self.parts()
        others = {child.pid for child in psutil.Process(self._node.pid).children(recursive=True)} - {*parts.values()}
        return {name: _pss(pid) for name, pid in parts.items()} | {HELPERS: sum(map(_pss, others))}

    def check(self) -> None:
        """Raises if a part has ended or stood still since the start, which would flatter the figures."""
        if self.parts() != self._first_parts or not all(page.is_alive() for page in self._pages):
            raise BenchError(f"a process or a page has ended: {self._node.said()[-2000:]}")
        sent = next(self._numbers)
        wait_for(lambda: self._rows() == self._counted() == sent, STORED_AFTER_MAX_S, "the database and the views")

    def _restore(self, history: int) -> None:
        """Stores readings that arrived one by one, and waits until the node has packed the sealed segments."""
        batches = live_batches(history, workload.reading, OVENS, gap_ms=1000 // RATE)
        with BatchClient(self._node.servers, PATIENCE_S, key="") as client:
            topic = client.begin_restore(TOPIC, {"partitions": 1}, uuid.uuid4().hex)
            end = 0
            while piece := b"".join(islice(batches, RESTORED_AT_ONCE)):
                end = client.restore(topic, 0, piece, end)
            client.end_restore(topic, {})
        segments = self._node.data / "topics" / topic.topic_id / "0"
        wait_for(lambda: len(list(segments.glob("*.log"))) == 1, PATIENCE_S, "the packs")

    def _add_services(self) -> None:
        views = {name: view | {"sql": view["sql"].replace("TOPIC", TOPIC)} for name, view in VIEWS.items()}
        views_file = {"time_zone": "UTC", "every": "10s", "views": views}
        (self._folder / "views.yaml").write_text(json.dumps(views_file), encoding="utf-8")
        commands = {
            "views": "view run --config views.yaml --wait-for-cluster",
            "archive": f"bridge topic:{TOPIC} parquet:archive --group archive",
            "database": f"bridge topic:{TOPIC} sql:sqlite:///plant.db --table {TOPIC} --group database",
            "notify": f"notify --silent {TOPIC}=10m",
            "web": f"web --listen 127.0.0.1:{self._web_port}",
        }
        services: dict[str, dict[str, object]] = {name: {"zbroker": command} for name, command in commands.items()}
        services["notify"]["env"] = {"ZBROKER_NOTIFY": f"json://127.0.0.1:{self._web_port}/topics/notifications"}
        config = json.loads(self._node.config.read_text(encoding="utf-8"))
        self._node.config.write_text(json.dumps(config | {"services": services}), encoding="utf-8")

    def _has_caught_up(self, history: int) -> bool:
        time.sleep(1)  # these questions would otherwise take the CPU from the plant
        if any(service.restarts for service in self._node.admin.services()):
            raise BenchError(f"a service has failed: {self._node.said()[-2000:]}")
        is_archived = any(self._folder.glob(f"archive/{TOPIC}/*_p0_*.parquet"))
        return is_archived and self._node.said().count("up to date") >= len(VIEWS) and self._rows() == history

    def _rows(self) -> int:
        """Returns how many readings the database has."""
        with contextlib.closing(sqlite3.connect(self._folder / "plant.db", PATIENCE_S)) as database:
            if not database.execute("select 1 from sqlite_master where name = ?", [TOPIC]).fetchall():
                return 0
            return int(database.execute(f"select coalesce(max(_offset) + 1, 0) from {TOPIC}").fetchone()[0])

    def _counted(self) -> int:
        """Returns how many readings a view has counted."""
        with KeyValueTable(self._node.servers, "daily", key="") as table:
            return sum(json.loads(record.value)["n"] for record in table.records())

    def _open_pages(self) -> None:
        """Follows a view at the web server, and the console's page "Flow", as two browsers would."""
        self._follow(_request(self._web_port, "/events?topic=hottest&from=last-values"))
        token = self._console.link().partition("#token=")[2]
        headers = {
            "origin": self._console.url,
            "content-type": "application/json",
            PROOF_HEADER: "1",
        }
        with _request(self._console.port, "/api/sign-in", headers, json.dumps({"token": token})) as answer:
            headers = {
                "cookie": answer.headers["set-cookie"].partition(";")[0],
                PROOF_HEADER: json.load(answer)["proof"],
            }
        self._follow(_request(self._console.port, "/api/stream?page=flow", headers))

    def _follow(self, events: HTTPResponse) -> None:
        def read() -> None:
            with events, contextlib.suppress(OSError, IncompleteRead):
                while events.read1():
                    pass

        self._pages.append(Thread(target=read, daemon=True))
        self._pages[-1].start()


def _pss(pid: int) -> float:
    return float(psutil.Process(pid).memory_full_info().pss / (1 << 20))


def _request(port: int, path: str, headers: dict[str, str] | None = None, body: str | None = None) -> HTTPResponse:
    connection = HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)
    connection.request("GET" if body is None else "POST", path, body, {"connection": "close", **(headers or {})})
    answer = connection.getresponse()
    if answer.status != 200:
        raise BenchError(f"{path} has answered {answer.status}: {answer.read().decode()}")
    return answer


@contextlib.contextmanager
def running(folder: Path, history: int) -> Iterator[Plant]:
    """Runs the plant during a `with` block."""
    with contextlib.ExitStack() as stack:
        plant = Plant(folder, stack)
        plant.start(history)
        yield plant
