"""Plays three ovens that publish to the MQTT server at HOST PORT."""

import itertools
import json
import random
import sys
import time

from paho.mqtt.client import CallbackAPIVersion, Client

client = Client(CallbackAPIVersion.VERSION2)
try:
    client.connect(sys.argv[1], int(sys.argv[2]))
except OSError as error:
    sys.exit(f"no MQTT server answers at {sys.argv[1]}:{sys.argv[2]} ({error.strerror}); add --mqtt to `zbroker dev`")
client.loop_start()

for second in itertools.count():
    for oven in (1, 2, 3):
        is_overheating = oven == 3 and 10 <= second % 30 < 15
        celsius = random.gauss(260 if is_overheating else 180, 2)
        client.publish(f"plant/oven-{oven}", json.dumps({"celsius": round(celsius, 1)}), qos=1)
    time.sleep(1)
