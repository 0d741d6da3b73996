"""Links: who is believed about where a node is reached."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from zbroker.core.broker.cluster.peer_connections import SILENT_MS, PeerConnections
from zbroker.core.broker.interfaces import BrokerSettings
from zbroker.core.metadata import rollback_protection
from zbroker.errors import MalformedMessage
from zbroker.protocol import peer_messages
from zbroker.protocol.features import MIN_LEVEL
from zbroker.protocol.peer_messages import ConnectionsRefused, Envelope, Handshake, NameInUse


class StubPeerTransport:
    """Notes where nodes are said to be reached, and how they are greeted."""

    def __init__(self) -> None:
        self.connects: list[tuple[str, str, int]] = []
        self.sent: list[Handshake] = []
        self.taken: list[NameInUse] = []
        self.sought: list[tuple[str, int]] = []

    def send(self, _node: str, _lane: str, frames: Any) -> None:
        message = peer_messages.decode(frames[1])
        if isinstance(message, NameInUse):
            self.taken.append(message)
        else:
            assert isinstance(message, Handshake)
            self.sent.append(message)

    def connect(self, node: str, host: str, port: int) -> None:
        self.connects.append((node, host, port))

    def disconnect(self, node: str) -> None:
        self.connects.append((node, "", 0))

    def try_address(self, node: str, host: str, port: int, now: int) -> None:
        self.sought.append((node, port))

    def connection_problem(self, node: str) -> str:
        return ""


class StubNodeIdentity:
    """What this node's metadata log says of other disks, and what it was told of its own."""

    tokens = (1,)

    def __init__(self, **known: int) -> None:
        self.by_disk = known
        self.home = ""

    def known_token(self, disk_id: str) -> int | None:
        return self.by_disk.get(disk_id)

    def is_disk_of(self, node: str, disk_id: str) -> bool:
        return disk_id == self.home

    def is_registered(self, node: str, incarnation: int) -> bool:
        return True

    def on_name_conflict(self, message: NameInUse) -> None:
        raise AssertionError(message)

    def is_only_voter(self, node: str) -> bool:
        return False

    def on_known_token(self, node: str, known: int, *, alone: bool) -> bool:
        return False


def open_connections(transport: StubPeerTransport, identity: StubNodeIdentity | None = None) -> PeerConnections:
    settings = BrokerSettings(
        node="a", cluster_name="c", disk_id="d", host="127.0.0.1", port=5550, voters=("a", "b"),
        peers=("b",),
    )  # fmt: skip
    connections = PeerConnections(
        settings, transport, on_linked=lambda _: None, identity=lambda: identity or StubNodeIdentity()
    )
    connections.open(0)
    return connections


def send_handshake(
    connections: PeerConnections,
    name: str,
    port: int,
    incarnation: int = 1,
    disk: str = "disk",
    tokens: Sequence[int] = (),
    seen: int = 0,
    now: int = 0,
) -> None:
    envelope = Envelope(peer_messages.PEER_VERSION, "", name, incarnation, 0)
    handshake = Handshake(
        disk_id=disk, host="127.0.0.1", port=port, disk_tokens=list(tokens), peer_incarnation=seen, hears_peer=seen > 0,
        feature_level=MIN_LEVEL,
    )  # fmt: skip
    connections.receive([peer_messages.encode(envelope), peer_messages.encode(handshake)], now)


def test_a_node_that_no_file_names_is_reached_where_it_says_last() -> None:
    transport = StubPeerTransport()
    connections = open_connections(transport)
    send_handshake(connections, "x", 6000)
    send_handshake(connections, "x", 6000)
    send_handshake(connections, "x", 7000, incarnation=2, disk="another")
    send_handshake(connections, "x", 6000, incarnation=1, disk="another")
    assert transport.connects == [("x", "127.0.0.1", 6000), ("x", "127.0.0.1", 7000)]
    send_handshake(connections, "b", 9000)
    assert len(transport.connects) == 2
    assert transport.sought == [("b", 9000)], "the configuration says where b is; it may have moved"
    send_handshake(connections, "b", 9000, seen=1)
    assert len(transport.sought) == 1, "it is found"


def test_a_node_on_a_disk_that_went_back_is_told_so_and_displaces_nobody() -> None:
    before, after = (
        rollback_protection.next_token([number << rollback_protection.RANDOM_BITS], 5) for number in (1, 2)
    )
    transport = StubPeerTransport()
    connections = open_connections(transport, StubNodeIdentity(disk=after))
    send_handshake(connections, "b", 5550, incarnation=7, tokens=[after])
    send_handshake(connections, "b", 5550, incarnation=8, tokens=[before])
    assert connections.by_name["b"].incarnation == 7
    assert connections.dropped["went_back"] == 1
    told = transport.sent[-1]
    assert (told.peer_incarnation, told.peer_disk_token) == (8, after)
    send_handshake(connections, "b", 5550, incarnation=9, tokens=[before, after])
    assert connections.by_name["b"].incarnation == 9, "it merely crashed"


def test_a_copy_that_runs_beside_the_original_does_not_displace_it() -> None:
    connections = open_connections(StubPeerTransport())
    send_handshake(connections, "b", 5550, incarnation=7, seen=1)
    assert connections.by_name["b"].linked

    def speak(now: int) -> bool:
        envelope = Envelope(peer_messages.PEER_VERSION, "", "b", 7, 1)
        return (
            connections.receive(
                [peer_messages.encode(envelope), peer_messages.encode(ConnectionsRefused(nodes={}))], now
            )
            is not None
        )

    assert speak(1000)
    send_handshake(connections, "b", 5550, incarnation=8, now=1100)
    assert connections.by_name["b"].incarnation == 7
    assert speak(1200), "it is believed still"
    connections.on_link("b", "gone")
    send_handshake(connections, "b", 5550, incarnation=8, now=1300)
    assert connections.by_name["b"].incarnation == 8, "the other's process is gone"


def test_a_second_node_of_a_name_is_told_once_both_were_there_for_long() -> None:
    transport = StubPeerTransport()
    connections = open_connections(transport)
    for now in range(0, 4000, 200):
        send_handshake(connections, "x", 6000, incarnation=7, seen=1, now=now)
        send_handshake(connections, "x", 7000, incarnation=8, disk="another", now=now)
        connections.on_tick(now)
    assert connections.by_name["x"].incarnation == 7
    assert transport.connects == [("x", "127.0.0.1", 6000)], "the link does not move to the other"
    assert not connections.identity_conflicts.duplicates["x"].are_both_alive
    send_handshake(connections, "x", 6000, incarnation=7, seen=1, now=4000)
    send_handshake(connections, "x", 7000, incarnation=8, disk="another", now=4000)
    assert connections.identity_conflicts.duplicates["x"].are_both_alive
    (told,) = transport.taken
    assert (told.port, told.is_registered, told.disk_was_copied) == (6000, True, False)
    assert transport.connects[1:] == [("x@127.0.0.1:7000", "127.0.0.1", 7000)]
    connections.on_tick(70_000)
    assert transport.connects[-1] == ("x@127.0.0.1:7000", "", 0)


def test_a_node_is_no_duplicate_once_it_has_the_name() -> None:
    connections = open_connections(StubPeerTransport())
    for now in (0, 4000):
        send_handshake(connections, "b", 5550, incarnation=7, seen=1, now=now)
        send_handshake(connections, "b", 5550, incarnation=8, disk="another", now=now)
    assert connections.identity_conflicts.duplicates["b"].are_both_alive
    connections.on_link("b", "gone")
    send_handshake(connections, "b", 5550, incarnation=8, disk="another", now=4100)
    assert connections.identity_conflicts.duplicates == {}


def test_who_is_on_the_disk_that_the_metadata_name_takes_its_place_back() -> None:
    disks = StubNodeIdentity()
    connections = open_connections(StubPeerTransport(), disks)
    send_handshake(connections, "b", 7000, incarnation=8, disk="another", seen=1)
    disks.home = "disk"
    send_handshake(connections, "b", 5550, incarnation=7)
    assert connections.by_name["b"].incarnation == 7
    send_handshake(connections, "b", 5550, incarnation=7, seen=1)
    send_handshake(connections, "b", 7000, incarnation=8, disk="another", seen=1)
    assert connections.by_name["b"].incarnation == 7


def test_a_node_of_another_cluster_is_remembered_for_a_while() -> None:
    connections = open_connections(StubPeerTransport())
    connections.cluster = "mine"
    envelope = Envelope(peer_messages.PEER_VERSION, "another", "b", 1, 0)
    greeting = Handshake(disk_id="d", host="10.0.0.2", port=5550, topic_count=3)
    assert connections.receive([peer_messages.encode(envelope), peer_messages.encode(greeting)], 0) is None
    assert str(connections.identity_conflicts.foreign_nodes["b"].address) == "10.0.0.2:5550"
    assert connections.identity_conflicts.foreign_nodes["b"].topics == 3
    connections.on_tick(10_000)
    assert not connections.identity_conflicts.foreign_nodes


def test_a_node_that_is_looked_for_at_another_s_address_is_remembered_for_a_while() -> None:
    connections = open_connections(StubPeerTransport())
    for sought in ("a", "b", "nobody in this node's file"):
        envelope = Envelope(peer_messages.PEER_VERSION, "", "c", 1, 0)
        greeting = Handshake(disk_id="d", host="10.0.0.3", port=5550, expected_node=sought)
        connections.receive([peer_messages.encode(envelope), peer_messages.encode(greeting)], 0)
    assert connections.identity_conflicts.misdirected == {"b": {"c": 0}}
    connections.on_tick(10_000)
    assert not connections.identity_conflicts.misdirected


def test_a_dead_node_s_name_goes_to_another_disk() -> None:
    connections = open_connections(StubPeerTransport())
    send_handshake(connections, "b", 5550, incarnation=7, seen=1)
    send_handshake(connections, "b", 5550, incarnation=8, disk="new", now=100)
    assert connections.by_name["b"].incarnation == 7, "nobody knows yet that it is dead"
    connections.on_link("b", "gone")
    connections.on_link("b", "up")
    send_handshake(connections, "b", 5550, incarnation=8, disk="new", now=200)
    assert connections.by_name["b"].incarnation == 8


def test_a_peer_that_says_nothing_does_not_answer_any_more() -> None:
    connections = open_connections(StubPeerTransport())
    send_handshake(connections, "b", 5550, seen=1)
    for now in range(0, SILENT_MS, 100):
        connections.on_tick(now)
        assert connections.alive() == ["b"]
    connections.on_tick(SILENT_MS)
    assert connections.alive() == []
    assert connections.by_name["b"].linked
    send_handshake(connections, "b", 5550, seen=1)
    assert connections.alive() == ["b"]
    connections.on_link("b", "gone")
    assert connections.alive() == [], "its port refuses: its process is gone"


def test_a_node_that_hung_does_not_take_the_others_for_silent() -> None:
    """Else a command that had waited meanwhile would give up voters that are there."""
    connections = open_connections(StubPeerTransport())
    send_handshake(connections, "b", 5550, seen=1)
    connections.on_tick(100)
    connections.on_tick(60_000)
    assert connections.alive() == ["b"]


@pytest.mark.parametrize("port", [-1, 65_533, 70_000])
def test_a_port_that_no_node_can_have_is_malformed(port: int) -> None:
    with pytest.raises(MalformedMessage, match="port"):
        peer_messages.decode(peer_messages.encode(Handshake(disk_id="d", host="127.0.0.1", port=port)))
