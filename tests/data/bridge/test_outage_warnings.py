"""A bridge says once that it waits, reminds seldom, and says when it works again."""

from unittest.mock import Mock

from zbroker.client.lasting_warning import REMIND_S
from zbroker.data.bridge import endpoint


def test_each_wait_gets_one_warning_seldom_reminders_and_an_end(monkeypatch):
    clock = Mock(return_value=0)
    monkeypatch.setattr(endpoint, "monotonic", clock)
    said = []
    job = endpoint.BridgeRun(Mock(timeout=10), Mock(), said.append)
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


def test_a_short_wait_and_one_removal_are_information_but_more_is_a_warning(monkeypatch):
    clock = Mock(return_value=0)
    monkeypatch.setattr(endpoint, "monotonic", clock)
    said, warned = [], []
    job = endpoint.BridgeRun(Mock(timeout=10), said.append, warned.append)
    for clock.return_value in range(41):
        job.note_waiting("away", "no database")
    job.note_working("away")
    job.note_removed()
    *wait, removal = said
    assert (wait, warned) == (["no database", "the bridge works again, after 40s"], [])
    job.note_removed()
    for clock.return_value in range(100, 161):
        job.messages += 1
        job.note_waiting("away", "one partition fails")
    assert warned == [removal, "one partition fails"]
