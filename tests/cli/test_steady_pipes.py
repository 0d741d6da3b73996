"""`produce` on a pipe that stays open: its lines flow, and a signal loses no complete line."""

import io
import itertools
import json
import os
import signal
import sys
import threading
import time

import pytest
from support.bridges import values
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.base.system import WINDOWS
from zbroker.base.system.signals import signal_main_thread
from zbroker.cli.commands import produce
from zbroker.cli.loading import file_loading, standard_input
from zbroker.cli.loading.standard_input import stopping_between_chunks
from zbroker.cli.root import cli
from zbroker.testing.nodes import running_node, wait_for

pytestmark = pytest.mark.skipif(WINDOWS, reason="a signal does not end a read there")

NUMBERS = itertools.count()
FORMATS = {
    "bytes": ([], b"", b'{"n":%d}\n'),
    "null": (["--null"], b"", b'{"n":%d}\0'),
    "text": (["--text"], b"", b'{"n":%d}\r\n'),
    "keys": (["--key-separator", "="], b"", b'k={"n":%d}\n'),
    "json": (["--json"], b"", b'{"value":{"n":%d}}\n'),
    "jsonl": (["--jsonl"], b"", b'{"n":%d}\n'),
    "list": (["--jsonl"], b"[\n", b'{"n":%d},\n'),
    "csv": (["--csv"], b"n,s\n", b"%d,on\n"),
}


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as node:
        yield node.servers


@pytest.fixture(autouse=True)
def _ctrl_c_raises():
    """A shell makes the programs that it starts in the background ignore Ctrl-C."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.fixture
def pipe():
    out, into = os.pipe()
    with open(out, "rb") as source, open(into, "wb", buffering=0) as writer:
        yield source, writer


class Command:
    """`produce` in this process, with a pipe as its input."""

    def __init__(self, servers, pipe, folder):
        self.source, self.writer = pipe
        self._servers = servers
        self._topic = f"pipe-{next(NUMBERS)}"
        self._ways = {"direct": [], "once": ["--once", "sensor"], "outbox": ["--outbox", str(folder / "outbox.db")]}
        with Admin(servers, PATIENCE) as admin:
            admin.create_topic(self._topic)

    def run(self, way, *options):
        """Returns the exit status. What stays in an outbox is then uploaded."""
        status = self._call(self.source, *self._ways[way], *options)
        if way == "outbox":
            assert self._call(io.BytesIO(), *self._ways[way]) == 0
        return status

    def stored(self):
        return [json.loads(value)["n"] for value in values(self._servers, self._topic)]

    def _call(self, source, *options):
        text = io.TextIOWrapper(source)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "stdin", text)
            with pytest.raises(SystemExit) as ended:
                cli.main(["produce", self._topic, "--servers", self._servers, *options])
        text.detach()
        return ended.value.code


@pytest.fixture
def command(servers, pipe, tmp_path):
    return Command(servers, pipe, tmp_path)


@pytest.mark.parametrize("form", FORMATS)
@pytest.mark.parametrize("way", ["direct", "once", "outbox"])
@pytest.mark.long_cases("once-[bntkl]*", "outbox-[bntkl]*")
def test_lines_are_stored_while_more_keep_coming(command, form, way):
    options, head, line = FORMATS[form]
    written, seen = [], []

    def sensor():
        with command.writer:
            command.writer.write(head)
            while not seen and len(written) < 500:
                command.writer.write(line % len(written))
                written.append(len(written))
                time.sleep(0.02)
                seen.extend(command.stored())
            command.writer.write(b"]" if form == "list" else b"")

    thread = threading.Thread(target=sensor)
    thread.start()
    status = command.run(way, *options, *(["--finished"] if way == "once" else []))
    thread.join()
    assert seen, "nothing was stored before the pipe's end"
    assert (status, command.stored()) == (0, written)


@pytest.mark.parametrize("form", FORMATS)
@pytest.mark.parametrize("way", ["direct", "once", "outbox"])
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["term", "int"])
@pytest.mark.long_cases("int-*-[ntkl]*")
def test_a_signal_just_after_a_read_loses_no_complete_line(command, form, way, number, monkeypatch):
    """The signal also kills the writer, within a line."""
    options, head, line = FORMATS[form]
    command.writer.write(head + line % 0 + line % 1)
    module = file_loading if form in ("csv", "jsonl", "list") else produce
    chunks = module._chunks

    def signalled(*arguments):
        for chunk in chunks(*arguments):
            if not command.writer.closed:
                command.writer.write(line % 2 + (line % 345)[:-3])
                command.writer.close()
                signal.raise_signal(number)
            yield chunk

    monkeypatch.setattr(module, "_chunks", signalled)
    assert (command.run(way, *options), command.stored()) == (128 + number, [0, 1, 2])


def test_a_short_pipe_is_checked_before_anything_is_sent(command, capsys):
    command.writer.write(b'{"n":1}\n{"n":2}\n{"n":}\n')
    command.writer.close()
    assert (command.run("direct", "--jsonl"), command.stored()) == (1, [])
    assert "line 3" in capsys.readouterr().err


@pytest.mark.parametrize("way", ["direct", "once"])
def test_a_signal_ends_a_command_that_waits_for_its_next_line(command, way, monkeypatch):
    monkeypatch.setattr(standard_input, "HOLD_S", 10 * PATIENCE)

    def stop():
        wait_for(command.stored, PATIENCE)
        signal_main_thread(signal.SIGTERM)

    threading.Thread(target=stop).start()
    command.writer.write(b'{"n":1}\n{"n":2')
    assert (command.run(way), command.stored()) == (143, [1])


def be_stuck_after(pipe, signals, steps):
    with stopping_between_chunks(pipe[0]):
        for step in range(signals):
            signal.raise_signal(signal.SIGINT)
            steps.append(step)
        threading.Event().wait(PATIENCE)
        steps.append("waited in vain")


@pytest.mark.slow
def test_a_signal_does_not_wait_for_ever_for_a_full_buffer(pipe, monkeypatch):
    monkeypatch.setattr(standard_input, "HOLD_S", 0.2)
    steps = []
    with pytest.raises(KeyboardInterrupt):
        be_stuck_after(pipe, 1, steps)
    assert "waited in vain" not in steps


def test_a_second_ctrl_c_does_not_wait(pipe):
    steps = []
    with pytest.raises(KeyboardInterrupt):
        be_stuck_after(pipe, 2, steps)
    assert steps == [0]
