"""Who gets into a node's four ports: ZeroMQ's clients do, and web pages do not."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import Iterator

import pytest
import zmq
from support import zmtp
from support.rawclient import RawClient, batch, use_key

from zbroker.node.listeners import zeromq as node_sockets
from zbroker.node.listeners.zap import ZapHandler
from zbroker.node.listeners.zeromq import ZmqListener
from zbroker.node.peers import peer_transport as node_links
from zbroker.node.peers.peer_transport import ZmqPeerTransport
from zbroker.protocol import frames as wire
from zbroker.protocol.messages import DeleteTopic, ErrorReply, Produce, Status
from zbroker.testing.nodes import NodeProcess, free_ports, wait_for

PORTS = {"requests": 0, "pushes": 1, "control": 2, "data": 3}
LISTENERS = {"requests": zmq.ROUTER, "pushes": zmq.XPUB, "control": zmq.PULL, "data": zmq.PULL}
CLIENTS = {"requests": zmq.DEALER, "pushes": zmq.SUB, "control": zmq.PUSH, "data": zmq.PUSH}
SUBSCRIPTION = b"\x01t/0/"


class Ports:
    """A node's four ports without a node behind them.

    Attributes:
        port: the base port.
        received: what came in, by port.
    """

    def __init__(self) -> None:
        self.port = free_ports()
        self.sockets = ZmqListener("127.0.0.1", self.port, frame_max=1 << 20, clients_max=10)
        self.links = ZmqPeerTransport(self.sockets.context, "127.0.0.1", self.port, {}, frame_max=1 << 20)
        self.received: dict[str, list[object]] = {name: [] for name in PORTS}

    def take(self) -> dict[str, list[object]]:
        """What a reactor takes in a turn, and all that came before."""
        self.sockets.admit(64)
        self.received["requests"] += self.sockets.requests(64, 0)
        self.received["pushes"] += self.sockets.subscriptions(64)
        self.received["control"] += self.links.receive("control", 64)
        self.received["data"] += self.links.receive("data", 64)
        return self.received

    def close(self) -> None:
        self.links.close(0)
        self.sockets.close(0)


@pytest.fixture
def ports() -> Iterator[Ports]:
    made = Ports()
    yield made
    made.close()


@contextlib.contextmanager
def client(name: str, port: int, **options: int | bytes) -> Iterator[zmq.Socket[bytes]]:
    """A client of a port as any language has it, which has sent its first message."""
    with zmq.Context() as context, context.socket(CLIENTS[name]) as made:
        made.set(zmq.LINGER, 0)
        made.set(zmq.RECONNECT_IVL, 10)
        for option, value in options.items():
            made.set(getattr(zmq, option.upper()), value)
        made.connect(f"tcp://127.0.0.1:{port + PORTS[name]}")
        if name == "pushes":
            made.subscribe(SUBSCRIPTION[1:])
        else:
            made.send(b"hello")
        yield made


def is_closed(connection: socket.socket) -> bool:
    """Whether the other end has closed a connection; what it says before is passed over."""
    connection.setblocking(False)
    try:
        while connection.recv(4096):
            pass
    except BlockingIOError:
        return False
    except OSError:
        pass
    return True


# Web pages ---


@pytest.mark.parametrize("name", PORTS)
def test_libzmq_alone_takes_a_posted_body_for_messages(name: str) -> None:
    """Else the tests below show nothing."""
    with zmq.Context() as context, context.socket(LISTENERS[name]) as listener:
        listener.set(zmq.LINGER, 0)
        port = listener.bind_to_random_port("tcp://127.0.0.1")
        with socket.create_connection(("127.0.0.1", port)) as page:
            page.sendall(zmtp.http_request("POST", SUBSCRIPTION))
            received = b""
            while received != SUBSCRIPTION:
                assert listener.poll(10_000)
                received = listener.recv_multipart()[-1]


@pytest.mark.parametrize("method", ["POST", "GET", "PUT", "DELETE", "OPTIONS", "TRACE"])
@pytest.mark.parametrize("name", PORTS)
def test_no_port_takes_an_http_request_for_messages(ports: Ports, name: str, method: str) -> None:
    with socket.create_connection(("127.0.0.1", ports.port + PORTS[name])) as page:
        with contextlib.suppress(OSError):
            page.sendall(zmtp.http_request(method, SUBSCRIPTION))
        wait_for(lambda: ports.take() and is_closed(page))
    assert not any(ports.take().values())
    with client(name, ports.port):
        wait_for(lambda: ports.take()[name])


@pytest.mark.slow
@pytest.mark.parametrize("name", PORTS)
def test_whatever_a_connection_begins_with_it_has_to_speak_zmtp_3(ports: Ports, name: str) -> None:
    """TLS, HTTP/2, TURN, and ZMTP 1.0 and 2.0 as their own clients speak them."""
    signature = b"\xff" + bytes(7) + b"\x01\x7f"
    begins = [bytes([first]) for first in range(255)] + [signature + b"\x00", signature + b"\x01"]
    begins += [b"\xff" + bytes(8) + b"\x7e"]
    rest = b"\x05" + zmtp.http_request("POST", SUBSCRIPTION)
    with contextlib.ExitStack() as stack:
        for begin in begins:
            address = ("127.0.0.1", ports.port + PORTS[name])
            stranger = stack.enter_context(socket.create_connection(address))
            with contextlib.suppress(OSError):
                stranger.sendall(begin + rest)
            wait_for(lambda stranger=stranger: ports.take() and is_closed(stranger))
    assert not any(ports.take().values())


def test_a_page_that_posts_to_all_ports_of_a_node_changes_nothing(
    node_for_module: NodeProcess,
) -> None:
    node = node_for_module
    with RawClient(node.servers) as admin:
        topic_id = admin.create_topic("sales")
        command = DeleteTopic(id=1, name="sales", topic_id=topic_id, request_id="a-page")
        for offset in PORTS.values():
            with socket.create_connection(("127.0.0.1", node.port + offset)) as page:
                with contextlib.suppress(OSError):
                    page.sendall(zmtp.http_request("POST", wire.encode(command)))
                wait_for(lambda page=page: is_closed(page))
        assert admin.produce("sales", b"v").base_offset == 0
        # The same command, sent as it should be.
        assert not isinstance(admin.ask(command), ErrorReply)
        assert isinstance(admin.ask(Produce(topic="sales"), batch(b"v")), ErrorReply)


# Clients ---


def test_bare_clients_work_as_ever(node_for_module: NodeProcess) -> None:
    node = node_for_module
    head = wire.encode(Status(id=7))
    with zmq.Context() as context, RawClient(node.servers) as admin:
        admin.create_topic("bare")
        for kind in (zmq.DEALER, zmq.REQ):
            with context.socket(kind) as bare:
                bare.set(zmq.LINGER, 0)
                use_key(bare)
                bare.connect(f"tcp://{node.servers}")
                bare.send(head)
                assert bare.poll(10_000)
                assert wire.decode_reply(bare.recv()).id == 7
        with context.socket(zmq.SUB) as subscriber:
            subscriber.set(zmq.LINGER, 0)
            subscriber.subscribe(b"bare/0/")
            use_key(subscriber)
            subscriber.connect(f"tcp://127.0.0.1:{node.port + 1}")
            assert subscriber.poll(10_000), "a beacon answers a subscription"


def test_nobody_gets_in_where_there_is_no_handler(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_links, "HANDSHAKE_MS", 50)
    port = free_ports()
    with contextlib.ExitStack() as stack:
        context = stack.enter_context(zmq.Context())
        links = ZmqPeerTransport(context, "127.0.0.1", port, {}, frame_max=1 << 20)
        stack.callback(links.close, 0)
        refused = stack.enter_context(client("control", port))
        events = stack.enter_context(refused.get_monitor_socket(zmq.EVENT_DISCONNECTED))
        stack.callback(refused.disable_monitor)
        assert events.poll(10_000)
        assert not list(links.receive("control", 1))
        # It goes on trying, and gets in as soon as somebody answers.
        handler = ZapHandler(context)
        stack.callback(handler.socket.close)
        wait_for(lambda: handler.answer_requests(1) or list(links.receive("control", 1)))


def test_who_connects_before_the_node_takes_its_first_turn_is_served(ports: Ports) -> None:
    with contextlib.ExitStack() as stack:
        for name in PORTS:
            stack.enter_context(client(name, ports.port))
        assert ports.sockets.zap.socket.poll(10_000)
        assert not any(ports.received.values())
        wait_for(lambda: all(ports.take().values()))


@pytest.mark.slow
def test_a_client_whose_handshake_timed_out_reconnects(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(node_sockets, "HANDSHAKE_MS", 50)
    ports = Ports()
    with contextlib.closing(ports), client("requests", ports.port) as waiting:
        events = waiting.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        assert events.poll(10_000)
        wait_for(lambda: ports.take()["requests"])
        waiting.disable_monitor()
        events.close(0)


def test_clients_come_back_after_the_ports_were_opened_anew(ports: Ports) -> None:
    with contextlib.ExitStack() as stack:
        clients = {name: stack.enter_context(client(name, ports.port)) for name in PORTS}
        wait_for(lambda: all(ports.take().values()))
        ports.sockets.reopen()
        ports.links.reopen()
        ports.received = {name: [] for name in PORTS}

        def are_back() -> bool:
            for name, each in clients.items():
                if name == "pushes":
                    each.poll(0)  # a SUB subscribes again when it is next looked at
                elif not ports.received[name]:
                    with contextlib.suppress(zmq.Again):
                        each.send(b"again", zmq.NOBLOCK)
            return all(ports.take().values())

        wait_for(are_back)


# Routing ids ---


@pytest.mark.parametrize(
    "chosen",
    [b"robot7", b"\0", b"\0\0\0\x07", b"\0abcd", b"\0abcdef", b"\xff\xfe", b"x" * 15],
    ids=repr,
)
def test_a_client_that_chose_its_routing_id_is_told_so(node_for_module: NodeProcess, chosen: bytes) -> None:
    with RawClient(node_for_module.servers, routing_id=chosen) as named:
        reply = named.ask(Status())
        assert isinstance(reply, ErrorReply)
        assert (reply.code, reply.hint) == ("invalid_request", "give_up")
        assert "ZMQ_ROUTING_ID" in reply.message


FIRST_ID = """
import zmq
from zbroker.node.listeners.zeromq import ZmqListener
from zbroker.testing.nodes import free_ports, wait_for
sockets = ZmqListener("127.0.0.1", free_ports(), frame_max=1 << 20, clients_max=10)
with zmq.Context() as context, context.socket(zmq.DEALER) as client:
    client.connect(sockets.router.get(zmq.LAST_ENDPOINT).decode().rstrip("\\0"))
    client.send(b"x")
    wait_for(lambda: sockets.admit(1) or sockets.router.poll(10))
    print(next(sockets.requests(1, 0))[0].hex())
sockets.close(0)
"""


def test_nobody_can_tell_which_routing_id_comes_next() -> None:
    """libzmq aborts the process when it is to give an id that a client has claimed."""
    command = [sys.executable, "-c", FIRST_ID]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    ids = {subprocess.check_output(command, env=environment) for _ in range(2)}
    assert len(ids) == 2
