"""What the tests of stream apps share."""

from __future__ import annotations

import runpy
from pathlib import Path
from typing import Any

from zbroker.streams import App, AppSimulation, State, count
from zbroker.streams.simulation import START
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
