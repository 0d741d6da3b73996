"""One bridge's failure among the bridges of a file."""

from __future__ import annotations

import time

import pytest
import zmq
from support.bridges import tcp, values
from support.patience import PATIENCE

from zbroker.data.bridge.endpoint import BridgeError, BridgeRun
from zbroker.data.bridge.run import run_bridge
from zbroker.data.bridge.settings import BridgeSettings, parse_sink, parse_source
from zbroker.data.bridge.supervisor import RECOVERED_S, Supervisor
from zbroker.testing.nodes import wait_for


def job_of(source, sink, **options):
    return BridgeRun(BridgeSettings(parse_source(source), parse_sink(sink), **options), print, print)


def test_a_missing_topic_is_a_finding_and_stops_no_other_recorder(servers, admin, topic, program):
    def failing():
        return {one.subject: one.sentence for one in admin.cluster().findings if one.code == "bridge_failing"}

    device = program(zmq.PUB, bind=(address := tcp()))
    topics = {"good": topic, "typo": f"{topic}.later"}
    jobs = {name: job_of(f"sub:{address}", f"topic:{to}", servers=servers) for name, to in topics.items()}
    supervisor = Supervisor(jobs, run_bridge, str)
    supervisor.start()
    try:
        assert "there is no topic" in wait_for(failing, PATIENCE)["typo"]
        admin.create_topic(topics["typo"])
        wait_for(lambda: device.send(b"1") or all(values(servers, to) for to in topics.values()), PATIENCE)
        supervisor.on_tick(time.monotonic())
        supervisor.on_tick(time.monotonic() + RECOVERED_S)
        wait_for(lambda: not failing(), PATIENCE)
    finally:
        supervisor.stop()
        assert all(ended.wait(PATIENCE) for ended in supervisor.ended.values())
    assert not supervisor.failures


def test_a_failed_replay_ends_the_replays_and_no_recorder():
    def run(job):
        if job is jobs["bad"]:
            raise BridgeError("no")
        job.stopping.wait(PATIENCE)

    jobs = {name: job_of("topic:t", "pub:ipc://a", start="earliest", speed=1) for name in ("bad", "in step")}
    jobs["recorder"] = job_of("sub:ipc://b", "topic:t")
    supervisor = Supervisor(jobs, run, str)
    supervisor.start()
    assert all(supervisor.ended[name].wait(PATIENCE) for name in ("bad", "in step"))
    assert not supervisor.over.is_set()
    assert not jobs["recorder"].stopping.is_set()
    assert list(supervisor.failures) == ["bad"]
    supervisor.stop()


@pytest.mark.parametrize("is_retried", [False, True])
def test_a_bridge_says_that_it_keeps_trying_only_if_it_does(is_retried, monkeypatch):
    def run(job):
        runs.append(job)
        if job.settings.sink.address == "other":
            wait_for(lambda: len(runs) > 3 if is_retried else supervisor.failures, PATIENCE)
        raise BridgeError("no")

    monkeypatch.setattr("zbroker.data.bridge.supervisor.FIRST_PAUSE_S", 0.001 if is_retried else PATIENCE)
    runs, said = [], []
    jobs = {name: job_of("sub:ipc://a", f"topic:{name}") for name in ("first", "other")}
    jobs["first"].warn = said.append
    supervisor = Supervisor(jobs, run, str)
    supervisor.start()
    assert all(ended.wait(PATIENCE) for ended in supervisor.ended.values())
    assert said == (["no; the bridge keeps trying"] if is_retried else [])
