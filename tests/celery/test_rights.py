"""The least rights of a sender, a worker and a monitor such as Flower, once the topics and the queue exist."""

from __future__ import annotations

import uuid

import pytest
from shared.security.lab import Lab
from support.celery_shop import Shop
from support.patience import PATIENCE

from zbroker import Forbidden
from zbroker.protocol.messages import CreateTopic, DescribeQueue, ListTaskQueues, RevokeTasks
from zbroker.shared.celery_layout import task_digest


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with Lab(tmp_path_factory.mktemp("celery")) as lab:
        yield lab


def shop_of(lab, folder, namespace, conf=None, **rights):
    grants = {right: [namespace + end for end in ends] for right, ends in rights.items()}
    return Shop(lab.servers, folder, {"key": str(lab.user(**grants))}, namespace, **(conf or {}))


@pytest.fixture
def namespace(lab, tmp_path):
    """A namespace that a user with the right to manage it has prepared."""
    namespace = f"shop{uuid.uuid4().hex[:8]}"
    with shop_of(lab, tmp_path, namespace, read=["*"], write=["*"], manage=["*"], group=["*"]) as shop:
        shop.app.control.ping(timeout=0.01)
        with shop.app.connection() as connection:
            shop.app.amqp.queues["celery"](connection.default_channel).declare()
            shop.app.events.Dispatcher(connection).send("worker-online")
    return namespace


def test_the_least_rights_suffice(lab, tmp_path, namespace):
    results = {"result_backend": "rpc://"}
    refusals = lab.node.said().count("forbidden")
    with (
        shop_of(lab, tmp_path, namespace, write=[".celery"]) as sender,
        shop_of(lab, tmp_path, namespace, results, write=[".celery"], read=["-replies"]) as asker,
        shop_of(lab, tmp_path, namespace, read=["-events", "-replies"], write=["-control"]) as monitor,
        shop_of(
            lab, tmp_path, namespace, results, group=[".celery"], read=[".celery", "-control", "-replies"],
            write=[".celery", "-control", "-replies", "-events"],
        ) as worker,
        monitor.app.connection() as connection,
    ):  # fmt: skip
        events = []
        receiver = monitor.app.events.Receiver(connection, handlers={"task-succeeded": events.append})
        receiver.queue(connection.default_channel).declare()
        worker.worker("first", "--concurrency=1", "-E")
        sender.press.delay("sent")
        assert asker.app.tasks["jam"].delay().get(PATIENCE) == "clear"
        assert monitor.app.control.inspect(limit=1, timeout=PATIENCE).stats()
        for _ in receiver.consume(timeout=PATIENCE):
            if len(events) == 2:
                break
        assert len(worker.runs("sent")) == 1
        assert "WARNING" not in worker.said("first")
        assert "ERROR" not in worker.said("first")
        assert lab.node.said().count("forbidden") == refusals


def test_the_right_to_send_commands_revokes_only_in_its_own_namespace(lab, tmp_path, namespace):
    def revoke_directly(queue, **rights):
        return lab.raw(lab.user(**rights)).ask(RevokeTasks(queue=queue, tasks=[bytes(16)]))

    inner = f"{namespace}.eu"
    lab.admin.create_topics([f"{inner}-control", f"{inner}.celery"])
    lab.admin.declare_queue(f"{inner}.celery", f"{inner}.celery")
    with (
        shop_of(lab, tmp_path, namespace, write=[".celery"]) as sender,
        shop_of(lab, tmp_path, namespace, write=["-control"]) as monitor,
    ):
        monitor.app.control.revoke(task_id := sender.press.delay("sent").id)
    described = lab.raw(lab.key).ask(DescribeQueue(queue=sender.queue, include_cursors=True))
    assert described.revoked == [task_digest(task_id)]
    assert revoke_directly(sender.queue, write=[sender.queue]).code == "forbidden"
    assert revoke_directly(f"{inner}.celery", write=[f"{namespace}-control"]).code == "forbidden"
    assert lab.raw(lab.user(write=[sender.queue])).ask(ListTaskQueues(namespace=namespace)).queues == []


def test_replacing_a_topic_needs_the_right_to_manage_it(lab, namespace):
    other = lab.admin.describe_topic(f"{namespace}-control")
    request = CreateTopic(name=f"{namespace}.new", replaces={other.name: other.id})
    assert lab.raw(lab.user(manage=[request.name])).ask(request).code == "forbidden"


def test_a_sender_is_told_which_right_it_lacks(lab, tmp_path, namespace):
    advice = "queue declare unprepared.celery unprepared.celery --set attempts=20"
    with shop_of(lab, tmp_path, namespace, read=[".celery"]) as shop, pytest.raises(Forbidden, match="--write"):
        shop.press.delay("sent")
    with shop_of(lab, tmp_path, "unprepared", write=["*"]) as shop, pytest.raises(Forbidden, match=advice):
        shop.press.delay("sent")
    results = {"result_backend": "rpc://"}
    with shop_of(lab, tmp_path, namespace, results, write=["*"]) as shop, pytest.raises(Forbidden, match="--read"):
        shop.press.delay("sent")


def test_a_worker_without_its_queue_ends_and_says_why(lab, tmp_path, namespace):
    with shop_of(lab, tmp_path, namespace, read=["*"], write=["*"]) as shop:
        assert shop.spawn_worker("first", "--pool=solo", "--without-mingle").wait(PATIENCE) != 0
        assert "--group" in shop.said("first")
