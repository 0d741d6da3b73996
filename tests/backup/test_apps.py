"""Stream apps across a backup and a restore. The app runs at chosen moments of the backup, as it would under load."""

from __future__ import annotations

import contextlib
import itertools
import shutil

import pytest

from zbroker import Admin, Consumer, InvalidApp, Producer
from zbroker.backup import app_backup, backup, restore
from zbroker.backup.app_logs import is_commit_log
from zbroker.backup.partition_copier import PartitionCopier
from zbroker.client.admin import erase_operations
from zbroker.client.admin.batch_client import BatchClient
from zbroker.errors import NotLeader
from zbroker.streams import App, State, total
from zbroker.streams.admin import AppAdmin
from zbroker.streams.afresh import FreshStart
from zbroker.streams.task.outbox import Outbox
from zbroker.testing.nodes import running_node, wait_for

pytestmark = pytest.mark.slow

KEYS = 3
_names = itertools.count()


def number(value, state: State):
    state.value = (state.value or 0) + 1
    return [value, state.value]


class Shop:
    """An app that numbers each key's values behind a repartition. A value that is processed twice shifts the rest."""

    def __init__(self, old, new, folder):
        self.old, self.new, self.folder, self.saved = old, new, folder, folder / "backup"
        self.name = f"shop{next(_names)}"
        self.input, self.output = f"{self.name}.in", f"{self.name}.out"
        self.topics = [f"{self.name}.*", f"_streams.{self.name}.*"]
        self.sent = 0
        with Admin(old) as admin:
            for topic in (self.input, self.output):
                admin.create_topic(topic)

    def app(self):
        app = App(self.name, state_dir=self.folder / "state")
        app.stream(self.input).key(lambda value: value % KEYS).process(number).to(self.output)
        return app

    def send(self, servers, count=6):
        with Producer(servers, serializer="json") as producer:
            producer.send_many(self.input, list(range(self.sent, self.sent + count)))
        self.sent += count

    def run(self, servers, count=6):
        self.send(servers, count)
        with self.app().started(servers):
            wait_for(lambda: len(self.read(servers, self.output)) >= len(self.read(servers, self.input)), 30)

    def read(self, servers, topic):
        with Consumer(servers, topic, start="earliest", until_end=True, deserializer="json") as consumer:
            return [record.value for record in consumer]

    def back_up(self):
        return backup(self.old, self.saved, self.topics)

    def check_goes_on(self):
        self.run(self.new)
        values, counts = self.read(self.new, self.input), [itertools.count(1) for _ in range(KEYS)]
        assert sorted(self.read(self.new, self.output)) == [[value, next(counts[value % KEYS])] for value in values]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("old")) as old, running_node(tmp_path_factory.mktemp("new")) as new:
        yield old.servers, new.servers


@pytest.fixture
def shop(nodes, tmp_path):
    return Shop(*nodes, tmp_path)


@contextlib.contextmanager
def before_copy(suffix, action, *, times=1):
    """Calls a function before the n-th time that a topic is read."""
    update, calls = PartitionCopier.update, itertools.count(1)

    def hooked(self, topic, *arguments):
        if topic.name.endswith(suffix) and next(calls) == times:
            action()
        update(self, topic, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PartitionCopier, "update", hooked)
        yield
    assert next(calls) > times


def test_results_that_are_newer_than_the_saved_state_are_there_once(shop):
    shop.run(shop.old)
    with before_copy(".out", lambda: shop.run(shop.old)):
        assert shop.back_up().apps == [shop.name]
    report = restore(shop.new, shop.saved)
    assert (report.apps, report.records) == ([shop.name], 12 + 6)
    assert report.notes == [f"topic {shop.output} is restored without 6 results that its app computes again"]
    shop.check_goes_on()


@pytest.mark.parametrize("suffix", [".commits", ".repartition"])
def test_an_app_that_works_and_deletes_between_two_of_its_topics_goes_on(shop, suffix):
    def work():
        shop.run(shop.old)
        shop.run(shop.old)  # at its start, a task deletes what it has processed

    shop.run(shop.old)
    with before_copy(suffix, work, times=4 if suffix == ".commits" else 2):
        report = shop.back_up()
    assert (report.notes, report.problems) == ([], [])
    restore(shop.new, shop.saved)
    shop.check_goes_on()


@pytest.mark.parametrize("is_alone", [False, True], ids=["all topics", "only the output"])
@pytest.mark.parametrize("is_delivered", [False, True])
def test_results_that_are_committed_and_not_known_as_delivered_are_there_once(
    shop, is_delivered, is_alone, monkeypatch
):
    shop.run(shop.old)
    send, stuck = Outbox._send_first, []

    async def stop_at_results(self, name):
        if not name.startswith(shop.output):
            return await send(self, name)
        if is_delivered:
            # As if the answer were lost: a commit from now on must not know where the results went.
            output, offset = self._outputs[name], self._outputs[name].offset
            await send(self, name)
            output.offset = offset
        stuck.append(name)
        return await self._scheduler.until(lambda: False)

    with monkeypatch.context() as patch:
        patch.setattr(Outbox, "_send_first", stop_at_results)
        shop.send(shop.old)
        with shop.app().started(shop.old):
            wait_for(lambda: stuck, 30)
            shop.back_up()
    if is_alone:
        shop.new = shop.old
        with Admin(shop.old) as admin:
            admin.delete_topic(shop.output)
    assert restore(shop.new, shop.saved, [shop.output] if is_alone else []).notes == []
    assert (len(shop.read(shop.new, shop.output)) > 6) == is_delivered
    shop.check_goes_on()


def test_results_that_afresh_has_discarded_are_neither_missed_nor_restored(shop):
    shop.run(shop.old)
    shop.back_up()
    shop.run(shop.old)
    with AppAdmin(shop.old) as admin:
        FreshStart(admin, shop.app().pipelines()).apply()
    shop.run(shop.old)
    report = shop.back_up()
    assert report.problems == []
    assert [note for note in report.notes if not note.startswith("topic _streams.")] == []
    restore(shop.new, shop.saved)
    shop.check_goes_on()


@pytest.mark.parametrize("saves_writers", [False, True])
def test_an_app_that_was_once_reset_goes_on(shop, saves_writers, monkeypatch):
    shop.run(shop.old)
    with AppAdmin(shop.old) as admin:
        admin.reset_app(shop.name)
        admin.delete_records(shop.output, 0, 6)
    shop.run(shop.old)
    with monkeypatch.context() as patch:
        if not saves_writers:  # as in version 0.18.0
            patch.setattr(app_backup, "saved_writers", lambda *_: None)
        shop.back_up()
    assert restore(shop.new, shop.saved).apps == [shop.name]
    shop.check_goes_on()


def test_an_app_whose_commit_log_was_compacted_for_an_erased_key_goes_on(shop):
    shop.run(shop.old)
    with BatchClient(shop.old, 30) as client:
        names = [one.name for one in client.metadata().topics if shop.name in one.name and is_commit_log(one.name)]
        client._run(erase_operations.compact_topic(names[0]), timeout_each_step=True)
    assert shop.back_up().apps == restore(shop.new, shop.saved).apps == [shop.name]
    shop.check_goes_on()


def test_afresh_works_after_a_restore(shop):
    shop.run(shop.old)
    shop.back_up()
    restore(shop.new, shop.saved)
    shop.run(shop.new)
    with AppAdmin(shop.new) as admin:
        FreshStart(admin, shop.app().pipelines()).apply()
    shop.check_goes_on()


def test_a_restored_app_knows_its_table_in_which_somebody_has_set_a_key(shop):
    app = App(shop.name, state_dir=shop.folder / "state")
    app.stream(shop.input).key(lambda _value: "all").aggregate(n=total()).to_table(shop.output)
    shop.send(shop.old, 3)
    app.run(shop.old, until_end=True)
    with Producer(shop.old, serializer="json") as producer:
        producer.send(shop.output, {"n": 100}, key="target")
    shop.back_up()
    restore(shop.new, shop.saved)
    shop.send(shop.new, 1)
    app.run(shop.new, until_end=True)
    with Consumer(shop.new, shop.output, start="earliest", until_end=True, deserializer="json") as consumer:
        assert {record.key: record.value for record in consumer} == {b"all": {"n": 6}, b"target": {"n": 100}}


def test_records_that_wait_for_a_tables_key_are_joined_after_a_restore(shop):
    members = f"{shop.name}.members"
    with Admin(shop.old) as admin:
        admin.create_topic(members, cleanup="compact")
    app = App(shop.name, state_dir=shop.folder / "state")
    sales = app.stream(shop.input).key(lambda value: str(value % KEYS))
    sales.join(app.table(members)).map(lambda pair: [pair.left, pair.right]).to(shop.output)

    def add_member(servers, key, name):
        with Producer(servers, serializer="json") as producer:
            producer.send(members, name, key=key)
        app.run(servers, until_end=True)

    shop.send(shop.old)
    add_member(shop.old, "0", "Ada")
    shop.back_up()
    restore(shop.new, shop.saved)
    add_member(shop.new, "1", "Ben")
    assert shop.read(shop.new, shop.output) == [[0, "Ada"], [3, "Ada"], [1, "Ben"], [4, "Ben"]]


def test_a_backup_that_fails_keeps_the_earlier_state_of_the_app(shop):
    def fail():
        raise NotLeader("no node leads")

    shop.run(shop.old)
    shop.back_up()
    shop.run(shop.old)
    with before_copy(".in", fail):
        report = shop.back_up()
    assert f"stream app {shop.name} stays in the backup as it was: topic {shop.input} was" in report.problems[1]
    restore(shop.new, shop.saved)
    shop.check_goes_on()


def test_an_app_that_begins_during_a_backup_is_reported(shop):
    with before_copy(".out", lambda: shop.run(shop.old)):
        (problem,) = backup(shop.old, shop.saved, [f"*{shop.name}.*"]).problems
    assert problem == f"stream app {shop.name} was not saved: it began while the backup ran; run the backup again"
    assert f"the backup lacks stream app {shop.name}," in restore(shop.new, shop.saved, dry_run=True).notes[-1]


@pytest.mark.parametrize("error", [KeyboardInterrupt(), NotLeader("no node leads")], ids=["interrupted", "failed"])
def test_a_restore_names_an_app_that_no_backup_has_saved(shop, error):
    def fail():
        raise error

    shop.run(shop.old)
    with before_copy(".in", fail), contextlib.suppress(KeyboardInterrupt):
        shop.back_up()
    assert f"the backup lacks stream app {shop.name}," in restore(shop.new, shop.saved, dry_run=True).notes[-1]
    shop.back_up()
    assert restore(shop.new, shop.saved, dry_run=True).notes == []


def test_internal_topics_raise_no_alarm_and_keep_only_what_is_live(shop):
    shop.run(shop.old)
    shop.back_up()
    shop.run(shop.old, 3000)
    shop.run(shop.old)
    report = shop.back_up()
    assert (report.notes, report.new_records, report.records) == ([], 2 * 3006, 2 * 3012)
    sizes = [
        sum(file.stat().st_size for file in shop.saved.glob(f"topics/{pattern}*/*/*")) for pattern in ("_", "shop")
    ]
    assert sizes[0] < 4000 < sizes[1] / 10


def test_an_interrupted_restore_and_a_second_disaster_are_survived(shop, tmp_path, monkeypatch):
    end_restore = BatchClient.end_restore

    def interrupted(self, topic, settings):
        if topic.name.endswith(".commits"):
            raise KeyboardInterrupt
        end_restore(self, topic, settings)

    shop.run(shop.old)
    with before_copy(".out", lambda: shop.run(shop.old)):
        shop.back_up()
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        patch.setattr(BatchClient, "end_restore", interrupted)
        restore(shop.new, shop.saved)
    assert restore(shop.new, shop.saved).apps == [shop.name]
    assert backup(shop.new, tmp_path / "second", shop.topics).apps == [shop.name]
    with running_node(tmp_path / "third") as third:
        shop.new = third.servers
        restore(shop.new, tmp_path / "second")
        shop.check_goes_on()


def test_a_worker_that_keeps_running_waits_for_the_restore(tmp_path, caplog):
    caplog.set_level("INFO", "zbroker.client")
    with running_node(tmp_path / "node") as node:
        shop = Shop(node.servers, node.servers, tmp_path)
        with shop.app().started(node.servers):
            shop.send(node.servers)
            wait_for(lambda: len(shop.read(node.servers, shop.output)) == 6, 30)
            shop.back_up()
            node.kill()
            shutil.rmtree(node.data)
            node.start()
            wait_for(lambda: "restore" in caplog.text or "joining again" in caplog.text, 30)
            restore(node.servers, shop.saved)
            shop.send(node.servers)
            wait_for(lambda: len(shop.read(node.servers, shop.output)) >= 12, 30)
        shop.check_goes_on()


def test_an_app_without_its_topics_says_so_and_writes_nothing(shop):
    shop.run(shop.old)
    with before_copy(".out", lambda: shop.run(shop.old)):
        shop.back_up()
    (note,) = restore(shop.new, shop.saved, [shop.topics[1]], dry_run=True).notes
    assert f"stream app {shop.name} cannot go on where it was: topic {shop.input} is not restored with it" in note
    assert restore(shop.new, shop.saved, [shop.output]).records == 12
    report = restore(shop.new, shop.saved)
    assert f"topic {shop.output} was restored without it, and has newer results" in report.notes[-1]
    with pytest.raises(InvalidApp, match="app reset"):
        shop.app().run(shop.new, until_end=True)


def test_a_backup_of_a_part_of_an_app_says_so(shop):
    shop.run(shop.old)
    report = backup(shop.old, shop.saved, [shop.topics[1], shop.input])
    assert report.notes == [
        f"stream app {shop.name} will need a reset after a restore: topic {shop.output} is not saved with it"
    ]
    assert report.apps == restore(shop.new, shop.saved).apps == []


def test_commit_logs_are_read_against_the_flow(shop, monkeypatch):
    orders = []
    readers_first = app_backup.AppBackup._readers_first
    monkeypatch.setattr(
        app_backup.AppBackup, "_readers_first", lambda self: orders.append(readers_first(self)) or orders[-1]
    )
    shop.run(shop.old)
    later = App(f"{shop.name}z", state_dir=shop.folder / "state")
    with Admin(shop.old) as admin:
        admin.create_topic(f"{shop.name}.copy")
    later.stream(shop.output).to(f"{shop.name}.copy")
    later.run(shop.old, until_end=True)
    assert backup(shop.old, shop.saved, [f"*{shop.name}.*", f"*{shop.name}z.*"]).apps == [shop.name, later.name]
    stages = shop.app().pipelines()[0].stages
    assert orders[-1] == [later.pipelines()[0].stages[0].commit_log, stages[1].commit_log, stages[0].commit_log]
