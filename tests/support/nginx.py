"""Runs a real nginx on loopback, with a `location` block of the manual."""

from __future__ import annotations

import contextlib
import re
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

from support.tools import need
from zbroker.testing.nodes import free_ports, wait_for

PREFIX = "/zbroker"
_GUIDES = Path(__file__).parents[2] / "docs/guides"


def nginx_block(guide: str) -> str:
    """Returns the lines for nginx that a guide shows."""
    (block,) = re.findall(r"```nginx\n(.*?)```", (_GUIDES / f"{guide}.md").read_text(encoding="utf-8"), re.DOTALL)
    return block


@contextlib.contextmanager
def running_nginx(folder: Path, web_port: int) -> Iterator[str]:
    """Yields the URL, with `PREFIX` and no final slash, at which nginx forwards to `zbroker web` on `web_port`."""
    with nginx_with(folder, nginx_block("web-access").replace("127.0.0.1:5580", f"127.0.0.1:{web_port}")) as port:
        yield f"http://127.0.0.1:{port}{PREFIX}"


@contextlib.contextmanager
def nginx_with(folder: Path, location: str) -> Iterator[int]:
    """Yields the port of an nginx whose `server` block has some lines."""
    port = free_ports(1)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "nginx.conf").write_text(_configuration(port, location))
    with subprocess.Popen([need("nginx"), "-p", folder, "-c", "nginx.conf", "-e", "stderr"]) as process:
        try:
            wait_for(lambda: process.poll() is not None or _listens(port), 30, "nginx to listen")
            assert process.poll() is None, "nginx has exited: see stderr"
            yield port
        finally:
            process.kill()


def _configuration(port: int, location: str) -> str:
    folders = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    return f"""
        daemon off; master_process off; pid nginx.pid; error_log stderr;
        events {{}}
        http {{ access_log off; {folders} server {{ listen 127.0.0.1:{port}; {location} }} }}
    """


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
