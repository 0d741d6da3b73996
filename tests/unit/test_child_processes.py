"""Commands of a `Keeper`, signals for a block, and children that a handler has forked."""

import os
import signal
import subprocess
import sys
from contextlib import closing

import psutil
import pytest
from support.patience import PATIENCE

from zbroker.base.signals import handling_signals, not_handled, not_ignored
from zbroker.base.system.children import Keeper
from zbroker.testing.nodes import wait_for

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="descendants are followed only on Linux")

ESCAPE = "(setsid sh -c 'echo $$; exec sleep 600' &)"
"""Starts a process in another session whose parent is gone, and prints its id."""


@pytest.fixture
def keeper():
    with Keeper() as keeper:
        yield keeper


def start(keeper, script, **options):
    """Returns the command, and its first line of output."""
    reader, writer = os.pipe()
    with open(reader, "rb") as output:
        with open(writer, "wb"):
            child = keeper.start(["sh", "-c", script], stdout=writer, **options)
        return closing(child), output.readline().strip()


@pytest.mark.slow
def test_a_command_gets_its_input_variables_and_folder(keeper, tmp_path):
    env = os.environ | {"WORD": os.fsdecode(b"\xff\xc3\x84")}
    started, line = start(
        keeper, "echo $(wc -c) $WORD $PWD; exit 3", value=bytes(1 << 20), env=env, folder=str(tmp_path)
    )
    with started as child:
        assert (child.wait(PATIENCE), line) == (3, b"1048576 \xff\xc3\x84 " + bytes(tmp_path.resolve()))


def test_a_command_that_cannot_start_raises(keeper):
    with pytest.raises(FileNotFoundError):
        keeper.start(["/no/such/program"])
    with pytest.raises(OSError, match="null byte"):
        keeper.start(["true", "\0"])


@pytest.mark.slow
def test_a_kill_ends_the_descendants_of_that_command_only(keeper):
    first, escaped = start(keeper, f"{ESCAPE}; sleep 600")
    second, other = start(keeper, f"{ESCAPE}; sleep 600")
    with first as child, second:
        assert child.wait(0) is None
        child.kill()
        assert child.wait(PATIENCE) == -signal.SIGKILL
        assert (psutil.pid_exists(int(escaped)), psutil.pid_exists(int(other))) == (False, True)
        keeper.close()
        assert not psutil.pid_exists(int(other))


@pytest.mark.slow
@pytest.mark.parametrize(("status", "may_leave", "runs_on"), [(0, True, True), (1, True, False), (0, False, False)])
def test_only_a_command_that_succeeds_may_leave_children(keeper, status, may_leave, runs_on):
    script = f"trap 'exit {status}' TERM; {ESCAPE}; sleep 600 & wait"
    started, escaped = start(keeper, script, may_leave_children=may_leave)
    with started as child:
        child.send_signal(signal.SIGTERM)
        assert (child.wait(PATIENCE), psutil.pid_exists(int(escaped))) == (status, runs_on)
    keeper.close()
    assert not psutil.pid_exists(int(escaped))


@pytest.mark.slow
def test_a_command_ends_if_its_guard_is_killed_and_a_killed_keeper_is_replaced(keeper):
    started, guard = start(keeper, "echo $PPID; sleep 600")
    helper = psutil.Process(int(guard)).parent()
    with started as child:
        os.kill(int(guard), signal.SIGKILL)
        assert child.wait(PATIENCE) == -signal.SIGKILL
        wait_for(lambda: not psutil.pid_exists(child.pid), PATIENCE)
    helper.kill()
    wait_for(lambda: helper.status() == psutil.STATUS_ZOMBIE, PATIENCE)
    with closing(keeper.start(["true"])) as child:
        assert child.wait(PATIENCE) == 0


def test_a_command_ends_with_its_group_if_keeper_and_guard_are_killed_at_once(keeper):
    started, line = start(keeper, "sleep 600 & echo $PPID $$ $!; wait")
    guard, *group = (psutil.Process(int(pid)) for pid in line.split())

    def has_ended(process):
        try:
            return process.status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    with started:
        helper = guard.parent()
        helper.suspend()  # so that neither notices the other's end
        wait_for(lambda: helper.status() == psutil.STATUS_STOPPED, PATIENCE)
        guard.kill()
        helper.kill()
        wait_for(lambda: all(map(has_ended, group)), PATIENCE)


@pytest.mark.slow
def test_a_command_is_killed_at_its_last_deadline(keeper):
    started, _ = start(keeper, "trap 'exit 3' TERM; echo; sleep 600 & wait")
    with started as child:
        child.kill_after(1e30)
        child.send_signal(signal.SIGTERM)
        assert child.wait(PATIENCE) == 3
    started, escaped = start(keeper, f"{ESCAPE}; sleep 600")
    with started as child:
        child.kill_after(600)
        child.kill_after(0.01)
        assert child.wait(PATIENCE) == -signal.SIGKILL
        assert not psutil.pid_exists(int(escaped))


def test_signals_are_taken_for_a_block():
    got = []
    with handling_signals(not_handled([signal.SIGUSR1]), got.append):
        assert (not_handled([signal.SIGUSR1]), not_ignored([signal.SIGUSR1])) == ([], [signal.SIGUSR1])
        signal.raise_signal(signal.SIGUSR1)
    assert (got, signal.getsignal(signal.SIGUSR1)) == ([signal.SIGUSR1], signal.SIG_DFL)


FORKS = """
import os, signal, sys, time
from zbroker.base.forks import exit_if_forked
from zbroker.cli.terminal import signals_as_interrupts
from zbroker.streams.worker.signals import stopped_by_signals

def terminated():
    signal.raise_signal(signal.SIGTERM)
    time.sleep(60)

pid, statuses = os.getpid(), []
with signals_as_interrupts(), stopped_by_signals(print):
    for function in terminated, int, sys.exit, lambda: sys.exit(3), lambda: sys.exit("why"), lambda: 1 / 0:
        if child := os.fork():
            statuses.append(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
            continue
        try:
            function()
        except BaseException as error:
            exit_if_forked(pid, error)
        exit_if_forked(pid)
print(statuses)
"""


def test_a_forked_child_ends_as_it_would_outside_a_worker():
    done = subprocess.run([sys.executable, "-c", FORKS], capture_output=True, text=True, timeout=PATIENCE, check=True)
    assert done.stdout == "[-15, 0, 0, 3, 1, 1]\n"
    assert done.stderr.startswith("why\nTraceback")
