"""A device with paho-mqtt, which wakes and publishes five values with QoS 1. A subscriber must get them all."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from paho.mqtt.client import CallbackAPIVersion, Client

from bench.harness import load
from bench.harness.load import LoadArgs
from bench.usual import workload

VALUES = 5
ASLEEP_S = 0.083


def serve_until(client: Client, condition: Callable[[], Any]) -> None:
    """Runs a client's network loop until the condition holds."""
    deadline = time.monotonic() + 30
    while not condition():
        if client.loop() or time.monotonic() > deadline:
            raise ConnectionError("the MQTT server closed the connection, or a packet never came")


def connect(args: LoadArgs) -> Client:
    """Returns a connected client."""
    host, _, port = args.servers.partition(":")
    client = Client(CallbackAPIVersion.VERSION2)
    client.connect(host, int(port))
    serve_until(client, client.is_connected)
    return client


def five_values(args: LoadArgs) -> dict[str, Any]:
    """Returns the percentiles of the time from the first value until the fifth is acknowledged.

    The first half of the wakes warms up.
    """
    device, display = connect(args), connect(args)
    grants, received, times = [], [], []
    display.on_subscribe = lambda *grant: grants.append(grant)
    display.on_message = lambda _client, _data, message: received.append(int(message.payload))
    display.subscribe(args.topic)
    serve_until(display, lambda: grants)
    numbers = range(VALUES * args.wakes)
    for first in numbers[::VALUES]:
        time.sleep(ASLEEP_S)
        start = time.monotonic_ns()
        for number in range(first, first + VALUES):
            serve_until(device, device.publish(args.topic, number, qos=1).is_published)
        times.append(time.monotonic_ns() - start)
    serve_until(display, lambda: len(received) >= len(numbers))
    workload.check(received, numbers)
    return load.percentiles(times[len(times) // 2 :])


if __name__ == "__main__":
    load.main({"five_values": five_values})
