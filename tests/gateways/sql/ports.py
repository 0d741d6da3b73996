"""Starts `zbroker sql`, and connects to it."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import psycopg
import yaml
from support.patience import PATIENCE

from zbroker.testing.server_process import ServerProcess


@contextlib.contextmanager
def running_port(folder, servers, *options):
    """Yields the server, and checks afterwards that it has logged no fault of its own."""
    with ServerProcess("sql", folder, servers, "--timeout", str(int(PATIENCE)), *options) as running:
        yield running
    assert "Traceback" not in running.said(), running.said()


def login_of(key=None):
    """Returns the user and the password of a key file. Without one, those of `pytest --keys`, or any."""
    key = key or os.environ.get("ZBROKER_KEY")
    if not key:
        return {"user": "grafana", "password": "none"}
    fields = yaml.safe_load(Path(key).read_text(encoding="utf-8"))
    return {"user": fields["user"], "password": fields["secret"]}


def connect(port, key=None, **options):
    """Returns a connection of psycopg's, in UTC and without transactions."""
    usual = {
        "host": "127.0.0.1",
        "port": port.port,
        "dbname": "plant",
        "options": "-c TimeZone=UTC",
        "autocommit": True,
    }
    return psycopg.connect(**usual | login_of(key) | options)
