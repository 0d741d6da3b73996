"""A backup has each transaction whole or not at all, whatever happens at the steps of its cut."""

import contextlib
import itertools

import pytest
from shared.security.lab import Lab
from support.history import History
from support.patience import PATIENCE

from zbroker import Consumer, Producer
from zbroker.backup import backup, backup_job, cut, manifest, restore
from zbroker.client.admin.batch_client import BatchClient
from zbroker.errors import NotReady
from zbroker.protocol import messages
from zbroker.testing.nodes import running_node, wait_for

_names = itertools.count()


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with Lab(tmp_path_factory.mktemp("lab"), topics={"fsync": "never"}) as running:
        yield running


class Books(contextlib.ExitStack):
    """The topics `a` and `b`. A transfer writes its value to both."""

    def __init__(self, lab, folder, monkeypatch):
        super().__init__()
        self.lab, self.folder, self.monkeypatch = lab, folder, monkeypatch
        self.name = f"books{next(_names)}"
        self.a, self.b = (lab.admin.create_topic(f"{self.name}.{last}").name for last in "ab")
        self.history = self.enter_context(contextlib.closing(History(lab.servers, self.a)))
        self.transfer(b"first")

    def begin(self, value, to=None):
        self.history.begin(value).transaction.send(to or self.b, value, b"key").result(PATIENCE)

    def transfer(self, value, to=None):
        self.begin(value, to)
        self.history.commit()

    def before(self, step, action, owner=backup_job):
        """Calls a function once, before a step of the backup."""
        original, actions = getattr(owner, step), [action]

        def hooked(*arguments, **options):
            if actions:
                actions.pop()()
            return original(*arguments, **options)

        self.monkeypatch.setattr(owner, step, hooked)

    def back_up(self, *topics):
        return backup(self.lab.servers, self.folder, topics or [f"{self.name}.*"], timeout=PATIENCE)

    def back_up_around_a_transfer(self, end):
        self.before("take_cut", lambda: self.begin(b"open"))
        self.before("copy_to", end)
        assert self.back_up().problems == []

    @property
    def saved(self):
        return manifest.decode((self.folder / manifest.NAME).read_bytes(), "")

    def values(self, topic):
        with Consumer(self.lab.servers, topic, start="earliest", until_end=True) as consumer:
            return [record.value for record in consumer]

    def restored(self):
        names = [topic.name for topic in self.saved.topics if not topic.deleted]
        for name in names:
            self.lab.admin.delete_topic(name)
        self.report = restore(self.lab.servers, self.folder, names, timeout=PATIENCE)
        return [self.values(name) for name in names]


@pytest.fixture
def books(lab, tmp_path, monkeypatch):
    monkeypatch.setenv("ZBROKER_KEY", str(lab.key))
    monkeypatch.setattr(backup_job, "CUT_BACKOFF_S", 0)
    with Books(lab, tmp_path, monkeypatch) as made:
        yield made


def test_only_the_open_transaction_is_omitted_among_records_that_overlap(books):
    def overlap():
        books.transfer(b"earlier")
        books.begin(b"open")
        books.history.send(b"plain")
        with Producer(books.lab.servers, transactional_id="other") as other, other.transaction() as transaction:
            transaction.send(books.a, b"other")
            transaction.send(books.b, b"other")
        books.history.transaction.send(books.a, b"open too").result(PATIENCE)

    books.before("take_cut", overlap)
    books.before("copy_to", lambda: books.history.commit().send(b"later"))
    assert (books.back_up().problems, books.saved.format) == ([], manifest.FORMAT)
    assert books.restored() == [[b"first", b"earlier", b"plain", b"other"], [b"first", b"earlier", b"other"]]
    assert books.report.records == 7
    assert f"{books.a} is restored without 2 records of transactions" in books.report.notes[0]


def test_the_next_backup_has_the_omitted_transaction(books):
    books.back_up_around_a_transfer(books.history.commit)
    report = books.back_up()
    assert (report.notes, report.topics, report.partitions) == ([], 2, 2)
    assert (books.restored(), books.report.notes) == ([[b"first", b"open"]] * 2, [])


def test_a_transaction_that_aborts_is_not_named_as_omitted(books):
    books.back_up_around_a_transfer(books.history.abort)
    assert (books.restored(), books.report.notes) == ([[b"first"]] * 2, [])


def test_a_commit_after_the_pause_has_expired_begins_the_cut_again(books):
    books.before("end", lambda: books.transfer(b"late"), cut._Pause)
    assert books.back_up().problems == []
    assert books.restored() == [[b"first", b"late"]] * 2


def test_a_key_survives_that_compaction_replaces_by_a_record_of_the_open_transaction(books):
    def compact():
        books.history.commit()
        books.lab.admin.alter_topic(books.b, cleanup="compact", min_dirty=1, segment_age="1ms")
        wait_for(lambda: books.values(books.b) == [b"open"], PATIENCE, "compaction")

    books.before("take_cut", lambda: (books.transfer(b"replaced"), books.begin(b"open")))
    books.before("copy_to", compact)
    assert books.back_up().problems == []
    assert [values[-1] for values in books.restored()] == [b"open", b"open"]


def test_a_topic_that_is_created_meanwhile_has_its_half(books):
    books.before("take_cut", lambda: books.transfer(b"new", books.lab.admin.create_topic(f"{books.name}.c").name))
    assert books.back_up().problems == []
    assert books.restored() == [[b"first", b"new"], [b"first"], [b"new"]]


@pytest.mark.parametrize("step", ["take_cut", "copy_to"])
def test_a_topic_that_is_deleted_meanwhile_is_no_problem(books, step):
    books.before(step, lambda: books.lab.admin.delete_topic(books.b))
    books.before("take_cut", lambda: books.transfer(b"last"))
    assert books.back_up().problems == []
    assert (books.restored(), books.report.notes) == ([[b"first", b"last"]], [])


@pytest.mark.parametrize(
    "error", [NotReady("no coordinator"), cut.CutSpoiled("too slow"), KeyboardInterrupt()], ids=str
)
def test_without_a_cut_all_records_are_restored_and_the_topics_are_named(books, monkeypatch, error):
    def fail(*_):
        raise error

    books.back_up_around_a_transfer(books.history.commit)
    books.transfer(b"next")
    monkeypatch.setattr(backup_job, "take_cut", fail)
    if isinstance(error, KeyboardInterrupt):
        with pytest.raises(KeyboardInterrupt):
            books.back_up()
    else:
        assert books.back_up().problems == [
            f"transactions may be saved in part until you run the backup again: {error}"
        ]
    assert books.restored() == [[b"first", b"open", b"next"]] * 2
    assert f"the backup has no cut of {books.a}" in books.report.notes[1]


@pytest.mark.parametrize("failing", [["read"], ["read", "groups"]], ids=" and ".join)
def test_a_run_that_can_read_nothing_new_keeps_the_earlier_cut(books, monkeypatch, failing):
    def fail(*_, **__):
        raise NotReady("no leader")

    def finish_transfer():
        books.history.transaction.send(books.b, b"open").result(PATIENCE)
        books.history.commit()

    books.before("take_cut", lambda: books.history.begin(b"open"))
    books.before("copy_to", finish_transfer)
    assert books.back_up().problems == []
    with monkeypatch.context() as sick:
        for method in failing:
            sick.setattr(BatchClient, method, fail)
        problems = books.back_up().problems
    assert books.restored() == [[b"first"]] * 2
    assert {problem.split(": ")[-1] for problem in problems} == {"no leader"}


def test_a_restore_names_the_topics_of_different_cuts(books):
    books.back_up_around_a_transfer(books.history.commit)
    books.back_up(books.a)
    assert books.restored() == [[b"first", b"open"], [b"first"]]
    assert f"different runs of the backup have saved {books.b}; then {books.a}." in books.report.notes[-1]


@pytest.mark.parametrize("lacking", ["administrator", "any group"])
def test_a_backup_that_may_not_pause_warns_only_if_a_transaction_ran(books, monkeypatch, lacking):
    rights = {"group": "*"} if lacking == "administrator" else {}
    monkeypatch.setenv("ZBROKER_KEY", str(books.lab.user(read="*", **rights)))
    wait_for(lambda: not books.lab.admin.transactions(), PATIENCE, "the markers")
    books.before("run_parallel", lambda: books.history.send(b"plain"))
    report = books.back_up()
    assert (report.problems, report.warnings) == ([], [])
    books.before("run_parallel", lambda: books.transfer(b"meanwhile"))
    report = books.back_up()
    assert report.problems == []
    assert "administrator's key" in report.warnings[0]


def test_a_cluster_without_transactions_is_asked_for_no_cut(tmp_path, monkeypatch):
    with running_node(tmp_path / "node") as node:
        node.admin.create_topic("sales")
        for request in ("PauseCommits", "ListOffsets"):
            monkeypatch.setattr(messages, request, None)
        report = backup(node.servers, tmp_path / "saved")
        assert (report.topics, report.problems, report.warnings) == (1, [], [])
