"""What is measured: the features, and their jobs with a size, a floor, and how their cost may grow."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from bench.wide import clients, commands, floors, ports
from bench.wide.commands import FIELDS
from bench.wide.page import CONSTANT, LINEAR
from bench.wide.site import Setup, Site

Work = Callable[[Site, int], object]
"""Does some work of a size once, within `Site.measured`."""


class Floor(NamedTuple):
    name: str
    work: Work


class Job(NamedTuple):
    """A row of the table. It is measured at `size` and at ten times that size, where its floor is measured too.

    Attributes:
        gap_max: how many times its floor's cost it may have, if there is a limit.
    """

    name: str
    work: Work
    floor: Floor
    growth: str = LINEAR
    size: int = 20_000
    unit: str = "records"
    gap_max: float | None = None


def _duckdb(**options: str) -> Floor:
    return Floor("DuckDB, started", partial(floors.duckdb_command, **options))


def _running_duckdb(sql: str) -> Floor:
    return Floor("DuckDB", partial(floors.duckdb_call, sql=sql))


def _requests(*verbs: bytes, for_each: bool = False) -> Floor:
    return Floor("bare requests", partial(floors.bare_calls, verbs=verbs, for_each=for_each))


def _mosquitto(name: str, work: Callable[..., None], size: int, unit: str) -> Job:
    return Job(name, work, Floor("Mosquitto", partial(work, at_mosquitto=True)), LINEAR, size, unit)


def _load(ending: str, *words: str) -> Job:
    name = f"`{' '.join(('produce', *words[:1]))}`"
    return Job(name, partial(commands.produce, ending=ending, words=words), _duckdb(source=ending, target="json"))


WRITES, READS = Floor("bare batches", floors.bare_writes), Floor("bare batches", floors.bare_reads)
FRAMES_IN = Floor("bare frames", partial(floors.bare_writes, is_framed=True))
FRAMES_OUT = Floor("bare frames", partial(floors.bare_reads, is_framed=True))
WRITE, READ = _requests(b"write"), _requests(b"read")
PYTHON = Floor("Python, started", partial(floors.python, code="import zmq, msgspec, click"))
JSON = Floor("`json.loads`", floors.json_loop)
COPY = Floor("a copy", floors.folder_copy)
COUNTS = _duckdb(sql=floors.COUNTS)

SEND = Job("`send`", clients.send, WRITES)
LONE_SEND = Job("a lone `send`", clients.lone_send, WRITE, CONSTANT)
CONSUMER = Job("`Consumer`", clients.read, READS)
KAFKA_CONSUMER = Job("consuming", ports.kafka_consume, READS, size=10_000)
LAST = Job("`consume --last 10`", commands.consume_last, PYTHON, CONSTANT)
QUERY = Job("a first `query`", commands.first_query, COUNTS)
ERASE = Job("`topic erase` of a key", commands.erase, COPY, size=10_000)
SWAP = Job("compare-and-set", partial(clients.table_put, is_conditional=True), WRITE, CONSTANT, 5000, "keys")
PYTHON_SWAP, PYTHON_WORKER = Floor("Python's compare-and-set", SWAP.work), Floor("`QueueWorker`", clients.work)

FEATURES: dict[str, tuple[Setup, list[Job]]] = {
    "Python": (Setup(), [
        SEND,
        Job("`send`, each with its own key", partial(clients.send, has_own_keys=True), WRITES),
        Job("`send` with a schema", partial(clients.send, has_schema=True), WRITES),
        Job("`send` with an outbox", clients.send_through_outbox, WRITES, size=5000),
        Job("`send_many`", clients.send_many, WRITES),
        LONE_SEND,
        CONSUMER,
        Job("`Consumer` in a group", partial(clients.read, in_group=True), READS),
        Job("a new topic, written and read", clients.spread, _requests(b"write", b"read", for_each=True), LINEAR, 30,
            "partitions"),
    ]),
    "asyncio": (Setup(), [
        Job("awaited sends", clients.async_send, WRITES, size=10_000),
        Job("`AsyncConsumer`", clients.async_read, READS),
    ]),
    "command line": (Setup(), [
        _load("jsonl"),
        _load("json", "--json"),
        _load("jsonl", "--jsonl", *FIELDS),
        _load("csv", "--csv", *FIELDS),
        _load("parquet", "--parquet", "{}", *FIELDS),
        Job("`produce --csv --once`", commands.produce_once, _duckdb(source="csv", target="json")),
        Job("`produce --csv --once`, unchanged", commands.produce_again, Floor("a checksum", floors.checksum)),
        Job("`consume`", commands.consume, _duckdb(target="json")),
        Job("`consume --json`", partial(commands.consume, words=["--json"]), _duckdb(target="json")),
        Job("`consume --csv`", partial(commands.consume, words=["--csv"]), _duckdb(source="jsonl")),
        Job("`consume --parquet`", commands.consume_parquet, _duckdb(source="jsonl", target="parquet")),
        LAST,
    ]),
    "queries": (Setup(), [
        QUERY,
        Job("a repeated `query`", commands.repeated_query, COUNTS),
        Job("the newest five rows", commands.newest_rows, _duckdb(sql=floors.NEWEST), CONSTANT),
        Job("a repeated `zbroker.query`", clients.query, _running_duckdb(floors.COUNTS)),
    ]),
    "views": (Setup(), [
        Job("a new view", commands.view, COUNTS),
        Job("a restart", commands.view_again, COUNTS, CONSTANT),
    ]),
    "SQL port": (Setup(), [
        Job("means by key", ports.sql_counts, _running_duckdb(floors.COUNTS)),
        Job("the newest five rows", ports.sql_newest, _running_duckdb(floors.NEWEST), CONSTANT),
        Job("all rows", ports.sql_rows, _running_duckdb(floors.ALL), size=10_000),
    ]),
    "tables": (Setup(), [
        Job("opening", clients.table_open, READS, LINEAR, 5000, "keys"),
        Job("`get`", clients.table_get, READ, CONSTANT, 5000, "keys"),
        Job("`put`", clients.table_put, WRITE, CONSTANT, 5000, "keys"),
        SWAP,
        Job("a lock and its release", clients.table_lock, _requests(b"write", b"write"), CONSTANT, 5000, "keys"),
        Job("`table get`", commands.table_get, PYTHON, LINEAR, 5000, "keys"),
    ]),
    "queues": (Setup(), [
        Job("`QueueWorker`", clients.work, _requests(b"write", for_each=True), LINEAR, 50, "jobs"),
        Job("`work`", commands.work, Floor("the programs alone", floors.programs), LINEAR, 10, "jobs"),
    ]),
    "transactions": (Setup(), [
        Job("a large one", partial(clients.transactions, is_one=True), WRITES, size=10_000),
        Job("one for each record", partial(clients.transactions, is_one=False),
            _requests(b"write", b"write", for_each=True), size=20),
    ]),
    "HTTP": (Setup(), [
        Job("a lone POST", ports.lone_post, WRITE, CONSTANT, 5000),
        Job("POSTs of 1,000", ports.post, JSON, size=5000),
        Job("pages of 1,000", ports.pages, JSON, size=5000),
        Job("a backlog of events", ports.events, JSON, size=5000),
        Job("a table's key", ports.http_table_get, READ, CONSTANT, 5000, "keys"),
    ]),
    "plain port": (Setup(options={"plain": True}), [
        Job("`produce`", ports.plain_produce, FRAMES_IN, size=5000),
        Job("`fetch`", ports.plain_fetch, FRAMES_OUT, size=5000),
        Job("a range", ports.plain_range, FRAMES_OUT, size=5000),
        Job("`get`", ports.plain_get, Floor("Python's `get`", clients.table_get), CONSTANT, 5000, "keys", gap_max=2),
        Job("`put`", ports.plain_put, PYTHON_SWAP, CONSTANT, 5000, "keys", gap_max=2),
        Job("`lock` and `leave`", ports.plain_lock, Floor("Python's lock", clients.table_lock), CONSTANT, 5000, "keys"),
        Job("`hold` of a lock", partial(ports.plain_lock, only_holds=True), PYTHON_SWAP, CONSTANT, 5000, "keys"),
        Job("a worker", ports.plain_work, PYTHON_WORKER, LINEAR, 50, "jobs", gap_max=2),
        *(
            Job(f"a worker that also sends `{verb}`", partial(ports.plain_work, verb=verb.encode()), PYTHON_WORKER,
                LINEAR, 20, "jobs")
            for verb in ("hold", "retry", "reject")
        ),
    ]),
    "MQTT": (Setup(options={"mqtt": {}}), [
        _mosquitto("a lone message", ports.mqtt_fan_out, 5, "subscribers"),
        _mosquitto("publishing", ports.mqtt_publish, 300, "messages"),
        _mosquitto("retained messages", ports.mqtt_retained, 100, "messages"),
    ]),
    "Kafka gateway": (Setup(options={"kafka": {}}), [
        Job("producing", ports.kafka_produce, WRITES, size=10_000),
        KAFKA_CONSUMER,
    ]),
    "bridges": (Setup(), [
        Job("to SQLite", commands.to_sqlite, Floor("SQLite", floors.sqlite_inserts), size=10_000),
        Job("to a topic", commands.to_topic, COPY, size=10_000),
        Job("from `pull:`", partial(commands.through_socket, kind="pull"), FRAMES_IN, size=3000),
        Job("to `push:`", partial(commands.through_socket, kind="push"), FRAMES_OUT, size=3000),
    ]),
    "archive": (Setup(), [
        Job("writing", commands.archive, _duckdb(source="jsonl", target="parquet"), size=10_000),
        Job("a query", commands.archive_query, COUNTS, size=10_000),
        Job("a replay", commands.replay, _duckdb(target="json"), size=10_000),
    ]),
    "operations": (Setup(), [
        Job("`backup`", commands.backup, COPY),
        Job("`backup`, unchanged", commands.backup_again, PYTHON, CONSTANT),
        Job("`restore`", commands.restore, COPY),
        ERASE,
        Job("a node's start", commands.start, PYTHON, CONSTANT),
        Job("a node's start, many partitions", partial(commands.start, as_partitions=True), PYTHON, LINEAR, 50,
            "partitions"),
    ]),
    "console": (Setup(), [
        Job("the newest records", ports.console_records, _running_duckdb(floors.NEWEST), CONSTANT),
        Job("a plot of everything", ports.console_plot, JSON),
    ]),
    "stream app": (Setup(), [Job("counts by key", commands.app, COUNTS, size=10_000)]),
    "three nodes": (Setup(nodes=3), [SEND, LONE_SEND, CONSUMER, SWAP]),
    "64 partitions": (Setup(partitions=64), [SEND, CONSUMER, LAST, QUERY]),
    "a cluster with keys": (Setup(has_keys=True), [SEND, LONE_SEND, CONSUMER]),
    "one record a batch": (Setup(at_once=1), [
        CONSUMER, QUERY, Job("`backup`", commands.backup, COPY),
    ]),
    "Kafka gateway, one record a batch": (Setup(at_once=1, options={"kafka": {}}), [KAFKA_CONSUMER]),
    "packed segments": (Setup(partitions=1, at_once=1, is_packed=True), [CONSUMER, LAST, QUERY]),
}  # fmt: skip
