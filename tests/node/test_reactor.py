"""The order of a turn's steps, on a machine that takes 5 ms for each message."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import zmq

from zbroker.node import reactor
from zbroker.node.peers import peer_transport

MESSAGE_MS, ELECTION_TIMEOUT_MS = 5, 600


@pytest.fixture
def read_in_one_turn(monkeypatch):
    """Returns a function that queues messages on a lane, runs one turn, and returns how many the broker got."""
    broker = MagicMock(state="serving", due=None)
    broker.settings.election_timeout = ELECTION_TIMEOUT_MS
    clock = SimpleNamespace(monotonic_ns=lambda: broker.on_peer_message.call_count * MESSAGE_MS * 10**6, time_ns=int)
    monkeypatch.setattr(reactor, "time", clock)
    monkeypatch.setattr(peer_transport, "time", clock)
    monkeypatch.setattr(reactor, "HeapKeeper", MagicMock)

    def run(lane, count):
        peers = MagicMock(due=None, _key=None, pulls={"control": None, "data": None, lane: pull})
        peers.receive = partial(peer_transport.ZmqPeerTransport.receive, peers)
        monkeypatch.setattr(reactor, "Poller", lambda: MagicMock(poll=lambda *_: {pull}))
        for _ in range(count):
            push.send(b"message")
        loop = reactor.Reactor(
            broker, MagicMock(), peers, MagicMock(run_inline=list), stop_requested=lambda: True, waker=MagicMock(),
            on_tick=MagicMock(), memory=MagicMock(), connection_limiter=MagicMock(),
        )  # fmt: skip
        loop.run(stop_timeout_ms=0)
        return broker.on_peer_message.call_count

    with zmq.Context() as context, context.socket(zmq.PULL) as pull, context.socket(zmq.PUSH) as push:
        pull.bind("inproc://lane")
        push.connect("inproc://lane")
        yield run


def test_a_slow_node_reads_the_waiting_answers_in_one_turn(read_in_one_turn):
    assert read_in_one_turn("control", 50) == 50


def test_a_flood_of_answers_leaves_time_for_the_next_heartbeat(read_in_one_turn):
    assert 0 < read_in_one_turn("control", 250) * MESSAGE_MS < 0.6 * ELECTION_TIMEOUT_MS


def test_records_do_not_make_a_turn_long(read_in_one_turn):
    assert 0 < read_in_one_turn("data", 50) * MESSAGE_MS < 20
