"""Faust (faust-streaming), exactly once, with uvloop, orjson, Cython, larger batches, and a table with a changelog.

Faust closes its own windows by the wall clock, which cuts those of a backlog into pieces. So a plain table holds each
key's open window here, and the key's first record in a later window closes it.
"""

import asyncio
import logging
import sys

import faust
import uvloop

from bench.streams.workload import WINDOW


def main(job: str, variant: str, servers: str, source: str, name: str, folder: str) -> None:
    logging.disable(logging.INFO)  # else it builds a log record for each message
    asyncio.set_event_loop(loop := uvloop.new_event_loop())
    app = faust.App(
        name, broker=f"kafka://{servers}", datadir=folder, web_enabled=False, topic_partitions=1, loop=loop,
        processing_guarantee="exactly_once", producer_max_batch_size=256 << 10, producer_linger=0.05,
        stream_recovery_delay=0, cython_optimizations=True,
    )  # fmt: skip
    app.producer.buffer.max_messages = 100_000  # at the default of 100, the changelog stalls the input
    results = app.topic(name)

    async def in_cents(orders):
        async for key, order in orders.items():
            if order["amount"] > 0:
                result = {"id": order["id"], "cents": order["amount"] * 100, "note": order["note"]}
                await results.send(key=key, value=result)

    async def add_up(orders):
        async for event in orders.events():
            key, now = event.key.decode(), round(event.message.timestamp * 1000) // WINDOW * WINDOW
            start, n, total = windows.get(key) or (now, 0, 0)
            if start != now:
                await results.send(key=event.key, value={"n": n, "total": total, "start": start, "end": start + WINDOW})
                n = total = 0
            windows[key] = (now, n + 1, total + event.value["amount"])

    windows = app.Table("windows") if job == "window" else None
    app.agent(app.topic(source))(in_cents if job == "filter" else add_up)
    faust.Worker(app, loop=loop, loglevel="warning", quiet=True).execute_from_commandline()


if __name__ == "__main__":
    main(*sys.argv[1:])
