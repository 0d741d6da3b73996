"""Schemas that change while records are on their way, and copies that are killed."""

from __future__ import annotations

import contextlib
import threading
import time

import pytest
from shared.schemas.readings import SCHEMA, bad, good, reading, readings
from simulation.scenario import Scenario
from simulation.schema_workload import MISFIT, Thermometer
from simulation.schema_workload import SCHEMA as CELSIUS
from support.bridges import fill, stored, values
from support.patience import PATIENCE
from support.rawclient import RawClient
from support.sql import write_all

from zbroker import TopicPartition
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.producer.sender import Sender
from zbroker.data.bridge.copy.sink import TopicSink
from zbroker.data.bridge.endpoint import BridgeRun, PositionsMoved
from zbroker.data.bridge.set_aside.refused_messages import RefusedMessages
from zbroker.data.bridge.settings import BridgeSettings, End
from zbroker.errors import RequestTimedOut
from zbroker.protocol.messages import AlterTopic, Produce
from zbroker.testing.nodes import wait_for


@pytest.mark.parametrize("linger", [0.005, 0.0])
@pytest.mark.parametrize("copy_arrives", [True, False])
def test_a_late_attempt_under_a_loosened_schema_duplicates_nothing(monkeypatch, copy_arrives, linger):
    scenario = Scenario(nodes=1)
    scenario.admin.call(AlterTopic(name="t", schema=CELSIUS))
    producer = Thermometer("p", scenario.cluster, scenario.history, {"t": 1}, linger=linger)
    producer.interruptions = 0
    scenario.acknowledged(3)
    producer.sending = False
    scenario.cluster.run_until(lambda: producer.is_idle, 20, "all are answered")
    sender = producer.sender.queues["t", 0]
    send = producer.send
    first_attempts = []
    replacements = []

    def hold_back(node, frames):
        if len(frames) < 2 or not frames[1]:
            send(node, frames)
        elif sender.epoch > 0:
            replacements.append((node, frames))
        elif frames[1] in first_attempts:
            send(node, frames)
        else:
            first_attempts.append(frames[1])

    monkeypatch.setattr(producer, "send", hold_back)
    sends = []
    for share in (1.0, 0.0):
        producer.misfit_share = share
        sends.append(producer.put("t", 0))
        producer.wake_soon()
        scenario.cluster.run(0.002)
    scenario.cluster.run_until(lambda: replacements, 60, "the good record is sent again")
    scenario.admin.call(AlterTopic(name="t", remove_schema=True))
    scenario.cluster.run(0.1)
    for batch in first_attempts if copy_arrives else ():
        scenario.ask(scenario.leader.name, Produce(topic="t"), batch)
    scenario.cluster.run(0.1)
    monkeypatch.undo()
    for node, frames in replacements:
        send(node, frames)
    scenario.cluster.run_until(lambda: producer.is_idle, 20, "all are answered")
    last = producer.put("t", 0)
    producer.wake_soon()
    scenario.cluster.run_until(lambda: last.outcome == "ok", 20, "the producer goes on")
    assert scenario.values().count(sends[1].value) == 1
    assert any(MISFIT in value for value in scenario.values()) == copy_arrives
    assert sends[0].outcome not in ("ok", "fail")
    assert sends[1].outcome == (sends[0].outcome if copy_arrives else "ok")


@contextlib.contextmanager
def open_copy(servers, source, sink, errors):
    """Yields a copy's sink, and the offset at which it goes on."""
    settings = BridgeSettings(End("topic", source), End("topic", sink), servers, group=source, errors_to=errors)
    with (
        BatchClient(servers, PATIENCE) as admin,
        contextlib.closing(TopicSink(BridgeRun(settings, print, print), admin)) as copy,
    ):
        copy.open([source])
        yield copy, start_of(copy, source)


def start_of(copy, source):
    tp = TopicPartition(source, 0)
    return copy.starts([tp]).get(tp, 0)


@pytest.mark.processes
@pytest.mark.parametrize("knows_schema", [True, False])
def test_a_copy_that_ends_before_a_misfit_is_stored_finds_it_again(servers, admin, plain, monkeypatch, knows_schema):
    sink = admin.create_topic(f"{plain}-sink").name
    errors = admin.create_topic(f"{plain}-errors").name
    sent = readings(0, 200)
    fill(servers, plain, sent)
    records = stored(servers, plain)

    def die(*_):
        raise KeyboardInterrupt

    if knows_schema:
        admin.set_schema(sink, SCHEMA)
    with monkeypatch.context() as patch, open_copy(servers, plain, sink, errors) as (copy, offset):
        admin.set_schema(sink, SCHEMA)
        patch.setattr(RefusedMessages, "add", die)
        with contextlib.suppress(KeyboardInterrupt):
            while offset < len(records):
                try:
                    offset += copy.write(records[offset:])
                except PositionsMoved:
                    offset = start_of(copy, plain)
    assert offset < len(records)
    with open_copy(servers, plain, sink, errors) as (copy, offset):
        write_all(copy, records[offset:])
    assert values(servers, sink) == good(sent)
    assert values(servers, errors) == bad(sent)


@pytest.mark.processes
def test_a_copy_notices_that_the_schema_is_gone(servers, admin, plain, topic):
    sent = [reading(0), reading(1, "n/a")]
    fill(servers, plain, sent)
    with open_copy(servers, plain, topic, None) as (copy, _):
        admin.remove_schema(topic)
        wait_for(lambda: admin.schema(topic) is None, PATIENCE)
        write_all(copy, stored(servers, plain))
    assert values(servers, topic) == sent


def time_out_first_attempts(monkeypatch):
    """Reports each batch's first attempt as timed out. Returns the list to which those batches are added."""
    batches = []
    on_reply = Sender._on_reply

    def time_out(sender, batch, outcome, now):
        if batch.attempts == 1:
            batches.append(bytes(batch.encoded))
            outcome = RequestTimedOut("no answer")
        on_reply(sender, batch, outcome, now)

    monkeypatch.setattr(Sender, "_on_reply", time_out)
    return batches


def queue_before_sending(monkeypatch):
    """Holds a copy's producer while records are queued. Otherwise its first batch may fail before a second exists."""
    send = TopicSink._send

    def send_together(copy, *arguments):
        held, queued = threading.Event(), threading.Event()

        def hold(_now):
            held.set()
            queued.wait(PATIENCE)

        copy._producer._connection.post(hold)
        assert held.wait(PATIENCE)
        try:
            send(copy, *arguments)
        finally:
            queued.set()

    monkeypatch.setattr(TopicSink, "_send", send_together)


def write_until_moved(copy, records):
    deadline = time.monotonic() + PATIENCE
    with contextlib.suppress(PositionsMoved):
        while records:
            assert time.monotonic() < deadline
            records = records[copy.write(records) :]
        return False
    return True


@pytest.mark.processes
@pytest.mark.parametrize("arrivals", ["at the end", "before the look", "after the look", "after each look"])
def test_a_copy_repeats_nothing_when_timed_out_attempts_arrive_under_a_loosened_schema(
    servers, admin, plain, monkeypatch, arrivals
):
    sink = admin.create_topic(f"{plain}-sink").name
    padding = b" " * 60_000  # the records need several batches
    sent = [reading(0), reading(1, "n/a"), *(reading(number) + padding for number in range(2, 20))]
    fill(servers, plain, sent)
    records = stored(servers, plain)
    with open_copy(servers, plain, sink, None) as (copy, _), RawClient(servers) as raw:
        write_all(copy, records[:1])
        admin.set_schema(sink, SCHEMA)
        with monkeypatch.context() as patch:
            late = time_out_first_attempts(patch)
            queue_before_sending(patch)
            assert write_until_moved(copy, records[1:])
        assert len(late) > 1
        admin.remove_schema(sink)

        def arrive(count):
            for batch in late[:count]:
                raw.ask(Produce(topic=sink), batch)
            del late[:count]

        if arrivals == "before the look":
            arrive(len(late))
        has_moved = True
        while has_moved:
            offset = start_of(copy, plain)
            if arrivals == "after the look":
                arrive(len(late))
            elif arrivals == "after each look":
                arrive(1)
            has_moved = write_until_moved(copy, records[offset:])
        arrive(len(late))
    expected = good(sent) if arrivals == "at the end" else sent
    assert list(map(bytes.strip, values(servers, sink))) == list(map(bytes.strip, expected))
