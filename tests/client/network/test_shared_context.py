"""The context that a process's clients share: what they cost, how they close, and what happens without descriptors."""

import subprocess
import sys
import threading

import psutil
import pytest
import zmq
from support.fakebroker import FakeBroker, bind_base
from support.patience import PATIENCE

from zbroker.base.units import Address
from zbroker.client.network.context import shared_context
from zbroker.client.network.descriptors import NO_DESCRIPTORS
from zbroker.client.network.loop_handler import LoopHandler
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import NetworkClient, Transmit
from zbroker.client.network.sockets import ClientSockets

needs_limit = pytest.mark.skipif(not psutil.LINUX, reason="other systems count descriptors differently")

PRELUDE = """
import logging, os, resource, sys, time
import psutil
from zbroker import *
from zbroker.testing.nodes import wait_for

logging.basicConfig(stream=sys.stdout, format="log: %(message)s")
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
server = sys.argv[1]
taken = []

def leave_free(count):
    try:
        while True:
            taken.append(os.open(os.devnull, os.O_RDONLY))
    except OSError:
        for _ in range(count):
            os.close(taken.pop())
"""


def python(script, server):
    command = [sys.executable, "-c", PRELUDE + script, server]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


@pytest.fixture
def broker():
    with FakeBroker({"t": 1}) as running:
        yield running


HUNDRED = """
with Producer(server) as producer:
    producer.send("t", b"x")
process = psutil.Process()
descriptors, threads = process.num_fds(), process.num_threads()
consumers = [Consumer(server, "t", start="earliest") for _ in range(100)]
print(sum(len(consumer.poll(60)) for consumer in consumers))
wait_for(lambda: process.num_fds() <= descriptors + 800 and process.num_threads() <= threads + 100, 60)
for consumer in consumers:
    consumer.close()
wait_for(lambda: process.num_fds() <= descriptors, 60)
"""


@needs_limit
def test_a_hundred_consumers_fit_into_1024_descriptors_also_if_the_node_has_another_name(broker):
    assert python(HUNDRED, broker.server.replace("127.0.0.1", "localhost")) == ["100"]


def test_the_context_has_room_for_more_sockets_than_by_default():
    assert shared_context().get(zmq.MAX_SOCKETS) > 1023


START = """
with Producer(server) as producer:
    for free in range(30):
        leave_free(free)
        try:
            delivery = producer.send("t", bytes(100_000))
            break
        except LimitReached as error:
            print(error)
    print(delivery.result(60).offset)
    print(producer.send("t", bytes(100_000)).result(60).offset)
"""


@needs_limit
def test_a_client_starts_only_with_enough_descriptors_and_then_works(broker):
    *refusals, first, second = python(START, broker.server)
    assert set(refusals) == {NO_DESCRIPTORS}
    assert (first, second) == ("0", "1")


LATER = """
from zbroker.client.network import connection
connection.START_DESCRIPTORS = 0  # as if others took the descriptors right after the start
with Admin(server) as first:
    first.topics()
    for free in range(4):  # up to the one that only the TCP connection lacks
        leave_free(2 + free)
        with Producer(server, delivery_timeout=0.2) as producer:
            print(producer.send("t", b"x").exception())
    leave_free(2)
    with Admin(server, timeout=0.2) as admin:
        try:
            admin.topics()
        except ServersUnreachable as error:
            print(error)
"""


@needs_limit
def test_a_connection_that_gets_no_descriptors_blames_nothing_else(broker):
    lines = python(LATER, broker.server)
    assert len([line for line in lines if not line.startswith("log: ")]) == 5
    for line in lines:
        assert NO_DESCRIPTORS in line
        assert "?" not in line


ABANDONED = """
import gc
from zbroker.client.network.context import shared_context
from zbroker.client.network.monitor import open_monitor
import zmq

abandoned = shared_context().socket(zmq.DEALER)
open_monitor(abandoned, zmq.EVENT_CONNECTED)
gc.collect()
abandoned.get(zmq.EVENTS)
del abandoned
with Admin(server) as admin:
    admin.topics()
print(admin._connection.join(20))
"""


def test_an_abandoned_socket_does_not_keep_other_clients_from_closing(broker):
    assert python(ABANDONED, broker.server) == ["True"]


def queue_messages(port, count):
    """Returns sockets that have queued so many messages of 1 MB for a port."""
    network = NetworkClient()
    sockets = ClientSockets(LoopHandler(network, MetadataCache((), network, float)), "test", lambda _: None)
    network.effects += [Transmit(Address("127.0.0.1", port), b"head", bytes(1 << 20), 0)] * count
    sockets.apply_effects(0.0)
    return sockets


@pytest.mark.keyless
@pytest.mark.slow
def test_closing_waits_until_the_queued_messages_have_left_or_the_linger_is_over():
    with zmq.Context() as context:
        context.rcvhwm = 1
        router, pub, port = bind_base(context)
        with router, pub:
            router.rcvtimeo = PATIENCE * 1000
            closing = threading.Thread(target=queue_messages(port, 50).close, args=(PATIENCE * 1000,))
            closing.start()
            router.recv_multipart()  # the hello
            router.recv_multipart()
            assert closing.is_alive()  # the kernel's buffers do not hold the rest
            for _ in range(49):
                router.recv_multipart()
            closing.join()
            queue_messages(port, 50).close(10)  # returns although nobody reads
