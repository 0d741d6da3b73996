"""Erased records leave an archive's files, and no reader gets them until then. All other records stay, once."""

from __future__ import annotations

import json
import shutil
from datetime import UTC, datetime

import pyarrow.parquet as pq
import pytest
from msgspec.structs import replace
from support.archives import Archive, archived, change_a_bit, data_files
from support.bridges import stored
from support.patience import PATIENCE

import zbroker
from zbroker import Admin
from zbroker.backup import restore
from zbroker.data.archive import erased_rows
from zbroker.data.archive.erased_rows import ends_by_generation
from zbroker.data.archive.files import FOOTER_KEY, Generation, decode, parse_name
from zbroker.data.archive.folders import TopicArchive, is_rewritten
from zbroker.data.archive.store import ArchiveError, FolderStore
from zbroker.data.bridge.parquet import partition, schedule
from zbroker.protocol.erasures import carried_over, make_erasure
from zbroker.protocol.messages import Ancestor, Topic

START = 1_772_496_000_000
NO_END = erased_rows.NO_END


def write(archive, first, end, keys=(b"ada", b"bob")):
    """Record n is from second n, and the keys take turns."""
    numbers = range(first, end)
    times = [START + 1000 * n for n in numbers]
    archive.record(first, end, keys=[keys[n % len(keys)] for n in numbers], timestamps=times)


def erase(archive, keys=None, since=None, until=None):
    since, until = (None if second is None else START + 1000 * second for second in (since, until))
    with Admin(archive.servers, PATIENCE) as admin:
        admin.erase_records(archive.topic, keys=keys, since=since, until=until)


def contents(archive):
    return {path.name: path.read_bytes() for path in data_files(archive.folder)}


def drafts(archive):
    return list(archive.root.rglob("*.draft"))


@pytest.fixture
def only_copy(archive, admin):
    """Three files with the records 0 to 11, which the log no longer has."""
    admin.create_topic(archive.topic, retention="forever")
    for first in (0, 4, 8):
        write(archive, first, first + 4)
        archive.catch_up()
    admin.delete_records(archive.topic, 0, 12)
    return archive


def test_readers_hide_what_the_bridge_then_removes(only_copy, admin, run):
    archive = only_copy
    before = contents(archive)
    erase(archive, ["bob"], 4, 8)
    write(archive, 5, 6)
    left = [0, 1, 2, 3, 4, 6, 8, 9, 10, 11]
    assert archive.numbers() == [*left, 5]
    assert archive.numbers(start=datetime.fromtimestamp(START / 1000 + 6, UTC)) == [6, 8, 9, 10, 11]
    admin.create_topic(f"{archive.topic}r")
    assert run(f"parquet:{archive.folder}", f"topic:{archive.topic}r")[0] == 0
    assert [json.loads(one.value)["n"] for one in stored(archive.servers, f"{archive.topic}r")] == left
    assert contents(archive) == before
    assert archive.catch_up() == ""
    assert archived(archive.folder) == archive.numbers(verify=True) == [*left, 5]
    assert [name for name, data in before.items() if contents(archive)[name] != data] == [sorted(before)[1]]


def test_a_finished_erasure_costs_no_further_search(only_copy, monkeypatch):
    erase(only_copy, ["nobody"])
    only_copy.catch_up()
    monkeypatch.setattr(erased_rows.ErasedRows, "_read", lambda *_: pytest.fail("a file is searched"))
    only_copy.catch_up()
    assert only_copy.numbers() == list(range(12))


def test_an_archive_keeps_the_marks_of_the_latest_erasures_only(only_copy, monkeypatch):
    archive = only_copy
    monkeypatch.setattr(erased_rows, "MARKS_KEPT", 4)
    monkeypatch.setattr(erased_rows, "_MARKS_TRUSTED", 2)
    monkeypatch.setattr("zbroker.data.bridge.parquet.erasing.MARKS_KEPT", 4)
    for seconds in (range(5), range(5, 8)):
        for second in seconds:
            erase(archive, since=second, until=second + 1)
        archive.catch_up()
    write(archive, 0, 1)
    archive.catch_up()
    assert archived(archive.folder) == [8, 9, 10, 11, 0]
    assert len(list(archive.root.rglob("erased/*"))) == 4
    footers = [decode(pq.read_metadata(path).metadata[FOOTER_KEY], dict, "") for path in data_files(archive.folder)]
    assert max(len(footer.get("erasures", ())) for footer in footers) == 4
    with monkeypatch.context() as patch:
        patch.setattr(erased_rows.ErasedRows, "_read", lambda *_: pytest.fail("a file is searched"))
        archive.catch_up()
        assert archive.numbers() == [8, 9, 10, 11, 0]
    erase(archive, ["bob"])
    assert archive.numbers() == [8, 10, 0]
    archive.catch_up()
    assert archived(archive.folder) == [8, 10, 0]


def test_all_marks_are_stored_while_the_cluster_may_go_back_to_0_28():
    def marks(salt):
        erasures = tuple(make_erasure(str(number), (), [b"ada"], salt=salt) for number in range(300))
        found = erased_rows.marks_of(Topic(name="t", erasures=erasures))
        return len(found), erased_rows.count_implied(erasures, found), erased_rows.count_implied(erasures[:240], found)

    assert (marks(""), marks("topic")) == ((300, 250, 190), (100, 250, 0))


def test_files_without_any_row_leave_no_gap_and_no_repeat(archive, admin, caplog, run):
    admin.create_topic(archive.topic, retention="forever")
    write(archive, 0, 4)
    archive.catch_up()
    write(archive, 4, 6)
    erase(archive, since=0)
    assert (archive.catch_up(), archived(archive.folder), archive.query("select count(*) from T")) == ("", [], [(0,)])
    write(archive, 6, 8)
    assert (archive.catch_up(), archive.numbers(), caplog.messages) == ("", [6, 7], [])
    assert [parse_name(path.name)[3:6] for path in data_files(archive.folder)] == [(1, 0, 4), (1, 4, 8)]
    assert run(f"parquet:{archive.folder}", f"topic:{admin.create_topic(f'{archive.topic}r').name}")[0] == 0


def test_more_erased_records_than_a_file_takes_do_not_hold_the_bridge_up(archive, topic, monkeypatch):
    monkeypatch.setattr(schedule, "FILE_BYTES", 1)
    for first in range(3):
        write(archive, first, first + 1)
    erase(archive, until=2)
    assert (archive.catch_up(), archived(archive.folder)) == ("", [2])


@pytest.mark.parametrize("options", [(), ("--no-raw",)])
def test_a_key_is_told_from_keys_that_look_alike(archive, topic, options):
    write(archive, 0, 3, [b"\xff", None, b"it's"])
    archive.catch_up(*options)
    write(archive, 3, 6, [b"\xff", rb"\xff", b""])
    archive.catch_up(*options)
    for key, left in ((b"\xff", [1, 2, 4, 5]), (b"it's", [1, 4, 5])):
        erase(archive, [key])
        assert archive.numbers() == left
        archive.catch_up(*options)
        assert archived(archive.folder) == left


def test_a_rewritten_file_keeps_its_columns_nan_and_other_misfits(archive, topic):
    values = [{"n": 0, "x": 1.5}, {"n": 1, "x": "secret"}, b'{"n": 2, "x": NaN}', {"n": 3, "x": "off"}, {"x": 2.5}]
    archive.send(*values, keys=[b"a", b"b", b"a", b"a", b"a"])
    archive.catch_up()
    [path] = data_files(archive.folder)
    before = pq.read_table(path)
    erase(archive, ["b"])
    archive.catch_up()
    assert repr(pq.read_table(path).to_pylist()) == repr(before.take([0, 2, 3, 4]).to_pylist())
    assert pq.read_schema(path).equals(before.schema)
    assert archive.query("select n from T where x = 'off'") == [(3,)]
    assert b"secret" not in path.read_bytes()


def test_a_misfit_beside_a_nan_is_still_found_after_a_rewrite(archive, topic):
    tidy = {"x": 1.5, "s": "on"}
    archive.send(tidy, tidy, b'{"x": "off", "s": NaN}', keys=[b"a", b"b", b"a"])
    archive.catch_up()
    erase(archive, ["b"])
    archive.catch_up()
    assert archive.query("select _offset from T where x = 'off'") == [(2,)]


def test_a_file_that_is_decoded_again_hides_its_erased_rows(archive, admin, topic):
    archive.send(b"\x05", b"\x06", keys=[b"ada", b"bob"])
    archive.catch_up()
    admin.set_schema(topic, {"type": "number"}, encoding="msgpack")
    erase(archive, ["bob"])
    assert archive.query("select _value from T") == [("5",)]


def test_a_running_bridge_follows(only_copy, bridge):
    running = bridge(*only_copy.arguments).ready()
    erase(only_copy, ["ada"])
    running.wait_to_say("removed 6 erased records")
    assert archived(only_copy.folder) == [1, 3, 5, 7, 9, 11]


def test_a_kill_at_any_step_loses_nothing(only_copy, monkeypatch, run, tmp_path):
    erase(only_copy, ["ada"], 0, 8)
    left = [1, 3, 5, 7, 8, 9, 10, 11]
    remains = []

    def noting(method):
        def call(store, path, *arguments):
            if "probe" not in path:
                remains.append(shutil.copytree(only_copy.root, tmp_path / f"killed{len(remains)}"))
            return method(store, path, *arguments)

        return call

    with monkeypatch.context() as patch:
        for name in ("move", "delete", "set_once"):
            patch.setattr(FolderStore, name, noting(getattr(FolderStore, name)))
        only_copy.catch_up()
    assert len(remains) >= 5
    for root in remains:
        archive = Archive(only_copy.servers, run, only_copy.topic, root)
        for draft in drafts(archive):
            draft.write_bytes(draft.read_bytes()[:100])
        assert archive.numbers(verify=True) == left
        assert (archive.catch_up(), archived(archive.folder), drafts(archive)) == ("", left, [])


@pytest.mark.parametrize("frozen_before", ["writing", "move"])
def test_a_frozen_bridge_does_not_undo_a_later_erasure(only_copy, monkeypatch, frozen_before):
    method = getattr(FolderStore, frozen_before)

    def frozen(*arguments):
        monkeypatch.setattr(FolderStore, frozen_before, method)
        erase(only_copy, since=1, until=2)
        only_copy.catch_up()
        monkeypatch.setattr(partition.PartitionArchiver, "erase", lambda *_: True)
        monkeypatch.setattr(TopicArchive, "finish_erasure", lambda *_: None)
        return method(*arguments)

    erase(only_copy, until=1)
    monkeypatch.setattr(FolderStore, frozen_before, frozen)
    only_copy.catch_up()
    assert (archived(only_copy.folder), drafts(only_copy)) == (list(range(2, 12)), [])


def test_a_file_that_was_read_before_the_erasure_and_added_later_is_rewritten_too(only_copy, monkeypatch):
    add_file = TopicArchive.add_file

    def frozen(*arguments):
        monkeypatch.setattr(TopicArchive, "add_file", add_file)
        erase(only_copy, since=10)
        only_copy.catch_up()
        added = add_file(*arguments)
        assert (archived(only_copy.folder)[9:], only_copy.numbers()) == ([9, 12, 13], list(range(10)))
        return added

    write(only_copy, 12, 14)
    monkeypatch.setattr(TopicArchive, "add_file", frozen)
    only_copy.catch_up()
    assert archived(only_copy.folder) == list(range(10))


def test_a_damaged_file_is_left_alone_and_holds_up_no_other(only_copy):
    first = data_files(only_copy.folder)[0]
    intact = first.read_bytes()
    change_a_bit(first, "n")
    damaged = first.read_bytes()
    erase(only_copy, ["ada"])
    assert f"erased records may stay, since {first} is damaged" in only_copy.catch_up()
    assert (first.read_bytes(), archived(only_copy.folder, "_offset")) == (damaged, [0, 1, 2, 3, 5, 7, 9, 11])
    first.write_bytes(intact)
    assert (only_copy.numbers(), only_copy.catch_up()) == ([1, 3, 5, 7, 9, 11], "")
    assert archived(only_copy.folder) == [1, 3, 5, 7, 9, 11]


class ColdFiles:
    """Has the store refuse some files, as a bucket refuses objects in cold storage, and notes which were opened."""

    def __init__(self, monkeypatch):
        self.names, self.opened = set(), set()
        opening = FolderStore.open

        def open_unless_cold(store, path):
            self.opened.add(name := path.rpartition("/")[2])
            if name in self.names:
                raise OSError("InvalidObjectState")
            return opening(store, path)

        monkeypatch.setattr(FolderStore, "open", open_unless_cold)


def test_a_file_that_cannot_be_read_is_named_and_holds_up_no_other(only_copy, monkeypatch):
    cold, first = ColdFiles(monkeypatch), data_files(only_copy.folder)[0]
    cold.names.add(first.name)
    erase(only_copy, ["ada"])
    assert f"erased records may stay, since {first} cannot be read (InvalidObjectState)" in only_copy.catch_up()
    assert archived(only_copy.folder) == [0, 1, 2, 3, 5, 7, 9, 11]
    assert only_copy.numbers(start=datetime.fromtimestamp(START / 1000 + 4, UTC)) == [5, 7, 9, 11]
    with pytest.raises((OSError, ArchiveError), match=f"{first.name} cannot be read"):
        only_copy.numbers()
    cold.names.clear()
    assert (only_copy.catch_up(), archived(only_copy.folder)) == ("", [1, 3, 5, 7, 9, 11])


def test_an_erasure_with_a_period_opens_no_file_of_another_period(only_copy, monkeypatch):
    write(only_copy, 12, 13)
    only_copy.catch_up()
    cold, names = ColdFiles(monkeypatch), list(contents(only_copy))
    erase(only_copy, since=5, until=7)
    assert only_copy.catch_up() == ""
    assert cold.opened & {*names} == {names[1], names[-1]}  # the last file has the bridge's position
    assert archived(only_copy.folder) == [0, 1, 2, 3, 4, *range(7, 13)]


def test_the_seal_has_the_times_that_an_older_claim_lacks(only_copy):
    for claim in only_copy.root.glob("__zbroker/topics/*/claims/*/content"):
        stored = json.loads(claim.read_bytes())
        del stored["content"]["times"]
        claim.write_text(json.dumps(stored))
    erase(only_copy, since=5, until=7)
    assert (only_copy.catch_up(), archived(only_copy.folder)) == ("", [0, 1, 2, 3, 4, *range(7, 12)])


def test_a_draft_that_reads_back_wrong_replaces_nothing(only_copy):
    archive = TopicArchive(FolderStore(str(only_copy.root)), only_copy.topic)
    before = contents(only_copy)
    file = archive.partitions()[0][0]
    footer = pq.read_metadata(only_copy.folder / file.name).metadata[b"zbroker"]
    with pytest.raises(OSError, match="reads back with other bytes"):
        archive.replace_file(file, footer, lambda draft: draft.write(bytes(8) + before[file.name][8:]))
    assert (contents(only_copy), drafts(only_copy)) == (before, [])


def test_a_rewrite_under_a_reader_is_no_damage(only_copy):
    erase(only_copy, ["ada"])
    result = zbroker.query(f"select sum(n) from {only_copy.topic}", servers=only_copy.servers, archive=only_copy.root)
    only_copy.catch_up()
    assert result.fetchall() == [(36,)]
    archive = TopicArchive(FolderStore(str(only_copy.root)), only_copy.topic)
    error = archive.damage_error(data_files(only_copy.folder)[0].name, ValueError("other bytes"))
    assert (type(error), is_rewritten(error), "remove" in str(error)) == (ArchiveError, True, False)


def test_records_that_the_log_has_lost_are_erased_but_later_ones_at_their_offsets_stay(site, run, name, tmp_path):
    archive = Archive(site.servers, run, name, tmp_path / "archive")
    write(archive, 0, 2)
    site.back_up()
    write(archive, 2, 8)
    archive.catch_up()
    site.restore()
    write(archive, 10, 12)
    erase(archive, ["ada"])
    write(archive, 12, 14)
    left = [1, 3, 5, 7, 11, 12, 13]
    assert archive.numbers() == left
    archive.catch_up()
    assert archived(archive.folder) == archive.numbers() == left


def test_an_erasure_in_a_backup_still_reaches_the_archive_after_a_restore(site, run, name, tmp_path):
    archive = Archive(site.servers, run, name, tmp_path / "archive")
    write(archive, 0, 4)
    archive.catch_up()
    erase(archive, ["ada"])
    write(archive, 4, 6)
    site.back_up()
    site.node.admin.delete_topic(name)
    restore(site.servers, tmp_path / "site/backup", [name])
    assert archive.numbers() == [1, 3, 4, 5]
    archive.catch_up()
    assert archived(archive.folder) == [1, 3, 4, 5]


def test_how_far_an_erasure_reaches_in_each_generation():
    erasure = make_erasure("e", [(50, 3)], [b"a"])
    one, two = Generation(1, 0, 90, {"t": NO_END}), Generation(2, 40, 70, {"t": NO_END})
    assert ends_by_generation(erasure, 0, [one, two], {1: 40}) == {1: NO_END, 2: 50}
    assert ends_by_generation(erasure, 0, [one, two], {1: 60}) == {1: 50, 2: 50}, "the log was cut after the erasure"
    assert ends_by_generation(erasure, 1, [one], {}) == {1: 0}, "a partition that was added later"
    older, unrelated = Generation(0, 0, 9, {"older": NO_END}), Generation(2, 0, 9, {"other": NO_END})
    restored = Generation(3, 30, 99, {"t": 30, "new": NO_END})
    found = ends_by_generation(carried_over(erasure, "t"), 0, [older, one, unrelated, restored], {})
    assert found == {0: NO_END, 1: 50, 3: 30}
    between = replace(erasure, ends=(), made_in=Ancestor("never archived", end_offsets=(50,), came_after="t"))
    assert ends_by_generation(between, 0, [older, one, restored], {}) == {0: NO_END, 1: NO_END, 3: 30}
