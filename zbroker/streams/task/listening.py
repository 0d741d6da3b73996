"""Moves `KeyTiming.listened` for an input whose end no watermark needs. It costs nothing while no step waits."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from zbroker.streams.events import END_OF_TIME
from zbroker.streams.task.input import Input
from zbroker.streams.task.processor import Processor
from zbroker.streams.task.progress import TaskSettings
from zbroker.streams.task.scheduler import Scheduler


async def listen(
    scheduler: Scheduler, clock: Callable[[], float], processor: Processor, stream: Input, settings: TaskSettings
) -> None:
    """Asks a partition's leader in each tick whether everything is read, for as long as a step waits."""
    while True:
        await scheduler.until(lambda: processor.tree.next_wake < END_OF_TIME)
        began = clock()
        await scheduler.sleep(settings.tick)
        silence = settings.silence_of(clock() - began)
        end = (await stream.partition.offsets()).offset
        await scheduler.until(partial(stream.has_reached, end))
        processor.timing.on_read_to_end(stream.name, silence)
        processor.clock_moved |= processor.tree.next_wake <= processor.timing.listened
