"""Dramatiq on zbroker: its worker in this process, and the command `dramatiq`. One node serves all tests."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
import uuid

import dramatiq
import msgspec
import psutil
import pytest
from dramatiq.middleware import Callbacks, Pipelines, Retries, TimeLimitExceeded

from zbroker import Admin, InvalidRequest, Producer
from zbroker.dramatiq import ZBroker
from zbroker.errors import NotReady
from zbroker.testing.nodes import free_ports, running_node, wait_for

PATIENCE_S, PATIENCE_MS = 60, 60_000


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("dramatiq") / "node", topics={"fsync": "never"}) as node:
        yield node.servers


@pytest.fixture(scope="module")
def admin(servers):
    with Admin(servers, PATIENCE_S) as admin:
        yield admin


@pytest.fixture
def name():
    """The topic and queue behind a test's queue `default`."""
    return f"{uuid.uuid4().hex}.default"


@pytest.fixture
def broker(servers, name):
    options = {"namespace": name.partition(".")[0], "settings": {"backoff": "0s"}}
    with contextlib.closing(ZBroker(servers, middleware=[Pipelines(), Retries()], **options)) as broker:
        broker.declare_queue("default")
        yield broker


@contextlib.contextmanager
def working(broker, threads=2):
    worker = dramatiq.Worker(broker, worker_timeout=50, worker_threads=threads)
    worker.start()
    try:
        yield worker
    finally:
        worker.stop()


def message(*args, **fields):
    usual = {"queue_name": "default", "actor_name": "note", "args": args, "kwargs": {}, "options": {}}
    return dramatiq.Message(**usual | fields)


def next_of(consumer):
    return wait_for(lambda: next(consumer), PATIENCE_S)


def counts(admin, name):
    queue = admin.describe_queue(name)
    return {state: n for state in ("waiting", "delayed", "leased", "dead") if (n := getattr(queue, state))}


def test_messages_and_pipelines_run_once(broker, admin, name):
    done = []
    note = dramatiq.actor(lambda n: done.append(n), broker=broker, actor_name="note")
    double = dramatiq.actor(lambda n: 2 * n, broker=broker, actor_name="double")
    for number in range(50):
        note.send(number)
    dramatiq.pipeline([double.message(100), note.message()], broker=broker).run()
    with working(broker):
        broker.join("default", timeout=PATIENCE_MS)
    assert sorted(done) == [*range(50), 200]
    assert counts(admin, name) == {}
    assert admin.describe_queue(name).settings["backoff"] == "0ms"


def test_a_delayed_message_waits_in_the_cluster_and_flush_drops_it(broker, admin, name):
    times = []
    note = dramatiq.actor(lambda: times.append(time.monotonic()), broker=broker, actor_name="note")
    note.send_with_options(delay=3_600_000)
    with working(broker):
        sent = time.monotonic()
        note.send_with_options(delay=200)
        broker.enqueue(message(actor_name="nobody"))
        wait_for(lambda: times and counts(admin, name) == {"delayed": 1, "dead": 1}, PATIENCE_S)
    assert times[0] - sent >= 0.19
    with pytest.raises(dramatiq.QueueJoinTimeout):
        broker.join("default", timeout=0)
    note.send()
    broker.flush_all()
    broker.join("default", timeout=PATIENCE_MS)
    assert counts(admin, name) == {}
    assert admin.describe_queue(name).lost == 0
    assert len(times) == 1


def test_a_message_is_dead_with_its_exception_after_its_retries_and_can_be_redriven(broker, admin, name):
    calls = []

    @dramatiq.actor(broker=broker, max_retries=2, min_backoff=1, max_backoff=1)
    def fail():
        calls.append(1)
        if len(calls) <= 3:
            raise OSError("no paper")

    fail.send()
    with working(broker):
        broker.join("default", timeout=PATIENCE_MS)
        assert len(calls) == 3
        assert [job.error for job in admin.jobs(name)] == ["OSError: no paper"]
        admin.redrive(name)
        broker.join("default", timeout=PATIENCE_MS)
    assert (len(calls), counts(admin, name)) == (4, {})


def test_a_message_whose_retry_cannot_be_sent_is_not_lost(broker, admin, name):
    calls = []

    @dramatiq.actor(broker=broker, min_backoff=1, max_backoff=1)
    def fail(_):
        calls.append(1)
        if len(calls) == 1:
            raise OSError("x" * (5 << 20))  # the retry carries the traceback, and is too large

    fail.send("once")
    with working(broker):
        broker.join("default", timeout=PATIENCE_MS)
    assert len(calls) == 2
    assert admin.offsets(name) == {0: 1}


@pytest.mark.parametrize(
    ("options", "result", "culprit"),
    [
        ({"pipe_target": message().asdict()}, object(), "Pipelines"),
        ({"on_success": "nobody"}, None, "Callbacks"),
        ({"min_backoff": "soon"}, OSError(), "Retries"),
    ],
)
def test_a_message_whose_follow_up_fails_is_not_acknowledged(broker, admin, name, options, result, culprit):
    @dramatiq.actor(broker=broker)
    def step():
        if isinstance(result, Exception):
            raise result
        return result

    broker.add_middleware(Callbacks())
    broker.enqueue(message(actor_name="step", options=options))
    with working(broker):
        broker.join("default", timeout=PATIENCE_MS)
    assert [(job.attempts, job.error.partition(":")[0]) for job in admin.jobs(name)] == [
        (5, f"{culprit} failed after it")
    ]


def test_a_follow_up_waits_for_the_cluster_and_a_sender_gets_dramatiqs_error(broker, monkeypatch):
    calls, refusals, send = [], [], Producer.send
    cook = dramatiq.actor(lambda: calls.append("cook"), broker=broker, actor_name="cook")
    serve = dramatiq.actor(lambda _: calls.append("serve"), broker=broker, actor_name="serve")
    dramatiq.pipeline([cook.message(), serve.message()], broker=broker).run()

    def refuse_three_times(*args, **options):
        if len(refusals) < 3:
            refusals.append(1)
            raise NotReady("there is no controller")
        return send(*args, **options)

    monkeypatch.setattr(Producer, "send", refuse_three_times)
    monkeypatch.setattr("zbroker.dramatiq._SEND_PAUSE", 0)
    with pytest.raises(dramatiq.ConnectionFailed, match="no controller"):
        cook.send()
    with working(broker):
        broker.join("default", timeout=PATIENCE_MS)
    assert (calls, len(refusals)) == (["cook", "serve"], 3)


def test_a_time_limit_that_ends_while_a_retry_is_sent_loses_no_message(broker, admin, name, monkeypatch):
    def interrupted(*_args, **_options):
        raise TimeLimitExceeded

    dramatiq.actor(lambda: 1 / 0, broker=broker, actor_name="note").send()
    monkeypatch.setattr(Producer, "send", interrupted)
    with working(broker, threads=1):
        broker.join("default", timeout=PATIENCE_MS)
    assert [job.error for job in admin.jobs(name)] == ["Retries failed after it: TimeLimitExceeded"]


def test_flush_drops_what_the_coordinator_has_read_ahead(broker, servers, name):
    broker.enqueue(message(0))
    with Producer(servers) as producer:
        producer.send_many(name, [message(1).encode()] * 100).result()
    with contextlib.closing(broker.consume("default", timeout=20)) as consumer:
        first = next_of(consumer)
        broker.flush("default")
        consumer.ack(first)
        broker.enqueue(message("new"))
        after = next_of(consumer)
        consumer.ack(after)
    assert after.args == ("new",)


def test_a_message_with_an_eta_waits_in_the_cluster(broker, admin, name):
    done = []
    dramatiq.actor(lambda n: done.append(n), broker=broker, actor_name="note")
    for number, eta in enumerate([time.time() * 1000 + 3_600_000] * 3 + [1, "never"]):
        broker.enqueue(message(number, options={"eta": eta}))
    with working(broker, threads=1):
        wait_for(lambda: counts(admin, name) == {"delayed": 3}, PATIENCE_S)
    assert done == [3, 4]


def test_the_consumers_of_all_queues_share_one_connection(broker):
    def use(queue):
        broker.enqueue(message(queue, queue_name=queue))
        consumer = stack.enter_context(contextlib.closing(broker.consume(queue, timeout=20)))
        got = next_of(consumer)
        consumer.ack(got)
        assert got.args == (queue,)

    process = psutil.Process()
    with contextlib.ExitStack() as stack:
        use("first")
        descriptors, threads = process.num_fds(), process.num_threads()
        for number in range(10):
            use(f"queue{number}")
        wait_for(lambda: process.num_fds() < descriptors + 10 and process.num_threads() < threads + 10, PATIENCE_S)
    with contextlib.ExitStack() as stack:
        use("first")


def test_what_is_no_message_is_dead_and_holds_up_nothing(broker, servers, admin, name):
    done = []
    note = dramatiq.actor(lambda n: done.append(n), broker=broker, actor_name="note")
    note.send(1)
    bad = [b"\xff", b"[]", None, message(options=None).encode(), message(actor_name=[]).encode()]
    with Producer(servers) as producer:
        producer.send_many(name, [*bad, message(2, queue_name="elsewhere").encode()]).result()
    with working(broker, threads=1):
        broker.join("default", timeout=PATIENCE_MS)
    assert done == [1, 2]
    assert [job.offset for job in admin.jobs(name)] == [1, 2, 3, 4, 5]


def test_a_consumer_holds_no_more_than_its_prefetch_and_gives_back_without_a_failure(broker, admin, name):
    for number in range(5):
        broker.enqueue(message(number))
    consumer = broker.consume("default", prefetch=2, timeout=20)
    first, second = next_of(consumer), next_of(consumer)
    assert next(consumer) is None
    assert counts(admin, name) == {"waiting": 3, "leased": 2}
    consumer.ack(first)
    third = next_of(consumer)
    consumer.requeue([second, third])
    consumer.close()
    consumer = broker.consume("default", prefetch=10, timeout=20)
    rest = [next_of(consumer) for _ in range(4)]
    consumer.requeue(rest)
    consumer.close()
    assert sorted((each.args[0], each.job.attempt) for each in rest) == [(1, 1), (2, 1), (3, 1), (4, 1)]


def test_a_running_message_survives_a_new_consumer(broker, admin, name, monkeypatch):
    """Dramatiq replaces its consumer after a pause and after an error."""
    monkeypatch.setattr("dramatiq.worker.CONSUMER_RESTART_DELAY_SECS", 0)
    calls, go_on = [], threading.Event()

    @dramatiq.actor(broker=broker)
    def slow():
        calls.append(1)
        go_on.wait(PATIENCE_S)

    slow.send()
    with working(broker) as worker:
        wait_for(lambda: calls, PATIENCE_S)
        thread = worker.consumers["default"]
        old = thread.consumer
        thread.pause()
        assert thread.paused_event.wait(PATIENCE_S)
        thread.resume()
        wait_for(lambda: thread.consumer is not old, PATIENCE_S)
        go_on.set()
        broker.join("default", timeout=PATIENCE_MS)
    assert calls == [1]
    wait_for(lambda: admin.describe_queue(name).workers == 0, PATIENCE_S)


@pytest.mark.slow
def test_without_a_node_actors_are_declared_and_sending_fails_as_dramatiq_expects():
    with contextlib.closing(ZBroker(f"127.0.0.1:{free_ports()}", delivery_timeout=0.1)) as broker:
        note = dramatiq.actor(lambda: None, broker=broker, actor_name="note")
        with pytest.raises(dramatiq.ConnectionFailed, match=r"127\.0\.0\.1"):
            note.send()
    with pytest.raises(InvalidRequest, match="servers"):
        ZBroker("no port:")


APP = """
import json, os, sys, time
import dramatiq
from zbroker.dramatiq import ZBroker

dramatiq.set_broker(ZBroker({servers!r}, namespace={namespace!r}))

@dramatiq.actor
def note(number):
    with open("done", "a") as file:
        file.write(json.dumps([number, os.getpid()]) + "\\n")
    while not os.path.exists("go"):
        time.sleep(0.01)

if __name__ == "__main__":  # as a web server does that loads its app and then forks
    note.send(0)
    if child := os.fork():
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    for number in range(1, 40):
        note.send(number)
    os._exit(0)
"""


def test_the_command_with_two_processes_does_what_a_forked_program_sent(servers, admin, name, tmp_path):
    def done():
        return [json.loads(line) for line in (tmp_path / "done").read_text().split("\n")[:-1]]

    (tmp_path / "app.py").write_text(APP.format(servers=servers, namespace=name.partition(".")[0]))
    (tmp_path / "done").touch()
    subprocess.run([sys.executable, "app.py"], cwd=tmp_path, check=True, timeout=PATIENCE_S)
    command = [sys.executable, "-m", "dramatiq", "app", "--processes", "2", "--threads", "2"]
    with subprocess.Popen(command, cwd=tmp_path, start_new_session=True) as process:
        try:
            wait_for(lambda: len({pid for _, pid in done()}) == 2, PATIENCE_S)
            (tmp_path / "go").touch()
            wait_for(lambda: len(done()) >= 40, PATIENCE_S)
            process.terminate()
            assert process.wait(PATIENCE_S) == 0
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    assert sorted(number for number, _ in done()) == list(range(40))
    wait_for(lambda: (counts(admin, name), admin.describe_queue(name).workers) == ({}, 0), PATIENCE_S)


def test_join_does_not_take_an_incomplete_count_for_an_empty_queue(broker, monkeypatch):
    real = Admin.describe_queue
    monkeypatch.setattr(Admin, "describe_queue", lambda *args: msgspec.structs.replace(real(*args), incomplete=True))
    with pytest.raises(dramatiq.QueueJoinTimeout):
        broker.join("default", timeout=0)


@pytest.mark.parametrize("has_queue", [False, True])
def test_a_sender_declares_the_queue_of_a_topic_whose_creator_has_died(broker, admin, name, has_queue):
    admin.create_topic(name)
    if has_queue:  # as with a further priority of Celery
        admin.declare_queue(name)
    broker.enqueue(dramatiq.Message("default", "press", (), {}, {}))
    assert admin.describe_queue(name).topics == (name,)
