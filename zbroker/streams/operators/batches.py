"""Runs a function under `@app.batches`, which gets many values at a time as a Polars data frame or an Arrow table.

If the function raises, it is not known which row has caused that. So the frame is halved until the failing record is
alone, and only that record is set aside or stops the app.
"""

from __future__ import annotations

import importlib
from typing import Any, Literal

from zbroker.base.extras import missing_extra
from zbroker.errors import InvalidApp
from zbroker.streams.events import Events, EventsFailed, Origin
from zbroker.streams.frames import to_frame
from zbroker.streams.functions import Function
from zbroker.streams.operators.base import Operator, StepPlan

FrameFormat = Literal["polars", "arrow"]

_LIBRARIES = {"polars": "polars", "arrow": "pyarrow"}


def load_library(frames: FrameFormat) -> Any:
    """The module for a format. Raises `InvalidApp` if it is not installed."""
    if frames not in _LIBRARIES:
        raise InvalidApp(f"frames: found {frames!r}, expected 'polars' or 'arrow'")
    try:
        return importlib.import_module(_LIBRARIES[frames])
    except ImportError:
        raise InvalidApp(missing_extra("@app.batches", frames)) from None


class Batches(Operator):
    """Calls a function with a frame of values. Each row of the frame that it returns is a result."""

    def __init__(self, function: Function, library: Any, key: str | None, plan: StepPlan) -> None:
        super().__init__(plan)
        self._function = function
        self._library = library
        self._key = key

    def process(self, events: Events, _side: int) -> None:
        self._call(events, 0, len(events))

    def _call(self, events: Events, first: int, end: int) -> bool:
        """Calls the function for a part of the events. Returns whether to go on behind it.

        A part that fails is halved. The results of a call that succeeds are kept, since it may have had effects.
        """
        part = events.slice(first, end)
        try:
            keys, rows = self._compute(part)
        except Exception as error:
            if len(part) == 1:
                return self._fail(events, first, error)
        else:
            self._emit_rows(keys, rows, max(part.times))
            return True
        middle = (first + end) // 2
        return self._call(events, first, middle) and self._call(events, middle, end)

    def _fail(self, events: Events, index: int, error: Exception) -> bool:
        if self._set_aside(events, index, error):
            return True
        if self._cut(events, index, error):
            return False
        raise EventsFailed({events.origins[index]: error}) from error

    def _emit_rows(self, keys: list[bytes | None], rows: list[dict[str, Any]], time: int) -> None:
        origins = [Origin(self._function.name, -1, -1, time, key, number=row) for row, key in enumerate(keys)]
        results = Events(keys, rows, [time] * len(rows), origins)
        self.emit(results.take([index for index, row in enumerate(rows) if self.context.admit(origins[index], row)]))

    def _compute(self, events: Events) -> tuple[list[bytes | None], list[dict[str, Any]]]:
        result = self._function.call(to_frame(self._library, events.values))
        if result is None:
            return [], []
        if not hasattr(result, "to_dicts") and not hasattr(result, "to_pylist"):
            raise TypeError(f"{self._function.name} has returned a {type(result).__name__}, expected a frame or None")
        rows = result.to_dicts() if hasattr(result, "to_dicts") else result.to_pylist()
        return [None if self._key is None else self._key_bytes(row[self._key]) for row in rows], rows
