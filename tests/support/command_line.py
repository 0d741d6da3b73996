"""Runs zbroker's commands on every system: without a shell, and in this process where that is enough.

An emulated Python takes seconds to start.
"""

from __future__ import annotations

import contextlib
import re
import shlex
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import click
from click.testing import CliRunner

from support.patience import PATIENCE
from zbroker.cli.root import cli
from zbroker.testing.nodes import wait_for


def command_of(words: Iterable[str]) -> tuple[str, ...]:
    """Returns the first words, which name a command, such as `("topic", "create")`."""
    command, names = cli, []
    for word in words:
        if not isinstance(command, click.Group):
            break
        command = command.get_command(click.Context(command), word)
        names.append(word)
    return tuple(names)


def all_commands(group: click.Group = cli) -> Iterator[tuple[str, ...]]:
    """Yields the words of every command."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from ((name, *rest) for rest in all_commands(command))
        else:
            yield (name,)


@contextlib.contextmanager
def serving(command: list[str], ready: str, log: Path) -> Iterator[re.Match[str]]:
    """Runs a program during a block, which begins when the program has printed something that matches `ready`."""
    with log.open("wb") as out:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=out, stderr=out)

    def printed() -> str:
        return log.read_text(encoding="utf-8", errors="replace")

    def find_ready() -> re.Match[str] | None:
        assert process.poll() is None, f"{command} has ended: {printed()}"
        return re.search(ready, printed())

    try:
        yield wait_for(find_ready, PATIENCE, f"{command} to print {ready}")
        assert process.poll() is None, f"{command} has ended: {printed()}"
    finally:
        process.kill()
        process.wait()
        print(printed())  # for the report of a failure


class CommandLine:
    """Runs commands in the current folder. A line is split as sh would, and further arguments stay as they are."""

    def __call__(self, line: str, *arguments: str, stdin: bytes = b"", status: int = 0) -> str:
        """Runs a command in this process, and returns its standard output and standard error."""
        words = [*shlex.split(line), *arguments]
        defaults: dict[str, object] = {"timeout": str(PATIENCE)}
        for name in reversed(command_of(words)):
            defaults = {name: defaults}
        result = CliRunner().invoke(cli, words, stdin, {"ZBROKER_DEBUG": ""}, prog_name="zbroker", default_map=defaults)
        assert result.exit_code == status, result.output
        return result.output

    def process(self, line: str, *arguments: str, stdin: bytes = b"") -> bytes:
        """Runs a command as a process, and returns its standard output."""
        command = self._command(line, *arguments)
        done = subprocess.run(command, input=stdin, capture_output=True, timeout=2 * PATIENCE, check=False)
        assert done.returncode == 0, done.stderr.decode(errors="replace")
        return done.stdout

    def serving(self, line: str, *, ready: str) -> contextlib.AbstractContextManager[re.Match[str]]:
        """Runs a command as a process during a block. Its output goes to the file serving.log."""
        return serving(self._command(line), ready, Path("serving.log").absolute())

    @staticmethod
    def _command(line: str, *arguments: str) -> list[str]:
        words = shlex.split(line)
        names = command_of(words)
        return [sys.executable, "-m", "zbroker", *names, f"--timeout={PATIENCE}", *words[len(names) :], *arguments]
