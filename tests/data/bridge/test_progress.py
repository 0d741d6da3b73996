"""Whether a bridge waits is decided by its progress."""

import contextlib
import threading
from time import monotonic

import pytest
import zmq
from support.patience import PATIENCE

from zbroker import Admin, Producer
from zbroker.data.bridge import endpoint
from zbroker.data.bridge.endpoint import Away, BridgeRun, HeldBack
from zbroker.data.bridge.inbound import topic_writer
from zbroker.data.bridge.outbound import source_watch
from zbroker.data.bridge.run import run_bridge
from zbroker.data.bridge.settings import BridgeSettings, End
from zbroker.data.bridge.waits import Waits
from zbroker.data.bridge.zeromq import sockets
from zbroker.testing.nodes import free_ports, wait_for


def new_job(source="topic:a", sink="parquet:history", **options):
    ends = {"source": End(*source.split(":", 1)), "sink": End(*sink.split(":", 1))}
    return BridgeRun(BridgeSettings(**ends, **options), print, print)


def cause_in_a_minute(job):
    wait = job.waits.longest(monotonic() + 60, job.messages)
    return wait.cause if wait else ""


@contextlib.contextmanager
def running(job):
    thread = threading.Thread(target=run_bridge, args=(job,), daemon=True)
    thread.start()
    try:
        wait_for(lambda: job.is_ready, PATIENCE)
        yield
    finally:
        job.stop()
        thread.join(PATIENCE)


def test_due_work_is_a_wait_from_its_last_progress_whatever_else_moves():
    waits = Waits(timeout=10)
    waits.on_due("store", "slow", 0)
    assert waits.longest(1, 0) is None
    waits.on_progress("store", 100)
    waits.on_due("store", "full", 200)
    assert waits.longest(500, 7)[:2] == (400, "full")
    waits.on_done("store")
    assert waits.longest(500, 7) is None


def test_calls_that_hang_for_minutes_before_they_fail_are_one_wait(monkeypatch):
    now = 0
    monkeypatch.setattr(endpoint, "monotonic", lambda: now)
    job = new_job(group="g")
    for _ in range(3):
        with contextlib.suppress(Away), job.calling("sink"):
            now += 180
            assert job.waits.longest(now, 0)[:2] == (now, "a call to the bridge's sink has not returned")
            raise Away("timed out")
    assert job.waits.longest(now, 0)[:2] == (540, "timed out")


def test_an_open_transaction_is_no_wait(monkeypatch):
    monkeypatch.setattr(endpoint, "RETRY_S", 0)
    job = new_job(group="g")
    with pytest.raises(HeldBack) as raised, job.calling("sink"):
        raise HeldBack("open")
    job.wait_out(raised.value)
    assert not cause_in_a_minute(job)


def test_a_quiet_source_is_no_problem_and_an_absent_cluster_is(admin, topic):
    assert [source_watch.source_problem(admin, source) for source in (topic, "t*", "none*")] == [None] * 3
    assert source_watch.source_problem(admin, "none")[1].sentence == "the topic none does not exist"
    with Admin(f"127.0.0.1:{free_ports(1)}", 0.1) as absent:
        assert source_watch.source_problem(absent, "t*")[1].sentence == "no answer from the cluster"


def test_a_bridge_waits_while_its_source_topic_is_gone(servers, admin, topic, monkeypatch):
    monkeypatch.setattr(source_watch, "PAUSE_S", 0.02)
    job = new_job(f"topic:{topic}", f"topic:{topic}-copy", servers=servers, group=topic)
    job.is_watched = True
    with running(job):
        with Producer(servers) as producer:
            producer.send(topic, b"1")
        wait_for(lambda: job.messages, PATIENCE)
        admin.delete_topic(topic)
        wait_for(lambda: "cannot be read" in cause_in_a_minute(job), PATIENCE)
        admin.create_topic(topic)
        wait_for(lambda: not cause_in_a_minute(job), PATIENCE)


def test_a_bridge_into_a_topic_waits_while_a_record_is_not_stored(shared_node, admin, topic, monkeypatch):
    monkeypatch.setattr(topic_writer, "WATCH_S", 0)
    job = new_job("pull:tcp://127.0.0.1:1", f"topic:{topic}", servers=shared_node.servers)
    with contextlib.closing(topic_writer.TopicWriter(job, admin.describe_topic(topic), linger_ms=0)) as writer:
        shared_node.freeze()
        try:
            delivery = writer.send(None, b"1")
            wait_for(lambda: writer.check() or "takes no records" in cause_in_a_minute(job), PATIENCE)
        finally:
            shared_node.thaw()
        delivery.result(PATIENCE)
        writer.check()
        assert not cause_in_a_minute(job)


@pytest.mark.parametrize("kind", [zmq.PULL, zmq.PUSH])
def test_a_missing_peer_makes_a_source_wait_but_no_idle_sink(kind, monkeypatch):
    address = f"tcp://127.0.0.1:{free_ports(1)}"
    is_source = kind == zmq.PULL
    job = new_job(f"pull:{address}", "topic:a") if is_source else new_job("topic:a", f"push:{address}")
    lines = []
    job.say = job.warn = lines.append
    with contextlib.closing(sockets.BridgeSocket(job, kind)) as socket:
        monkeypatch.setattr(sockets, "monotonic", lambda: monotonic() + 60)
        wait_for(lambda: socket.watch() or lines, PATIENCE)
    assert bool(cause_in_a_minute(job)) == is_source
