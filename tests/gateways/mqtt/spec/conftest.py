"""Clients that speak the `version` of their test."""

from __future__ import annotations

from functools import partial

import pytest
from gateways.mqtt.packets import CONNACK, DISCONNECT


@pytest.fixture
def connect(rig, version):
    """Takes the arguments of `Rig.connect`."""
    return partial(rig.connect, version=version)


@pytest.fixture
def listen(connect):
    """Returns a new client that has subscribed to a filter."""

    def subscriber(topic_filter="#", options=2, client_id="", **connect_options):
        client = connect(client_id, **connect_options)
        assert client.subscribe(topic_filter, options) == options & 3
        return client

    return subscriber


@pytest.fixture
def assert_ends(rig, connect, version):
    """Checks that each of some packets ends an accepted connection and stores nothing. MQTT 5 is told the reason."""

    def check(reason, *bad_packets):
        for data in bad_packets:
            client = connect()
            client.send(data)
            assert client.is_closed, data
            assert [(one.kind, one.reason) for one in client.take()] == [(DISCONNECT, reason)] * (version == 5), data
        assert rig.values() == []

    return check


@pytest.fixture
def assert_refused(rig, version):
    """Checks that each of some faulty CONNECTs ends its connection. Only MQTT 5 gets a CONNACK for that."""

    def check(reason, *bad_packets):
        for data in bad_packets:
            client = rig.open(version=version)
            client.send(data)
            assert client.is_closed, data
            assert [(one.kind, one.reason) for one in client.take()] == [(CONNACK, reason)] * (version == 5), data
        assert rig.values() == []

    return check
