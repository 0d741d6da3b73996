"""A device with QoS 1 and a persistent session: `mqtt_device.py publish|subscribe USER ADDRESS...`.

It publishes each line of its input and prints the acknowledged numbers, or prints the numbers that it gets. Its MQTT
topics begin with its user's name.
"""

import contextlib
import itertools
import json
import os
import queue
import signal
import sys
import threading
import time

import paho.mqtt.client as paho

_, role, user, *addresses = sys.argv
routes = json.loads(os.environ.get("PLANT_ROUTES", "{}"))
lines = queue.SimpleQueue()
numbers = {}


def read_input():
    for line in sys.stdin:
        lines.put(line)
    os._exit(0)  # the test has ended


def on_connect(client, _data, _flags, reason, _properties):
    if role == "subscribe" and not reason.is_failure:
        client.subscribe(f"{user}/#", qos=1)


client = paho.Client(paho.CallbackAPIVersion.VERSION2, user, clean_session=False)
client.username_pw_set(user, os.environ["PASSWORD"])
client.on_connect = on_connect
client.on_publish = lambda _client, _data, packet, *_: print(numbers.pop(packet))
client.on_message = lambda _client, _data, message: print(json.loads(message.payload)["n"])
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
threading.Thread(target=read_input, daemon=True).start()

for address in itertools.cycle(addresses):
    host, port = routes.get(f"tcp://{address}", address).removeprefix("tcp://").split(":")
    with contextlib.suppress(OSError):
        client.connect(host, int(port))
        while client.loop(0.05) == paho.MQTT_ERR_SUCCESS:
            while client.is_connected() and not lines.empty():
                key, value = lines.get().split(" ", 1)
                numbers[client.publish(f"{user}/{key}", value, qos=1).mid] = json.loads(value)["n"]
    time.sleep(0.2)
