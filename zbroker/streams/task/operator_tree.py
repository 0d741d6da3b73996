"""The operators of one task, connected as its stage says."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import msgspec

from zbroker.streams.events import END_OF_TIME, NO_TIME, Events
from zbroker.streams.operators.base import FLUSH, Context
from zbroker.streams.task.grace import added_grace
from zbroker.streams.task.placement import Placement
from zbroker.streams.task.progress import Progress
from zbroker.streams.topology import SINK, Stage


class OperatorTree:
    """Passes events and the watermark from the inputs to the sink.

    Attributes:
        output_watermark: no future result has an earlier time, unless it is out of order in its input.
        is_behind: whether work is due that did not fit into the last `advance`.
    """

    def __init__(
        self,
        stage: Stage,
        context: Context,
        sink: Callable[[Events], None],
        progress: Progress,
        placement: Placement,
    ) -> None:
        self.output_watermark = NO_TIME
        self.is_behind = False
        self._stage = stage
        self._sink, self._placement = sink, placement
        self._operators = [planned.step.make() for planned in stage.steps]
        watermarks, added = progress.operator_watermarks, added_grace(stage, progress.fingerprint) or {}
        self._held_back = [added.get(planned.prefix, 0) for planned in stage.steps]
        for planned, operator in zip(stage.steps, self._operators, strict=True):
            operator.grace -= added.get(planned.prefix, 0)
            operator.feeds_window, operator.watermark = planned.feeds_window, watermarks.get(planned.prefix, NO_TIME)
            operator.may_cut = planned.step.follows_no_state
            operator.open(context, planned.prefix, partial(self.process, planned.target, planned.side))

    def process(self, target: int, side: int, events: Events) -> None:
        """Gives events to a step."""
        if not events.values:
            return
        if target == SINK:
            self._sink(events)
        else:
            self._placement.on_events(target, events)
            if (held := self._held_back[target]) and events.watermarks:
                marks = [mark if mark == END_OF_TIME else mark - held for mark in events.watermarks]
                events = msgspec.structs.replace(events, watermarks=marks)
            self._operators[target].process(events, side)

    def advance(self, watermark: int, limit: int, *, flush: bool) -> int:
        """Closes up to `limit` windows and timers that are due, or with `flush` any. Returns their number."""
        reached = {planned.target: watermark for planned in self._stage.inputs if not planned.is_table}
        done, self.is_behind = 0, False
        for index, operator in reversed(list(enumerate(self._operators))):
            operator.watermark = max(operator.watermark, reached[index] - self._held_back[index])
            until = FLUSH if flush and not self.is_behind else operator.watermark
            done += operator.advance(until, limit - done)
            passed_on = max(NO_TIME, operator.watermark - operator.delay)
            if operator.is_behind(until):
                self.is_behind, passed_on = True, NO_TIME
            target = self._stage.steps[index].target
            reached[target] = min(passed_on, reached.get(target, END_OF_TIME))
        self.output_watermark = reached[SINK]
        return done

    @property
    def due(self) -> int:
        """No result comes without further input before the watermark has reached this time."""
        times = (operator.index.earliest for operator in self._operators if operator.index is not None)
        return min(times, default=END_OF_TIME)

    @property
    def holds_results(self) -> bool:
        """Whether results may come without further input."""
        return self.due < END_OF_TIME

    @property
    def delay(self) -> int:
        """The most ms by which the output's watermark is behind that of the inputs."""
        return sum(operator.delay for operator in self._operators) + sum(self._held_back)

    def watermarks(self) -> dict[bytes, int]:
        """The watermarks to store."""
        steps = zip(self._stage.steps, self._operators, strict=True)
        return {planned.prefix: operator.watermark for planned, operator in steps if planned.step.timed}
