"""Lists a queue's first dead jobs for its page in the console, with the beginning of their keys and values.

A job's record is the queue's copy if there is one, and is otherwise fetched from its topic. That can be slow, so the
list is sent first, and the records follow over several refreshes.
"""

from __future__ import annotations

from functools import partial
from time import monotonic
from typing import Any

import msgspec

from zbroker.client.records import JobDescription, Record
from zbroker.errors import ZBrokerError
from zbroker.gateways.reading.reading import aside
from zbroker.operations.console.client import ConsoleClient
from zbroker.operations.console.forms import KEY_PREVIEW_BYTES, Row, row_of, visible
from zbroker.operations.console.reading import Emit, read_one

JOBS_MAX = 100
READING_S = 1.0
"""Seconds for which one refresh reads records. The others wait, so that the page's counts of jobs stay current."""


async def read_job(client: ConsoleClient, queue: str, topic: str, partition: int, offset: int) -> Record:
    """Returns the record of a dead job that its queue's page shows. Raises as `read_one` does."""
    for job in await client.jobs(queue, "dead", JOBS_MAX):
        if (job.topic, job.partition, job.offset) == (topic, partition, offset) and job.record is not None:
            return job.record
    return await read_one(client, topic, partition, offset)


class DeadJobs:
    """Sends the list when it has changed. Each record is read once, after its job is shown."""

    def __init__(self, client: ConsoleClient, queue: str, emit: Emit) -> None:
        self._client, self._queue, self._emit = client, queue, emit
        self._rows: dict[tuple[str, int, int], Row | None] = {}
        self._sent: list[dict[str, Any]] | None = None

    async def refresh(self) -> None:
        """Asks for the jobs, and reads records that it lacks."""
        found = await self._client.jobs(self._queue, "dead", JOBS_MAX)
        jobs = {(job.topic, job.partition, job.offset): job for job in found}
        self._rows = {place: row for place, row in self._rows.items() if place in jobs}

        async def send() -> None:
            shown = [
                {"topic": job.topic, "partition": job.partition, "offset": job.offset, "attempts": job.attempts}
                | {"error": visible(job.error), "record": self._rows.get(place)}
                for place, job in jobs.items()
            ]
            if shown != self._sent:
                self._sent = shown
                await self._emit("dead", shown)

        await send()
        until = monotonic() + READING_S
        for place, job in jobs.items():
            if place not in self._rows and monotonic() < until:
                self._rows[place] = await self._read(job)
        await send()

    async def _read(self, job: JobDescription) -> Row | None:
        try:
            record = job.record or await read_one(self._client, job.topic, job.partition, job.offset)
            schema = (await self._client.find(job.topic)).schema
            row = await aside(partial(row_of, record, schema, KEY_PREVIEW_BYTES))
        except ZBrokerError:  # the job's button tries again, and says why
            return None
        return msgspec.structs.replace(row, cells=[])
