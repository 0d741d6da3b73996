"""The journal below several logs, on a simulated disk."""

import contextlib
import errno

import pytest
from core.log.journal_world import Node, run_history
from msgspec.structs import replace
from support.seeds import seeds

from zbroker.core.log import cut_off, execute, file_names, inventory, set_aside
from zbroker.core.log.checkpointer import Checkpointer
from zbroker.core.log.journal import frames, inspection, journal, retirement
from zbroker.core.log.journal.journal import JournalSettings
from zbroker.core.log.journal.requests import FlushSegments, WriteFrame, remove_journal
from zbroker.core.log.torn_writes import SECTOR
from zbroker.core.log.unused_space import PAGE
from zbroker.core.log.verifier import verify_folder
from zbroker.core.log.write_requests import Truncate, Write, delete_folder
from zbroker.errors import DiskFull, LimitReached
from zbroker.node.disk.files import RealFiles
from zbroker.testing.simulator.disk import PowerLost

SET_ASIDE = ["journal-damaged-1"]


def journaled():
    """Returns a node whose logs each have two flushed batches, and three more that are only in the journal."""
    node = Node()
    node.write_to_all(5)
    assert [member.log.flushed_offset for member in node.members] == [5] * 4
    assert len(frames.read(node.disk).runs) == 4
    return node


def refuse(disk, operation, prefix, code=errno.ENOSPC):
    def hook(kind, path):
        if kind == operation and path.startswith(prefix):
            raise OSError(code, "refused")

    disk.hook = hook


def assert_nothing_is_left(node):
    assert node.disk.list("") == ["inventory", "journal", "topics"]
    assert node.disk.list(frames.FOLDER) == [frames.NAME]
    assert frames.is_absent(node.disk)


def set_aside_segments(node):
    """Returns the name of the log and the bytes of each segment that is set aside."""
    return [
        (folder.partition("-journal-")[0], node.disk.durable(f"{set_aside.FOLDER}/{folder}/{name}"))
        for folder in node.disk.list(set_aside.FOLDER)
        for name in node.disk.list(f"{set_aside.FOLDER}/{folder}")
    ]


def last_frame(node):
    return node.disk.read(frames.PATH, 0, 1 << 20).rindex(b"ZBJF")


@pytest.mark.parametrize("seed", seeds(120))
def test_random_histories_keep_what_is_flushed_and_bring_back_nothing(seed):
    assert run_history(seed).requests["Replay"] > 1


def skip_the_journals_flush(patch):
    patch.setattr(WriteFrame, "run", lambda self, files: files.write(frames.PATH, self.position, [self.frame]))


def replay_after_a_truncation(patch):
    patch.setattr(Truncate, "may_cut_segments", False)


def journal_behind_unflushed_bytes(patch):
    real = journal._may_get_entry
    patch.setattr(
        journal,
        "_may_get_entry",
        lambda each: real(replace(each, follows_flushed=True) if type(each) is Write else each),
    )


def share_only_the_end_of_a_flush(patch):
    real = Checkpointer._size_to_share.fget
    patch.setattr(Checkpointer, "_size_to_share", property(lambda self: min(real(self), 1)))


def retire_without_a_flush(patch):
    patch.setattr(FlushSegments, "run", lambda *_: None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mistake", "symptom"),
    [
        (skip_the_journals_flush, "lost"),
        (replay_after_a_truncation, "came back|lost|changed"),
        (journal_behind_unflushed_bytes, "lost"),
        (share_only_the_end_of_a_flush, "lost"),
        (retire_without_a_flush, "lost"),
    ],
)
def test_a_mistake_is_noticed(monkeypatch, mistake, symptom):
    mistake(monkeypatch)
    with pytest.raises(AssertionError, match=f"^({symptom}):"):
        list(map(run_history, range(10)))


def test_many_logs_share_a_flush_and_few_logs_need_no_journal():
    node = Node(logs=50, settings=JournalSettings(256 << 10))
    node.write_to_all()
    for member in node.members[:3]:
        member.append()
    node.run()
    assert not node.is_format_raised
    node.write_to_all()
    assert node.is_format_raised
    flushes = node.disk.flushes
    node.write_to_all()
    assert node.disk.flushes == flushes + 3
    written = node.requests["WriteFrame"]
    node.members[0].fill(3)
    for member in node.members:
        member.append(size=journal.WRITE_MAX)
    node.run()
    assert node.requests["WriteFrame"] == written


@pytest.mark.parametrize("reason", ["not allowed", "no room"])
def test_logs_work_without_a_journal(reason):
    node = Node()
    node.is_allowed = reason == "no room"
    node.disk.free_bytes = 100_000
    node.write_to_all(5)
    assert frames.is_absent(node.disk)
    assert not node.is_format_raised
    assert [member.log.flushed_offset for member in node.members] == [5] * 4


def test_a_clean_stop_leaves_whole_segments_and_no_journal():
    node = journaled()
    node.stop()
    assert node.journal.is_closed
    node.drop_unflushed()
    assert frames.is_absent(node.disk)
    node.start()
    node.check()


def test_a_quiet_node_retires_its_entries():
    node = journaled()
    node.tick(retirement.AGE_MAX_MS)
    node.run()
    assert frames.read(node.disk).runs == []


@pytest.mark.slow
def test_a_replay_can_be_interrupted_at_each_step():
    for step in range(1, 16):
        node = journaled()
        node.drop_unflushed()
        node.disk.crash_at = node.disk.operations + step
        node.start()
        with pytest.raises(PowerLost):
            node.run()
        node.drop_unflushed()
        node.start()
        node.check()


@pytest.mark.parametrize("operation", ["write", "flush"])
def test_a_journal_that_cannot_be_overwritten_is_given_up(operation):
    node = journaled()
    refuse(node.disk, operation, frames.PATH)
    node.members[0].truncate(4)
    node.members[1].append()
    node.run()
    assert [member.log.flushed_offset for member in node.members] == [4, 6, 5, 5]
    node.drop_unflushed()
    assert frames.is_absent(node.disk)
    node.start()
    node.check()


@pytest.mark.parametrize("removes", [True, False])
def test_a_journal_that_is_deleted_or_emptied_in_use_is_given_up(removes):
    node = journaled()
    if removes:
        node.disk.remove_folder(frames.FOLDER)
    else:
        node.disk.truncate(frames.PATH, 0)
    node.write_to_all()
    assert [member.log.flushed_offset for member in node.members] == [6] * 4
    node.drop_unflushed()
    node.start()
    node.check()
    assert not node.disk.list(set_aside.FOLDER)


def test_nothing_is_retired_while_another_flush_may_have_taken_the_error():
    node = journaled()
    node.members[0].append(size=journal.WRITE_MAX)
    node.disk.fail_flushes = 1
    late = execute(node.disk, node.storage._waiting.pop())
    node.members[1].truncate(4)
    node.run()
    node.storage.deliver(late)
    node.run()
    assert node.requests["FlushSegments"] == 1
    assert node.journal.error is late.error
    node.disk.lose_power()
    node.start()
    node.check()


def test_a_log_that_cannot_be_replayed_stays_closed_and_keeps_its_entries():
    node = journaled()
    blocked, other = node.members[:2]
    node.drop_unflushed()
    refuse(node.disk, "write", blocked.folder)
    node.start()
    node.wait(3)
    assert blocked.log.state == "opening"
    assert isinstance(blocked.log.limit_error, DiskFull)
    other.truncate(3)
    node.run()
    node.disk.lose_power()
    node.start()
    node.wait(3)
    node.disk.hook = None
    node.wait(3)
    node.check()
    assert [member.log.end_offset for member in node.members] == [5, 3, 5, 5]
    assert_nothing_is_left(node)


def test_a_log_that_cannot_be_replayed_can_be_deleted():
    node = journaled()
    blocked = node.members.pop()
    refuse(node.disk, "write", blocked.folder)
    node.start()
    node.run()
    delete_folder(node.journal, blocked.folder)
    node.wait(5)
    assert node.disk.list("topics/t") == ["0", "1", "2"]
    assert_nothing_is_left(node)


def test_the_deletion_of_a_topic_retires_its_entries():
    node = journaled()
    delete_folder(node.journal, "topics/t")
    node.run()
    assert node.disk.list("topics") == []
    assert frames.read(node.disk).runs == []


def test_logs_wait_while_the_journal_is_unreadable_for_a_moment():
    node = journaled()
    node.drop_unflushed()
    node.disk.fails_read = frames.PATH.__eq__
    node.start()
    node.wait(20)
    assert all(isinstance(member.log.limit_error, LimitReached) for member in node.members)
    node.disk.fails_read = None
    node.wait(3)
    node.check()
    assert not node.disk.list(set_aside.FOLDER)


@pytest.mark.parametrize("damage", ["flipped body", "flipped header", "bad block"])
def test_a_damaged_journal_is_set_aside_and_its_intact_frames_are_replayed(damage):
    node = Node()
    node.write_to_all(3)
    for member in node.members:
        node.disk.flush(member.segment(0))
    node.write_to_all(2)
    node.drop_unflushed()
    if damage == "bad block":
        node.disk.make_unreadable(frames.PATH, 100, 1)
    else:
        node.disk.flip_bits(frames.PATH, 100 if damage == "flipped body" else 1)
    node.start()
    node.wait(70)
    node.check()
    assert node.disk.list(set_aside.FOLDER) == SET_ASIDE


LOSSES = {
    "flipped body": lambda disk, last: disk.flip_bits(frames.PATH, last + 100),
    "flipped magic": lambda disk, last: disk.flip_bits(frames.PATH, last),
    "zeros": lambda disk, last: disk.write(frames.PATH, last, [bytes(PAGE)]),
    "shortened": lambda disk, last: disk.truncate(frames.PATH, last),
    "emptied": lambda disk, _: disk.truncate(frames.PATH, 0),
    "removed": lambda disk, _: disk.remove_folder(frames.FOLDER),
}


@pytest.mark.parametrize("loss", LOSSES)
def test_the_loss_of_the_last_frames_is_a_finding(loss):
    node = journaled()
    LOSSES[loss](node.disk, last_frame(node))
    for _ in range(2):
        node.start()
        node.check()
    assert node.disk.list(set_aside.FOLDER) == SET_ASIDE
    assert node.disk.list(f"{set_aside.FOLDER}/{SET_ASIDE[0]}") == [frames.NAME]


@pytest.mark.slow
@pytest.mark.parametrize("errors_in_last_try", [0, 20])
def test_logs_wait_for_as_long_as_no_page_of_the_journal_is_readable(errors_in_last_try):
    node = journaled()
    node.drop_unflushed()
    node.disk.fails_read = frames.PATH.__eq__
    node.start()
    node.wait(100)
    errors = iter([True] * errors_in_last_try)
    node.disk.fails_read = lambda path: path == frames.PATH and next(errors, False)
    node.wait(6)
    node.check()
    assert_nothing_is_left(node)


@pytest.mark.slow
def test_a_long_wait_for_room_does_not_turn_a_short_read_error_into_damage():
    node = journaled()
    node.drop_unflushed()
    refuse(node.disk, "write", "topics")
    node.start()
    node.wait(70)
    node.disk.hook = None
    errors = iter([True] * 3)
    node.disk.fails_read = lambda path: path == frames.PATH and next(errors, False)
    node.wait(12)
    node.check()
    assert_nothing_is_left(node)


def test_a_marker_without_room_keeps_only_its_own_log_closed():
    node = journaled()
    node.drop_unflushed()
    refuse(node.disk, "write", ("topics/t/0", "journal/t-1"))
    node.start()
    node.wait(3)
    assert [member.log.state for member in node.members] == ["opening", "opening", "open", "open"]
    node.disk.hook = None
    node.wait(3)
    node.check()


def test_a_copy_over_an_older_copy_leaves_no_old_entries():
    node = journaled()
    older = {path: node.disk.durable(path) for path in (frames.PATH, inventory.entry_path(frames.FOLDER))}
    node.members[0].truncate(3)
    node.run()
    node.stop()
    node.disk.make_folder(frames.FOLDER)
    for path, content in older.items():
        if node.disk.size(path) < 0:
            node.disk.write(path, 0, [content])
    node.start()
    node.check()
    assert_nothing_is_left(node)


def test_segments_are_inspected_as_a_replay_leaves_them():
    node = journaled()
    path = node.members[0].segment(0)
    whole = node.disk.read(path, 0, node.members[0].log.size)
    runs = frames.read(node.disk).runs
    node.disk.truncate(path, runs[0].position)
    view = inspection.as_replayed(node.disk, inspection.missing_runs(node.disk, runs))
    assert view.size(path) == len(whole)
    assert b"".join(view.read(path, at, 77) for at in range(0, len(whole) + 200, 77)) == whole


@pytest.mark.parametrize(("content", "is_intact"), [(b"", True), (bytes(8), True), (b"garbage", False)])
def test_an_index_that_a_power_cut_has_torn_is_no_damage(content, is_intact):
    node = journaled()
    member = node.members[0]
    index = member.segment(0).replace(".log", ".index")
    node.disk.write(index, 0, [content])
    node.disk.truncate(index, len(content))
    assert verify_folder(node.disk, member.folder).intact == is_intact


def test_a_removal_that_was_interrupted_before_its_flush_is_finished():
    node = journaled()
    refuse(node.disk, "flush_folder", frames.FOLDER, errno.EMFILE)
    node.start()
    node.run()
    node.disk.hook = None
    node.wait(3)
    node.check()
    assert_nothing_is_left(node)


def test_a_removal_leaves_a_linked_folder_and_unknown_files(tmp_path):
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    (tmp_path / frames.FOLDER).symlink_to(elsewhere)
    for name in ("frames", "frames.orig", "frames" + file_names.TEMPORARY, "damaged", "t-0.replayed"):
        (elsewhere / name).write_bytes(b"old")
    with contextlib.closing(RealFiles(tmp_path)) as files:
        remove_journal(files)
    left = {path.name: path.read_bytes() for path in elsewhere.iterdir()}
    assert left == {"frames": frames.PLACEHOLDER, "frames.orig": b"old"}


def test_a_torn_last_frame_is_kept_and_is_no_finding():
    node = journaled()
    node.disk.write(frames.PATH, last_frame(node) + SECTOR, [frames.blank(SECTOR, node.settings.size)])
    node.start()
    node.check()
    assert node.disk.list(cut_off.FOLDER) == ["00000001-journal"]
    assert not node.disk.list(set_aside.FOLDER)


def test_entries_whose_retirement_the_disk_has_lost_overwrite_no_batch():
    node = journaled()
    old = node.disk.durable(frames.PATH)
    node.members[0].truncate(3)
    node.run()
    node.members[0].fill(3, size=33)
    node.disk.write(frames.PATH, 0, [old])
    node.start()
    node.check()
    assert [log for log, _ in set_aside_segments(node)] == ["t-0"]


def test_a_replay_replaces_garbage():
    node = journaled()
    run = frames.read(node.disk).runs[0]
    node.disk.write(run.path, run.position + 10, [b"\xff" * 100])
    node.start()
    node.check()
    assert not node.disk.list(set_aside.FOLDER)


def test_a_replay_creates_no_segment_and_keeps_the_entries_of_a_lost_one():
    node = journaled()
    lost = node.members.pop()
    (run,) = [run for run in frames.read(node.disk).runs if run.folder == lost.folder]
    node.disk.lose_file(lost.segment(0))
    node.start()
    node.check()
    assert lost.names(".log") == []
    assert set_aside_segments(node) == [("t-3", run.data)]


def test_no_content_passes_for_a_frame():
    forger = frames.Ring(1 << 20)
    forger.head = frames.RingPosition(99, 0)
    forged = forger.add([], forger.head)[1][:40]
    disk = Node(logs=0).disk
    for padding in range(PAGE - 120, PAGE):
        ring = frames.Ring(2 * PAGE)
        disk.write("file", 0, [frames.blank(2 * PAGE, 2 * PAGE)])
        entries = [frames.Entry("topics/t/0", 0, 0, b"x" * padding + forged)]
        disk.write("file", 0, [ring.add(entries, ring.tail)[1]])
        assert frames.read(disk, "file") == (entries, False, range(0))
