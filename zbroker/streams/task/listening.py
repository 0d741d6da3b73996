"""Measures the time for which a task has read an input to its end, in a stage that has an alarm.

An alarm may wait for a key to be silent for some time. That silence is measured by the clock `listened` (`key_timing`),
which counts the time for which inputs are read to their ends. Otherwise a backlog would look like a silent device.

For an input that has a watermark, the task already asks the leader for the partition's end in each tick, and moves
`listened` with that. This coroutine does the same for the other inputs. It sends no request while no step waits for a
silence, so an idle app costs nothing.
"""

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
    """Asks an input's leader for its end in each tick, and counts the tick once the task has processed that much.

    `next_wake` is the time of `listened` for which the first step waits. When it is reached, `clock_moved` makes the
    task run a transaction.
    """
    while True:
        await scheduler.until(lambda: processor.tree.next_wake < END_OF_TIME)
        began = clock()
        await scheduler.sleep(settings.tick)
        silence = settings.silence_of(clock() - began)
        end = (await stream.partition.offsets()).offset
        await scheduler.until(partial(stream.has_reached, end))
        processor.timing.on_read_to_end(stream.name, silence)
        processor.clock_moved |= processor.tree.next_wake <= processor.timing.listened
