"""A temporary PostgreSQL server with default settings, for the bridge."""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from bench.peers.base import Deployment, Servers, Unsupported, retry
from zbroker.testing.nodes import free_ports


@contextlib.contextmanager
def running() -> Iterator[str]:
    """Runs a server, and yields its URL."""
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb is None:
        raise Unsupported("PostgreSQL is not installed here (apt-get install postgresql)")
    programs, port, password = Path(initdb).resolve().parent, free_ports(1), secrets.token_hex()
    url = f"postgresql://bench:{password}@127.0.0.1:{port}/postgres"
    user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root
    with tempfile.TemporaryDirectory(prefix="bench-postgres-") as name:
        folder = Path(name)
        (folder / "password").write_text(password, encoding="ascii")
        if user:
            shutil.chown(folder, user)
            shutil.chown(folder / "password", user)
        create = [initdb, "-D", "data", "-U", "bench", "--pwfile=password", "-A", "md5", "-E", "UTF8", "--no-locale"]
        subprocess.run(create, cwd=folder, user=user, check=True, capture_output=True)
        serve = [programs / "postgres", "-D", "data", "-h", "127.0.0.1", "-p", port, "-k", folder]
        with Servers(folder, Deployment(1, "always")).spawn(serve, "postgres", cwd=folder, user=user) as server:
            try:
                retry(lambda: subprocess.run([programs / "pg_isready", "-q", "-d", url], check=True))
                yield url
            finally:
                server.send_signal(signal.SIGQUIT)
