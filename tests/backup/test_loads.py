"""`produce --once` neither skips nor doubles a row after a restore, and its names and its topic's size cost nothing."""

import contextlib
import itertools
import shutil
from functools import partial

import pytest
from shared.security.lab import Lab
from support.loading import Topic
from support.patience import PATIENCE

from zbroker.backup import backup, backup_job, cut, restore
from zbroker.backup.load_checkpoints import note_counted
from zbroker.backup.manifest import SavedPartition, SavedTopic
from zbroker.cli.commands import produce as command
from zbroker.cli.loading import file_checkpoints
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.group_operations import list_groups
from zbroker.client.admin.partition_history import find_topic
from zbroker.errors import InvalidRequest
from zbroker.protocol import messages
from zbroker.protocol.features import UNCOUNTED_LEVEL


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with Lab(tmp_path_factory.mktemp("lab"), topics={"fsync": "never"}) as running:
        running.admin.address = running.servers
        yield running


class Site:
    """A topic, and files whose rows are all different. `labels_read` counts the records that loads have looked at."""

    def __init__(self, lab, folder, monkeypatch):
        self.lab, self.folder, self.monkeypatch = lab, folder, monkeypatch
        self.topic = Topic(lab.admin)
        self.files = {}
        self.labels_read = 0
        self._rows = itertools.count()
        read_label = file_checkpoints.read_label

        def counting(text):
            self.labels_read += 1
            return read_label(text)

        monkeypatch.setattr(file_checkpoints, "read_label", counting)

    def load(self, *names):
        """Adds a row to each file, and loads it."""
        with self.monkeypatch.context() as patch:
            patch.setenv("ZBROKER_KEY", str(self.lab.key))
            for name in names:
                rows = self.files.setdefault(name, [])
                rows.append(next(self._rows))
                self.topic.load("".join(f"{row}\n" for row in rows), name=name)

    def back_up(self, rights=None, **loads_before):
        """Backs up as a user with some rights, or as an administrator. Loads files before some steps of the backup."""
        with self.monkeypatch.context() as patch:
            if rights is not None:
                patch.setenv("ZBROKER_KEY", str(self.lab.user(read="*", **rights)))
            for step, names in loads_before.items():
                patch.setattr(backup_job, step, self._loading_once(names, getattr(backup_job, step)))
            assert backup(self.lab.servers, self.folder, [self.topic.name], timeout=PATIENCE).problems == []

    def _loading_once(self, names, step):
        waiting = [names]

        def hooked(*arguments):
            self.load(*(waiting.pop() if waiting else ()))
            return step(*arguments)

        return hooked

    def restore(self):
        self.lab.admin.delete_topic(self.topic.name)
        restore(self.lab.servers, self.folder, [self.topic.name], timeout=PATIENCE)

    def labels_read_by(self, *names):
        before = self.labels_read
        self.load(*names)
        return self.labels_read - before

    def check_each_row_once(self):
        self.load(*self.files)
        assert sorted(self.topic.values()) == sorted(row for rows in self.files.values() for row in rows)


def interrupt(*_):
    raise KeyboardInterrupt


@pytest.fixture
def site(lab, tmp_path, monkeypatch):
    monkeypatch.setenv("ZBROKER_KEY", str(lab.key))
    monkeypatch.setattr(command, "log_to_stderr", lambda: None)
    monkeypatch.setattr(command, "stop_client_log", lambda: None)
    return Site(lab, tmp_path, monkeypatch)


@pytest.mark.parametrize("knows_version", [True, False], ids=["usual", "after a fail-over or with nodes of 0.28"])
def test_a_cut_counts_all_rows_and_reads_only_changed_names_in_its_pause(site, monkeypatch, knows_version):
    ask, paused = cut._ask, []

    def watch(client, requests, kind, renew):
        if kind is messages.FetchOffsetsReply and isinstance(getattr(renew, "__self__", None), cut._Pause):
            paused[:] = [name.split(":")[2] for name in requests if name.startswith(f"once:{site.topic.name}:")]
        return ask(client, requests, kind, renew)

    monkeypatch.setattr(cut, "_ask", watch)
    if not knows_version:
        monkeypatch.setattr(cut, "list_groups", lambda _since: list_groups({}))
    site.load("old", "grown before", "grown after")
    site.back_up(take_cut=["grown before", "new before"], copy_to=["grown after", "new after"])
    assert {"grown before", "new before"} <= set(paused)
    assert ("old" not in paused) == knows_version
    site.restore()
    site.load("later")
    site.check_each_row_once()
    assert site.labels_read == 0


def test_without_a_cut_a_load_reads_only_what_arrived_during_the_backups(site):
    rights = {"group": f"once:{site.topic.name}:*"}
    site.load("old", "grown")
    site.back_up(rights, run_parallel=["grown", "first"])
    site.restore()
    site.load("between")
    assert site.labels_read_by("new") == 2
    site.back_up(rights, run_parallel=["second"])
    site.restore()
    assert site.labels_read_by("newer") == 3
    site.check_each_row_once()


def test_a_later_cut_does_not_hide_the_rows_that_an_earlier_restore_has_left_uncounted(site):
    site.load("old")
    site.back_up({"group": "*"}, run_parallel=["first"])
    site.restore()
    site.back_up()
    site.restore()
    site.check_each_row_once()


@pytest.mark.parametrize("cause", ["hidden name", "hanging commit"])
def test_if_checkpoints_may_be_missing_a_load_reads_the_restored_records_but_no_later_ones(site, monkeypatch, cause):
    site.load("a", "b")
    with monkeypatch.context() as patch:
        if cause == "hanging commit":
            patch.setattr(BatchClient, "await_committed", lambda *_: ([], False))
        site.back_up({"group": f"once:{site.topic.name}:{'a*' if cause == 'hidden name' else '*'}"})
        site.restore()
    assert [site.labels_read_by(name) for name in ("c", "d")] == [2, 2]
    site.check_each_row_once()


def test_rows_beyond_the_shared_offsets_are_found_after_a_restore_before_the_end_of_an_upgrade(site, monkeypatch):
    site.load("old")
    site.back_up({"group": "*"}, run_parallel=["old", "new"])
    with monkeypatch.context() as patch:
        patch.setattr(BatchClient, "feature_level", lambda _: UNCOUNTED_LEVEL - 1)
        patch.setattr(SavedPartition, "shared_end", 1)  # as for copies that are joined after a loss
        site.restore()
    assert [one.uncounted for one in find_topic(site.lab.admin, site.topic.name).ancestors] == [()]
    site.check_each_row_once()


def test_rows_that_an_interrupted_backup_has_added_are_found(site, monkeypatch):
    site.load("old")
    site.back_up()
    with monkeypatch.context() as patch, contextlib.suppress(KeyboardInterrupt):
        patch.setattr(backup_job, "take_cut", interrupt)
        site.load("old", "new")
        site.back_up()
    site.restore()
    assert site.labels_read_by("newer") == 2
    site.check_each_row_once()


def test_rows_that_a_cut_has_omitted_stay_uncounted():
    copy = SavedPartition(0, "", end_offset=9, omitted=[(4, 6), (7, 8)])
    note_counted([SavedTopic("t", "id", {}, partitions=[copy])], None)
    assert copy.counted_end == 4


@pytest.mark.parametrize("growth", ["plain records", "rows with a cut", "rows of hidden names"])
def test_a_restore_is_resumed_unless_its_backup_has_further_uncounted_rows(site, monkeypatch, tmp_path_factory, growth):
    site.load("old")
    site.back_up({})
    earlier = shutil.copytree(site.folder, tmp_path_factory.mktemp("earlier") / "backup")
    if growth == "plain records":
        site.topic.load("-1\n", name=None)
    else:
        site.load("old", "new")
    site.back_up(None if growth == "rows with a cut" else {})
    site.lab.admin.delete_topic(site.topic.name)
    with monkeypatch.context() as patch, contextlib.suppress(KeyboardInterrupt):
        patch.setattr(BatchClient, "end_restore", interrupt)
        restore(site.lab.servers, earlier, [site.topic.name], timeout=PATIENCE)
    resume = partial(restore, site.lab.servers, site.folder, [site.topic.name], timeout=PATIENCE)
    if growth == "rows of hidden names":
        with pytest.raises(InvalidRequest, match="restore it again"):
            resume()
        site.restore()
    else:
        assert [one.state for one in resume().topics] == ["begun"]
    if growth != "plain records":
        site.check_each_row_once()


def test_a_deleted_name_stays_deleted(site):
    site.load("gone")
    site.lab.admin.delete_group(f"once:{site.topic.name}:gone")
    site.back_up()
    site.restore()
    site.load("gone")
    assert site.topic.values() == [0, 0, 1]
