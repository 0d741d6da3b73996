"""A cluster loses saved records: a restore has them and the later ones, once each, and no reader skips any."""

from __future__ import annotations

import itertools
import json
import random
import shutil
from types import SimpleNamespace

import pytest
from backup.cluster_content import positions
from backup.test_changed_cluster import Cluster, files, manifest, run
from support.patience import PATIENCE

from zbroker import Admin, Consumer, Producer, QueueWorker
from zbroker.backup import backup, restore
from zbroker.backup.backup_folder import BackupFolder
from zbroker.backup.erased_files import unapplied
from zbroker.backup.histories import place_position
from zbroker.backup.holes import describe_holes
from zbroker.backup.job_records import add_page, jobs_in
from zbroker.backup.joined_copies import read_batches
from zbroker.backup.losses import join_copies
from zbroker.backup.manifest import FORMAT, FORMAT_WITH_OLD_COPIES, SavedJobs, SavedQueue
from zbroker.errors import DataDamaged, Diverged, OffsetOutOfRange, ServersUnreachable
from zbroker.protocol.batch import COMPACTED, encode_batch, iter_batches, read_header, stamp
from zbroker.protocol.chunks import single_batches
from zbroker.protocol.erasures import make_erasure
from zbroker.protocol.messages import FetchReply, GroupOffset, JobListing
from zbroker.testing.nodes import NodeProcess


class Log(Cluster):
    """A partition whose records are letters, each its own key. A capital letter is that key's tombstone.

    Attributes:
        log: a batch for each offset; None where the cluster cannot read, and b"" where compaction has removed it.
    """

    def __init__(self, letters="", **settings):
        super().__init__(**settings)
        self.log, self.clock, self.committed_epoch, self.skipped = [], 0, -1, 0
        self.write(letters)

    def write(self, letters, **producer):
        for letter in letters:
            self.clock += 1
            row = (0, letter.lower().encode(), letter.encode() if letter.islower() else None, ())
            made = encode_batch([row], base_timestamp=1, max_timestamp=1, **producer)
            stamp(made, base_offset=len(self.log), append_time=self.clock, run_time=1, leader_epoch=self.epoch)
            self.log.append(bytes(made))

    def lose(self, kept, then="", *, unreadable=0, new_epoch=True):
        self.log[kept:] = [None] * unreadable
        self.epoch += new_epoch
        self.write(then)

    def skip(self, end):
        """Begins the log behind lost records, as a new replica does."""
        self.start = self.skipped = end

    def compact(self, *offsets):
        for offset in offsets:
            self.log[offset] = b""

    def erase(self, letter):
        topic = self.topics[0]
        ends = [(len(self.log), self.epoch)]
        topic.erasures += (make_erasure(f"e{len(topic.erasures)}", ends, [letter.encode()]),)

    def committed(self, group):
        return [GroupOffset(topic_id="t" * 32, offset=self.committed_offset, leader_epoch=self.committed_epoch)]

    def read(self, topic, partition, offset, epoch=-1, *, size, packs=False):
        if errors := self.errors.get((partition, offset)):
            raise errors.pop(0)
        log = self.log
        if not self.start <= offset <= len(log):
            raise OffsetOutOfRange(start=self.start, end=len(log))
        is_checked = epoch >= 0 and offset > self.start
        if is_checked and log[offset - 1] != b"" and (not log[offset - 1] or _epoch(log[offset - 1]) != epoch):
            raise Diverged("another history")
        if log[offset : offset + 1] == [None]:
            following = next((at for at in range(offset, len(log)) if log[at] is not None), len(log))
            raise DataDamaged("lost", first=offset, next=following)
        at = next((at for at in range(offset, len(log)) if log[at]), len(log))
        chunk = bytearray(b"".join(log[at : at + 1]))
        if chunk and at > offset:
            header = read_header(chunk)
            stamp(
                chunk, base_offset=at, append_time=header.append_time, run_time=1, leader_epoch=header.leader_epoch,
                stamp_attributes=COMPACTED,
            )  # fmt: skip
        reply = FetchReply(
            next_offset=min(at + 1, len(log)), last_fetched_epoch=_epoch(chunk) if chunk else epoch,
            leader_epoch=self.epoch, high_watermark=len(log), log_start_offset=self.start,
            tombstones_removed_below=self.tombstones, removed_until=1 if self.start > self.skipped else None,
        )  # fmt: skip
        return reply, single_batches(chunk, iter_batches(chunk))


def _epoch(batch):
    return read_header(batch).leader_epoch


def restored(saved, *, removed=False):
    """Returns what a restore gives: the records, with a dot for each offset without one, and the changed manifest."""
    with BackupFolder(saved, create=False) as folder:
        known = folder.load()
        (topic,) = known.topics
        topic.partitions[0].start_offset = (
            topic.partitions[0].start_offset if removed else topic.partitions[0].log_start
        )
        notes = list(join_copies(folder, known, topic, unapplied(topic), removed=removed))
        copy = topic.partitions[0]
        letters = ["."] * copy.end_offset
        for piece, _ in read_batches(folder, copy, copy.start_offset, 1000):
            for batch in single_batches(piece, iter_batches(piece)):
                for at, row in zip(*batch.records(copy.start_offset), strict=True):
                    assert letters[at] == "."
                    letters[at] = (row.value or row.key.upper()).decode()
    group = known.groups["g"][0].offset if known.groups else None
    return SimpleNamespace(records="".join(letters), manifest=known, group=group, notes=notes)


@pytest.fixture
def log(tmp_path):
    made = Log("abcde")
    run(made, tmp_path)
    return made


@pytest.mark.parametrize(
    ("kept", "unreadable", "later", "expected", "unmoved"),
    [
        (3, 0, "x", "abcdex", 3),
        (3, 0, "xyzw", "abcdexyzw", 3),
        (3, 0, "", "abcde", 3),
        (0, 0, "abcdea", "abcdeabcdea", 0),
        (0, 5, "x", "abcdex", 6),
        (0, 2, "x", "abcdex", 2),
        (2, 3, "x", "abcdex", 6),
    ],
)
def test_lost_records_keep_their_offsets_and_later_ones_follow(
    log, tmp_path, kept, unreadable, later, expected, unmoved
):
    log.lose(kept, later, unreadable=unreadable)
    for prune in (False, True):
        report = run(log, tmp_path, prune=prune)
        assert (report.problems, report.records) == ([], len(expected))
        found = restored(tmp_path)
        assert (found.records, list(describe_holes(found.manifest.topics))) == (expected, [])
    assert found.manifest.ancestors_of_restored(found.manifest.topics[0])[-1].end_offsets == (unmoved,)
    assert manifest(tmp_path).format == FORMAT_WITH_OLD_COPIES
    log.write("q")
    run(log, tmp_path)
    assert restored(tmp_path).records == expected + "q"


@pytest.mark.parametrize("is_noticed", [False, True])
@pytest.mark.parametrize(("kept", "skipped"), [(0, 1), (0, 5), (0, 7), (5, 3)])
def test_lost_records_that_the_log_skips_are_not_deleted(log, tmp_path, kept, skipped, is_noticed):
    log.committed_offset = 1
    run(log, tmp_path)
    log.lose(kept, "x", unreadable=0 if kept else skipped)
    if is_noticed:
        run(log, tmp_path)
    log.skip(skipped)
    log.committed_offset = len(log.log)
    expected = "abcde..x" if skipped == 7 else "abcdex"
    for _ in range(2):
        assert run(log, tmp_path, prune=True).problems == []
        found = restored(tmp_path)
        assert (found.records, found.group) == (expected, 1)
    log.write("y")
    log.start = len(log.log) - 1
    run(log, tmp_path)
    found = restored(tmp_path)
    assert (found.records.replace(".", ""), "--removed restores them" in str(found.notes)) == ("y", True)


def test_lost_records_that_no_run_has_saved_are_a_hole(log, tmp_path):
    log.lose(0, "x", unreadable=7)
    (problem,) = run(log, tmp_path).problems
    assert problem.startswith("offsets 5 to 6 of t/0 cannot be read")
    found = restored(tmp_path)
    (hole,) = describe_holes(found.manifest.topics)
    assert (found.records, "offsets 5 to 6" in hole) == ("abcde..x", True)


@pytest.mark.parametrize("kept", [0, 2, 4])
def test_a_second_loss(log, tmp_path, kept):
    log.lose(3, "xy")
    run(log, tmp_path)
    log.lose(kept, "z")
    run(log, tmp_path)
    assert restored(tmp_path).records == "abcdexyz"


@pytest.mark.parametrize("meanwhile", ["", "x"])
@pytest.mark.parametrize("unreadable", [0, 5])
def test_a_folder_that_is_put_back_doubles_nothing(log, tmp_path, meanwhile, unreadable):
    log.write("f")
    folder = list(log.log)
    log.lose(0, meanwhile, unreadable=unreadable)
    run(log, tmp_path)
    log.log = folder
    log.lose(6, "g")
    assert run(log, tmp_path).problems == []
    assert restored(tmp_path).records == f"abcde{meanwhile}fg"


def test_an_old_image_that_repeats_the_epoch_is_noticed(log, tmp_path):
    log.lose(3, "xyz", new_epoch=False)
    run(log, tmp_path)
    assert restored(tmp_path).records == "abcdexyz"


def test_a_batch_that_its_producer_sends_again_is_restored_once(log, tmp_path):
    producer = {"producer_id": 7, "producer_epoch": 0, "base_sequence": 0}
    log.write("f", **producer)
    run(log, tmp_path)
    log.lose(5)
    log.write("f", **producer)
    log.write("g", **producer)
    run(log, tmp_path)
    assert restored(tmp_path).records == "abcdef.g"


@pytest.mark.parametrize("kept", [3, 4, 5])
def test_a_transaction_that_was_open_stays_out_unless_it_has_survived(log, tmp_path, kept):
    log.write("x")
    run(log, tmp_path)
    with BackupFolder(tmp_path, create=False) as folder:
        known = folder.load()
        known.topics[0].partitions[0].omitted = [(3, 4)]
        folder.save(known)
    log.lose(kept, "y")
    run(log, tmp_path)
    assert restored(tmp_path).records == f"abc{'d' if kept > 3 else '.'}exy"


# What stays out ---


@pytest.mark.parametrize("prune", [False, True])
@pytest.mark.parametrize("kept", [0, 1])
def test_records_that_were_deleted_before_the_loss_stay_out(log, tmp_path, prune, kept):
    log.start = 2
    run(log, tmp_path, prune=prune)
    log.start = 0
    log.lose(kept, "x")
    run(log, tmp_path)
    assert restored(tmp_path).records == "..cdex"
    assert restored(tmp_path, removed=True).records == ("..cdex" if prune else "abcdex")


def test_lost_records_expire_with_the_first_later_record(log, tmp_path):
    log.lose(3, "xyz")
    log.start = 2
    run(log, tmp_path, prune=True)
    assert restored(tmp_path).records == "..cdexyz"
    log.start = 4
    run(log, tmp_path)
    assert (restored(tmp_path).records, restored(tmp_path, removed=True).records) == ("....yz", "abcdexyz")
    run(log, tmp_path, prune=True)
    assert (len(list(files(tmp_path))), manifest(tmp_path).format) == (1, FORMAT)


@pytest.mark.parametrize("new_epoch", [True, False])
@pytest.mark.parametrize("is_noticed", [True, False])
def test_an_erasure_after_the_loss_reaches_the_old_copy(log, tmp_path, new_epoch, is_noticed):
    log.lose(0, "ex", new_epoch=new_epoch)
    if is_noticed:
        run(log, tmp_path)
    log.erase("e")
    log.write("e")
    assert run(log, tmp_path).problems == []
    assert restored(tmp_path).records == "abcd..xe"
    assert sum(path.read_bytes().count(b"\xc4\x01e\xc4\x01e") for path in tmp_path.rglob("*.log")) == 1


def test_an_erasure_before_the_loss_spares_its_correction_even_if_the_cluster_forgets_it(log, tmp_path):
    log.erase("b")
    log.write("b")
    run(log, tmp_path)
    log.lose(3, "x")
    run(log, tmp_path)
    assert restored(tmp_path).records == "a.cdebx"
    log.topics[0].erasures = ()
    run(log, tmp_path)
    assert restored(tmp_path).records == "a.cdebx"


def test_a_lost_key_that_is_deleted_stays_out_when_its_tombstone_is_gone(tmp_path):
    log = Log("abcde", cleanup="compact", tombstone_grace="0s")
    run(log, tmp_path)
    log.lose(3, "Ex")
    run(log, tmp_path)
    log.write("Ay")
    log.compact(0, 3, 5)
    log.tombstones = 6
    (warning,) = run(log, tmp_path).warnings
    assert "expired before they were saved" in warning
    assert restored(tmp_path).records.replace(".", "") == "bcdxy"


def test_an_old_version_that_an_old_image_still_has_stays_before_its_lost_successor(tmp_path):
    log = Log("abB", cleanup="compact", tombstone_grace="1d")
    image = log.log[:2]
    log.compact(1)
    run(log, tmp_path)
    log.log = image
    log.lose(2, "x")
    run(log, tmp_path)
    assert restored(tmp_path).records == "abBx"


# Readers ---


@pytest.mark.parametrize(
    ("before", "since", "expected"),
    [
        (5, [5], 5),  # stopped
        (5, [3], 5),  # has noticed the loss
        (4, [6, 7], 4),  # has never got the last lost record
        (2, [3], 3),
        (5, [1], 1),  # was reset
        (5, [6, 6], 5),  # 6 may be from before the loss
        (5, [6, 7], 9),
        (-1, [6, 7], 3),
    ],
)
def test_a_group_skips_no_record(log, tmp_path, before, since, expected):
    log.committed_offset = before
    run(log, tmp_path)
    log.lose(3, "xyzw")
    for log.committed_offset in since:
        run(log, tmp_path)
    assert restored(tmp_path).group == expected


def test_an_offset_from_before_the_loss_is_not_moved_when_the_log_has_grown(log, tmp_path):
    log.committed_offset = 5
    run(log, tmp_path)
    log.lose(0, "x")
    run(log, tmp_path)
    log.write("yzwvu")
    run(log, tmp_path)
    assert restored(tmp_path).group == 5


def test_a_groups_epoch_shows_that_it_has_read_later_records(log, tmp_path):
    log.committed_offset = 5
    run(log, tmp_path)
    log.lose(0, "xy")
    log.committed_offset, log.committed_epoch = 1, log.epoch
    run(log, tmp_path)
    assert restored(tmp_path).group == 6


@pytest.mark.parametrize("since", [0, 4, 5, 6])
def test_a_group_goes_on_among_the_unreadable_records_where_it_was_saved(log, tmp_path, since):
    log.committed_offset = 3
    run(log, tmp_path)
    log.committed_offset = since
    log.lose(0, "x", unreadable=5)
    run(log, tmp_path)
    assert restored(tmp_path).group == 3


def test_a_run_that_fails_does_not_forget_where_a_group_was(log, tmp_path):
    log.committed_offset = 4
    run(log, tmp_path)
    log.lose(3, "xyzw")
    log.committed_offset = 6
    log.errors[0, 4] = [ServersUnreachable("no leader")]
    assert run(log, tmp_path).problems
    log.committed_offset = 7
    run(log, tmp_path)
    found = restored(tmp_path)
    assert (found.group, found.notes[-1].endswith("repeat later ones: group g")) == (4, True)


def test_an_app_goes_on_behind_its_last_record(log, tmp_path):
    log.lose(3, "xyz")
    run(log, tmp_path)
    histories = restored(tmp_path).manifest.topics[0].partitions[0].histories
    positions = [(2, 1), (4, 1), (9, 1), (4, 2)]
    assert [place_position(histories, *position) for position in positions] == [2, 4, 5, 6]


@pytest.mark.parametrize("seed", [24, 29, 38, 94])
def test_random_losses(tmp_path, seed):
    """A group reads on between the runs, and skips what the cluster cannot read."""
    chance, log = random.Random(seed), Log()
    letters = (chr(code) for code in range(0x430, 0x460))
    saved, read, offset = set(), set(), 0
    for _ in range(8):
        if chance.random() < 0.5:
            kept = chance.randint(0, len(log.log))
            log.lose(kept, unreadable=chance.choice([0, chance.randint(0, len(log.log) - kept)]))
            offset = min(offset, kept)
        log.write(itertools.islice(letters, chance.randint(1, 4)))
        present = [batch and single_batches(batch, iter_batches(batch))[0].records(0)[1][0].key for batch in log.log]
        if chance.random() < 0.7:
            log.committed_offset = chance.randint(offset, len(present))
            read.update(present[offset : log.committed_offset])
            offset = log.committed_offset
        run(log, tmp_path)
        saved.update(key.decode() for key in present if key)
        found = restored(tmp_path)
        assert sorted(found.records.replace(".", "")) == sorted(saved)
        assert all(letter.encode() in read for letter in found.records[: found.group or 0].replace(".", ""))


@pytest.mark.parametrize(("before", "cursor", "jobs"), [(5, 8, [1, 4, 6]), (4, 4, [1])])
def test_a_queue_keeps_the_unfinished_jobs_of_both_histories(log, tmp_path, monkeypatch, before, cursor, jobs):
    def save_queues(_client, known, *_):
        saved = SavedJobs("t" * 32, {0: queue[0]})
        add_page(saved, [JobListing(topic="t", offset=offset) for offset in queue[1:] if offset < queue[0]])
        known.queues = [SavedQueue("q", "id", {}, [saved])]

    monkeypatch.setattr("zbroker.backup.backup_job.save_queues", save_queues)
    queue = [before, 1, 2, 4]
    run(log, tmp_path)
    log.lose(3, "xyz")
    for queue in ([4, 1], [6, 1, 4]):  # noqa: B007
        run(log, tmp_path)
    (saved,) = restored(tmp_path).manifest.queues[0].topics
    assert (saved.cursors, sorted(job.offset for job in jobs_in(saved))) == ({0: cursor}, jobs)


# A real node ---


@pytest.mark.parametrize("loss", ["folder", "folder, then deletion", "image"])
def test_all_sales_come_back_after_a_node_has_lost_some(tmp_path, loss):
    def sell(*numbers):
        with Producer(node.servers) as producer:
            for number in numbers:
                producer.send("sales", str(number).encode(), key=b"k%d" % number).result(PATIENCE)

    def work(count):
        done = []
        with QueueWorker(node.servers, "sales", queue="pack") as worker:
            while len(done) < count:
                for job in worker.take(PATIENCE, count - len(done)):
                    done.append(int(job.value))
                    job.ack()
        return done

    node, saved = NodeProcess(tmp_path / "node"), tmp_path / "saved"
    try:
        node.start(PATIENCE).admin.create_topic("sales", retention="7d")
        sell(*range(30))
        assert work(20) == list(range(20))
        if loss == "image":
            node.stop(PATIENCE)
            shutil.copytree(node.data, tmp_path / "image")
            node.start(PATIENCE)
        sell(*range(30, 50))
        with Admin(node.servers, PATIENCE) as admin:
            admin.reset_group("report", 40, ["sales"])
        backup(node.servers, saved)
        node.stop(PATIENCE)
        topic_id = json.loads((saved / "manifest.json").read_text())["backup"]["topics"][0]["topic_id"]
        shutil.rmtree(node.data if loss == "image" else node.data / "topics" / topic_id / "0")
        if loss == "image":
            shutil.copytree(tmp_path / "image", node.data)
        node.start(PATIENCE)
        sell(1000)
        with Admin(node.servers, PATIENCE) as admin:
            admin.reset_group("report", "latest", ["sales"])
            if loss == "folder, then deletion":  # which ends the finding
                admin.delete_records("sales", partition=0, before=admin.offsets("sales")[0] - 1)
            assert backup(node.servers, saved, prune=True).problems == []
            admin.delete_topic("sales")
        report = restore(node.servers, saved, ["sales"])
        assert (report.records, report.holes) == (51, [])
        with Consumer(node.servers, "sales", start="earliest", until_end=True) as consumer:
            assert [(one.offset, int(one.value)) for one in consumer] == list(enumerate([*range(50), 1000]))
        assert positions(node.servers, "report")["sales", 0][0] == 40
        assert sorted(work(31)) == [*range(20, 50), 1000]
    finally:
        node.close()
