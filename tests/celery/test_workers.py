"""Celery's own programs on zbroker. One node serves all tests."""

from __future__ import annotations

import subprocess
import sys
import time

import psutil
import pytest
from celery.exceptions import TimeLimitExceeded
from celery.utils import worker_direct
from support.celery_shop import Shop, kill
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.testing.nodes import running_node, wait_for

THREADS = ("--pool=threads", "--concurrency=3")
ALONE = "--without-mingle"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("celery") / "node") as node:
        yield node


@pytest.fixture
def admin(node):
    with Admin(node.servers, PATIENCE) as admin:
        yield admin


@pytest.fixture
def shop(node, tmp_path):
    with Shop(node.servers, tmp_path, result_backend="rpc://") as shop:
        yield shop


def test_forked_workers_run_chains_retries_and_limits_after_a_kill_of_the_node(node, admin, shop):
    stored = shop.press.delay("stored")
    node.kill()
    node.start(PATIENCE)
    worker = shop.worker("first", "--concurrency=3", "--max-tasks-per-child=2", ALONE)
    long = shop.press.delay("long", 4.5)
    chain = (shop.press.s("fold") | shop.press.s()).delay()
    jammed = shop.app.tasks["jam"].delay()
    stuck = shop.press.apply_async(("stuck", PATIENCE), time_limit=0.5)
    shop.app.tasks["bounce"].delay()
    shop.app.send_task("unknown")
    assert [each.get(PATIENCE) for each in (stored, chain, jammed, long)] == ["stored!", "fold!!", "clear", "long!"]
    with pytest.raises(TimeLimitExceeded):
        stuck.get(PATIENCE)
    shop.wait_until_done(admin)
    wanted = {"stored": 1, "long": 1, "jam": 3, "stuck": 1, "bounce": 2}
    assert {name: len(shop.runs(name)) for name in wanted} == wanted
    assert len(admin.jobs(shop.queue, "dead")) == 2

    shop.press.delay("last", 0.5)
    shop.wait_for_runs("last")
    worker.terminate()
    assert worker.wait(PATIENCE) == 0
    queue = admin.describe_queue(shop.queue)
    assert (queue.waiting, queue.delayed, queue.leased) == (0, 0, 0)


def test_a_killed_workers_tasks_run_again_and_its_revokes_stay(admin, shop):
    first = shop.worker("first", "--concurrency=1", ALONE)
    shop.press.delay("poster", until="never")
    shop.wait_for_runs("poster")
    shop.app.control.revoke("cancelled-id", reply=True, limit=1, timeout=PATIENCE)

    def has_mingled():  # Celery waits only a second for the others, which a busy machine can miss
        second = shop.worker("second", *THREADS)
        return "sync with 1 nodes" in shop.said("second") or kill(second)

    wait_for(has_mingled, PATIENCE)
    due = time.time() + 2
    shop.press.apply_async(("reminder",), countdown=2)
    shop.press.apply_async(("cancelled",), countdown=2, task_id="cancelled-id")
    kill(first)
    shop.wait_for_runs("poster", 2)
    (shop.folder / "never").touch()
    shop.wait_until_done(admin)
    assert [at >= due for at in shop.runs("reminder")] == [True]
    assert (len(shop.runs("poster")), shop.runs("cancelled")) == (2, [])


def test_commands_events_and_broadcasts_need_no_topic_for_each_client(admin, shop):
    events = []
    with shop.app.connection() as connection:
        receiver = shop.app.events.Receiver(connection, handlers={"*": lambda event: events.append(event["type"])})
        receiver.queue(connection.default_channel).declare()
        shop.spawn_worker("first", "--concurrency=1", "--max-tasks-per-child=1", "-E", ALONE)
        shop.worker("second", "--pool=solo", "-Q", "everybody", ALONE)
        shop.app.tasks["shout"].delay()  # its child ends right after it
        for _ in receiver.consume(timeout=PATIENCE, wakeup=False):
            if {"task-succeeded", "task-shouted"} <= set(events):
                break
    shop.press.apply_async(("news",), queue="everybody", ignore_result=True)
    shop.wait_for_runs("news", 2)
    command = [sys.executable, "-m", "celery", "-b", shop.url, "inspect", "ping", "-d", "first@shop", "-t", "60"]
    without_app = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert "pong" in without_app.stdout, without_app.stderr
    ends = [topic.name.removeprefix(shop.namespace) for topic in admin.topics() if shop.namespace in topic.name]
    assert ends == ["-control", "-events", "-replies", ".celery"]
    assert "WARNING" not in shop.said("first") + shop.said("second")


def test_a_worker_outlives_the_deletion_of_all_its_topics_but_not_of_its_queue(admin, shop):
    worker = shop.worker("first", *THREADS, "-E", ALONE)
    assert shop.press.delay("before").get(PATIENCE) == "before!"
    shop.wait_until_done(admin)
    for end in (".celery", "-control", "-replies", "-events"):
        admin.delete_topic(shop.namespace + end)
    wait_for(lambda: "was deleted with its tasks" in shop.said("first"), PATIENCE)
    assert shop.press.delay("after").get(PATIENCE) == "after!"
    wait_for(lambda: shop.app.control.ping(limit=1), PATIENCE)
    wait_for(lambda: f"{shop.namespace}-events" in [topic.name for topic in admin.topics()], PATIENCE)
    assert [name for name, _ in shop.diary()] == ["before", "after"]

    admin.delete_queue(shop.queue)
    assert worker.wait(PATIENCE) != 0
    assert "delete the topics first" in shop.said("first")


def test_a_frozen_workers_task_goes_to_another_and_the_first_says_so(admin, shop):
    first = psutil.Process(shop.worker("first", "--pool=solo", ALONE).pid)
    shop.press.delay("poster", until="finish")
    shop.wait_for_runs("poster")
    first.suspend()
    shop.worker("second", "--pool=solo", ALONE)
    shop.wait_for_runs("poster", 2)
    first.resume()
    wait_for(lambda: "may run twice" in shop.said("first"), PATIENCE)
    (shop.folder / "finish").touch()
    shop.wait_until_done(admin)
    assert len(shop.runs("poster")) == 2


def test_a_worker_that_starts_before_the_node_gets_its_direct_tasks(node, tmp_path):
    with Shop(node.servers, tmp_path, worker_direct=True, broker_connection_timeout=0.5) as shop:
        node.kill()
        try:
            shop.spawn_worker("first", "--pool=solo", ALONE)
            wait_for(lambda: "Cannot connect" in shop.said("first"), PATIENCE)
        finally:
            node.start(PATIENCE)
        wait_for(lambda: "ready." in shop.said("first"), PATIENCE)
        shop.app.conf.broker_connection_timeout = PATIENCE
        shop.press.apply_async(("direct",), queue=worker_direct("first@shop"))
        shop.wait_for_runs("direct")
