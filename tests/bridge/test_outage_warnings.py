"""A bridge says once that it waits, reminds seldom, and says when it works again."""

from unittest.mock import Mock

from zbroker.bridge import endpoint
from zbroker.client.lasting_warning import REMIND_S


def test_each_wait_gets_one_warning_seldom_reminders_and_an_end(monkeypatch):
    clock = Mock(return_value=0)
    monkeypatch.setattr(endpoint, "monotonic", clock)
    said = []
    job = endpoint.BridgeRun(Mock(timeout=10), said.append, said.append)
    job.note_working("away")
    for seconds in (600, int(2 * REMIND_S)):
        for _ in range(seconds):
            job.note_waiting("away", "no database")
            clock.return_value += 1
        job.note_working("away")
    assert said == [
        "no database",
        "the bridge works again, after 10m",
        "no database",
        "no database",
        "the bridge works again, after 30m",
    ]
