"""Two bridges with one session do not multiply messages."""

from time import monotonic
from types import SimpleNamespace

import pytest

from zbroker import Producer
from zbroker.data.bridge.early_buffer import EarlyMessage
from zbroker.data.bridge.mqtt.redeliveries import Redeliveries
from zbroker.data.bridge.mqtt.spares import Spares


def message(packet_id, payload=b"on", *, dup=True):
    return SimpleNamespace(mid=packet_id, topic="valve", payload=payload, qos=1, dup=dup)


def test_only_the_repetition_of_an_unacknowledged_message_is_not_stored_again():
    redeliveries = Redeliveries()
    redeliveries.expect((message(number), f"delivery {number}") for number in (1, 2, 3, 4))
    assert redeliveries.take(message(1)) == "delivery 1"
    assert redeliveries.take(message(1)) is None
    assert redeliveries.take(message(2, b"off")) is None
    assert redeliveries.take(message(3, dup=False)) is None
    assert redeliveries.take(message(4)) is None


def test_spares_that_another_bridge_has_stored_meanwhile_are_dropped(servers, topic):
    early = EarlyMessage(b"valve", b"on", (), monotonic() - 60, "session")
    spares = Spares([early] * 4)
    with Producer(servers) as producer:
        for seconds in (-30, 10, 50):  # an earlier run, the other bridge, this bridge
            producer.send(topic, b"on", b"valve", timestamp=early.timestamp + 1000 * seconds)
    settings = SimpleNamespace(servers=servers, key=None, timeout=60, sink=SimpleNamespace(address=topic))
    assert spares.discard_stored(settings, taken_over_at=early.arrived_at + 30)
    assert spares.take() == [early] * 3


@pytest.mark.parametrize(
    ("interval", "stored", "delivered", "left"),
    [(0.4, (-2, -1), 0, 4), (5, (0, 1), 2, 0)],
    ids=["earlier readings", "half stored and half in the session"],
)
def test_a_repeated_payload_is_neither_lost_nor_doubled(servers, topic, interval, stored, delivered, left):
    began = monotonic() - 60

    def reading(number):
        return EarlyMessage(b"valve", b"on", (), began + number * interval, "session")

    spares = Spares(map(reading, range(4)))
    with Producer(servers) as producer:
        for number in stored:
            producer.send(topic, b"on", b"valve", timestamp=reading(number).timestamp)
    for _ in range(delivered):
        spares.discard(b"valve", b"on")
    settings = SimpleNamespace(servers=servers, key=None, timeout=60, sink=SimpleNamespace(address=topic))
    assert spares.discard_stored(settings, taken_over_at=began + 30)
    assert len(spares.take()) == left


def test_equal_readings_after_the_backlog_replace_no_spares():
    repeated = EarlyMessage(b"valve", b"on", (), 0, "session")
    spares = Spares([repeated, repeated, repeated._replace(value=b"off")])
    spares.discard(b"valve", b"on")
    spares.has_caught_up = True
    spares.discard(b"valve", b"on")
    spares.discard(b"valve", b"off")
    assert spares.take() == [repeated]
