"""A command's descendants in a Job Object, and the standard streams of Windows."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.patience import PATIENCE

from zbroker.base.system.children import Child, Keeper
from zbroker.base.system.locks import lock_file
from zbroker.base.system.node_processes import start_python
from zbroker.base.system.terminal import is_pipe_unread, is_terminal, wait_for_input
from zbroker.testing.nodes import wait_for

pytestmark = [pytest.mark.platforms("windows"), pytest.mark.processes]

HOLDER = """
import msvcrt, os, pathlib, time
descriptor = os.open("held", os.O_RDWR | os.O_CREAT)
msvcrt.locking(descriptor, msvcrt.LK_LOCK, 2**31 - 1)
pathlib.Path("began").touch()
time.sleep(600)
"""
"""Holds a lock for as long as it lives."""
LEAVER = """
import os, subprocess, sys, time
subprocess.Popen([sys._base_executable, "holder.py"])
while not os.path.exists("began"):
    time.sleep(0.02)
os._exit(int(sys.argv[1]))
"""


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("holder.py").write_text(HOLDER)
    Path("bake.bat").write_text(f'@"{sys.executable}" holder.py\n')


def is_gone() -> bool:
    """Returns whether the holder has ended."""
    with open("held", "rb") as file:
        try:
            lock_file(file.fileno())
        except BlockingIOError:
            return False
    return True


@contextlib.contextmanager
def baking() -> Iterator[Child]:
    with Keeper() as keeper, contextlib.closing(keeper.start(["./bake.bat"])) as child:
        wait_for(Path("began").exists, PATIENCE, "the program of the batch file")
        assert (child.wait(0), is_gone()) == (None, False)
        yield child


@pytest.mark.parametrize("how", ["kill", "time limit"])
def test_the_program_of_a_batch_file_ends_with_it(how: str) -> None:
    with baking() as child:
        child.kill() if how == "kill" else child.kill_after(0.1)
        assert child.wait(PATIENCE) == -9
        wait_for(is_gone, PATIENCE, "the program to end")


@pytest.mark.parametrize("status", [0, 3])
def test_only_a_command_that_succeeds_may_leave_children(status: int) -> None:
    with Keeper() as keeper:
        command = [sys._base_executable, "-c", LEAVER, str(status)]
        with contextlib.closing(keeper.start(command, may_leave_children=True)) as child:
            assert child.wait(PATIENCE) == status
        del child  # this closes its job
        wait_for(lambda: is_gone() == bool(status), PATIENCE, "only the child of a failed command to end")
    wait_for(is_gone, PATIENCE, "the child to end with the keeper")


def test_commands_end_when_their_owner_is_killed() -> None:
    program = "from zbroker.base.system.children import Keeper; k = Keeper(); k.start(['bake.bat']).wait()"
    with start_python(["-c", program], stdin=subprocess.DEVNULL) as owner:
        try:
            wait_for(Path("began").exists, PATIENCE, "the program of the batch file")
        finally:
            owner.kill()
    wait_for(is_gone, PATIENCE, "the program to end")


def test_a_pipe_says_whether_it_has_input_and_a_reader() -> None:
    reader, writer = os.pipe()
    assert (wait_for_input(reader, 0.05), is_pipe_unread(writer, wait=False)) == (False, False)
    os.write(writer, b"x")
    assert wait_for_input(reader, 0)
    os.close(reader)
    assert is_pipe_unread(writer, wait=False)
    os.close(writer)

    reader, writer = os.pipe()
    os.close(writer)
    assert wait_for_input(reader, 0)
    os.close(reader)


def test_nul_is_neither_a_terminal_nor_a_pipe() -> None:
    with open(os.devnull, "wb") as nothing:
        assert (is_terminal(nothing), is_pipe_unread(nothing.fileno(), wait=True)) == (False, False)
