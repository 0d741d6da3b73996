"""Devices for the MQTT server, made of paho's client."""

from __future__ import annotations

import contextlib
import itertools
import time

import paho.mqtt.client as paho

from support.patience import PATIENCE
from zbroker.testing.nodes import wait_for

ATTEMPT_S = 15
"""How long a device that has several addresses waits for one of them."""


@contextlib.contextmanager
def connected(address, login=(), session="", received=None, timeout=PATIENCE):
    """Yields a client that a server has accepted.

    Args:
        login: the user's name and password, if there are keys.
        session: the client id of a persistent session.
        received: a list for each message's MQTT topic and payload.
    """
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, session, clean_session=not session)
    if login:
        client.username_pw_set(*login)
    if received is not None:
        client.on_message = lambda _client, _data, message: received.append((message.topic, bytes(message.payload)))
    host, _, port = address.rpartition(":")
    client.reconnect_delay_set(0.1, 0.5)
    client.connect(host, int(port))
    client.loop_start()
    try:
        wait_for(client.is_connected, timeout, f"the MQTT server at {address} to accept a client")
        yield client
    finally:
        client.disconnect()
        client.loop_stop()


def subscribe(client, topic_filter):
    """Subscribes with QoS 1, and returns when that is granted."""
    answers = []
    client.on_subscribe = lambda _client, _data, _id, codes, _properties: answers.extend(codes)
    client.subscribe(topic_filter, qos=1)
    assert wait_for(lambda: answers, PATIENCE, "the subscription") == [1]


def publish(client, messages, timeout=PATIENCE):
    """Publishes pairs of MQTT topic and payload with QoS 1, and returns when all are acknowledged."""
    sent = [client.publish(topic, payload, qos=1) for topic, payload in messages]
    wait_for(lambda: all(each.is_published() for each in sent), timeout, "the acknowledgements")


def publish_at_any(addresses, login, messages):
    """Publishes like `publish`, and begins again at the next address after a failure."""
    deadline = time.monotonic() + 3 * PATIENCE
    for address in itertools.cycle(addresses):
        try:
            with connected(address, login, timeout=ATTEMPT_S) as client:
                publish(client, messages, ATTEMPT_S)
            return
        except (OSError, RuntimeError):  # paho's error for a message that was given without a connection
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)
