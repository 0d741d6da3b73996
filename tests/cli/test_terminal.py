"""Standard streams that are closed, full or not read any more, and signals that end a command: a sentence and an exit
status, never a traceback.
"""

from __future__ import annotations

import io
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from zbroker.cli import terminal
from zbroker.cli.root import handle_error
from zbroker.cli.terminal import Terminated, signals_as_interrupts

CLOSED = "standard output is closed; redirect it to a file, or to /dev/null if you do not need it"
FULL = "standard output: No space left on device"


def shell(command: str) -> tuple[int, str]:
    """Exit status of the first process, and what it says."""
    done = subprocess.run(
        ["bash", "-c", f"{sys.executable} -m zbroker {command}; exit ${{PIPESTATUS[0]}}"],
        stderr=subprocess.PIPE, stdout=subprocess.DEVNULL, stdin=subprocess.DEVNULL, check=False, timeout=30,
    )  # fmt: skip
    return done.returncode, done.stderr.decode()


@pytest.mark.parametrize(
    ("redirection", "status", "said"),
    [
        (">&-", 1, CLOSED),
        ("> /dev/full", 1, FULL),
        ("| true", 0, ""),
        ("2>&-", 0, ""),
        ("<&-", 0, ""),
        (">&- 2>&- <&-", 1, ""),
    ],
)
def test_writing_to_a_closed_or_full_stream(redirection: str, status: int, said: str) -> None:
    if "full" in redirection and not Path("/dev/full").exists():
        pytest.skip("this system has no /dev/full")
    expected = f"zbroker: error: {said}\n" if said else ""
    assert shell(f"completion bash {redirection}") == (status, expected)


@pytest.mark.parametrize("redirection", ["2>&-", "2> /dev/full"])
def test_the_exit_status_without_standard_error(redirection: str) -> None:
    if "full" in redirection and not Path("/dev/full").exists():
        pytest.skip("this system has no /dev/full")
    assert shell(f"config check nowhere.yaml {redirection}") == (1, "")


def test_consume_without_standard_output_does_not_even_begin() -> None:
    assert shell("consume t >&-") == (1, f"zbroker: error: {CLOSED}\n")


def test_the_descriptor_of_a_closed_stream_is_given_to_nobody() -> None:
    code = (
        "import os; from zbroker.cli import terminal; terminal.open_missing_streams(); "
        "os._exit(0 if os.open('/', 0) > 2 else 1)"
    )
    command = f'{sys.executable} -c "{code}" >&- 2>&- <&-'
    assert subprocess.run(["bash", "-c", command], check=False).returncode == 0


def test_a_pipe_that_does_not_block_is_waited_for() -> None:
    """As another process may leave a terminal or a pipe that it shares."""
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    code = (
        "import sys; from zbroker.cli import terminal; terminal.open_missing_streams(); "
        "sys.stdout.write('x' * 1_000_000); sys.stdout.flush()"
    )
    with subprocess.Popen([sys.executable, "-c", code], stdout=writing) as process:
        os.close(writing)
        with os.fdopen(reading, "rb") as pipe:
            assert len(pipe.read()) == 1_000_000
    assert process.returncode == 0


def test_who_is_asked_to_end_does_not_wait_for_a_reader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A pager that stands still takes nothing more: what is left in the buffer would be waited for, for ever."""
    monkeypatch.setattr(terminal._Output, "discarded", False)
    with open(tmp_path / "out", "w") as file:
        raw = terminal._Output(file.fileno(), "w", closefd=False)
        monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(io.BufferedWriter(raw)))
        sys.stdout.write("the rest")
        assert handle_error(Terminated(signal.SIGTERM)) == 143
    assert (tmp_path / "out").read_text() == ""


class Interrupted:
    """A destructor in which a signal comes."""

    def __init__(self, number: signal.Signals) -> None:
        self.number = number

    def __del__(self) -> None:
        signal.raise_signal(self.number)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows ends whoever gets SIGTERM")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_in_a_destructor_ends_the_command_all_the_same(number: signal.Signals) -> None:
    """Python lets no exception out of there."""

    def work() -> None:
        Interrupted(number)
        time.sleep(20)

    with signals_as_interrupts(), pytest.raises(KeyboardInterrupt) as caught:
        work()
    assert getattr(caught.value, "number", signal.SIGINT) == number
