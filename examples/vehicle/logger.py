"""Logs a vehicle's readings through gaps in the WiFi, reboots and power cuts: `python logger.py NAME OUTBOX`."""

import itertools
import logging
import signal
import sys
import time

from zbroker import Producer


def read_sensors():
    """Yields a reading ten times a second. Replace it with your vehicle's own."""
    for number in itertools.count():
        yield {"number": number, "speed": number % 30 / 10, "battery": 100 - number // 600 % 100}
        time.sleep(0.1)


def main(vehicle, outbox):
    logging.basicConfig(format="%(levelname)s: %(message)s")
    for number in signal.SIGTERM, signal.SIGINT:
        signal.signal(number, lambda *_: sys.exit(0))  # leaving the block saves the last readings
    # One write a second spares an SD card. A power cut then loses the last second's readings.
    with Producer(outbox=outbox, linger_ms=1000, serializer="json", compression="zstd") as producer:
        for reading in read_sensors():
            producer.send("vehicles", reading, key=vehicle)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(*sys.argv[1:])
