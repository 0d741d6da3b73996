"""A send that keeps the GIL does the same as a send that releases it."""

from __future__ import annotations

import socket
import sys
import threading

import pytest
import zmq

from zbroker.base import gil_send
from zbroker.base.gil_send import WakeupWriter, send_keeping_gil
from zbroker.base.zmq_calls import MORE, NOBLOCK


@pytest.fixture
def ends():
    with zmq.Context() as context, context.socket(zmq.PAIR) as near, context.socket(zmq.PAIR) as far:
        near.linger = 0
        far.rcvtimeo = 20_000
        far.bind("inproc://far")
        near.connect("inproc://far")
        yield near, far


@pytest.mark.parametrize("finds_libzmq", [True, False])
def test_frames_and_errors_are_the_same_on_both_paths(ends, monkeypatch, finds_libzmq):
    if not finds_libzmq:
        monkeypatch.setattr(gil_send, "_zmq_send", None)
    near, far = ends
    frames = [b"", b"\0a\0", bytearray(range(256)) * 200, memoryview(b"abcd")[1:3]]
    for frame in frames:
        send_keeping_gil(near, frame, MORE)
    send_keeping_gil(near, b"last", NOBLOCK)
    assert far.recv_multipart() == [*frames, b"last"]
    with near.context.socket(zmq.DEALER) as unconnected, pytest.raises(zmq.Again):
        send_keeping_gil(unconnected, b"x", 0)
    with pytest.raises(zmq.ZMQError) as raised:
        send_keeping_gil(unconnected, b"x", NOBLOCK)
    assert raised.value.errno == zmq.ENOTSOCK


@pytest.fixture
def wakeup():
    reader, end = socket.socketpair()
    with reader, end:
        end.setblocking(False)
        yield reader, WakeupWriter(end)


@pytest.mark.parametrize("method", ["wake", "wake_keeping_gil"])
def test_a_wakeup_writes_a_byte_but_never_to_a_reused_descriptor(wakeup, method):
    reader, writer = wakeup
    wake = getattr(writer, method)
    wake()
    assert reader.recv(10) == b"\0"
    writer.close()
    first, second = socket.socketpair()
    with first, second:
        wake()
        first.send(b"1")
        second.send(b"2")
        assert (second.recv(10), first.recv(10)) == (b"1", b"2")


@pytest.mark.skipif(sys.platform != "linux", reason="ctypes may not find libzmq here")
@pytest.mark.skipif(not getattr(sys, "_is_gil_enabled", lambda: True)(), reason="this Python has no GIL")
def test_no_other_thread_runs_during_a_send(ends, wakeup):
    may_run, ran = threading.Event(), []
    other = threading.Thread(target=lambda: ran.append(may_run.wait()))
    interval = sys.getswitchinterval()
    sys.setswitchinterval(100)
    try:
        other.start()
        may_run.set()
        for _ in range(20_000):
            send_keeping_gil(ends[0], b"x", MORE)
            wakeup[1].wake_keeping_gil()
        assert not ran
    finally:
        sys.setswitchinterval(interval)
        other.join()
