"""Days of events and results in simulated time: memory and disk stay bounded."""

from __future__ import annotations

import tracemalloc

import pytest

from zbroker.celery import mailboxes
from zbroker.celery.mailboxes import Binding, Mailboxes
from zbroker.celery.shared_topics import SETTINGS
from zbroker.testing.simulator.clients import SimulatedAdmin
from zbroker.testing.simulator.cluster import SimulatedCluster
from zbroker.protocol import messages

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
