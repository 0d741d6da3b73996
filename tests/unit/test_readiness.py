"""Waiting for descriptors with small and with large numbers."""

import contextlib
import fcntl
import resource
import socket
from pathlib import Path

import pytest

import zbroker
from zbroker.base.system.readiness import FD_SETSIZE, wait_until_ready


@pytest.fixture(params=[3, FD_SETSIZE])
def pair(request):
    """Yields two connected sockets. The first has a descriptor of at least the given number."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= limits[0] < 2 * FD_SETSIZE:
        resource.setrlimit(resource.RLIMIT_NOFILE, (2 * FD_SETSIZE, limits[1]))
    low, peer = socket.socketpair()
    with low, peer, socket.socket(fileno=fcntl.fcntl(low, fcntl.F_DUPFD_CLOEXEC, request.param)) as own:
        yield own, peer
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_reading_and_writing_are_told_apart(pair):
    own, peer = pair
    assert wait_until_ready([own], [], 0.001) == ([], [])
    assert wait_until_ready([own], [own]) == ([], [own])
    own.setblocking(False)
    with contextlib.suppress(BlockingIOError):
        while True:
            own.send(bytes(1 << 16))
    peer.send(b".")
    assert wait_until_ready([own.fileno()], [own.fileno()]) == ([own.fileno()], [])


def test_a_closed_peer_makes_a_socket_readable(pair):
    own, peer = pair
    peer.close()
    assert wait_until_ready([own], []) == ([own], [])


@pytest.mark.slow
def test_no_other_module_calls_select():
    files = Path(zbroker.__file__).parent.rglob("*.py")
    callers = {file.name for file in files if b"select.select(" in file.read_bytes()}
    assert callers == {"readiness.py", "waiting.py"}  # the second only on Windows, where any number works
