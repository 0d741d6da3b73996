"""A turn that stops reading subscriptions at one of its limits does not stop the pushes."""

import os
import time

import pytest
import zmq
from support.patience import PATIENCE

from zbroker.node.listeners.subscriptions import Subscriptions
from zbroker.shared.security.keys import cluster_key, find_key
from zbroker.testing.nodes import running_node


def test_pushes_go_on_if_the_time_ends_just_behind_the_last_subscription(monkeypatch):
    def allow_slowly(_key, _subject):
        monkeypatch.setattr(time, "monotonic_ns", lambda: until_ns + 1)
        return True

    until_ns = time.monotonic_ns() + PATIENCE * 10**9
    with zmq.Context() as context, context.socket(zmq.XPUB) as xpub, context.socket(zmq.SUB) as display:
        subscriptions = Subscriptions(xpub, manual=True)
        xpub.bind("inproc://pushes")
        display.connect("inproc://pushes")
        display.subscribe(b"ovens/0/")
        assert xpub.poll(PATIENCE * 1000)
        assert list(subscriptions.read(10, allow_slowly, until_ns)) == []
        assert (subscriptions.is_safe, subscriptions.has_more) == (True, True)
        assert list(subscriptions.read(10, allow_slowly)) == [b"ovens/0/"]
        assert not subscriptions.has_more


@pytest.mark.real_starts
def test_a_node_finishes_subscriptions_although_their_socket_is_empty(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("from zbroker.node import reactor\nreactor.SUBSCRIPTIONS_A_TURN = 1\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    cluster_key(tmp_path / "cluster.key").write()
    with (
        running_node(tmp_path / "node", key=tmp_path / "cluster.key") as node,
        zmq.Context() as context,
        context.socket(zmq.SUB) as display,
    ):
        key = find_key(node.key)
        key.connect(display, key.cluster[0])
        display.subscribe(b"!cluster/")
        display.connect(f"tcp://127.0.0.1:{node.port + 1}")
        assert display.poll(PATIENCE * 1000)
