"""The loads with a bridge that writes the readings to SQLite."""

from __future__ import annotations

import contextlib
import os
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from bench.harness.worker import BenchError
from zbroker import Admin
from zbroker.testing.nodes import wait_for

CATCH_UP_MAX_S = 120


@contextlib.contextmanager
def running(folder: Path, servers: str, topic: str) -> Iterator[Callable[[], None]]:
    """Runs the bridge, with its database in a folder. Yields a function that raises `BenchError` if it has ended.

    The table must have all records at the start and at the end, since a bridge that lags writes less.
    """
    database = folder / "plant.db"
    log = folder / "bridge.log"
    variables = os.environ | {"ZBROKER_SERVERS": servers, "ZBROKER_KEY": ""}
    words = ["bridge", f"topic:{topic}", f"sql:sqlite:///{database}", "--table", "readings", "--group", "db"]
    with log.open("wb") as errors:
        bridge = subprocess.Popen([sys.executable, "-m", "zbroker", *words], env=variables, stderr=errors)

    def check() -> None:
        if bridge.poll() is not None:
            raise BenchError(f"the bridge has ended: {log.read_text(encoding='utf-8')[-1000:]}")

    def wait_for_rows() -> None:
        with Admin(servers, key="") as admin:
            records = sum(admin.offsets(topic).values())

        def has_all_rows() -> bool:
            check()
            return _count_rows(database) == records

        wait_for(has_all_rows, CATCH_UP_MAX_S, "the table's rows")

    try:
        wait_for_rows()
        yield check
        wait_for_rows()
    finally:
        bridge.kill()
        bridge.wait()


def _count_rows(database: Path) -> int:
    with contextlib.closing(sqlite3.connect(database)) as connection:
        try:
            return int(connection.execute("select count(*) from readings").fetchone()[0])
        except sqlite3.OperationalError:  # the table is missing or locked
            return 0
