"""`@app.batches`: many values at a time, as a Polars data frame or an Arrow table."""

from __future__ import annotations

import importlib
from typing import Any, Literal

from zbroker.errors import InvalidApp
from zbroker.streams.events import Events, EventsFailed, Origin
from zbroker.streams.frames import to_frame
from zbroker.streams.functions import Function
from zbroker.streams.operators.base import Operator

FrameFormat = Literal["polars", "arrow"]

_LIBRARIES = {"polars": "polars", "arrow": "pyarrow"}


def load_library(frames: FrameFormat) -> Any:
    """The module for a format. Raises `InvalidApp` if it is not installed."""
    if frames not in _LIBRARIES:
        raise InvalidApp(f"frames: found {frames!r}, expected 'polars' or 'arrow'")
    try:
        return importlib.import_module(_LIBRARIES[frames])
    except ImportError:
        advice = f"in zbroker's folder, run `pip install '.[{frames}]'`"
        raise InvalidApp(f"@app.batches needs {_LIBRARIES[frames]}; {advice}") from None


class Batches(Operator):
    """Calls a function with a frame of values. Each row of the frame that it returns is a result."""

    def __init__(self, function: Function, library: Any, key: str | None) -> None:
        self._function = function
        self._library = library
        self._key = key

    def process(self, events: Events, _side: int) -> None:
        try:
            keys, rows = self._compute(events)
        except Exception as error:
            raise EventsFailed(self._blame(events, error)) from error
        latest = max(events.times)
        origins = [Origin(self._function.name, -1, -1, latest, key, number=row) for row, key in enumerate(keys)]
        results = Events(keys, rows, [latest] * len(rows), origins)
        self.emit(results.take([index for index, row in enumerate(rows) if self.context.admit(origins[index], row)]))

    def _compute(self, events: Events) -> tuple[list[bytes | None], list[dict[str, Any]]]:
        result = self._function.call(to_frame(self._library, events.values))
        if result is None:
            return [], []
        rows = result.to_dicts() if hasattr(result, "to_dicts") else result.to_pylist()
        return [None if self._key is None else self._key_bytes(row[self._key]) for row in rows], rows

    def _blame(self, events: Events, error: Exception) -> dict[Origin, Exception]:
        """The smallest part of a batch that fails by itself, found by halving."""
        if middle := len(events) // 2:
            for half in (events.slice(0, middle), events.slice(middle, len(events))):
                try:
                    self._compute(half)
                except Exception as half_error:
                    return self._blame(half, half_error)
        return dict.fromkeys(events.origins, error)
