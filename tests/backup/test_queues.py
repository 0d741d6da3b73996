"""Queues across a backup and a restore: no finished job comes again, and no other one is missing."""

from __future__ import annotations

import errno
import json
import os
import zlib

import pytest
from msgspec.structs import replace
from shared.security.lab import Lab
from support.bare_worker import BareWorker, send
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.backup import backup, backup_folder, manifest, restore
from zbroker.backup.backup_job import BackupJob
from zbroker.client.admin.batch_client import BatchClient
from zbroker.errors import Forbidden, InvalidSetting, NotCoordinator, UnsupportedVersion
from zbroker.protocol.messages import DescribeQueue, ListJobs
from zbroker.testing.nodes import running_node, wait_for

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
LATER = [("zbroker-delay", b"%d" % HOUR_MS)]


class Site(Admin):
    """A node, as its administrator and a worker see it."""

    def __init__(self, servers):
        super().__init__(servers, PATIENCE)
        self.servers = servers

    def worker(self, queue="q"):
        return BareWorker(self.servers, queue)

    def drain(self, queue="q"):
        with self.worker(queue) as worker:
            return [job.value for job in worker.drain(self)]

    def listed(self, state, queue="q"):
        return [(job.topic, job.offset, job.attempts, job.error) for job in self.jobs(queue, state, 100_000)]

    def fill(self, topic="t", queue="q", **settings):
        """Of four records, the first is finished, the second dead, the third leased and the fourth new."""
        self.create_topic(topic)
        self.declare_queue(queue, topic, **{"lease": "1h"} | settings)
        send(self.servers, topic, b"done", b"dead", b"leased", b"new")
        with self.worker(queue) as worker:
            done, dead, _ = worker.take(3)
            worker.settle(ack=[done], reject=[dead], error="why")


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    with (
        running_node(tmp_path_factory.mktemp("old"), topics={"fsync": "never"}) as one,
        running_node(tmp_path_factory.mktemp("new"), topics={"fsync": "never"}) as two,
        Site(one.servers) as old,
        Site(two.servers) as new,
    ):
        yield old, new


@pytest.fixture
def old(sites):
    yield sites[0]
    for site in sites:
        for queue in site.queues():
            site.delete_queue(queue.name)
        for topic in site.topics():
            site.delete_topic(topic.name)


@pytest.fixture
def new(sites, old):
    return sites[1]


@pytest.fixture
def saved(tmp_path):
    return tmp_path / "saved"


def queues_in(saved):
    return json.loads((saved / "manifest.json").read_text())["backup"]["queues"]


def fail(error):
    def raising(*_, **__):
        raise error

    return raising


def test_jobs_come_back_in_their_states(old, new, saved):
    old.fill("z", attempts=7, start="latest")
    old.create_topic("a", 2)
    old.declare_queue("idle", keep_dead="1d")
    old.declare_queue("q", "a")
    send(old.servers, "a", b"later", headers=LATER, partition=1)
    send(old.servers, "a", b"retried", partition=1)
    with old.worker() as worker:
        worker.settle(retry=[job for job in worker.take(2) if job.topic == "a"], delay=HOUR_MS)
    send(old.servers, "a", b"unseen", partition=0)
    assert backup(old.servers, saved).queues == 2
    assert (restore(new.servers, saved, dry_run=True).queues, new.queues()) == (2, [])
    report = restore(new.servers, saved)
    assert (report.queues, report.notes) == (2, [])
    assert [(one.name, one.topics, one.settings) for one in new.queues()] == [
        (one.name, one.topics, one.settings) for one in old.queues()
    ]
    with new.worker() as worker:
        jobs = worker.drain(new)
    assert sorted((job.value, job.attempt) for job in jobs) == [(b"leased", 1), (b"new", 1), (b"unseen", 1)]
    assert new.listed("delayed") == old.listed("delayed") == [("a", 0, 0, ""), ("a", 1, 1, "")]
    assert new.listed("dead") == [("z", 1, 1, "why")]
    assert (new.redrive("q"), new.drain(), new.describe_queue("q").lost) == (1, [b"dead"], 0)
    new.delete_queue("idle")
    assert (restore(new.servers, saved).queues, new.drain(), len(new.queues())) == (0, [], 1)


def test_keys_keep_their_order(old, new, saved):
    old.create_topic("t")
    old.declare_queue("q", "t", order="key", lease="1h")
    send(old.servers, "t", b"a1", b"a2", key=b"a")
    send(old.servers, "t", b"b1", b"b2", key=b"b")
    with old.worker() as worker:
        worker.settle(retry=worker.take(2)[:1], delay=HOUR_MS)
    send(old.servers, "t", b"a3", key=b"a")
    backup(old.servers, saved)
    restore(new.servers, saved)
    assert new.drain() == [b"b1", b"b2"]
    assert (new.discard("q", [("t", 0, 0)]), new.drain()) == (1, [b"a2", b"a3"])


def test_more_jobs_than_a_request_holds(old, new, saved):
    old.create_topic("t")
    old.declare_queue("q", "t")
    send(old.servers, "t", *[b"later"] * 3000, headers=LATER)
    send(old.servers, "t", *[b"bad"] * 100)
    with old.worker() as worker:
        for _ in range(2):
            worker.settle(reject=worker.take(50), error="x" * 1000)
    backup(old.servers, saved)
    assert (saved / "manifest.json").stat().st_size < 20 * 3000
    restore(new.servers, saved)
    assert [len(old.listed(state)) for state in ("delayed", "dead")] == [3000, 100]
    assert [new.listed(state) for state in ("delayed", "dead")] == [old.listed("delayed"), old.listed("dead")]
    assert new.discard("q", [("t", 0, offset) for offset in range(3000)]) == 3000


def test_jobs_that_change_between_two_pages_are_not_missed(old, new, saved, monkeypatch):
    old.create_topic("t")
    old.declare_queue("q", "t", lease="1h")
    send(old.servers, "t", *[b"%d" % number for number in range(8)])
    ask, asked = BatchClient._ask_queue, set()
    with old.worker() as worker:
        jobs = worker.take(5)
        worker.settle(ack=jobs[:1], reject=jobs[4:])

        def small_pages(client, message, kind):
            asked.add(type(message))
            is_later_page = DescribeQueue in asked and isinstance(message, ListJobs) and message.start is not None
            if is_later_page and jobs[3] in worker.held:
                worker.settle(ack=jobs[1:2], retry=jobs[2:3], reject=[jobs[3], worker.take(2)[0]], delay=HOUR_MS)
                old.redrive("q", [("t", 0, 4)])
            return ask(client, replace(message, limit=1) if isinstance(message, ListJobs) else message, kind)

        monkeypatch.setattr(BatchClient, "_ask_queue", small_pages)
        backup(old.servers, saved)
    restore(new.servers, saved)
    assert sorted(new.drain()) == [b"1", b"4", b"5", b"6", b"7"]
    assert [[one[1] for one in new.listed(state)] for state in ("delayed", "dead")] == [[2], [3]]


def test_an_interrupted_backup_has_its_queues_cut_to_its_records(old, new, saved, monkeypatch):
    old.fill()
    backup(old.servers, saved)
    send(old.servers, "t", b"unsaved", headers=LATER)
    assert old.drain() == [b"new"]
    with monkeypatch.context() as patch:
        patch.setattr(BatchClient, "read", fail(KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            backup(old.servers, saved)
    restore(new.servers, saved)
    send(new.servers, "t", b"at the unsaved one's offset")
    assert (new.drain(), new.listed("delayed")) == ([b"leased", b"at the unsaved one's offset"], [])


def test_a_queue_that_cannot_be_read_is_named_and_stays(old, new, saved, monkeypatch):
    old.fill()
    backup(old.servers, saved)
    old.declare_queue("second", "t", start="latest")
    with monkeypatch.context() as patch:
        patch.setattr(BatchClient, "queue_cursors", fail(NotCoordinator("no coordinator")))
        assert backup(old.servers, saved).problems == [
            "the jobs of queue q stay in the backup as they were: no coordinator",
            "the jobs of queue second were not saved: no coordinator",
        ]
    assert "no run has saved the jobs of queue second in topic t" in restore(new.servers, saved).notes[-1]
    assert (new.drain(), len(new.drain("second"))) == ([b"leased", b"new"], 4)


@pytest.mark.parametrize("step", ["begin_restore", "restore_jobs", "end_restore"])
def test_an_interrupted_restore_goes_on(old, new, saved, monkeypatch, step):
    old.fill("a")
    old.drain()
    old.fill("b")
    backup(old.servers, saved)
    real, calls = getattr(BatchClient, step), []

    def only_once(*arguments):
        calls.append(step)
        return (real if len(calls) == 1 else fail(KeyboardInterrupt))(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(BatchClient, step, only_once)
        with pytest.raises(KeyboardInterrupt):
            restore(new.servers, saved)
    if step == "end_restore":  # the first topic is open, and what is done there must not be undone
        with new.worker() as worker:
            worker.settle(ack=worker.take(1))
    restore(new.servers, saved)
    assert sorted(new.drain()) == [b"leased"] * (step != "end_restore") + [b"leased", b"new"]
    assert new.listed("dead") == [("a", 1, 1, "why"), ("b", 1, 1, "why")]


def test_a_lost_topic_joins_its_living_queue_again(old, saved, monkeypatch):
    old.fill("a")
    old.drain()
    old.fill("b")
    old.delete_records("b", 0, 1)
    backup(old.servers, saved)
    old.delete_topic("b")
    old.declare_queue("q", attempts=9)
    backup(old.servers, saved, ["a"])
    old.declare_queue("q", attempts=2)
    assert old.discard("q", [("a", 0, 1)]) == 1
    end_restore = BatchClient.end_restore

    def after_a_worker_has_asked(*arguments):
        with old.worker() as worker:
            assert worker.work(max_jobs=10, max_wait=100).jobs == []
        end_restore(*arguments)

    monkeypatch.setattr(BatchClient, "end_restore", after_a_worker_has_asked)
    assert restore(old.servers, saved, ["b"]).notes == ["queue q exists, and keeps attempts=2 (it was 9)"]
    assert (old.drain(), old.listed("dead")) == ([b"leased", b"new"], [("b", 1, 1, "why")])
    assert old.describe_queue("q").lost == 0


def test_chosen_topics_bring_only_their_queues_and_another_order_is_refused(old, new, saved):
    old.fill("a", order="key")
    old.fill("b", "other")
    backup(old.servers, saved)
    new.create_topic("own")
    new.declare_queue("q", "own")
    with pytest.raises(InvalidSetting, match="queue q has order=none in the cluster and order=key in the backup"):
        restore(new.servers, saved)
    assert ([topic.name for topic in new.topics()], len(new.queues())) == (["own"], 1)
    new.delete_queue("q")
    assert restore(new.servers, saved, ["b"]).queues == 1
    assert [queue.name for queue in new.queues()] == ["other"]


def test_a_deleted_queue_is_kept_only_with_a_deleted_topic_until_it_is_pruned(old, new, saved):
    old.fill("a")
    old.fill("b", "gone")
    backup(old.servers, saved)
    old.delete_queue("q")
    old.delete_queue("gone")
    old.delete_topic("b")
    assert backup(old.servers, saved).queues == 0
    assert restore(new.servers, saved).queues == 0
    assert (restore(new.servers, saved, removed=True).queues, new.drain("gone")) == (1, [b"leased", b"new"])
    backup(old.servers, saved, prune=True)
    assert queues_in(saved) == []


def test_a_user_without_the_right_neither_drops_a_queue_nor_restores_it(tmp_path, saved, monkeypatch):
    with Lab(tmp_path) as lab:
        lab.admin.declare_queue("q", topic := lab.topic())
        monkeypatch.setenv("ZBROKER_KEY", str(lab.key))
        backup(lab.servers, saved)
        monkeypatch.setenv("ZBROKER_KEY", str(lab.user(read="*", manage="*", group="other")))
        report = backup(lab.servers, saved)
        assert (report.queues, report.problems[0].partition(":")[0]) == (1, "q stays in the backup as it was")
        lab.admin.delete_topic(topic)
        assert "--group q" in restore(lab.servers, saved, dry_run=True).refused
        with pytest.raises(Forbidden):
            restore(lab.servers, saved)
        assert lab.admin.topics() == []


def test_a_waiting_job_that_was_discarded_stays_so(old, new, tmp_path):
    old.fill()
    send(old.servers, "t", b"cancelled", b"last")
    assert old.discard("q", [("t", 0, 4)]) == 1
    backup(old.servers, tmp_path)
    restore(new.servers, tmp_path)
    assert sorted(new.drain()) == [b"last", b"leased", b"new"]


def test_a_discarded_job_stays_so_if_a_worker_passes_it_during_the_backup(old, new, saved, monkeypatch):
    old.fill()
    send(old.servers, "t", b"cancelled", b"last")
    assert old.discard("q", [("t", 0, 4)]) == 1
    queue_cursors = BatchClient.queue_cursors

    def before_a_worker_runs(*arguments):
        reply = queue_cursors(*arguments)
        old.drain()
        return reply

    monkeypatch.setattr(BatchClient, "queue_cursors", before_a_worker_runs)
    backup(old.servers, saved)
    restore(new.servers, saved)
    assert sorted(new.drain()) == [b"last", b"leased", b"new"]


def test_a_topic_that_has_left_its_queue_is_pruned_and_comes_back_without_jobs(old, new, saved):
    old.fill()
    old.create_topic("u")
    old.declare_queue("q", "u")
    backup(old.servers, saved)
    old.remove_from_queue("q", "t")
    old.delete_records("t", 0, 3)
    backup(old.servers, saved, prune=True)
    restore(new.servers, saved)
    assert (new.describe_queue("q").topics, new.drain()) == (("u",), [])
    assert new.describe_topic("t").partitions[0].start_offset == 3


# Jobs whose records retention has deleted ---


def set_aside(site, *values, key=None):
    """Sends jobs, which die."""
    if not site.queues():
        site.create_topic("t")
        site.declare_queue("q", "t", lease="1h")
    send(site.servers, "t", *values, key=key)
    with site.worker() as worker:
        worker.settle(reject=worker.take(len(values)), error="why")


def expire(site):
    """Has the jobs copied, and then deletes the records, which is quicker than the way of a floor."""
    site.alter_topic("t", retention="1s")
    wait_for(
        lambda: all(job.record for state in ("dead", "delayed") for job in site.jobs("q", state)), PATIENCE, "copies"
    )
    site.alter_topic("t", retention="forever")
    site.delete_records("t", 0, site.describe_topic("t").partitions[0].end_offset)


def saved_pages(saved):
    found = manifest.decode((saved / "manifest.json").read_bytes(), "")
    return b"".join(zlib.decompress(page) for queue in found.queues for jobs in queue.topics for page in jobs.pages)


def test_copies_come_back_without_their_records(old, new, saved, monkeypatch):
    large = [b"%d" % number * 40_000 for number in range(3)]
    set_aside(old, b"leased", *large, key=b"k")
    send(old.servers, "t", b"later", headers=LATER)
    old.drain()
    backup(old.servers, saved)
    expire(old)
    old.redrive("q", [("t", 0, 0)])
    with old.worker() as worker:
        worker.take(1)
    report = backup(old.servers, saved, prune=True)
    assert (report.problems, report.bytes) == ([], 0)
    assert json.loads((saved / "manifest.json").read_text())["backup"]["format"] == manifest.FORMAT_WITH_ERASURES
    with monkeypatch.context() as patch:
        patch.setattr(BatchClient, "feature_level", lambda _self: 17)
        with pytest.raises(UnsupportedVersion, match="finish-upgrade"):
            restore(new.servers, saved)
    assert (new.topics(), new.queues()) == ([], [])
    assert restore(new.servers, saved).notes == []
    assert new.jobs("q", "delayed")[-1].record == old.jobs("q", "delayed")[0].record
    assert new.jobs("q", "delayed")[-1].record.value == b"later"
    assert (new.drain(), new.redrive("q"), new.drain(), new.describe_queue("q").lost) == ([b"leased"], 3, large, 0)


def test_pruning_removes_a_finished_job_from_the_file_of_a_waiting_one(old, new, saved):
    old.create_topic("t")
    old.declare_queue("q", "t")
    send(old.servers, "t", b"finished")
    old.drain()
    send(old.servers, "t", b"waiting")
    backup(old.servers, saved)
    old.delete_records("t", 0, 1)
    for _ in range(2):
        report = backup(old.servers, saved, prune=True)
        (file,) = saved.rglob("*.log")
        assert (report.problems, report.records, b"finished" in file.read_bytes()) == ([], 1, False)
        assert b"waiting" in file.read_bytes()
    send(old.servers, "t", b"new")
    backup(old.servers, saved)
    restore(new.servers, saved)
    assert (new.drain(), new.describe_queue("q").lost) == ([b"waiting", b"new"], 0)


def test_pruning_without_room_for_a_file_leaves_a_whole_backup_and_no_rest(old, new, saved, monkeypatch):
    def flush(file):
        if os.fstat(file).st_size == kept_size:
            raise OSError(errno.ENOSPC, "No space left on device")

    old.create_topic("t")
    send(old.servers, "t", b"deleted")
    backup(old.servers, saved)
    (file,) = saved.rglob("*.log")
    deleted_size = file.stat().st_size
    send(old.servers, "t", b"kept")
    backup(old.servers, saved)
    kept_size = file.stat().st_size - deleted_size
    old.delete_records("t", 0, 1)
    before = sorted(saved.rglob("*"))
    with monkeypatch.context() as patched:
        patched.setattr(backup_folder, "flush", flush)
        (problem,) = backup(old.servers, saved, prune=True).problems
    assert "deleted records of t stay" in problem
    assert sorted(saved.rglob("*")) == before
    assert restore(new.servers, saved, dry_run=True).damaged == []
    assert backup(old.servers, saved, prune=True).bytes == kept_size
    assert restore(new.servers, saved).records == 1


def test_a_job_that_is_copied_during_the_backup_is_saved(old, new, saved, monkeypatch):
    set_aside(old, b"listed")
    send(old.servers, "t", b"finished", b"waiting")
    catch_up = BackupJob._catch_up

    def after_retention(job):
        with old.worker() as worker:
            finished, waiting = worker.take(2)
            worker.settle(ack=[finished], reject=[waiting])
        expire(old)
        catch_up(job)

    monkeypatch.setattr(BackupJob, "_catch_up", after_retention)
    assert backup(old.servers, saved).problems == []
    restore(new.servers, saved)
    assert (new.redrive("q"), new.drain(), new.describe_queue("q").lost) == (2, [b"listed", b"waiting"], 0)


def test_pruning_keeps_the_records_of_jobs_that_stay_as_they_were(old, new, saved, monkeypatch):
    set_aside(old, b"dead")
    backup(old.servers, saved)
    expire(old)
    with monkeypatch.context() as patch:
        patch.setattr(BatchClient, "queue_cursors", fail(NotCoordinator("no coordinator")))
        assert len(backup(old.servers, saved, prune=True).problems) == 2
    restore(new.servers, saved)
    assert (new.redrive("q"), new.drain()) == (1, [b"dead"])


def test_a_restore_names_the_copies_beyond_an_interrupted_backup(old, new, saved, monkeypatch):
    set_aside(old, b"saved")
    backup(old.servers, saved)
    set_aside(old, b"unsaved")
    expire(old)
    with monkeypatch.context() as patch:
        patch.setattr(BatchClient, "read", fail(KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            backup(old.servers, saved)
    assert any("queue q lacks 1 delayed or dead job of topic t" in note for note in restore(new.servers, saved).notes)
    assert (new.redrive("q"), new.drain()) == (1, [b"saved"])


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_an_erasure_reaches_saved_copies(old, new, saved, monkeypatch, is_interrupted):
    set_aside(old, b"secret", key=b"alice")
    set_aside(old, b"stays", key=b"bob")
    expire(old)
    backup(old.servers, saved)
    assert b"secret" in saved_pages(saved)
    old.erase_records("t", keys=[b"alice"])
    with monkeypatch.context() as patch:
        patch.setattr(BatchClient, "queue_cursors", fail(NotCoordinator("no coordinator")))
        if is_interrupted:  # so that the manifest has the erasure, and still has the copy
            patch.setattr("zbroker.backup.backup_job.erase_in_jobs", lambda _manifest: None)
        backup(old.servers, saved)
    assert (b"secret" in saved_pages(saved)) == is_interrupted
    restore(new.servers, saved)
    assert (new.redrive("q"), new.drain(), new.describe_queue("q").lost) == (1, [b"stays"], 0)
