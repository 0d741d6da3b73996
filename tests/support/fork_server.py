"""A program that imports zbroker once, and forks a process for each node or command that a test asks for.

forks.py starts it, and fork_client.py describes the requests. It refuses a request whenever a fork could differ from a
new Python in what the process inherits, and the client then starts a new Python. It ends when standard input closes.
"""

import contextlib
import fcntl
import gc
import importlib
import io
import marshal
import os
import pkgutil
import re
import runpy
import select
import signal
import socket
import sys
import tempfile
import time
from pathlib import Path

import click

from zbroker.cli.root import cli

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("zbroker.client", "zbroker.node")
"""Imported before the fork, with the commands. pyarrow and DuckDB stay out: they start threads, which a fork loses."""
READ_AT_START = ("PYTHON", "LANG", "LC_", "LD_", "MALLOC_", "COVERAGE_")
"""The beginnings of the environment variables that come too late for a running Python."""
DESCRIPTORS_MAX = 253
"""Linux passes no more in one message."""


def import_packages():
    context = click.Context(cli)
    for name in cli.list_commands(context):
        cli.get_command(context, name)
    for name in PACKAGES:
        package = importlib.import_module(name)
        for module in pkgutil.walk_packages(package.__path__, f"{name}."):
            importlib.import_module(module.name)
    assert len(os.listdir("/proc/self/task")) == 1, "an import has started a thread, so forking is not safe"


def inheritance(thread, variables):
    """Returns what a new Python would get from a thread, and a fork gets from this server instead."""
    folder = Path(f"/proc/{thread}")
    status = (folder / "status").read_text()
    return (
        re.findall(r"(?m)^(?:Umask|Uid|Gid|CapEff|SigBlk|SigIgn|Cpus_allowed):.*", status),
        (folder / "limits").read_text(),
        [(folder / "ns" / name).readlink() for name in ("net", "mnt", "uts")],
        {name: value for name, value in variables.items() if name.startswith(READ_AT_START)},
    )


def can_fork(request):
    # Forks share the seed of `hash`, and a stream app has to find its state under any seed.
    if request["argv"][1:3] == ["app", "run"]:
        return False
    folder = Path(request["cwd"])
    has_other_zbroker = folder != ROOT and (folder / "zbroker").exists()
    if has_other_zbroker or not folder.is_dir():
        return False
    try:
        return inheritance(request["thread"], request["env"]) == inheritance(os.getpid(), os.environ)
    except OSError:
        return False


def serve(listener):
    """Answers requests. Returns only in a forked process, which is then ready to run its command."""
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        connection, _ = listener.accept()
        with connection:
            helper = os.fork()
            if helper == 0:
                listener.close()
                answer(connection)
                return
            # The client reads until the connection closes, and by then the helper's orphan has its new parent.
            os.waitpid(helper, 0)
    sys.exit()


def answer(connection):
    """Forks an orphan for a request, and ends this process. Returns in the process of the command."""
    _, descriptors, _, _ = socket.recv_fds(connection, 1, DESCRIPTORS_MAX)
    with connection.makefile("rb") as stream:
        request = marshal.load(stream)
    if not can_fork(request) or os.fork():
        os._exit(0)
    if request["report_status"] and (child := os.fork()):
        for descriptor in descriptors:
            os.close(descriptor)
        report_status(child, connection)
        os._exit(0)
    if request["new_session"]:
        os.setsid()
    connection.sendall(b"%d\n" % os.getpid())
    connection.close()
    take_descriptors(dict(zip(request["descriptors"], descriptors, strict=True)))
    take_surroundings(request)


def report_status(child, connection):
    """Sends the child's exit status when the child ends. If the client ends first, the child's group is killed."""
    if connection in select.select([connection, os.pidfd_open(child)], [], [])[0]:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child, signal.SIGKILL)
    _, status = os.waitpid(child, 0)
    with contextlib.suppress(ConnectionError):
        connection.sendall(b"%d\n" % os.waitstatus_to_exitcode(status))


def take_descriptors(received):
    """Gives each received descriptor the number that is its key, and opens the standard streams as Python does."""
    out_of_the_way = max(received) + 1
    moved = {number: fcntl.fcntl(each, fcntl.F_DUPFD, out_of_the_way) for number, each in received.items()}
    for descriptor in received.values():
        os.close(descriptor)
    for number, descriptor in moved.items():
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.stdin = sys.__stdin__ = reopen(sys.stdin)
    sys.stdout = sys.__stdout__ = reopen(sys.stdout)
    sys.stderr = sys.__stderr__ = reopen(sys.stderr)


def reopen(old):
    """Returns a new standard stream, since the old stream remembers whether its file could seek or was a terminal."""
    raw = io.FileIO(old.fileno(), old.mode, closefd=False)
    raw.name = old.name
    binary = raw if isinstance(old.buffer, io.FileIO) else type(old.buffer)(raw)
    by_line = not old.write_through and (raw.isatty() or old is sys.stderr)
    stream = io.TextIOWrapper(binary, old.encoding, old.errors, "\n", by_line, old.write_through)
    stream.mode = old.mode
    return stream


def take_surroundings(request):
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    time.tzset()
    tempfile.tempdir = None
    sys.argv = request["argv"]
    if sys.argv[0] == "-m":
        sys.path.insert(0, os.getcwd())


if __name__ == "__main__":
    gc.disable()
    import_packages()
    gc.freeze()  # a collection would copy every page that the forks share
    gc.enable()
    serve(socket.socket(fileno=int(sys.argv[1])))
    runpy.run_module("zbroker", run_name="__main__", alter_sys=sys.argv[0] == "-m")
