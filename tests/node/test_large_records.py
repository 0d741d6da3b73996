"""Records of nearly 32 MiB on real nodes, with `max_batch` as the only setting."""

import contextlib
import json
import random
import subprocess
import sys

import pytest
import zmq
from support import zmtp
from support.patience import PATIENCE

from zbroker import Consumer, Producer, QueueWorker
from zbroker.testing.nodes import ClusterProcesses, running_node, wait_for

MIB = 1 << 20
pytestmark = [pytest.mark.keyless("the plain port's clients here have no key"), pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def value():
    return random.Random(1).randbytes(32 * MIB - 1000)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("large")
    with ClusterProcesses(folder, key="", plain=True, session_timeout="10s", topics={"fsync": "never"}) as running:
        yield running


@pytest.fixture
def topic(cluster, request):
    return cluster.admin.create_topic(request.node.name[:40], max_batch="32MiB").name


def ask(address, *frames):
    """Sends a request to the plain port until the answer is final."""
    with zmq.Context() as context, context.socket(zmq.REQ) as socket:
        socket.linger = 0
        socket.rcvtimeo = int(PATIENCE * 1000)
        socket.connect(f"tcp://{address}")

        def answer():
            socket.send_multipart(frames, copy=False)
            reply = socket.recv_multipart()
            return reply[0] != b"again" and reply

        return wait_for(answer, PATIENCE, "a final answer")


def test_producer_consumer_and_queue(cluster, topic, value):
    with Producer(cluster.servers) as producer:
        producer.send(topic, value).result(PATIENCE)
    with Consumer(cluster.servers, topic, start="earliest", until_end=True) as consumer:
        assert [record.value == value for record in consumer] == [True]
    jobs = []
    with QueueWorker(cluster.servers, topic, queue="large") as worker:
        worker.run(lambda job: jobs.append(job.value == value), until_empty=True)
    assert jobs == [True]


@pytest.mark.parametrize("has_outbox", [False, True])
def test_the_commands(cluster, has_outbox, tmp_path):
    topic = cluster.admin.create_topic(f"commands-{has_outbox}", max_batch="32MiB").name
    line = b"x" * (31 * MIB) + b"\n"

    def run(*arguments, stdin=b""):
        command = [sys.executable, "-m", "zbroker", *arguments, "--servers", cluster.servers]
        done = subprocess.run(command, input=stdin, capture_output=True, timeout=PATIENCE, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    outbox = ["--outbox", str(tmp_path / "outbox")] * has_outbox
    run("produce", topic, *outbox, stdin=line)
    if has_outbox:
        run("produce", topic, *outbox)  # uploads what is left
    is_equal = run("consume", topic, "--from", "earliest", "--until-end") == line
    assert is_equal


def test_bridges_record_and_replay(cluster, topic, value):
    with zmq.Context() as context, contextlib.ExitStack() as stack:
        camera, viewer = (stack.enter_context(context.socket(kind)) for kind in (zmq.PUSH, zmq.PULL))
        camera.linger = 0
        camera.sndtimeo = viewer.rcvtimeo = int(PATIENCE * 1000)
        source, sink = (f"tcp://127.0.0.1:{each.bind_to_random_port('tcp://127.0.0.1')}" for each in (camera, viewer))
        for ends in ([f"pull:{source}", f"topic:{topic}"], [f"topic:{topic}", f"push:{sink}", "--from", "earliest"]):
            command = [sys.executable, "-m", "zbroker", "bridge", *ends, "--servers", cluster.servers]
            bridge = stack.enter_context(subprocess.Popen(command))
            stack.callback(bridge.kill)
        camera.send_multipart([b"cam", b"about", value])
        is_equal = viewer.recv_multipart() == [b"cam", b"about", value]
    assert is_equal


def test_the_plain_port(cluster, topic, value):
    port = cluster.nodes["node1"].plain
    ticket = ask(port, b"ticket", topic.encode())[1]
    status, ticket, place = ask(port, b"produce", ticket, b"k", value)
    assert (status, place) == (b"ok", b"0 0")
    cursor = ask(port, b"consume", topic.encode(), b"from=earliest")[1]
    fetched = wait_for(lambda: ask(port, b"fetch", cursor)[4:], PATIENCE, "the record")
    assert [each == value for each in fetched] == [True]
    for size, limit in ((33 * MIB, b"(max_batch)"), (65 * MIB, b"(limits: frame)")):
        status, code, sentence = ask(port, b"produce", ticket, b"k", bytes(size))
        assert (status, code, limit in sentence) == (b"error", b"too_large", True)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts a connection's bytes")
def test_the_plain_port_follows_a_small_limit_and_logs_a_request_that_it_cannot_wait_for(tmp_path):
    with running_node(tmp_path, key="", plain=True, limits={"frame": "8MiB"}) as node:
        node.admin.create_topic("t")
        assert ask(node.plain, b"produce", b"t", b"", b"v")[0] == b"ok"
        request = (b"produce", b"t", b"", bytes(9 * MIB))
        wait_for(lambda: b"the request has" in ask(node.plain, *request)[2], PATIENCE, "the port's own refusal")
        with zmtp.connect(int(node.plain.rpartition(":")[2])) as sender:
            sender.sendall(b"\x02" + (1 << 30).to_bytes(8))

            def is_closed():
                try:
                    sender.sendall(bytes(2 * MIB))
                except OSError:
                    return True
                return False

            wait_for(is_closed, PATIENCE, "the connection to be closed")
        line = "closed a connection from 127.0.0.1: its request was far larger than 8388608 bytes"
        wait_for(lambda: line in node.said(), PATIENCE, "the line in the log")
        assert ask(node.plain, b"produce", b"t", b"", b"v")[0] == b"ok"


def test_a_node_that_returns_with_a_small_limit_still_copies_large_records(cluster, topic, value):
    node = cluster.nodes["node3"]
    cluster.stop("node3")
    with Producer(cluster.servers) as producer:
        producer.send(topic, value).result(PATIENCE)
    usual = node.config.read_text()

    def send_plain():
        return ask(cluster.nodes["node1"].plain, b"produce", topic.encode(), b"", bytes(9 * MIB))

    node.config.write_text(json.dumps(json.loads(usual) | {"limits": {"frame": "8MiB"}}))
    try:
        node.start()

        def is_the_only_finding():
            found = [(each.code, each.subject) for each in cluster.admin.cluster().findings if each.unhealthy]
            return found == [("frame_too_small", "node3")]

        wait_for(is_the_only_finding, PATIENCE, "node3 to be in sync")
        wait_for(lambda: b"take 8388608 (limits: frame)" in send_plain()[-1], PATIENCE, "the port to follow")
    finally:
        cluster.stop("node3")
        node.config.write_text(usual)
        node.start()
    wait_for(lambda: send_plain()[0] == b"ok", PATIENCE, "the port to follow the repaired limit")
