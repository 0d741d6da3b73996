"""A key's silence counts only while all of a task's streams are read to their ends."""

from types import SimpleNamespace

from zbroker.streams.task.key_timing import TaskKeyTiming


def timing_of(*names):
    streams = [SimpleNamespace(name=name, planned=SimpleNamespace(sender=None)) for name in names]
    settings = SimpleNamespace(until_end=False, idle=10, future=60, tick=1)
    return TaskKeyTiming(SimpleNamespace(listened=0), streams, settings, tasks=1)


def test_two_outages_in_turn_are_no_silence():
    timing = timing_of("a", "b")
    for name in "a" * 100 + "b" * 100:
        timing.on_read_to_end(name, 1)
    assert timing.listened == 3000


def test_no_time_is_lost_if_the_streams_are_looked_at_in_any_order():
    timing = timing_of("a", "b")
    for name in "aabbbbaaabba" * 10:
        timing.on_read_to_end(name, 1)
    assert timing.listened == 60_000
