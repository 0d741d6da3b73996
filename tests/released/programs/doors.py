"""Simulates held alarms until some doors are open, and stores the simulated broker's topics in a file."""

import pickle
import sys
from pathlib import Path

from zbroker.streams import App, simulation

MINUTE = 60_000
CASES = [(shape, clock) for shape in ("plain", "keyed", "merged") for clock in (None, "shared")]


def simulate(shape, clock):
    app = App("doors", clock=clock)
    doors = app.stream("doors")
    if shape == "keyed":
        doors = doors.key("door")
    if shape == "merged":
        doors = doors.merge(app.stream("gates"))
    doors.alarm("open", above=0, after="5m", hold=True).to("alarms")
    return app.simulate()


def send(test, door, is_open, behind=0):
    test.send("doors", {"door": door, "open": is_open}, door, timestamp=test.now - behind, arrival=test.now)


def open_doors(test):
    """Opens doors at the minutes 0 to 3. With two inputs, the last reading still waits for the watermark."""
    send(test, "first", 1)
    send(test, "brief", 1)
    test.advance("1m")
    send(test, "slow", 1, behind=20 * MINUTE)
    test.advance("1m")
    send(test, "first", 1)
    test.advance("1m")
    send(test, "last", 1)


def main(path):
    stored = {case: {} for case in CASES}
    for case in CASES:
        with simulate(*case) as test:
            open_doors(test)
        for topic, (log,) in test.broker.logs.items():
            stored[case][topic] = log.start, log.end, [bytes(batch.chunk) for batch in log.batches]
    Path(path).write_bytes(pickle.dumps(stored))


if __name__ == "__main__":
    simulation.TICKS_IN_FULL = 1
    main(*sys.argv[1:])
