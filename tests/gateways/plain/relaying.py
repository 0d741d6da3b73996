"""Lets a test call the `ask` of an example in another language, over a connection that loses replies."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import shutil
import subprocess
import sys
import threading
from pathlib import Path

from gateways.plain.languages import LANGUAGES, Language, prepare
from support.patience import PATIENCE

RELAYS = {
    "cpp": Language("c++ -std=c++17 -Wall -Wextra -Werror relay.cpp -lzmq -o relay-cpp", "./relay-cpp"),
    "go": Language("go build -o relay-go client.go relay.go", "./relay-go", has_curve=False),
    "javascript": Language(LANGUAGES["javascript"].prepare, "node relay.js"),
    "python": Language(LANGUAGES["python"].prepare, f"{sys.executable} relay.py"),
}
LOST_SHARE = 1 / 50


def prepare_relays(folder):
    """Builds the relays in a copy of the examples' folder."""
    shutil.copytree(Path(__file__).parent / "relays", folder, dirs_exist_ok=True)
    example, _, _ = (folder / "client.js").read_text().rpartition("await main(")
    (folder / "relay.js").write_text(example + (folder / "relay.js").read_text())
    for language in RELAYS:
        prepare(language, folder, RELAYS)


class Stopped(Exception):
    """The example has ended, as after an `error`."""


class Relay:
    """An example's process. After it has ended, the next `ask` starts another."""

    def __init__(self, language, folder, key, servers, log):
        self._command = [*RELAYS[language].run.split(), ",".join(servers)]
        self._options = {"cwd": folder, "env": os.environ | {"ZBROKER_KEY": str(key)}, "text": True}
        self._log = log
        self._process = None
        self._is_killed = False

    def ask(self, *request):
        """Returns the token, and the results."""
        if self._process is None and not self._is_killed:
            with self._log.open("ab") as log:
                self._process = subprocess.Popen(
                    self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, **self._options
                )
        print(*request, "", sep="\t", file=self._process.stdin, flush=True)
        if line := self._process.stdout.readline():
            return line.split("\t")[:-1]
        self.close()
        raise Stopped(self.said()[-2000:])

    def said(self):
        return self._log.read_text(errors="replace")

    def kill(self):
        """Ends the process for good. Any thread may call it."""
        self._is_killed = True
        if process := self._process:
            process.kill()

    def close(self):
        if self._process:
            with contextlib.suppress(BrokenPipeError), self._process:
                self._process.kill()
            self._process = None


class LossyLinks(contextlib.AbstractContextManager):
    """Forwards TCP connections, and throws replies away. Half of these connections then end, and half stay silent.

    Attributes:
        addresses: where the link to each of the servers listens.
        lost: the number of replies that were thrown away.
    """

    def __init__(self, servers):
        self.addresses = []
        self.lost = 0
        self._servers = servers
        self._is_listening = threading.Event()
        self._is_closed = False
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve()), daemon=True)

    def __enter__(self):
        self._thread.start()
        assert self._is_listening.wait(PATIENCE)
        return self

    def __exit__(self, *_):
        self._is_closed = True
        self._thread.join(PATIENCE)

    async def _serve(self):
        with contextlib.ExitStack() as stack:
            for server in self._servers:
                listener = await asyncio.start_server(lambda *ends, to=server: self._link(*ends, to), "127.0.0.1")
                stack.callback(listener.close)
                self.addresses.append(f"127.0.0.1:{listener.sockets[0].getsockname()[1]}")
            self._is_listening.set()
            while not self._is_closed:
                await asyncio.sleep(0.1)

    async def _link(self, from_client, to_client, server):
        with contextlib.closing(to_client), contextlib.suppress(OSError, asyncio.CancelledError):
            from_server, to_server = await asyncio.open_connection(*server.split(":"))
            with contextlib.closing(to_server):
                await asyncio.gather(self._carry(from_client, to_server), self._carry(from_server, to_client, True))

    async def _carry(self, source, target, is_lossy=False):
        is_silent = False
        with contextlib.closing(target), contextlib.suppress(OSError):
            while data := await source.read(65536):
                if is_lossy and not is_silent and _begins_reply(data) and random.random() < LOST_SHARE:
                    self.lost += 1
                    if self.lost % 2:
                        return
                    is_silent = True
                if not is_silent:
                    target.write(data)


def _begins_reply(data):
    """Returns whether the bytes begin with a reply's empty first frame: in the clear, or in CURVE's box of 33 bytes."""
    return data.startswith(b"\x01\x00") or data[1:10] == b"\x21\x07MESSAGE"
