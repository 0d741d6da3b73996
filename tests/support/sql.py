"""The sink `sql:` without a bridge around it, its tables, and PgBouncer."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

import sqlalchemy as sa

from support.bridges import query
from support.patience import PATIENCE
from support.tools import missing
from zbroker import TopicPartition
from zbroker.client.admin.batch_client import BatchClient
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.settings import BridgeSettings, End
from zbroker.data.bridge.sql.sink import SqlSink
from zbroker.testing.nodes import free_ports, wait_for


def as_json(*objects):
    return [json.dumps(one).encode() for one in objects]


@contextlib.contextmanager
def open_sink(servers, topic, url, **options):
    """A sink for partition 0 of a topic, and for the table of the same name."""
    settings = BridgeSettings(End("topic", topic), End("sql", url), servers, group=topic, table=topic, **options)
    job = BridgeRun(settings, print, print)
    with BatchClient(servers, PATIENCE) as admin, contextlib.closing(SqlSink(job, admin)) as sink:
        sink.open([topic])
        sink.starts([TopicPartition(topic, 0)])
        yield sink


def write_all(sink, records):
    deadline = time.monotonic() + PATIENCE
    while records:
        assert time.monotonic() < deadline
        records = records[sink.write(records) :]


def connect(url):
    return sa.create_engine(url, poolclass=sa.NullPool).connect()


def columns_of(url, table):
    with connect(url) as connection:
        return [one["name"] for one in sa.inspect(connection).get_columns(table)]


def rows_of(url, table):
    """The rows as dicts, in the order of their offsets."""
    with connect(url) as connection:
        return [dict(row) for row in connection.exec_driver_sql(f'select * from "{table}" order by _offset').mappings()]


class PgBouncer:
    """A pooler for a `Postgres`, which gives each transaction another session. As root, `nobody` runs it."""

    def __init__(self, postgres):
        self._program = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin") or missing("no pgbouncer")
        self._owner = {"user": "nobody"} if os.getuid() == 0 else {}
        port = free_ports(1)
        self.url = postgres.url.replace(f":{postgres.port}/", f":{port}/")
        self._settings = [
            "[databases]",
            f"postgres = host=127.0.0.1 port={postgres.port}",
            "[pgbouncer]",
            "listen_addr = 127.0.0.1",
            f"listen_port = {port}",
            "unix_socket_dir =",
            "auth_type = md5",
            "auth_file = users.txt",
            "pool_mode = transaction",
            "default_pool_size = 3",
            "min_pool_size = 3",
            "server_round_robin = 1",
        ]

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="zbroker-pgbouncer-")))
            (self._folder / "users.txt").write_text('"ada" "s3cret"\n')
            (self._folder / "pgbouncer.ini").write_text("\n".join(self._settings) + "\n")
            if self._owner:
                for path in (self._folder, *self._folder.iterdir()):
                    shutil.chown(path, "nobody")
            stack.callback(self.kill)
            self.start()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_):
        self._stack.close()

    def start(self):
        with (self._folder / "log").open("ab") as log:
            command = [self._program, "pgbouncer.ini"]
            self._process = subprocess.Popen(command, cwd=self._folder, stdout=log, stderr=log, **self._owner)
        wait_for(self._answers, PATIENCE, "PgBouncer to answer")

    def _answers(self):
        assert self._process.poll() is None, (self._folder / "log").read_text()
        with contextlib.suppress(sa.exc.OperationalError):
            return query(self.url, "select 1")

    def kill(self):
        self._process.kill()
        self._process.wait()
