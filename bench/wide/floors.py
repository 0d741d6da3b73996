"""The same work without zbroker. Each function measures once, as a job does."""

from __future__ import annotations

import json
import sqlite3
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing

import msgspec
import zmq

from bench.harness.worker import ROOT
from bench.peers.base import Deployment, Servers
from bench.wide.site import AT_ONCE, FORMATS, Site, check_readings, readings, run
from bench.years.cases import check_count
from bench.years.site import PATIENCE_S
from zbroker.testing.nodes import free_ports

COUNTS = "select sensor, count(*), avg(celsius) from {} group by 1"
NEWEST = "select * from {} order by time desc limit 5"
ALL = "select * from {}"


def batches(count: int) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yields the readings' keys and values, a request's worth at a time."""
    for first in range(0, count, AT_ONCE):
        yield [(key, value) for _, key, value, _ in readings(count)[first : first + AT_ONCE]]


def request_socket(site: Site, address: str) -> zmq.Socket[bytes]:
    """Returns a REQ socket that is closed with the site."""
    socket = site.enter_context(zmq.Context.instance().socket(zmq.REQ))
    socket.linger, socket.rcvtimeo = 0, int(PATIENCE_S * 1000)
    socket.connect(f"tcp://{address}")
    return socket


class Bare:
    """The bare server, and a connection to it."""

    def __init__(self, site: Site) -> None:
        port, servers = free_ports(1), Servers(site.folder, Deployment(1, "always"))
        site.push(servers)
        servers.serve([sys.executable, "-m", "bench.wide.bare", port, site.folder], "bare", cwd=ROOT)
        self.pids = servers.pids
        self._socket = request_socket(site, f"127.0.0.1:{port}")
        self.ask(b"keep")

    def ask(self, verb: bytes, frames: Sequence[bytes] = ()) -> list[bytes]:
        """Returns the reply to a request."""
        self._socket.send_multipart([verb, *frames])
        return self._socket.recv_multipart()


def _frames(batch: list[tuple[bytes, bytes]], is_framed: bool) -> list[bytes]:
    return [frame for record in batch for frame in record] if is_framed else [msgspec.msgpack.encode(batch)]


def bare_writes(site: Site, count: int, *, is_framed: bool = False) -> None:
    """Writes batches, each as one frame of MessagePack or as two frames a record."""
    bare = site.once(Bare, lambda: Bare(site))
    with site.measured(servers=bare.pids):
        for batch in batches(count):
            bare.ask(b"write", _frames(batch, is_framed))


def bare_reads(site: Site, count: int, *, is_framed: bool = False) -> None:
    """Reads the same batch until it has enough records."""
    bare, batch = site.once(Bare, lambda: Bare(site)), next(batches(count))
    bare.ask(b"keep", _frames(batch, is_framed))
    values: list[bytes] = []
    with site.measured(servers=bare.pids):
        while len(values) < count:
            frames = bare.ask(b"read")
            values += frames[1::2] if is_framed else [value for _, value in msgspec.msgpack.decode(frames[0])]
    check_readings(b"".join(values[:count]), count)


def bare_calls(site: Site, count: int, *, verbs: Sequence[bytes], for_each: bool = False) -> None:
    """Makes requests with one record: as one call, or `for_each` unit of the job's size."""
    bare, (record,) = site.once(Bare, lambda: Bare(site)), next(batches(1))
    bare.ask(b"keep", record)
    with site.measured(1 if for_each else site.calls, bare.pids):
        for verb in [*verbs] * (count if for_each else site.calls):
            bare.ask(verb, record)


def python(site: Site, count: int, *, code: str) -> None:
    """Starts a Python."""
    with site.measured(servers=()):
        run(sys.executable, "-c", code)


def checksum(site: Site, count: int) -> None:
    """Starts a Python that hashes the CSV file."""
    file = str(site.file(count, "csv"))
    python(site, count, code=f"import zmq, msgspec, click, hashlib; hashlib.sha256(open({file!r}, 'rb').read())")


def duckdb_command(site: Site, count: int, *, source: str = "parquet", sql: str = ALL, target: str = "csv") -> None:
    """Starts a Python whose DuckDB writes a query's result to a file."""
    rows = sql.format(f"read_{FORMATS[source]}('{site.file(count, source)}')")
    copy = f"copy ({rows}) to '{site.folder / 'floor'}' (format {FORMATS[target]})"
    python(site, count, code=f"import duckdb; duckdb.execute({copy!r})")


def duckdb_call(site: Site, count: int, *, sql: str) -> None:
    """Fetches the rows of a query over the Parquet file, in this process."""
    sql, database = sql.format(f"'{site.file(count, 'parquet')}'"), site.duckdb
    with site.measured(servers=()):
        database.execute(sql).fetchall()


def json_loop(site: Site, count: int) -> None:
    """Parses each reading with the standard library."""
    values = [value for _, _, value, _ in readings(count)]
    with site.measured(servers=()):
        for value in values:
            json.loads(value)


def sqlite_inserts(site: Site, count: int) -> None:
    """Parses the readings, and commits a batch of rows at a time."""
    with closing(sqlite3.connect(site.folder / site.new_name())) as database:
        database.execute("create table readings (key, celsius, state, air)")
        with site.measured(servers=()):
            for batch in batches(count):
                parsed = ((key, json.loads(value)) for key, value in batch)
                rows = [(key, one["celsius"], one["state"], json.dumps(one["air"])) for key, one in parsed]
                with database:
                    database.executemany("insert into readings values (?, ?, ?, ?)", rows)
        check_count(database.execute("select count(*) from readings").fetchone()[0], count)


def folder_copy(site: Site, count: int) -> None:
    """Starts a Python that copies the files of the history."""
    ends = str(site.folders(site.history(count))[0].parent), str(site.folder / site.new_name())
    python(site, count, code=f"import zmq, msgspec, click, shutil; shutil.copytree{ends!r}")


def programs(site: Site, count: int) -> None:
    """Starts a Python that runs `cat` so many times."""
    loop = f"for _ in range({count}): subprocess.run('cat', input=b'job')"
    python(site, count, code=f"import zmq, msgspec, click, subprocess\n{loop}")
