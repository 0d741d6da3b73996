"""Ten million keys come and go, and an app's memory and state level off. `pytest -s` prints the figures.

`task/test_key_clocks.py` checks the state with a few hundred keys.
"""

from __future__ import annotations

import pytest
from streams.apps import committed

from zbroker.base.system.memory import resident_bytes
from zbroker.protocol.batch import encode_batch
from zbroker.streams import App, Timer, count, tumbling
from zbroker.streams.simulation import START

MILLION = 1_000_000
KEYS = 10 * MILLION
BATCH = 1000
BACKLOG = 50 * BATCH


def windowed(stream):
    return stream.window(tumbling("10s")).aggregate(n=count())


def timed(stream):
    def set_timer(_value, timer: Timer):
        timer.after("10s")

    return stream.process(set_timer, on_timer=lambda: "over")


def send_backlog(test, first):
    """Sends one record for each of some new keys. Key number n comes at n ms."""
    for base in range(first, first + BACKLOG, BATCH):
        rows = [(delta, b"order-%d" % (base + delta), b"1", ()) for delta in range(BATCH)]
        last = START + base + BATCH - 1
        test.broker.append("in", 0, encode_batch(rows, base_timestamp=START + base, max_timestamp=last), last)


def drop_batches(test):
    """Frees the simulated broker's memory, which is not the app's."""
    for logs in test.broker.logs.values():
        del logs[0].batches[:-1]


@pytest.mark.soak
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("build", [windowed, timed])
def test_memory_and_state_level_off_while_each_record_brings_a_new_key(build):
    app = App("app", history="8MiB")
    build(app.stream("in")).to("out")
    peaks = []
    with app.simulate() as test:
        for million in range(0, KEYS, MILLION):
            sizes = []
            for first in range(million, million + MILLION, BACKLOG):
                send_backlog(test, first)
                test.run()
                drop_batches(test)
                counts = committed(test).counts
                sizes.append((resident_bytes(), counts.state_bytes, counts.state_keys))
            peaks.append([max(column) for column in zip(*sizes, strict=True)])
            memory, state, keys = peaks[-1]
            print(f"{counts.processed:,} keys: {memory >> 20} MiB resident, {state >> 20} MiB in {keys:,} entries")
    assert (counts.processed, counts.late) == (KEYS, 0)
    assert counts.written >= KEYS - 20_000
    for halfway, last in zip(peaks[4], peaks[-1], strict=True):
        assert last < halfway * 1.1
