"""Bytewax, with orjson and a snapshot every 10 s. Its Kafka sink delivers at least once.

The sink waits for each batch, so batches are larger than by default. The windows' system
clock stands still, because it would make records of a backlog late.
"""

import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import orjson
from bytewax import operators as op
from bytewax.connectors.kafka import KafkaSink, KafkaSinkMessage, KafkaSource
from bytewax.dataflow import Dataflow
from bytewax.operators.windowing import EventClock, TumblingWindower, fold_window
from bytewax.recovery import RecoveryConfig, init_db_dir
from bytewax.testing import run_main

from bench.streams.workload import WINDOW

ZERO = datetime.fromtimestamp(0, UTC)


def in_cents(message):
    order = orjson.loads(message.value)
    if order["amount"] <= 0:
        return None
    result = {"id": order["id"], "cents": order["amount"] * 100, "note": order["note"]}
    return KafkaSinkMessage(message.key, orjson.dumps(result))


def time_and_amount(message):
    time = datetime.fromtimestamp(message.timestamp[1] / 1000, UTC)
    return message.key.decode(), (time, orjson.loads(message.value)["amount"])


def closed(item):
    key, (window, (n, total)) = item
    result = {"n": n, "total": total, "start": window * WINDOW, "end": (window + 1) * WINDOW}
    return KafkaSinkMessage(key.encode(), orjson.dumps(result))


def main(job: str, variant: str, servers: str, source: str, name: str, folder: str) -> None:
    flow = Dataflow(name)
    topic = KafkaSource([servers], [source], batch_size=5000, add_config={"fetch.queue.backoff.ms": "10"})
    orders = op.input("orders", flow, topic)
    if job == "filter":
        results = op.filter_map("cents", orders, in_cents)
    else:
        windows = fold_window(
            "sums", op.map("decode", orders, time_and_amount),
            EventClock(lambda order: order[0], timedelta(0), now_getter=lambda: ZERO, to_system_utc=lambda _: None),
            TumblingWindower(timedelta(milliseconds=WINDOW), ZERO), builder=lambda: (0, 0),
            folder=lambda sums, order: (sums[0] + 1, sums[1] + order[1]),
            merger=lambda one, other: (one[0] + other[0], one[1] + other[1]), ordered=False,
        )  # fmt: skip
        results = op.map("encode", windows.down, closed)
    op.output("results", results, KafkaSink([servers], name, add_config={"enable.idempotence": "true"}))
    init_db_dir(Path(folder), 1)
    run_main(flow, epoch_interval=timedelta(seconds=10), recovery_config=RecoveryConfig(Path(folder)))


if __name__ == "__main__":
    main(*sys.argv[1:])
