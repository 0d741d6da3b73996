"""Days of events and results in simulated time: memory and disk stay bounded."""

from __future__ import annotations

import tracemalloc

import pytest
from core.log.world import World

from zbroker.celery import mailboxes
from zbroker.celery.mailboxes import Binding, Mailboxes
from zbroker.core.broker.partitions.partition import log_settings
from zbroker.shared.celery_layout import SETTINGS
from zbroker.shared.topics import TopicSettings, parse_settings

HOUR = 3600


@pytest.mark.slow
def test_a_week_of_unread_events_and_of_ended_threads_takes_bounded_memory(monkeypatch, caplog):
    now = 0
    monkeypatch.setattr(mailboxes, "monotonic", lambda: now)
    monkeypatch.setattr(mailboxes, "MAILBOX_BYTES", 100_000)
    boxes = Mailboxes()
    monitor = boxes.declare("monitor", 60)
    monitor.consumers["stuck"] = lambda: None
    boxes.bind(monitor, Binding("events", "celeryev", pattern=".*"))
    used = []
    tracemalloc.start()
    try:
        for now in range(0, 7 * 24 * HOUR, 300):
            boxes.sort("events", "celeryev", "task.sent", b"%1000d" % now)
            boxes.bind(boxes.declare(f"thread{now}", 24 * HOUR), Binding("replies", "", f"thread{now}"))
            boxes.sort("replies", "", f"thread{now}", bytes(1000))
            if now % (24 * HOUR) == 0:
                used.append(tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    assert used[-1] < 1.2 * used[2]
    assert [int(monitor.take()) for _ in range(len(monitor))] == list(range(now - 99 * 300, now + 1, 300))
    assert caplog.text.count("drops its oldest messages") == 1


@pytest.mark.slow
def test_a_shared_topic_keeps_little_more_than_an_hour_through_four_days():
    world = World(None)
    world.open(log_settings(TopicSettings(**parse_settings(SETTINGS))))
    used = []
    for now in range(0, 4 * 24 * HOUR, 300):
        world.fill(1, time=now * 1000)
        world.log.retention.delete_old_segments(world.log.end_offset, now * 1000)
        world.run()
        assert world.log.end_offset - world.log.start_offset <= 1.5 * HOUR / 300
        used.append(world.disk.used)
    day = len(used) // 4
    assert max(used[-day:]) <= 1.2 * max(used[:day])
