"""The cluster, the inputs and the servers that a feature's jobs share. Each is made when a job first needs it."""

from __future__ import annotations

import contextlib
import itertools
import os
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, cached_property
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import duckdb
import psutil
import pyarrow as pa

from bench.harness import keys
from bench.harness.worker import BenchError
from bench.peers.base import wait_until_quiet
from bench.years import workload
from bench.years.cases import check_count
from bench.years.site import PATIENCE_S, cpu_of
from zbroker import Consumer
from zbroker.client.admin.batch_client import BatchClient
from zbroker.formats.times import now_ms
from zbroker.testing.nodes import ClusterProcesses, wait_for

END_MS = now_ms()
MARK = b"baking"
"""Every reading has this word once, in any format."""
AT_ONCE = 1000
FORMATS = {"csv": "csv", "jsonl": "json", "json": "json", "parquet": "parquet"}
"""By a file's ending, DuckDB's name for its format."""


class Setup(NamedTuple):
    """How a feature's cluster and its histories differ from the usual ones.

    Attributes:
        at_once: the records in each batch of a history.
        options: of the nodes, such as a gateway.
    """

    nodes: int = 1
    has_keys: bool = False
    partitions: int = 4
    at_once: int = AT_ONCE
    is_packed: bool = False
    options: Mapping[str, Any] = {}


@cache
def readings(count: int) -> list[workload.Entry]:
    """Returns the readings in the order of their times."""
    partitions = map(workload.Readings("", count, END_MS).of_partition, range(workload.PARTITIONS))
    return sorted(itertools.chain(*partitions))


def check_readings(text: bytes, count: int) -> None:
    """Raises `BenchError` unless a text has so many readings."""
    check_count(text.count(MARK), count)


def run(*command: object, stdin: Path | str = os.devnull) -> bytes:
    """Runs a program, and returns its output."""
    with open(stdin, "rb") as file:
        done = subprocess.run(list(map(str, command)), stdin=file, capture_output=True, timeout=PATIENCE_S)
    if done.returncode:
        raise BenchError(done.stderr.decode(errors="replace"))
    return done.stdout


class Site(contextlib.ExitStack):
    """A cluster with only the servers that one feature needs. Leaving the `with` block ends all that was started.

    Attributes:
        calls: how often a job repeats a call that is too short to be measured once.
        pids: zbroker's servers.
        cpu_s: what the last `measured` block has cost.
    """

    def __init__(self, folder: Path, setup: Setup, calls: int) -> None:
        super().__init__()
        self.folder, self.setup, self.calls = folder, setup, calls
        self.cpu_s = 0.0
        self._numbers = itertools.count()
        self._kept: dict[object, Any] = {}

    def __enter__(self) -> Site:
        try:
            self.enter_context(mock.patch.dict(os.environ, ZBROKER_STATE_DIR=str(self.folder / "state")))
            keys.choose(self.setup.has_keys)
            self.cluster = self.enter_context(ClusterProcesses(self.folder, self.setup.nodes, **self.setup.options))
            self.node = self.cluster.nodes["node1"]
            self.servers = os.environ["ZBROKER_SERVERS"] = self.cluster.servers
            self.pids = [node.pid for node in self.cluster.nodes.values()]
            self.admin = self.cluster.admin
            self._client = self.enter_context(BatchClient(self.servers, PATIENCE_S))
            keys.become_user(self.cluster)
        except BaseException:
            self.close()
            raise
        return self

    @contextlib.contextmanager
    def measured(self, calls: int = 1, servers: Sequence[int] | None = None) -> Iterator[None]:
        """Sets `cpu_s` to one call's share of a block: in this process, its commands, and the servers.

        Args:
            servers: a floor's own processes, so that zbroker's idle ones are not counted for it.
        """

        def of_servers() -> float:
            roots = list(map(psutil.Process, self.pids if servers is None else servers))
            return sum(cpu_of(one.pid) for root in roots for one in (root, *root.children(recursive=True)))

        def of_clients() -> float:
            return time.process_time() + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])

        before = of_servers() + of_clients()  # in this order, the search for processes is left out
        yield
        self.cpu_s = (of_clients() + of_servers() - before) / calls

    def command(self, *words: object, stdin: Path | str = os.devnull) -> bytes:
        """Measures a command of zbroker, and returns its output."""
        with self.measured():
            return run(sys.executable, "-m", "zbroker", *words, stdin=stdin)

    def once(self, key: object, make: Callable[[], Any]) -> Any:
        """Returns what was made for a key. The servers have finished the work that this has caused."""
        if key not in self._kept:
            self._kept[key] = make()
            wait_until_quiet(self.pids)
        return self._kept[key]

    def server(self, kind: Callable[[Path, str], Any]) -> Any:
        """Returns a further server of zbroker's, such as `WebProcess`. Its CPU time counts from its first use on."""

        def start() -> Any:
            server = self.enter_context(kind(self.folder, self.servers))
            self.pids.append(server.process.pid)
            return server

        return self.once(kind, start)

    def new_name(self) -> str:
        """Returns a name that no topic, group or file has."""
        return f"t{next(self._numbers)}"

    def new_topic(self, **settings: Any) -> str:
        """Creates an empty topic."""
        settings = {"partitions": self.setup.partitions, "retention": "forever"} | settings
        return self.admin.create_topic(self.new_name(), **settings).name

    def new_history(self, count: int) -> str:
        """Creates a topic with so many readings."""
        name, setup = self.new_name(), self.setup
        parts = [readings(count)[number :: setup.partitions] for number in range(setup.partitions)]
        # A node packs the small batches of each sealed segment.
        settings = {"segment_size": "1MiB" if setup.is_packed else "1GiB"} if setup.at_once == 1 else {}
        workload.restore(self._client, name, parts, setup.at_once, retention="forever", **settings)
        if setup.is_packed:
            folders = self.folders(name)
            wait_for(lambda: all(len(list(one.glob("*.log"))) == 1 for one in folders), PATIENCE_S, "packed segments")
        return name

    def history(self, count: int) -> str:
        """Returns a topic with so many readings, which no job changes."""
        return self.once(count, lambda: self.new_history(count))

    def folders(self, topic: str) -> list[Path]:
        """Returns the folders of a topic's partitions on the first node."""
        folder = (
            self.node.data
            / "topics"
            / next(one.topic_id for one in self._client.metadata().topics if one.name == topic)
        )
        return [folder / str(number) for number in range(self.setup.partitions)]

    def check_stored(self, topic: str, count: int) -> None:
        """Raises `BenchError` unless a topic has so many readings."""
        with Consumer(self.servers, topic, start="earliest", until_end=True) as consumer:
            check_readings(b"".join(record.value or b"" for record in consumer), count)

    def file(self, count: int, ending: str) -> Path:
        """Returns a file with so many readings as rows, or with the ending `json` as whole records."""
        path = self.folder.parent / f"{count}.{ending}"
        if not path.exists():
            times, sensors, values, _ = zip(*readings(count), strict=True)
            self.duckdb.register("sent", pa.table({"ms": times, "key": sensors, "value": values}))
            columns = (
                "decode(key) as key, ms as timestamp, decode(value) as value"
                if ending == "json"
                else "decode(key) as sensor, epoch_ms(ms) as time, (decode(value) ->> 'celsius')::double as celsius, "
                "decode(value) ->> 'state' as state, (decode(value) ->> '$.air.humidity')::double as humidity"
            )
            self.duckdb.execute(f"copy (select {columns} from sent) to '{path}' (format {FORMATS[ending]})")
        return path

    @cached_property
    def duckdb(self) -> duckdb.DuckDBPyConnection:
        """A DuckDB in this process."""
        return self.enter_context(duckdb.connect())
