"""A bridge keeps what its topic refuses."""

from concurrent.futures import Future
from math import inf
from time import monotonic
from unittest.mock import Mock

import pytest
import zmq
from support.bridges import Mosquitto, tcp
from support.patience import PATIENCE

from zbroker import Admin, Consumer, Producer
from zbroker.client.admin.batch_client import BatchClient
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.set_aside import refused_messages
from zbroker.data.bridge.set_aside.error_topic import Message
from zbroker.data.bridge.set_aside.refused_messages import RefusedMessages
from zbroker.data.bridge.settings import BridgeSettings, End
from zbroker.data.bridge.waits import Waits
from zbroker.errors import Forbidden, InvalidRecord
from zbroker.shared.refused_topics import refused_topic
from zbroker.testing.nodes import wait_for

NUMBER = {"type": "number"}
MESSAGE = Message(None, b"ovf", (), 0)


def values(servers, topic):
    with Admin(servers, PATIENCE) as admin:
        if topic not in [one.name for one in admin.topics()]:
            return []
    with Consumer(servers, topic, start="earliest", until_end=True) as consumer:
        return [record.value for record in consumer]


def new_job(kind="sub"):
    return BridgeRun(BridgeSettings(End(kind, "ipc://x"), End("topic", "t")), print, print)


def test_a_bridge_waits_while_its_topic_for_errors_takes_nothing():
    waits = Waits(10)
    topic = Mock(moved_at=-inf)
    topic.wait.return_value = False
    refused = RefusedMessages(Mock(waits=waits), topic, Mock(), Mock())
    refused.add(InvalidRecord("no number"), "t", MESSAGE)
    assert not refused.wait()
    later = monotonic() + 40
    assert "for refused messages takes no records" in waits.longest(later, messages=7).cause
    topic.moved_at = later
    assert not refused.wait()
    assert waits.longest(later, messages=7) is None
    topic.wait.return_value = True
    assert refused.wait()
    assert waits.longest(later + 40, messages=7) is None


def test_a_source_goes_on_while_the_topic_is_created_and_confirms_nothing(monkeypatch):
    monkeypatch.setattr(refused_messages, "BUFFER_BYTES", 300)
    monkeypatch.setattr(refused_messages, "STALL_S", 0)
    job = new_job()
    refused = RefusedMessages(job, None, lambda *_: Future(), Mock())
    for _ in range(3):
        refused.add(InvalidRecord("no number"), "t", MESSAGE)
    assert not refused.wait(0)
    assert (job.dropped, refused.close()) == (1, [MESSAGE] * 2)


def test_a_message_that_nothing_can_keep_counts_as_dropped_and_the_next_one_tries_again(monkeypatch):
    monkeypatch.setattr(refused_messages, "REOPEN_S", 0)
    failed, created = Future(), Future()
    failed.set_exception(Forbidden("an older node"))
    created.set_result(Mock())
    job = new_job()
    refused = RefusedMessages(job, None, Mock(side_effect=[failed, created]), Mock())
    for _ in range(2):
        refused.add(InvalidRecord("no number"), "t", MESSAGE)
    assert (refused.wait(), job.dropped, job.set_aside.total()) == (True, 1, 1)
    assert "an older node" in job.last_drop[1]


def test_each_kind_of_refused_message_is_kept_and_can_be_retried(servers, admin, name, bridge, program, run):
    admin.create_topic(name, cleanup="compact", max_batch="64KiB")
    admin.set_schema(name, NUMBER)
    sender = program(zmq.PUSH, bind=(address := tcp()))
    source = bridge(f"pull:{address}", f"topic:{name}").ready()
    large = b" " * (5 << 20) + b"1"
    kept = refused_topic(name)

    sender.send_multipart([b"first", b"warm"])
    wait_for(lambda: values(servers, kept), PATIENCE, "the first refusal")
    admin.delete_topic(kept)
    for frames in ([b"a", b"n/a"], [b"b", large], [b"2"], [b"c", b"3"]):
        sender.send_multipart(frames)
    wait_for(lambda: len(values(servers, kept)) == 3, PATIENCE, "the refusals")
    refused = values(servers, kept)
    assert sorted(refused) == [large, b"2", b"n/a"]
    assert wait_for(lambda: values(servers, name), PATIENCE, "the good message") == [b"3"]
    found = wait_for(lambda: [one for one in admin.cluster().findings if one.subject == f"topic:{name}"], PATIENCE)
    assert any(kept in one.sentence for one in found)
    assert source.stop() == 0

    admin.alter_topic(name, max_batch="6MiB")
    admin.remove_schema(name)
    status, said = run(f"pull:{address}", f"topic:{name}", "--retry")
    assert (status, f"are in {kept!r} again: 1" in said) == (1, True), said
    assert values(servers, name) == [b"3", *(one for one in refused if one != b"2")]


def test_what_the_topic_of_errors_to_refuses_too_stops_no_source(servers, admin, topic, bridge, program):
    admin.set_schema(topic, NUMBER)
    errors = admin.create_topic(f"{topic}.errors", max_batch="1KiB").name
    sender = program(zmq.PUSH, bind=(address := tcp()))
    source = bridge(f"pull:{address}", f"topic:{topic}", "--errors-to", errors).ready()
    sender.send(b"x" * 2000)
    assert wait_for(lambda: values(servers, refused_topic(topic)), PATIENCE, "the refusal") == [b"x" * 2000]
    assert source.stop() == 0


@pytest.mark.parametrize("payload", [b"n/a", b"1" * 2000], ids=["misfit", "too large"])
def test_an_mqtt_source_acknowledges_a_refused_message_only_once_it_is_kept(
    servers, admin, name, bridge, tmp_path, payload
):
    admin.create_topic(name, max_batch="1KiB")
    admin.set_schema(name, NUMBER)
    with Mosquitto(tmp_path) as broker, BatchClient(servers, PATIENCE) as client:
        kept = client.begin_restore(refused_topic(name), {}, "0" * 32)  # it takes nothing until its restore ends
        words = f"mqtt://127.0.0.1:{broker.port}/plant/#", f"topic:{name}"
        source = bridge(*words).ready()
        broker.publish("plant/oven", [payload, b"2"])
        wait_for(lambda: values(servers, name), PATIENCE, "the message behind it")
        source.kill()
        client.end_restore(kept, {})
        bridge(*words).ready()
        assert wait_for(lambda: values(servers, kept.name), PATIENCE, "the repetition") == [payload]


def test_a_copy_keeps_its_misfits_as_long_as_their_topic_would(servers, admin, topic, run):
    sink = admin.create_topic(f"{topic}.copy", retention="7d").name
    admin.set_schema(sink, NUMBER)
    with Producer(servers) as producer:
        for value in (b"1", b"n/a"):
            producer.send(topic, value)
    status, said = run(f"topic:{topic}", f"topic:{sink}", "--group", topic, "--until-end")
    assert (status, "deliver them with --retry" in said, "0 dropped" in said) == (1, True, True)
    assert (values(servers, sink), values(servers, refused_topic(sink))) == ([b"1"], [b"n/a"])
    assert admin.describe_topic(refused_topic(sink)).settings["retention"] == "7d"
