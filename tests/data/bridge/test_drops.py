"""The finding `bridge_dropping`, and the timestamps of messages that arrive during an outage."""

from __future__ import annotations

import time
from time import monotonic

import psutil
import pytest
import zmq
from support.bridges import count, fill, stored, tcp
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.core.broker.health.dropping_bridges import DroppingBridges
from zbroker.core.metadata.health.app_checks import bridge_dropping
from zbroker.core.metadata.health.node_checks import NodeFacts
from zbroker.data.bridge.drop_reports import DropReports
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.settings import BridgeSettings, End
from zbroker.protocol.messages import BridgeDrops
from zbroker.testing.nodes import NodeProcess, wait_for


def findings(admin, sink):
    return [one for one in admin.cluster().findings if one.code == "bridge_dropping" and sink in one.subject]


def test_a_recorder_that_drops_is_a_finding_and_a_quiet_one_is_none(admin, name, bridge, program):
    cameras = {}
    for camera in ("large", "off"):
        admin.create_topic(name + camera, max_batch="64KiB")
        admin.create_topic(f"_mqtt.refused.{name}{camera}", max_batch="64KiB")
        cameras[camera] = program(zmq.XPUB, bind=(address := tcp()))
        bridge(f"sub:{address}", f"topic:{name}{camera}").ready()
        cameras[camera].recv()
    cameras["off"].send(b"the last frame")
    cameras["off"].close()
    for _ in range(5):
        cameras["large"].send(bytes(70_000))
    (finding,) = wait_for(lambda: [one for one in findings(admin, name) if one.unhealthy], PATIENCE)
    assert f"of the topic {name}large has dropped 5 messages" in finding.sentence
    assert "--set max_batch=SIZE" in finding.sentence
    assert findings(admin, name) == [finding]


def test_a_bridge_out_of_a_pattern_reports_its_drop_as_it_ends(servers, admin, topic, bridge, program):
    fill(servers, topic, [b"a"])
    peer = program(zmq.REP, bind=(address := tcp()))
    sink = bridge(f"topic:{topic}*", f"req:{address}", "--from", "earliest", "--until-end")
    peer.recv()
    peer.send(b"ERROR too_large")
    assert sink.wait() == 1
    (finding,) = wait_for(lambda: findings(admin, address), PATIENCE)
    assert ("has dropped 1 message." in finding.sentence, finding.unhealthy) == (True, False)


def test_reports_are_repeated_for_an_hour_and_then_count_anew():
    job = BridgeRun(BridgeSettings(End("sub", "ipc://x"), End("topic", "t")), print, print)
    reports = DropReports(job)
    assert reports.due(monotonic()) is None
    job.note_dropped(3, "too large")
    now = job.last_drop[0]
    assert reports.due(now) == BridgeDrops("topic:t", dropped=3, cause="too large")
    assert reports.due(now + 9) is None
    assert reports.due(now + 10.5).ago == pytest.approx(10_500, abs=1)
    assert reports.due(now + 3601) is None
    job.note_overrun("full")
    assert reports.due(job.last_drop[0]) == BridgeDrops("topic:t", overrun_seconds=1, cause="full")


@pytest.mark.parametrize(("of_few_keys", "is_warning"), [(50, True), (45, False)])
def test_reported_misfits_of_one_key_among_others_are_a_warning(of_few_keys, is_warning):
    bridges = DroppingBridges()
    bridges.add("t", BridgeDrops("recorder", dropped=50, of_few_keys=of_few_keys, last_key="p4"), 0)
    (problem,) = bridge_dropping(NodeFacts(node="n1", dropping_bridges=bridges.dropping(0)))
    assert (problem.is_warning, "the key 'p4'" in problem.sentence) == (is_warning, True)


def test_the_finding_becomes_a_warning_after_five_minutes_and_ends_after_an_hour():
    bridges = DroppingBridges()
    bridges.add("camera", BridgeDrops("recorder", dropped=30, ago=1000, cause="too large"), 1000)

    def warnings(now):
        facts = NodeFacts(node="n1", dropping_bridges=bridges.dropping(now))
        return [problem.is_warning for problem in bridge_dropping(facts)]

    assert [warnings(now) for now in (299_999, 300_000, 3_599_999, 3_600_000)] == [[False], [True], [True], []]


@pytest.mark.real_starts
def test_an_outage_keeps_the_times_of_arrival_until_the_buffer_is_full(bridge, program, tmp_path):
    node = NodeProcess(tmp_path / "node", topics={"fsync": "never"}).start()
    try:
        with Admin(node.servers, PATIENCE) as admin:
            admin.create_topic("camera")
            camera = program(zmq.XPUB, bind=(address := tcp()), sndhwm=0)
            recorder = bridge(f"sub:{address}", "topic:camera", "--servers", node.servers, "--hwm", "30").ready()
            camera.recv()
            memory = psutil.Process(recorder.process.pid).memory_info
            usual_rss = memory().rss
            node.freeze()
            for _ in range(120):  # the producer's buffer takes 64 frames
                camera.send(bytes(1 << 20))
            recorder.wait_to_say("get late timestamps, and the publisher may be dropping messages")
            assert "raise --hwm (now 30)" in recorder.said
            thawed_at = time.time() * 1000
            node.thaw()
            wait_for(lambda: count(admin, "camera") == 120, PATIENCE)
            in_time = [record for record in stored(node.servers, "camera") if record.timestamp < thawed_at]
            assert 90 <= len(in_time) < 100
            (finding,) = wait_for(lambda: findings(admin, "camera"), PATIENCE)
            assert "has not kept up with its publisher" in finding.sentence
            # The outage takes 160 MB, of which the allocator keeps about 25.
            wait_for(lambda: memory().rss < usual_rss + 90e6, PATIENCE, "the return of the buffer")
            assert recorder.stop() == 0
    finally:
        node.kill()
