"""A cursor as a worker of a queue."""

# ruff: noqa: F811

from __future__ import annotations

import random

import pytest
from gateways.plain.callers import admin, ann, attempts, connect, node, topic  # noqa: F401

from zbroker import Producer
from zbroker.testing.nodes import wait_for

pytestmark = pytest.mark.processes


@pytest.fixture
def worker(ann, admin, topic):
    """Returns a function that gives a new worker's cursor. The queue has the topic's name, and the job `1`."""
    admin.declare_queue(topic, topic, backoff="1ms")
    ann.token("produce", topic, "d", "1")
    return lambda *options: ann.token("consume", topic, f"queue={topic}", *options)


def take(caller, cursor):
    """Returns the cursor, and the attempt and the value of the next job."""
    for _ in attempts():
        status, cursor, *job = caller.ask("fetch", cursor)
        assert status == b"ok", job
        if job:
            break
    return cursor, int(job[0].partition(b" attempt=")[2]), job[2]


def test_a_job_is_held_retried_and_rejected(ann, admin, topic, worker):
    cursor, attempt, _ = take(ann, worker("until=empty", "name=lathe"))
    cursor = ann.token("hold", cursor)
    assert (attempt, "lathe" in admin.jobs(topic, "leased")[0].worker) == (1, True)
    assert ann.ask("retry", cursor) == ann.ask("retry", cursor)
    cursor, attempt, _ = take(ann, ann.token("retry", cursor))
    assert attempt == 2
    cursor = ann.token("reject", cursor, "error=no\nimage")
    assert ann.ask("hold", cursor)[:2] == [b"error", b"invalid_request"]
    assert ann.drain(cursor) == []
    assert [job.error for job in admin.jobs(topic)] == ["no\nimage"]


def test_the_cursor_of_a_failed_job_does_not_finish_it(ann, admin, topic, worker):
    cursor = take(ann, worker())[0]
    ann.token("retry", cursor, "delay=3600")
    assert ann.ask("leave", cursor)[:2] == [b"error", b"invalid_request"]
    ann.token("fetch", ann.token("fetch", cursor))
    assert len(admin.jobs(topic, "delayed")) == 1


def test_a_retry_has_its_delay(ann, admin, topic, worker):
    ann.token("retry", take(ann, worker())[0], "delay=3600")
    assert len(admin.jobs(topic, "delayed")) == 1


def test_a_lost_reply_costs_no_attempt_and_a_late_copy_frees_no_job(ann, admin, topic, worker):
    cursor, job = worker(), []
    while not job:
        late = cursor
        _, cursor, *job = ann.ask("fetch", cursor)
    cursor, attempt, _ = take(ann, late)
    assert attempt == 1
    held = ann.token("hold", cursor)
    ann.token("hold", held)
    assert len(ann.ask("fetch", late)) == 2
    assert ann.ask("leave", cursor)[:2] == [b"error", b"invalid_request"]
    assert len(admin.jobs(topic, "leased")) == 1


def test_a_cursor_outlasts_any_number_of_holds(ann, worker):
    cursor = take(ann, worker("until=empty"))[0]
    for _ in range(40):
        ann.token("hold", cursor)
    assert ann.drain(cursor) == []


def test_leaving_finishes_the_job(ann, worker):
    cursor = take(ann, worker())[0]
    assert ann.ask("leave", cursor) == ann.ask("leave", cursor) == [b"ok"]
    assert ann.drain(worker("until=empty")) == []


def test_a_worker_hears_that_its_lease_has_ended(ann, admin, topic, worker):
    admin.declare_queue(topic, lease="1s")
    cursor = take(ann, worker())[0]
    wait_for(lambda: not admin.jobs(topic, "leased"), 60)
    admin.declare_queue(topic, lease="1m")
    assert take(ann, worker())[1:] == (2, b"1")
    status, cursor, code, _ = ann.ask("hold", cursor)
    assert (status, code) == (b"warning", b"lease_lost")
    assert ann.ask("fetch", cursor)[::2] == [b"warning", b"lease_lost"]


def test_each_job_runs_once_although_replies_are_lost(ann, topic, worker):
    values = [b"%d" % number for number in range(1, 30)]
    ann.token("produce", topic, *(frame for value in values[1:] for frame in (b"d", value)))
    ann.chance = random.Random(0)
    assert sorted(ann.drain(worker("until=empty")), key=int) == values


def test_the_short_form_says_once_that_it_leaves_out_a_jobs_further_parts(node, ann, topic, worker):
    cursor = take(ann, worker())[0]
    with Producer(node.servers, key=node.key) as producer:
        producer.send(topic, b"2", b"d", headers={"zmq.frame": b"x"}).result(60)
    for _ in attempts():
        status, cursor, *rest = ann.ask("fetch", cursor)
        if rest:
            break
    assert (status, rest[0]) == (b"warning", b"parts_omitted")
    assert take(ann, cursor)[1:] == (1, b"2")


def test_a_queue_is_declared_only_where_a_python_worker_would(connect, ann, admin, topic):
    def consume(caller, queue):
        return caller.ask("consume", topic, f"queue={queue}")

    assert consume(ann, topic)[:2] == [b"error", b"forbidden"]  # a queue holds back its topic's records
    assert consume(connect("cluster"), topic)[0] == consume(ann, topic)[0] == b"ok"
    status, code, sentence = consume(connect("cluster"), f"{topic}typo")
    assert (status, code, b"zbroker queue declare" in sentence) == (b"error", b"unknown_queue", True)
    assert f"{topic}typo" not in [queue.name for queue in admin.queues()]


def test_no_right_follows_from_a_workers_cursor(connect, ann, worker):
    cursor = take(ann, worker())[0]
    for verb in "fetch", "hold", "retry", "reject", "leave":
        assert connect("reader").ask(verb, cursor)[:2] == [b"error", b"forbidden"]
