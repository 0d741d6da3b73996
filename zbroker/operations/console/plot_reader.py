"""Fetches the records for a plot in the console, and sends the page what has changed in it.

It first samples the newest records to find the fields that can be plotted. Then it reads the plot's period once, and
follows new records if the period has not ended. `plot` does the computing.
"""

from __future__ import annotations

import asyncio
import time
from functools import partial

import msgspec

from zbroker.client.records import Record
from zbroker.gateways.reading.client import Fetched
from zbroker.gateways.reading.reading import TAIL_PARTITIONS_MAX, aside, fetch_next, together
from zbroker.operations.console.client import ConsoleClient
from zbroker.operations.console.plot import Plot, PlotQuery, choices_in, with_defaults
from zbroker.operations.console.query import Query
from zbroker.operations.console.reading import FETCHES_MAX, Emit
from zbroker.operations.console.search import FETCH_BYTES_MAX, FETCH_BYTES_MIN
from zbroker.protocol.messages import Topic

UPDATE_S = 0.5
SAMPLE_RECORDS = 50
"""Fields are looked for in so many of the newest records of up to `FETCHES_MAX` partitions."""
SAMPLE_AGAIN_S = 2.0


class PlotReader:
    """Sends a page the events `choices` and `plot`.

    The `Plot` gets and gives its points only through `aside`, which runs one function at a time on a thread, so it
    needs no lock.
    """

    def __init__(self, client: ConsoleClient, topic: Topic, query: Query, partitions: list[int], emit: Emit) -> None:
        self._client, self._topic, self._query, self._partitions, self._emit = client, topic, query, partitions, emit
        self._positions: dict[int, int] = {}
        self._ends: dict[int, int] = {}
        self._firsts: dict[int, int] = {}
        """By partition, the offset of the first record that was read. The page plots again once that has expired."""
        self._read = 0
        self._is_done = False

    async def run(self, wanted: PlotQuery) -> None:
        """Returns when a period that is over has been sent."""
        chosen, newest = await self._choose(wanted)
        plot = Plot(chosen, _now(), newest)
        for number, ends in zip(
            self._partitions,
            await together(self._client.ends(self._topic, one, plot.first_timestamp) for one in self._partitions),
            strict=True,
        ):
            self._positions[number] = ends.log_start_offset if plot.first_timestamp is None else ends.offset
            self._ends[number] = ends.high_watermark
        if plot.is_live and len(self._partitions) > TAIL_PARTITIONS_MAX:
            plot.is_live = False
            await self._emit("note", f"a plot follows {TAIL_PARTITIONS_MAX} partitions at most; load the page again")
        await together([self._send_updates(plot), self._read_all(plot)])

    async def _choose(self, wanted: PlotQuery) -> tuple[PlotQuery, list[Record]]:
        """Waits until there is a field to plot. Returns the completed query, and some of the newest records."""
        while True:
            ends = await together(self._client.ends(self._topic, number) for number in self._partitions)
            filled = [
                pair for pair in zip(self._partitions, ends, strict=True) if pair[1].offset > pair[1].log_start_offset
            ]
            sample: list[Record] = []
            for number, one in filled[:FETCHES_MAX]:
                sample += await self._sample(number, one.log_start_offset, one.offset)
            choices = await aside(partial(choices_in, sample, self._topic.schema))
            now = _now()
            chosen = with_defaults(wanted, choices, max((one.timestamp for one in sample), default=int(now)), now)
            await self._emit("choices", {"choices": choices, "chosen": chosen})
            if chosen.field:
                return chosen, sample
            await asyncio.sleep(SAMPLE_AGAIN_S + len(self._partitions) / 100)

    async def _sample(self, number: int, start: int, end: int) -> list[Record]:
        """Some of a partition's newest records. An aborted transaction may lie behind them."""
        span = SAMPLE_RECORDS
        while end > start:
            offset = first = max(start, end - span)
            while offset < end:
                fetched = await fetch_next(self._client, self._topic, number, offset, FETCH_BYTES_MIN)
                chunk = await aside(fetched.decode)
                if chunk.records:
                    return chunk.records[:SAMPLE_RECORDS]
                offset = chunk.next_offset
            end, span = first, 4 * span
        return []

    async def _read_all(self, plot: Plot) -> None:
        permits = asyncio.Semaphore(FETCHES_MAX)
        period = plot.timestamps

        async def catch_up(number: int) -> None:
            end = self._ends[number]
            while (offset := self._positions[number]) < end:
                async with permits:
                    fetched = await fetch_next(self._client, self._topic, number, offset, FETCH_BYTES_MAX, period)
                    await self._take(plot, number, fetched)

        async def follow(number: int) -> None:
            while True:
                fetched = await self._client.fetch(
                    self._topic, number, self._positions[number], FETCH_BYTES_MIN, wait=True
                )
                if fetched.has_offsets:
                    await self._take(plot, number, fetched)
                    await catch_up(number)
                await asyncio.sleep(UPDATE_S)

        await together(map(catch_up, self._partitions))
        self._is_done = True
        if plot.is_live:
            await together(map(follow, self._partitions))

    async def _take(self, plot: Plot, number: int, fetched: Fetched) -> None:
        def take() -> tuple[int, int, str]:
            chunk = fetched.decode()
            if chunk.records:
                self._firsts.setdefault(number, chunk.records[0].offset)
            plot.move_to(_now())
            schema = self._topic.schema
            plot.add(chunk.records, schema, lambda records: self._query.matching(records, schema))
            return chunk.next_offset, chunk.high_watermark, chunk.problem

        following, self._ends[number], problem = await aside(take)
        self._read += following - self._positions[number]
        self._positions[number] = following
        if problem:
            await self._emit("note", problem)

    async def _send_updates(self, plot: Plot) -> None:
        def update(progress: dict[str, int]) -> bytes:
            plot.move_to(_now())
            firsts = {number: str(offset) for number, offset in self._firsts.items()}
            return msgspec.json.encode(plot.take() | progress | {"firsts": firsts})

        while True:
            await asyncio.sleep(UPDATE_S)
            is_done = self._is_done
            left = sum(max(0, end - self._positions[number]) for number, end in self._ends.items())
            progress = {"done": is_done, "live": plot.is_live, "read": self._read, "left": left}
            await self._emit("plot", await aside(partial(update, progress)))
            if is_done and not plot.is_live:
                return


def _now() -> float:
    return time.time() * 1000
