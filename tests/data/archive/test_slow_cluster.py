"""A commit or a partition that takes too long does not keep the other partitions out of the archive."""

import contextlib
from concurrent.futures import Future, ThreadPoolExecutor
from unittest.mock import Mock

import pytest
from support.archives import archived
from support.patience import PATIENCE

from zbroker import RequestTimedOut, TopicPartition
from zbroker.client.consumer.offset_committer import OffsetCommitter
from zbroker.data.bridge.endpoint import BridgeRun, Stopped
from zbroker.data.bridge.parquet import commits
from zbroker.data.bridge.parquet.partition import PartitionArchiver
from zbroker.data.bridge.run import run_bridge
from zbroker.data.bridge.settings import BridgeSettings, parse_sink, parse_source
from zbroker.testing.nodes import wait_for


@contextlib.contextmanager
def archiving_three_partitions(archive, admin):
    admin.create_topic(archive.topic, 3)
    for number in range(3):
        archive.send({"n": number}, partition=number)
    source, sink, *_ = archive.arguments
    settings = BridgeSettings(parse_source(source), parse_sink(sink), archive.servers, group=archive.topic, every=0.1)
    job = BridgeRun(settings, print, print)
    with ThreadPoolExecutor() as pool:
        running = pool.submit(run_bridge, job)
        try:
            yield
        finally:
            job.stop()
            with contextlib.suppress(Stopped):
                running.result()


def test_all_partitions_get_files_while_no_commit_is_answered(archive, admin, monkeypatch):
    monkeypatch.setattr(OffsetCommitter, "_send", lambda _self, _commit, now: now + 0.05)
    with archiving_three_partitions(archive, admin):
        wait_for(lambda: archived(archive.folder) == [0, 1, 2], PATIENCE, "all files")
        monkeypatch.undo()
        wait_for(lambda: [one.offset for one in admin.describe_group(archive.topic).offsets] == [1] * 3, PATIENCE)


def test_later_partitions_get_files_while_the_first_times_out(archive, admin, monkeypatch):
    is_due = PartitionArchiver.is_due

    def time_out_at_first(archiver, topic_id, part, limits):
        if part.partition == 0:
            raise RequestTimedOut("its leader is slow")
        return is_due(archiver, topic_id, part, limits)

    monkeypatch.setattr(PartitionArchiver, "is_due", time_out_at_first)
    with archiving_three_partitions(archive, admin):
        wait_for(lambda: archived(archive.folder) == [1, 2], PATIENCE, "the other files")


def test_a_commit_that_fails_is_reported_and_repeated(monkeypatch):
    outcomes = [Future(), Future()]
    monkeypatch.setattr(commits, "commit_waiting", Mock(side_effect=outcomes))
    background = commits.BackgroundCommits(10)

    def look():
        background.note(TopicPartition("t", 0), range(5, 8))
        background.step(Mock())
        return commits.commit_waiting.call_count

    assert [look(), look()] == [1, 1]
    outcomes[0].set_result(RequestTimedOut("the coordinator is slow"))
    with pytest.raises(RequestTimedOut):
        look()
    outcomes[1].set_result(None)
    assert [look(), look()] == [2, 2]
