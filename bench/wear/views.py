"""The loads with views: readings from 50 ovens, and one worker with three views of them."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from bench.harness.worker import BenchError
from zbroker import Admin, Producer
from zbroker.formats.times import now_ms
from zbroker.testing.nodes import wait_for

OVENS = 50
HISTORY = 36_000
"""An hour of readings. DuckDB writes a table's last rows again at each checkpoint, so an empty table would flatter."""
START_MAX_S = 120

_HOUR = "time_bucket(interval 1 hour, _timestamp, timestamptz '2026-01-01') as hour"
VIEWS = {
    "hourly": {"each": "hour", "sql": f"select _key, {_HOUR}, count(*) as n, avg(celsius) from TOPIC group by all"},
    "daily": {"each": "day", "sql": "select _key, _timestamp::date as day, count(*) as n from TOPIC group by all"},
    "hottest": {"from": "-2m", "sql": "select _key, max(celsius) as celsius from TOPIC group by all"},
}


def readings() -> Iterator[tuple[str, str]]:
    """Yields values and keys without end."""
    for number in itertools.count():
        yield json.dumps({"celsius": 170 + number * 7919 % 1000 / 50, "seq": number}), f"oven-{number % OVENS}"


def send_history(producer: Producer, topic: str) -> None:
    """Fills a topic with the last hour's readings."""
    now = now_ms()
    for age, (value, key) in zip(range(HISTORY, 0, -1), readings(), strict=False):
        producer.send(topic, value, key, timestamp=now - 100 * age)
    producer.flush()


@contextlib.contextmanager
def running(
    folder: Path, servers: str, topic: str, every: str, settings: dict[str, str]
) -> Iterator[Callable[[], None]]:
    """Runs the views, with their copies in a folder. Yields a function that raises `BenchError` after any trouble."""
    with Admin(servers, key="") as admin:
        admin.create_topics(list(VIEWS), cleanup="compact", **settings)
    views = {name: view | {"sql": view["sql"].replace("TOPIC", f'"{topic}"')} for name, view in VIEWS.items()}
    file = folder / "views.yaml"
    pace = {"every": every} if every else {}
    file.write_text(json.dumps({"time_zone": "UTC", **pace, "views": views}), encoding="utf-8")
    log = folder / "views.log"
    variables = os.environ | {"ZBROKER_SERVERS": servers, "ZBROKER_KEY": "", "ZBROKER_STATE_DIR": str(folder / "state")}
    with log.open("wb") as errors:
        command = [sys.executable, "-m", "zbroker", "view", "run", "--config", str(file)]
        worker = subprocess.Popen(command, env=variables, stderr=errors)

    def check() -> None:
        said = log.read_text(encoding="utf-8")
        if worker.poll() is not None or "keeps trying" in said:
            raise BenchError(f"the views do not follow: {said[-1000:]}")

    def are_up_to_date() -> bool:
        check()
        return log.read_text(encoding="utf-8").count("up to date") >= len(VIEWS)

    try:
        wait_for(are_up_to_date, START_MAX_S, "the views")
        yield check
    finally:
        worker.kill()
        worker.wait()
