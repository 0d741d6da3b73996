"""A worker that meets a new cluster, before the backup is restored."""

from __future__ import annotations

import contextlib
import json
import shutil

import pytest
from support.celery_shop import Shop, kill
from support.patience import PATIENCE

from zbroker import Admin, Producer, TopicExists, ZBrokerError
from zbroker.backup import backup, manifest, restore
from zbroker.client.admin.batch_client import BatchClient
from zbroker.shared.celery_layout import SETTINGS
from zbroker.testing.nodes import running_node, wait_for

OPTIONS = ("--pool=solo", "--without-mingle", "-E")


def replace_disk(node):
    node.kill()
    shutil.rmtree(node.data)
    node.start(PATIENCE)


def test_a_running_worker_gets_only_the_unfinished_tasks_of_the_backup(tmp_path):
    with running_node(tmp_path / "node") as node, Shop(node.servers, tmp_path, task_queue_max_priority=1) as shop:
        first = shop.worker("first", *OPTIONS)
        shop.press.delay("finished")
        shop.press.apply_async(("broadcast",), queue="everybody")
        shop.wait_for_runs("finished")
        shop.wait_for_runs("broadcast")
        with Admin(node.servers, PATIENCE) as admin:
            shop.wait_until_done(admin)
            origin = admin.cluster().origin
        kill(first)
        shop.press.delay("waiting")
        shop.press.apply_async(("urgent",), priority=1)
        shop.press.apply_async(("revoked",), countdown=86_400).revoke()
        backup(node.servers, tmp_path / "saved", timeout=PATIENCE)
        saved = json.loads((tmp_path / "saved" / "manifest.json").read_text())["backup"]
        assert saved["format"] == manifest.FORMAT_WITH_ERASURES, "an earlier release would run the revoked task"
        replace_disk(node)
        second = shop.worker("second", *OPTIONS)

        report = restore(node.servers, tmp_path / "saved", timeout=PATIENCE)
        assert any("are replaced" in note for note in report.notes)
        shop.wait_for_runs("waiting")
        shop.wait_for_runs("urgent")
        with Admin(node.servers, PATIENCE) as admin:
            assert admin.cluster().origin == origin
            control = admin.describe_topic(f"{shop.namespace}-control").partitions[0]
            assert control.start_offset == control.end_offset > 0
            shop.wait_until_done(admin)
        assert sorted(name for name, _ in shop.diary()) == ["broadcast", "finished", "urgent", "waiting"]
        assert second.poll() is None, shop.said("second")
        assert "has lost" not in shop.said("second")


def test_a_worker_outlives_its_cluster_but_not_the_deletion_of_its_restored_queue(tmp_path):
    with running_node(tmp_path / "node") as node, Shop(node.servers, tmp_path, task_queue_max_priority=1) as shop:
        worker = shop.worker("first", *OPTIONS)
        shop.press.delay("finished")
        shop.wait_for_runs("finished")
        with Admin(node.servers, PATIENCE) as admin:
            shop.wait_until_done(admin)
        backup(node.servers, tmp_path / "saved", timeout=PATIENCE)
        replace_disk(node)
        with Admin(node.servers, PATIENCE) as admin:
            shared = {f"{shop.namespace}-control", f"{shop.namespace}-events"}
            wait_for(lambda: worker.poll() is not None or shared <= {one.name for one in admin.topics()}, PATIENCE)
            assert worker.poll() is None, shop.said("first")
            restore(node.servers, tmp_path / "saved", timeout=PATIENCE)
            shop.press.apply_async(("after",), priority=1)
            wait_for(lambda: worker.poll() is not None or shop.runs("after"), PATIENCE)
            assert [name for name, _ in shop.diary()] == ["finished", "after"], shop.said("first")
            admin.delete_queue(shop.queue)
        assert worker.wait(PATIENCE) != 0
        assert "delete the topics first" in shop.said("first")


@contextlib.contextmanager
def made_again(tmp_path, *like_control):
    """Yields a node on which a worker has made its topics again, the backup's folder, and an `Admin`."""

    def create(admin):
        # As earlier releases made it.
        admin.create_topics(["shop-control", *like_control], partitions=1, fsync="interval", **SETTINGS)
        admin.create_topic("shop.celery")
        admin.declare_queue("shop.celery", "shop.celery")

    with running_node(tmp_path / "node") as node:
        with Admin(node.servers, PATIENCE) as admin:
            create(admin)
        backup(node.servers, tmp_path / "saved", timeout=PATIENCE)
        replace_disk(node)
        with Admin(node.servers, PATIENCE) as admin:
            create(admin)
            yield node, tmp_path / "saved", admin


@pytest.fixture
def new_cluster(tmp_path):
    with made_again(tmp_path) as made:
        yield made


@pytest.mark.parametrize("kept", ["shop.celery", "door-events"])
def test_a_topic_with_a_task_and_a_topic_that_is_not_celerys_are_in_the_way(tmp_path, kept):
    with made_again(tmp_path, "door-events") as (node, saved, admin), Producer(node.servers) as producer:
        if kept == "shop.celery":
            admin.delete_topic("door-events")
            producer.send(kept, b"task").result()
        before = {topic.name: topic.id for topic in admin.topics()}
        with pytest.raises(TopicExists, match=f"nothing is restored: {kept};"):
            restore(node.servers, saved, timeout=PATIENCE)
        assert {topic.name: topic.id for topic in admin.topics()} == before


@pytest.mark.parametrize(
    ("own", "queue", "control"),
    [("shop-events", "shop.orders", None), ("shop-events", "shop.orders", {}), ("shop-control", "shop.mail", None)],
)
def test_a_name_and_settings_alone_do_not_make_a_topic_celerys(tmp_path, own, queue, control):
    with running_node(tmp_path / "node") as node, Producer(node.servers) as producer:
        admin = node.admin
        admin.create_topic(own, **SETTINGS)
        if control is not None:
            admin.create_topic("shop-control", **control)
        admin.create_topic("shop.orders")
        admin.declare_queue(queue, "shop.orders")
        producer.send(own, b"saved").result()
        backup(node.servers, tmp_path / "saved", timeout=PATIENCE)
        admin.delete_topic(own)
        admin.create_topic(own, **SETTINGS)
        with pytest.raises(TopicExists):
            restore(node.servers, tmp_path / "saved", [own], timeout=PATIENCE)
        admin.delete_topic(own)
        restore(node.servers, tmp_path / "saved", [own], timeout=PATIENCE)
        assert (admin.offsets(own, "earliest"), admin.offsets(own)) == ({0: 0}, {0: 1})


def before_first_call(monkeypatch, name, step):
    method = getattr(BatchClient, name)

    def call(*args):
        monkeypatch.setattr(BatchClient, name, method)
        step()
        return method(*args)

    monkeypatch.setattr(BatchClient, name, call)


def test_no_task_is_acknowledged_between_the_last_check_and_the_replacement(new_cluster, monkeypatch):
    node, saved, _ = new_cluster

    def send():
        with Producer(node.servers, delivery_timeout=1) as producer, pytest.raises(ZBrokerError):
            producer.send("shop.celery", b"task").result()

    before_first_call(monkeypatch, "begin_restore", send)
    assert any("are replaced" in note for note in restore(node.servers, saved, timeout=PATIENCE).notes)


def test_a_task_that_arrives_before_the_last_check_leaves_all_topics_as_they_were(new_cluster, monkeypatch):
    node, saved, admin = new_cluster
    before = {topic.name: (topic.id, False) for topic in admin.topics()}
    with Producer(node.servers) as producer:
        before_first_call(monkeypatch, "close_topic", lambda: producer.send("shop.celery", b"task").result())
        with pytest.raises(TopicExists, match=r"shop\.celery has got a task"):
            restore(node.servers, saved, timeout=PATIENCE)
    assert {topic.name: (topic.id, topic.restoring) for topic in admin.topics()} == before
    assert sum(admin.offsets("shop.celery").values()) == 1


def test_a_repeated_restore_replaces_the_topics_that_a_killed_one_has_closed(new_cluster):
    node, saved, admin = new_cluster
    with BatchClient(node.servers, PATIENCE) as client:
        client.close_topic(next(topic for topic in client.metadata().topics if topic.name == "shop.celery"))
    restore(node.servers, saved, timeout=PATIENCE)
    assert [topic.restoring for topic in admin.topics()] == [False, False]


def test_a_backup_reports_expired_tasks_but_not_expired_events(tmp_path):
    with running_node(tmp_path / "node") as node, Admin(node.servers, PATIENCE) as admin:
        topics = ["shop-control", "shop-events", "shop.celery", "other-events"]
        admin.create_topics(topics, partitions=1, **SETTINGS)
        admin.declare_queue("shop.celery", "shop.celery")
        with Producer(node.servers) as producer:
            for topic in topics:
                producer.send(topic, b"saved").result(PATIENCE)
            backup(node.servers, tmp_path / "saved", timeout=PATIENCE)
            for topic in topics:
                for _ in range(2):
                    producer.send(topic, b"expired").result(PATIENCE)
                admin.delete_records(topic, 0, 3)
        notes = backup(node.servers, tmp_path / "saved", timeout=PATIENCE).notes
    assert sorted(note for note in notes if "before they were saved" in note) == [
        f"offsets 1 to 2 of {topic}/0 were deleted before they were saved" for topic in ("other-events", "shop.celery")
    ]
