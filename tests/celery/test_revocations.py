"""A revoked task does not run, although no worker remembers its revocation."""

from __future__ import annotations

import uuid

import pytest
from celery import chord
from support.celery_shop import Shop
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.client.admin.batch_client import BatchClient
from zbroker.testing.nodes import running_node, wait_for

DAY = 86_400
ALONE = "--without-mingle"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("celery") / "node") as node:
        yield node


def wait_until_nothing_is_left(node, shop):
    with Admin(node.servers, PATIENCE) as admin, BatchClient(node.servers, PATIENCE) as client:
        shop.wait_until_done(admin)
        wait_for(lambda: not client.queue_cursors(shop.queue).revoked, PATIENCE)


def test_tasks_that_are_revoked_without_a_worker_get_their_results_and_end_their_chord(node, tmp_path):
    (tmp_path / "results").mkdir()
    with Shop(node.servers, tmp_path, result_backend=f"file://{tmp_path}/results") as shop:
        reminder = shop.press.apply_async(("reminder",), countdown=DAY)
        member = shop.press.si("member").set(countdown=DAY, task_id="member")
        whole = chord([shop.press.si("other"), member], shop.press.si("body")).delay()
        shop.app.control.revoke([reminder.id, "member", "unknown"])
        node.kill()
        node.start(PATIENCE)
        shop.worker("first", "--pool=solo", ALONE)
        wait_for(lambda: (reminder.state, whole.state) == ("REVOKED", "FAILURE"), PATIENCE)
        wait_until_nothing_is_left(node, shop)
        assert [name for name, _ in shop.diary()] == ["other"]


def test_the_distant_retry_of_a_running_task_is_revoked(node, tmp_path):
    with Shop(node.servers, tmp_path, task_acks_late=False) as shop, BatchClient(node.servers, PATIENCE) as client:
        shop.worker("first", "--concurrency=1", ALONE)
        running = shop.app.tasks["jam"].delay("go", DAY)
        shop.wait_for_runs("jam")
        assert running.app.control.revoke(running.id, reply=True, limit=1, timeout=PATIENCE)
        wait_for(lambda: not client.queue_cursors(shop.queue).revoked, PATIENCE)
        (tmp_path / "go").touch()
        wait_for(lambda: "Discarding revoked task" in shop.said("first"), PATIENCE)
        wait_until_nothing_is_left(node, shop)
        assert len(shop.runs("jam")) == 1


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_only_a_revocation_for_all_workers_is_stored(node, tmp_path, serializer):
    with (
        Shop(node.servers, tmp_path, task_serializer=serializer) as shop,
        BatchClient(node.servers, PATIENCE) as client,
    ):
        reminder = shop.press.apply_async(("reminder",), countdown=DAY)
        reminder.app.control.revoke(reminder.id, destination=["first@shop"])
        assert not client.queue_cursors(shop.queue).revoked
        reminder.revoke()
        assert len(client.queue_cursors(shop.queue).revoked) == 1


def test_an_id_may_be_a_uuid(node, tmp_path):
    with Shop(node.servers, tmp_path) as shop:
        ids = [uuid.uuid4(), uuid.uuid4()]
        for task_id in (ids[0], str(ids[1])):
            shop.press.apply_async(("reminder",), countdown=DAY, task_id=task_id)
        for task_id in ids:
            shop.app.control.revoke(task_id)
        shop.worker("first", "--pool=solo", ALONE)
        wait_for(lambda: shop.said("first").count("Discarding revoked task") == 2, PATIENCE)
        wait_until_nothing_is_left(node, shop)
        assert not shop.diary()
