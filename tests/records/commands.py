"""Runs commands in forks of a process that has imported their libraries, which takes most of a short command's time."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import sys
import tempfile
from pathlib import Path

from support.patience import PATIENCE

from zbroker.cli import main

PRELOADED = (
    "zbroker.cli.root", "zbroker.cli.commands.bridge", "zbroker.cli.commands.consume", "zbroker.cli.commands.produce",
    "zbroker.data.bridge.run", "zbroker.data.bridge.outbound.topic_reader", "zbroker.data.bridge.inbound.topic_writer",
    "zbroker.data.bridge.sql.sink", "zbroker.data.bridge.parquet.sink", "zbroker.data.bridge.mqtt.sink",
    "sqlalchemy.dialects.sqlite", "pandas", "pytest",
)  # fmt: skip


class Command:
    """`zbroker` with some arguments."""

    def __init__(self, folder, words, data=b""):
        self._folder = Path(tempfile.mkdtemp(dir=folder))
        for descriptor, content in enumerate((data, b"", b"")):
            (self._folder / str(descriptor)).write_bytes(content)
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(list(PRELOADED))
        self.process = context.Process(target=_run, args=(self._folder, [*map(str, words)]), daemon=True)
        self.process.start()

    @property
    def output(self):
        return (self._folder / "1").read_bytes()

    @property
    def said(self):
        return (self._folder / "2").read_text()

    def wait(self):
        """Returns the exit status."""
        self.process.join(PATIENCE)
        self.process.kill()
        return self.process.exitcode


def _run(folder, words):
    with contextlib.ExitStack() as stack:
        for descriptor in (1, 2):
            os.dup2(os.open(folder / str(descriptor), os.O_WRONLY), descriptor)
        sys.stdin = stack.enter_context((folder / "0").open())
        sys.argv = ["zbroker", *words]
        main()
