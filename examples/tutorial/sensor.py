"""Plays an oven that reports its temperature once a second."""

import itertools
import random
import time

from zbroker import Producer

with Producer(serializer="json") as producer:
    for number in itertools.count(1):
        reading = {"number": number, "celsius": round(random.gauss(180, 2), 1)}
        producer.send("ovens", reading, key="oven-1")
        time.sleep(1)
