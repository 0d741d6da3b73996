"""Strangers, and users who do not keep to the protocol, against a real node."""

from __future__ import annotations

import contextlib
import select
import socket
import struct
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import zmq
from msgspec.structs import replace
from nacl.public import Box, PrivateKey, PublicKey
from shared.security.lab import Lab
from support import zmtp
from support.patience import PATIENCE
from support.rawclient import RawClient, batch
from zmq.utils import z85
from zmq.utils.monitor import recv_monitor_message

from zbroker import Admin, ConfigError, Consumer, KeyRefused, Producer
from zbroker.base.units import Address
from zbroker.client.network.handshakes import Handshakes
from zbroker.node.listeners.subscriptions import Subscriptions
from zbroker.node.peers.peer_transport import _checksum
from zbroker.protocol import messages as m
from zbroker.protocol.batch import stamp
from zbroker.protocol.frames import body_crc, decode_push, decode_reply, encode
from zbroker.shared.security.keys import KeyPair, read_key
from zbroker.testing.nodes import running_node, wait_for

pytestmark = pytest.mark.slow

KINDS = (zmq.DEALER, zmq.SUB, zmq.PUSH, zmq.PUSH)
"""The sockets that belong on a node's four ports."""
SIGNATURE = b"\xff" + bytes(8) + b"\x7f"
CURVE_GREETING = (SIGNATURE + b"\x03\x00CURVE").ljust(64, b"\0")


def handshake_succeeds(lab: Lab, offset: int, key: Path | str, **options: Any) -> bool:
    client = lab.socket(KINDS[offset], key, **options)
    with client, client.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED) as monitor:
        client.connect(f"tcp://127.0.0.1:{lab.node.port + offset}")
        event = recv_monitor_message(monitor)["event"]
        client.disable_monitor()
    return event == zmq.EVENT_HANDSHAKE_SUCCEEDED


def send_until_closed(port: int, data: bytes) -> bytes:
    answer = b""
    with socket.create_connection(("127.0.0.1", port), PATIENCE) as connection, contextlib.suppress(ConnectionError):
        connection.sendall(data)
        while chunk := connection.recv(4096):
            answer += chunk
    return answer


@contextlib.contextmanager
def man_in_the_middle(
    port: int, to_node: Callable[[bytes], bytes], to_client: Callable[[bytes], bytes] = bytes
) -> Iterator[str]:
    """The address of a relay that may read and change all bytes."""
    done: list[bool] = []

    def relay() -> None:
        ends: dict[socket.socket, tuple[socket.socket, Callable[[bytes], bytes]]] = {}
        with contextlib.ExitStack() as stack:
            while not done:
                for ready in select.select([server, *ends], [], [], 0.02)[0]:
                    if ready is server:
                        client, node = map(
                            stack.enter_context, (server.accept()[0], socket.create_connection(("127.0.0.1", port)))
                        )
                        ends |= {client: (node, to_node), node: (client, to_client)}
                        continue
                    other, change = ends[ready]
                    with contextlib.suppress(OSError):
                        if data := ready.recv(1 << 16):
                            other.sendall(change(data))
                            continue
                        other.shutdown(socket.SHUT_RDWR)
                    del ends[ready]

    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        relaying = pool.submit(relay)
        try:
            yield f"127.0.0.1:{server.getsockname()[1]}"
        finally:
            done.append(True)
            relaying.result()


@pytest.mark.parametrize("offset", range(4))
def test_http_and_old_versions_of_zmtp_are_refused_on_every_port(lab: Lab, offset: int) -> None:
    topic = lab.topic()
    delete = encode(m.DeleteTopic(name=topic))
    version_1, version_2 = b"\x01\x00%c\x00" % (len(delete) + 1), SIGNATURE + b"\x01\x05\x00\x00\x00%c" % len(delete)
    for attack in (zmtp.http_request("POST", delete), version_1 + delete, version_2 + delete):
        assert len(send_until_closed(lab.node.port + offset, attack)) <= len(CURVE_GREETING)
    assert lab.admin.describe_topic(topic).name == topic


@pytest.mark.parametrize("offset", range(4))
def test_only_the_right_keys_get_through_a_handshake(lab: Lab, offset: int) -> None:
    administrator, removed = lab.user(admin=True), lab.user(admin=True)
    cluster, stranger = read_key(lab.key).pair.public.encode(), zmq.curve_keypair()
    assert handshake_succeeds(lab, offset, lab.key)
    assert handshake_succeeds(lab, offset, administrator, handshake_ivl=30_000 if offset < 2 else 700) == (offset < 2)
    assert not handshake_succeeds(lab, offset, "")
    assert not handshake_succeeds(lab, offset, "", plain_username=b"admin", plain_password=b"admin")
    lab.admin.remove_user(removed.stem)
    assert not handshake_succeeds(lab, offset, removed, handshake_ivl=700)
    for public in (stranger[0], cluster):  # an unknown key, and a public key without its secret
        keys = {"curve_serverkey": cluster, "curve_publickey": public, "curve_secretkey": stranger[1]}
        assert not handshake_succeeds(lab, offset, "", handshake_ivl=700, **keys)
    wait_for(lambda: "refused a connection from 127.0.0.1" in lab.node.said(), PATIENCE)


def test_a_claimed_routing_id_is_refused(lab: Lab) -> None:
    assert "routing id" in lab.raw(lab.user(), routing_id=b"admin").ask(m.Hello()).message


def test_a_claimed_user_id_is_ignored(lab: Lab) -> None:
    key, claimed = read_key(lab.user()), read_key(lab.key).pair.public.encode() + b"1"
    reply = curve_request(lab.node.port, key, {b"Socket-Type": b"DEALER", b"User-Id": claimed}, encode(m.Metadata()))
    assert decode_reply(reply).user == key.user


def curve_request(port: int, key: Any, properties: dict[bytes, bytes], request: bytes) -> bytes:
    """A request over CurveZMQ (RFC 26) by hand, because libzmq sends only honest properties."""
    server, own, transient = (
        PublicKey(z85.decode(key.cluster[0])),
        PrivateKey(z85.decode(key.pair._secret)),
        PrivateKey.generate(),
    )
    with socket.create_connection(("127.0.0.1", port), PATIENCE) as connection, connection.makefile("rb") as stream:

        def exchange(flags: int, head: bytes, box: Box, label: bytes, number: int, text: bytes) -> bytes:
            body = head + number.to_bytes(8) + box.encrypt(text, label + number.to_bytes(8)).ciphertext
            connection.sendall(struct.pack(">BQ", flags | 2, len(body)) + body)
            return stream.read(int.from_bytes(stream.read(8 if stream.read(1)[0] & 2 else 1)))

        connection.sendall(CURVE_GREETING)
        stream.read(64)
        box, public = Box(transient, server), bytes(transient.public_key)
        welcome = exchange(4, b"\x05HELLO\x01\x00" + bytes(72) + public, box, b"CurveZMQHELLO---", 1, bytes(64))
        opened = box.decrypt(welcome[24:], b"WELCOME-" + welcome[8:24])
        vouch = Box(own, PublicKey(opened[:32])).encrypt(public + bytes(server), b"VOUCH---" + bytes(16)).ciphertext
        metadata = b"".join(
            b"%c%b%b%b" % (len(name), name, len(value).to_bytes(4), value) for name, value in properties.items()
        )
        box = Box(transient, PublicKey(opened[:32]))
        exchange(
            4,
            b"\x08INITIATE" + opened[32:],
            box,
            b"CurveZMQINITIATE",
            2,
            bytes(own.public_key) + bytes(16) + vouch + metadata,
        )
        reply = exchange(0, b"\x07MESSAGE", box, b"CurveZMQMESSAGEC", 3, b"\0" + request)
        return box.decrypt(reply[16:], b"CurveZMQMESSAGES" + reply[8:16])[1:]


def test_a_man_in_the_middle_can_neither_read_nor_replay_nor_change(lab: Lab) -> None:
    topic, seen, flips = lab.topic(), [], []

    def tap(data: bytes) -> bytes:
        seen.append(data)
        return data[:-1] + bytes([data[-1] ^ flips.pop()]) if flips else data

    with man_in_the_middle(lab.node.port, tap) as relay, RawClient(relay, lab.key) as client:
        assert client.produce(topic, b"the recipe").base_offset == 0
        recorded = b"".join(seen)
        flips.append(1)
        client.send(m.Produce(topic=topic), batch(b"changed"))
        wait_for(lambda: b"".join(seen).count(b"\x05HELLO") > 1, PATIENCE, "the node closes the connection")
    assert b"the recipe" not in recorded
    assert topic.encode() not in recorded
    send_until_closed(lab.node.port, recorded)
    assert lab.admin.offsets(topic) == {0: 1}


def test_a_client_cannot_be_talked_out_of_its_key(lab: Lab) -> None:
    seen: list[bytes] = []

    def downgrade(data: bytes) -> bytes:
        seen.append(data)
        return data.replace(b"CURVE", b"NULL\0")

    with (
        man_in_the_middle(lab.node.port, downgrade, downgrade) as relay,
        Admin(relay, PATIENCE, key=lab.key) as admin,
        pytest.raises(KeyRefused),
    ):
        admin.topics()
    assert b"metadata" not in b"".join(seen)


@pytest.mark.parametrize("reason", ["no_key", "unwanted_key", "unknown_key", "other_cluster"])
def test_four_mistakes_with_keys_have_four_errors(lab: Lab, tmp_path: Path, reason: str) -> None:
    wrong = {"cluster": (KeyPair().public,)} if reason == "other_cluster" else {"pair": KeyPair()}
    replace(read_key(lab.user()), path=tmp_path / "wrong.key", **wrong).write()
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(running_node(tmp_path, key="")) if reason == "unwanted_key" else lab.node
        key = "" if reason == "no_key" else tmp_path / "wrong.key"
        calls = (
            stack.enter_context(Admin(node.servers, PATIENCE, key=key)).topics,
            lambda: stack.enter_context(Producer(node.servers, key=key)).send("t", b"").result(PATIENCE),
            lambda: stack.enter_context(Consumer(node.servers, "t", group="g", key=key)).poll(PATIENCE),
        )
        for call in calls:
            with pytest.raises(KeyRefused) as raised:
                call()
            assert raised.value.details["reason"] == reason


def test_a_message_that_is_no_subscription_does_not_win_the_subscription_of_another(lab: Lab) -> None:
    secret, listener = lab.topic("secret"), lab.socket(zmq.XPUB, "")
    subscriptions, endpoint = Subscriptions(listener, manual=True), f"inproc://{secret}"
    listener.bind(endpoint)
    thief, victim = lab.socket(zmq.XSUB, ""), lab.socket(zmq.XSUB, "")
    for client in (thief, victim):
        client.connect(endpoint)
    for client, message in ((thief, b"junk"), (victim, b"\x01secret/"), (thief, b"\x01own/")):
        client.send(message)
        listener.get(zmq.EVENTS)  # takes the message into the queue
    assert list(subscriptions.read(10, lambda *_: True)) == []
    listener.send(b"secret/0/")
    assert not thief.poll(0)
    honest = lab.subscriber(lab.key, f"{secret}/")  # a real node opens the port again
    lab.subscriber(rogue := lab.user()).send(b"junk")
    wait_for(lambda: not handshake_succeeds(lab, 1, rogue, handshake_ivl=700), PATIENCE, "the sender is barred")
    lab.pushed(honest)
    wait_for(lambda: secret in lab.pushed(honest), PATIENCE)


def test_nothing_is_pushed_after_a_grant_to_a_connection_that_has_ended(lab: Lab) -> None:
    """Another connection may have its address in libzmq's memory by then."""
    listener, leaving = lab.socket(zmq.XPUB, ""), lab.socket(zmq.XSUB, "")
    subscriptions = Subscriptions(listener, manual=True)
    listener.bind("inproc://leaving")
    leaving.connect("inproc://leaving")
    leaving.send(b"\x01secret/")
    assert listener.poll(PATIENCE * 1000)
    leaving.close()
    assert (list(subscriptions.read(1, lambda *_: True)), subscriptions.is_safe) == ([], False)
    assert listener.poll(PATIENCE * 1000)
    assert (list(subscriptions.read(10, lambda *_: True)), subscriptions.must_end) == ([], True)


def test_a_huge_subscription_ends_its_connection(lab: Lab) -> None:
    rogue = lab.subscriber(lab.user())
    with rogue, rogue.get_monitor_socket(zmq.EVENT_DISCONNECTED) as monitor:
        rogue.send(b"\x01" + b"a" * 2000)
        assert monitor.poll(PATIENCE * 1000)
        rogue.disable_monitor()


def test_the_head_of_one_message_is_not_taken_with_the_records_of_another(lab: Lab) -> None:
    """A man in the middle can drop the frames between them."""
    topic, weather, recipe = lab.topic(), batch(b"weather"), batch(b"the recipe")
    client, subscriber = lab.raw(lab.key), lab.subscriber(lab.key, f"{topic}/")
    assert client.ask(m.Produce(topic=topic, body_crc=body_crc(weather)), recipe).code == "corrupt_batch"
    assert client.ask(m.Produce(topic=topic, body_crc=body_crc(weather)), weather).base_offset == 0
    assert client.ask(m.Fetch(topic=topic)).body_crc == body_crc(weather)
    pushed = next(frames for frames in iter(subscriber.recv_multipart, None) if len(frames) == 3)
    assert decode_push(pushed[1]).body_crc == body_crc(weather)
    assert _checksum([b"head", weather]) != _checksum([b"head", recipe])


def test_a_fetch_that_is_refused_after_it_has_waited_has_no_records(lab: Lab) -> None:
    topic = lab.topic()
    lab.raw(lab.key).produce(topic, bytes(900_000))
    thief = lab.raw(key := lab.user(read=topic, write=topic), rcvhwm=1, rcvbuf=1 << 16)
    for _ in range(60):  # it does not read, so that most of these wait for its quota
        thief.send(m.Fetch(topic=topic, max_bytes=4 << 20))
    thief.send(m.Produce(topic=topic, acks="none"), batch(b"all fetches have arrived"))
    wait_for(lambda: lab.admin.offsets(topic) == {0: 2}, PATIENCE)
    lab.admin.remove_user(key.stem)
    replies = [thief.receive(PATIENCE) for _ in range(60)]
    assert {len(bodies) for reply, bodies in replies if isinstance(reply, m.ErrorReply)} == {0}


def test_a_restore_cannot_use_up_the_offsets_and_crash_the_node(lab: Lab) -> None:
    client, saved = lab.raw(lab.user(manage="restored")), batch(b"1")
    client.ask(m.CreateTopic(name="restored", restored_from="a" * 32))
    stamp(saved, base_offset=2**63 - 2, append_time=1, run_time=0, leader_epoch=0)
    assert client.ask(m.RestoreRecords(topic="restored"), saved).code == "invalid_batch"


def test_a_forged_refusal_does_not_end_a_running_client(lab: Lab) -> None:
    handshakes, node = Handshakes(read_key(lab.user())), Address("127.0.0.1", 1)
    handshakes.on_success(node)
    handshakes.on_failure(node, "unknown_key")
    assert handshakes.final_error([node]) is None


def test_a_running_client_stops_trusting_a_key_that_has_left_its_file(lab: Lab) -> None:
    key, node, client, new = read_key(lab.user()), Address("127.0.0.1", 1), SimpleNamespace(), KeyPair().public
    handshakes = Handshakes(key)
    replace(key, cluster=(new,)).write(replace=True)
    for _ in range(2):
        handshakes.on_announced(node, list(key.cluster))
        handshakes.on_closed(node)
        handshakes.prepare(client, node)
        assert client.curve_serverkey.decode() == new


def test_nobody_can_cancel_the_subscription_of_another(lab: Lab) -> None:
    topic = lab.topic()
    victim, rogue = lab.subscriber(lab.key, f"{topic}/"), lab.subscriber(lab.user(), f"{topic}/")
    for _ in range(3):
        rogue.send(b"\x00" + f"{topic}/".encode())
    lab.pushed(victim)
    lab.raw(lab.key).produce(topic, b"1")
    assert topic in lab.pushed(victim)


@pytest.mark.skipif(not hasattr(socket, "TCP_INFO"), reason="the system does not count a connection's bytes")
def test_hundreds_of_strangers_in_their_handshakes_cost_only_themselves(lab: Lab) -> None:
    topic = lab.topic()
    healthy = lab.raw(lab.key, reconnect_ivl=-1)  # it would never answer again if it were disconnected
    endless = CURVE_GREETING + struct.pack(">BQ", 6, 15 << 20) + bytes(2 << 20)
    with contextlib.ExitStack() as stack:
        for number in range(300):
            stranger = stack.enter_context(
                socket.create_connection(("127.0.0.1", lab.node.port + number % 4), PATIENCE)
            )
            with contextlib.suppress(ConnectionError):
                stranger.sendall(endless)
            if number % 10 == 0:
                assert healthy.produce(topic, b"1").base_offset == number // 10
        wait_for(lambda: "in place of a handshake" in lab.node.said(), PATIENCE)
        assert healthy.produce(topic, b"1").base_offset == 30
    assert "all were closed" not in lab.node.said()


def test_secrets_are_nowhere_but_in_key_files(lab: Lab, tmp_path: Path) -> None:
    file = lab.user(read="*")
    keys = [read_key(file), read_key(lab.key)]
    secrets, shown = [key.pair._secret for key in keys], [repr(keys), repr(lab.admin.users()), lab.node.said()]
    (tmp_path / "cut.key").write_text(file.read_text().rpartition('"')[0])
    for mistake in (tmp_path / "cut.key", secrets[0].decode(), secrets[0], file.read_text()):
        with pytest.raises(ConfigError) as raised:
            Admin(key=mistake)
        shown += traceback.format_exception(raised.value)
    stored = [path.read_bytes() for path in (lab.node.data / "metadata").iterdir()]
    assert any(keys[0].pair.public.encode() in data for data in stored)
    assert not any(secret[:20] in data for secret in secrets for data in (*stored, *map(str.encode, shown)))
    assert file.stat().st_mode & 0o777 == 0o600
