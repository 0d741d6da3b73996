"""The waiting that Windows uses works with sockets on every system, so it is tested on all."""

import contextlib
import select
import selectors
import socket

import pytest
from support.patience import PATIENCE

from zbroker.base.system.sockets import CONNECTING
from zbroker.base.system.waiting import READABLE, SelectDescriptors, SelectInnerSelector, Waker


@pytest.fixture
def waiting():
    """An outer and an inner selector, and the waker that the outer one has."""
    with contextlib.closing(SelectDescriptors()) as outer, SelectInnerSelector() as inner:
        waker = Waker()
        outer.register(inner.fileno(), READABLE)
        outer.register(waker.reader, READABLE)
        yield outer, inner, waker
        waker.close()


@pytest.mark.parametrize("calls", [1, 1000])
def test_one_wait_takes_all_calls(calls):
    with contextlib.closing(Waker()) as waker:
        for _ in range(calls):
            waker.wake()
        assert select.select([waker.reader], [], [], PATIENCE)[0]
        waker.wait(PATIENCE)
        assert not select.select([waker.reader], [], [], 0)[0]


def test_a_waker_is_readable_until_it_is_drained(waiting):
    outer, _, waker = waiting
    assert outer.poll(0, 2) == []
    waker.wake()
    assert outer.poll(PATIENCE, 2) == [(waker.reader, READABLE)]
    waker.drain()
    assert outer.poll(0, 2) == []
    with pytest.raises(BlockingIOError):
        waker.drain()


def test_an_inner_selector_is_readable_when_one_of_its_sockets_is(waiting):
    outer, inner, _ = waiting
    reader, writer = socket.socketpair()
    with reader, writer:
        inner.register(reader, selectors.EVENT_READ)
        assert outer.poll(0, 2) == []
        writer.send(b"x")
        assert outer.poll(PATIENCE, 2) == [(inner.fileno(), READABLE)]
        inner.unregister(reader)
        assert outer.poll(0, 2) == []


def test_an_inner_selector_is_readable_when_a_connect_has_ended(waiting):
    outer, inner, _ = waiting
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as probe:
        probe.setblocking(False)
        assert probe.connect_ex(listener.getsockname()) in (0, CONNECTING)
        inner.register(probe, selectors.EVENT_WRITE)
        assert outer.poll(PATIENCE, 2) == [(inner.fileno(), READABLE)]
