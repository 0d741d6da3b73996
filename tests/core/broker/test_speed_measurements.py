"""The times of flushes, and the counters of network interfaces."""

import pytest

from zbroker.base.system.interfaces import carried_bytes
from zbroker.core.broker.health.flush_timer import FlushTimer
from zbroker.core.log.write_requests import Write


@pytest.mark.parametrize(
    ("ticks", "size", "flush", "sample"),
    [([100] * 12, 10, [0], 1200), ([1200], 10, [0], 100), ([100] * 12, 12 << 20, [0], 250), ([100], 10, [], None)],
    ids=["slow disk", "paused node", "busy disk", "no flush"],
)
def test_a_flush_counts_without_pauses_and_by_its_bytes(ticks, size, flush, sample):
    timer = FlushTimer()
    write = Write(
        owner="t", lane="write", base=0, position=0, buffers=[bytes(size)],
        create=False, flushed=-1, epochs=None, flush=flush, flush_folder=False,
    )  # fmt: skip
    timer.on_submit(write)
    for passed in ticks:
        timer.on_tick(passed)
    timer.on_done(write)
    assert timer.take_sample(3000) == sample
    assert timer.take_sample(3000) is None


def test_the_counters_of_all_interfaces_but_loopback_are_read(tmp_path):
    table = tmp_path / "dev"
    assert carried_bytes(table) == {}
    counters = "700 5 0 0 0 0 0 0 900 6 0 0 0 0 0 0"
    table.write_text(f"Inter-| Receive | Transmit\n face |bytes packets\n    lo: {counters}\n  eth0:{counters}\n")
    assert carried_bytes(table) == {("eth0", "in"): 700, ("eth0", "out"): 900}
