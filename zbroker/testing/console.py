"""A real console as a process, and a browser for it: for tests, benchmarks and pictures."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from zbroker.base.system.users import is_root
from zbroker.testing.nodes import free_ports, wait_for

if TYPE_CHECKING:
    from playwright.sync_api import Browser


class ConsoleProcess:
    """`zbroker console` with some options, on a free port of loopback. A context manager.

    with ConsoleProcess(folder, node.servers, "--read-only") as console, chromium() as browser:
        browser.new_page().goto(console.link())
    """

    def __init__(self, folder: Path, servers: str, *options: str) -> None:
        self.port = free_ports(1)
        self.url = f"{'https' if '--tls-cert' in options else 'http'}://127.0.0.1:{self.port}"
        self.log = folder / f"console-{self.port}.log"
        self._arguments = ["--no-browser", "--servers", servers, "--listen", f"127.0.0.1:{self.port}", *options]

    def __enter__(self) -> ConsoleProcess:
        with self.log.open("wb") as log:
            command = [sys.executable, "-m", "zbroker", "console", *self._arguments]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            wait_for(self.link, 60, "the console's link")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()

    def said(self) -> str:
        """What the console has printed."""
        return self.log.read_text(encoding="utf-8")

    def link(self) -> str:
        """The newest link; empty before the first. Raises `RuntimeError` if the console has ended."""
        if self.process.poll() is not None:
            raise RuntimeError(f"the console ended: {self.said()}")
        return next((line for line in reversed(self.said().splitlines()) if line.startswith("http")), "")


def find_chromium() -> str | None:
    """The path of the machine's Chromium or Chrome. The headless shell comes first, since it draws no toolbars."""
    names = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
    return next(filter(None, map(shutil.which, names)), None)


@contextlib.contextmanager
def chromium() -> Iterator[Browser]:
    """The machine's Chromium without a window, driven by Playwright (the extra `browser`)."""
    from playwright.sync_api import sync_playwright

    with (
        sync_playwright() as playwright,
        # Chromium's sandbox does not start as root.
        playwright.chromium.launch(
            executable_path=find_chromium(), chromium_sandbox=not is_root(), args=["--disable-gpu"]
        ) as browser,
    ):
        yield browser
