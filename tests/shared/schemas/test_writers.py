"""One misfit in a hundred, from each kind of writer."""

from __future__ import annotations

import contextlib
import itertools
from pathlib import Path

import confluent_kafka
import pytest
import zmq
from gateways.kafka.kafka_clients import RawClient, batch, rdkafka
from gateways.kafka.programs import java, running
from shared.schemas.readings import SCHEMA, bad, good, readings
from support.bridges import BridgeProcess, Mosquitto, count, fill, stored, tcp, values
from support.patience import PATIENCE

from zbroker import Delivery, Producer
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.inbound.topic_writer import TopicWriter
from zbroker.data.bridge.settings import BridgeSettings, End
from zbroker.gateways.kafka.errors import Code
from zbroker.testing.nodes import ClusterProcesses, wait_for

pytestmark = pytest.mark.processes


@contextlib.contextmanager
def bridge(servers, log, *arguments):
    process = BridgeProcess(log, ["--servers", servers, *arguments])
    try:
        yield process.ready()
    finally:
        process.kill()
        print(process.said)


@contextlib.contextmanager
def connected(kind, address):
    with zmq.Context() as context, context.socket(kind) as socket:
        socket.linger = 0
        socket.rcvtimeo = PATIENCE * 1000
        socket.connect(address)
        yield socket


@pytest.mark.slow
@pytest.mark.tools
@pytest.mark.long
def test_the_producer_and_the_bridges_store_the_others_once_and_in_order_while_leaders_die(tmp_path):
    names = ("python", "pull", "mqtt", "copy")
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(ClusterProcesses(tmp_path, topics={"fsync": "never"}))
        admin = cluster.admin
        admin.create_topics(["source", *names, *(f"{name}-errors" for name in names)], partitions=1)
        for name in names:
            admin.set_schema(name, SCHEMA)
        mosquitto = stack.enter_context(Mosquitto(tmp_path))
        address = tcp()
        sources = {
            "pull": [f"pull:{address}", "--bind"],
            "mqtt": [f"{mosquitto.url}/oven"],
            "copy": ["topic:source", "--group", "copy"],
        }
        bridges = []
        for name, source in sources.items():
            arguments = [*source, f"topic:{name}", "--errors-to", f"{name}-errors"]
            bridges.append(stack.enter_context(bridge(cluster.servers, tmp_path / f"{name}.log", *arguments)))
        push = stack.enter_context(connected(zmq.PUSH, address))
        producer = stack.enter_context(Producer(cluster.servers, batch_bytes=2000))
        sent = []
        deliveries = []

        def send_more():
            more = readings(len(sent), len(sent) + 500)
            sent.extend(more)
            mosquitto.publish("oven", more)
            producer.send_many("source", more)
            for value in more:
                push.send(value)
                deliveries.append(producer.send("python", value))

        for victim in sorted({cluster.leader_of(name) for name in names}):
            send_more()
            cluster.kill(victim)
            send_more()
            assert [value for value, one in zip(sent, deliveries, strict=True) if one.exception(PATIENCE)] == bad(sent)
            producer.flush(PATIENCE)  # raises only failures that nobody has asked for
            cluster.restart(victim)
            cluster.wait_until_healed()
        for name in names:
            wait_for(lambda name=name: count(admin, name) >= len(good(sent)), PATIENCE, name)
        assert [process.stop() for process in bridges] == [0, 0, 0]
        for name in names:
            assert values(cluster.servers, name) == good(sent), name
        for name in ("pull", "mqtt"):
            assert values(cluster.servers, f"{name}-errors") == bad(sent), name
        copied = stored(cluster.servers, "copy-errors")
        assert {record.value for record in copied} == set(bad(sent))
        assert b"does not fit the schema" in dict(copied[0].headers)["zbroker.error"]


def test_misfits_that_fail_while_the_bridge_looks_at_them_are_set_aside_in_order(servers, admin, topic, monkeypatch):
    errors = f"{topic}-errors"
    admin.create_topic(errors, partitions=1)
    settings = BridgeSettings(End("pull", tcp()), End("topic", topic), servers=servers, errors_to=errors)
    misfits = bad(readings(0, 200))
    job = BridgeRun(settings, print, print)
    writer = TopicWriter(job, admin.describe_topic(topic), linger_ms=0, errors=admin.describe_topic(errors))
    with contextlib.closing(writer):
        deliveries = [writer.send(None, value) for value in misfits]
        assert all(delivery.exception(PATIENCE) for delivery in deliveries)
        # To the bridge, both records fail just after its first look.
        looks = itertools.count()
        done = Delivery.done
        monkeypatch.setattr(Delivery, "done", lambda delivery: next(looks) > 0 and done(delivery))
        writer.has_set_aside()
        writer.flush()
    assert values(servers, errors) == misfits


def test_a_rep_bridge_answers_a_misfit_and_keeps_it(servers, topic, tmp_path):
    address = tcp()
    with (
        bridge(servers, tmp_path / "log", f"rep:{address}", f"topic:{topic}", "--bind") as process,
        connected(zmq.REQ, address) as socket,
    ):
        answers = []
        for value in readings(36, 39):
            socket.send(value)
            answers.append(socket.recv())
        process.stop()
    assert answers == [b"OK", b"ERROR invalid_record", b"OK"]
    assert "2 messages, 0 dropped" in process.said
    assert values(servers, f"_mqtt.refused.{topic}") == bad(readings(36, 39))


def test_a_copy_goes_on_behind_a_misfit_at_its_start_and_end(servers, plain, topic, tmp_path):
    for contents in (readings(37, 138), readings(138, 150)):
        fill(servers, plain, contents)
        arguments = ["--servers", servers, f"topic:{plain}", f"topic:{topic}", "--group", plain, "--until-end"]
        process = BridgeProcess(tmp_path / "log", arguments)
        process.wait()
    assert values(servers, topic) == good(readings(37, 150)), process.said


def test_the_gateway_names_the_misfits(shared_node, topic):
    with RawClient(shared_node.kafka, shared_node.key) as raw:
        result = raw.produce(topic, batch(*readings(0, 200)))
    assert result.error_code == Code.INVALID_RECORD
    assert [error.batch_index for error in result.record_errors] == [37, 137]
    assert "field 'celsius'" in result.record_errors[0].batch_index_error_message


def check_reports(servers, topic, sent, failed):
    """A writer has reported exactly the records that are not stored, and has gone on."""
    assert set(bad(sent)) <= set(failed)
    assert sent[-1] not in failed
    assert values(servers, topic) == [value for value in sent if value not in failed]


@pytest.mark.parametrize("is_idempotent", [True, False])
def test_librdkafka_reports_what_is_not_stored_and_goes_on(shared_node, topic, is_idempotent):
    sent = readings(0, 500)
    failed = []
    settings = {"enable.idempotence": is_idempotent, "batch.num.messages": 20}
    producer = confluent_kafka.Producer(rdkafka(shared_node.kafka, shared_node.key) | settings)
    for value in sent:
        producer.produce(topic, value, on_delivery=lambda error, message: error and failed.append(message.value()))
    assert producer.flush(PATIENCE) == 0
    check_reports(shared_node.servers, topic, sent, failed)


@pytest.mark.soak
def test_librdkafka_reports_what_is_not_stored_while_leaders_die(tmp_path):
    with ClusterProcesses(tmp_path, topics={"fsync": "never"}, kafka={}) as cluster:
        cluster.admin.create_topic("readings", 1)
        cluster.admin.set_schema("readings", SCHEMA)
        nodes = list(cluster.nodes.values())
        settings = rdkafka(",".join(node.kafka for node in nodes), nodes[0].key)
        producer = confluent_kafka.Producer(settings | {"enable.idempotence": True, "batch.num.messages": 20})
        sent = []
        failed = []

        def note(error, message):
            if error:
                failed.append(message.value())

        def send_more():
            for value in readings(len(sent), len(sent) + 500):
                sent.append(value)
                producer.produce("readings", value, on_delivery=note)

        for _ in range(2):
            victim = cluster.leader_of("readings")
            send_more()
            producer.poll(PATIENCE)  # the first batch is answered, and others are on their way
            cluster.kill(victim)
            send_more()
            assert producer.flush(PATIENCE) == 0
            cluster.restart(victim)
            cluster.wait_until_healed()
        check_reports(cluster.servers, "readings", sent, failed)


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.keyless("the program does not log in")
@pytest.mark.parametrize("kills", [0, 3])
def test_java_reports_what_is_not_stored_and_goes_on(tmp_path, kills):
    command = [*java(), Path(__file__).parent / "Readings.java"]
    outcomes = tmp_path / "outcomes"
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(ClusterProcesses(tmp_path, topics={"fsync": "never"}, kafka={}))
        cluster.admin.create_topic("readings", 1)
        cluster.admin.set_schema("readings", SCHEMA)
        bootstrap = ",".join(node.kafka for node in cluster.nodes.values())
        program = stack.enter_context(running(outcomes, *command, bootstrap, "readings"))
        sent = []

        def send_more(count):
            more = readings(len(sent), len(sent) + count)
            sent.extend(more)
            program.stdin.write(b"\n".join(more) + b"\n")
            program.stdin.flush()

        def answered():
            return outcomes.read_bytes().count(b"\n")

        for _ in range(kills):
            victim = cluster.leader_of("readings")
            before = len(sent)
            send_more(5000)
            wait_for(lambda before=before: answered() > before + 200, PATIENCE, "the first outcomes")
            cluster.kill(victim)
            assert answered() < len(sent), "no batch was on its way"
            send_more(500)
            wait_for(lambda: answered() == len(sent), PATIENCE, "all outcomes")
            cluster.restart(victim)
            cluster.wait_until_healed()
        send_more(500)
        program.stdin.close()
        assert program.wait(PATIENCE) == 0
        lines = [line.split(b" ", 1) for line in outcomes.read_bytes().splitlines()]
        assert sorted(value for _, value in lines) == sorted(sent)
        failed = {value for outcome, value in lines if outcome == b"failed"}
        check_reports(cluster.servers, "readings", sent, failed)
