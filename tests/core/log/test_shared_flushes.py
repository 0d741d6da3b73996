"""Logs with `fsync: interval` share their flushes, and the journal's own flushes do not come all at once."""

import pytest
from core.log.journal_world import Node
from msgspec.structs import replace

from zbroker.core.log import LogSettings
from zbroker.core.log.journal import frames, journal, retirement
from zbroker.core.log.journal.journal import JournalSettings
from zbroker.core.log.journal.requests import FlushSegments
from zbroker.core.log.settings import WRITE_BACK_MS

LOGS = 40
INTERVAL = LogSettings().fsync_interval


def flushed_offsets(node):
    return {member.log.flushed_offset for member in node.members}


@pytest.fixture
def node():
    """A node with a journal, whose logs have `fsync: interval` and two flushed batches each."""
    node = Node(logs=LOGS, settings=JournalSettings(1 << 20), fsyncs=("interval",))
    for _ in range(2):
        node.write_to_all()
        node.wait(1)
    assert (node.journal.state, flushed_offsets(node)) == ("ready", {2})
    return node


def test_logs_that_are_written_at_different_times_share_a_flush_within_the_interval(node):
    flushes = node.disk.flushes
    for member in node.members:
        assert node.disk.flushes == flushes
        member.append()
        node.run()
        node.tick(INTERVAL // LOGS)
        node.run()
    assert flushed_offsets(node) == {3}
    assert node.disk.flushes == flushes + node.settings.own_flushes + 1
    node.drop_unflushed()
    node.start()
    node.check()
    assert flushed_offsets(node) == {3}


@pytest.mark.slow
def test_what_is_written_during_a_shared_flush_belongs_to_the_next(node):
    node.write_to_all()
    node.tick(INTERVAL)
    node.write_to_all(2)
    assert flushed_offsets(node) == {3}
    node.wait(1)
    assert flushed_offsets(node) == {5}
    assert len(frames.read(node.disk).runs) == LOGS - node.settings.own_flushes
    node.drop_unflushed()
    node.start()
    node.check()


@pytest.mark.parametrize("reason", ["large", "long interval", "unreadable"])
def test_a_log_flushes_its_own_segment(node, reason):
    last = node.members[-1]
    if reason == "long interval":
        last.log.update_settings(replace(last.settings, fsync_interval=WRITE_BACK_MS))
    if reason == "unreadable":
        node.disk.fails_read = last.segment(0).__eq__
    last.append(size=journal.FLUSH_MAX if reason == "large" else 10)
    node.write_to_all()
    live = [run for run in frames.read(node.disk).runs if run.folder == last.folder]
    node.wait(WRITE_BACK_MS // 1000 if reason == "long interval" else 1)
    assert last.log.flushed_offset == 4
    assert node.disk.durable(last.segment(0)).startswith(last.content(last.segment(0))[: last.log.size])
    assert [run for run in frames.read(node.disk).runs if run.folder == last.folder] == live


def test_a_long_interval_counts_from_the_first_unflushed_record(node):
    member = node.members[0]
    member.log.update_settings(replace(member.settings, fsync_interval=WRITE_BACK_MS))
    node.wait(7)
    member.append()
    node.run()
    assert member.log.next_due == node.now + WRITE_BACK_MS


@pytest.fixture
def steps(node, monkeypatch):
    """The requests by which the journal flushes segments, once all but two logs have live entries."""
    node.write_to_all()
    node.wait(1)
    seen = []
    submit = node.storage.submit
    monkeypatch.setattr(node.storage, "submit", lambda request: (seen.append(request), submit(request)))
    return lambda: [(len(each.paths), each.together) for each in seen if isinstance(each, FlushSegments)]


def test_segments_are_flushed_in_turn_unless_somebody_waits(node, steps):
    node.tick(retirement.AGE_MAX_MS)
    node.run()
    assert steps() == [(8, False)] * 4 + [(6, False)]
    assert frames.read(node.disk).runs == []


@pytest.mark.parametrize("reason", ["truncation", "stop", "little room"])
def test_the_other_segments_are_flushed_together_once_that_is_urgent(node, steps, reason):
    node.tick(retirement.AGE_MAX_MS)
    if reason == "truncation":
        node.members[-1].truncate(2)
    elif reason == "stop":
        node.journal.close()
    else:
        ring = node.journal._ring
        ring.head = ring.head._replace(distance=node.settings.size * 3 // 4)
    node.run()
    assert steps() == [(8, False), (30, True)]
