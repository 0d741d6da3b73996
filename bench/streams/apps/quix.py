"""Quix Streams, exactly once, with its defaults: orjson, RocksDB with a changelog, and a commit every 5 s.

Its consumer pauses for 10 ms when its queue is full, not for a second.
"""

import sys

from quixstreams import Application
from quixstreams.dataframe.windows import Count, Sum

from bench.streams.workload import WINDOW


def main(job: str, variant: str, servers: str, source: str, name: str, folder: str) -> None:
    app = Application(
        servers, consumer_group=name, auto_offset_reset="earliest", state_dir=folder, loglevel="WARNING",
        processing_guarantee="exactly-once", consumer_extra_config={"fetch.queue.backoff.ms": 10},
    )  # fmt: skip
    orders = app.dataframe(app.topic(source))
    if job == "filter":
        paid = orders.filter(lambda order: order["amount"] > 0)
        results = paid.apply(lambda order: {"id": order["id"], "cents": order["amount"] * 100, "note": order["note"]})
    else:
        results = orders.tumbling_window(WINDOW).agg(n=Count(), total=Sum("amount")).final("partition")
    results.to_topic(app.topic(name))
    app.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
