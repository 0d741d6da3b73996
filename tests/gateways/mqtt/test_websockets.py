"""WebSocket: which pages may connect, and what frames can cost the server."""

from __future__ import annotations

import random

import pytest
from gateways.mqtt import packets
from gateways.mqtt.harness import user
from gateways.mqtt.packets import DISCONNECT, Will
from gateways.mqtt.websockets import BINARY, CLOSE, CONTINUATION, PING, PONG, SETTINGS, Page, frame, request

from zbroker.base.units import Address
from zbroker.gateways.mqtt.gate import upgrade
from zbroker.gateways.mqtt.gate.websocket import FRAME_BYTES, FRAMES_A_TURN
from zbroker.gateways.mqtt.sessions.connection import Connection


@pytest.fixture
def rig(new_rig):
    return new_rig(settings=SETTINGS)


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_a_page_and_a_device_hear_each_other_also_through_a_standby(new_rig, node):
    rig = new_rig(2, users=[user("plant")], settings=SETTINGS)
    page = Page(rig, node).upgrade().log_in(user="plant", password="secret")
    assert "sec-websocket-accept: s3pplmbitxaq9kygzzhzrbk+xoo=" in page.response
    assert "extensions" not in page.response
    device = rig.connect("oven", user="plant")
    page.subscribe("oven")
    device.subscribe("page")
    large = bytes(range(256)) * 400
    device.publish("oven", large)
    page.publish("page", large, 2)
    assert page.payloads() == device.payloads() == [large]
    assert max(len(payload) for _, payload in page.frames) == FRAME_BYTES


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": None},
        {"Origin": "HTTP://hmi.example:80"},
        {"Origin": "http://10.0.0.1:1883"},
        {"Origin": "https://10.0.0.2:8883", "Host": "10.0.0.2:8883"},
        {"Origin": "http://[fd00::1]:1883", "Host": "[fd00::1]:1883"},
        {"Sec_WebSocket_Protocol": "mqttv3.1"},
        {"Sec_WebSocket_Protocol": None},
    ],
    ids=str,
)
def test_programs_and_listed_pages_are_accepted(rig, headers):
    assert not Page(rig).upgrade(**headers).log_in().is_closed


@pytest.mark.parametrize(
    ("origin", "host"),
    [
        ("http://other.example", "10.0.0.1:1883"),
        ("https://hmi.example", "10.0.0.1:1883"),
        ("http://hmi.example:8000", "10.0.0.1:1883"),
        ("http://hmi.example.org", "10.0.0.1:1883"),
        ("http://10.0.0.1", "10.0.0.1:1883"),
        ("http://10.0.0.7:1883", "10.0.0.1:1883"),
        ("http://other.example:1883", "other.example:1883"),
        ("http://10.0.0.1", "10.0.0.1"),
        ("https://10.0.0.1", "10.0.0.1"),
        ("http://[fd00::1]", "[fd00::1]"),
        ("null", "10.0.0.1:1883"),
        ("", "10.0.0.1:1883"),
    ],
)
def test_a_page_of_another_origin_is_refused_and_the_log_names_the_setting(rig, origin, host):
    page = Page(rig)
    page.send_raw(request(Origin=origin, Host=host), frame(packets.connect("a") + packets.publish("a", "b", 0)))
    assert (page.response.split()[1], page.is_closed, rig.values()) == ("403", True, [])
    assert page.rest.endswith(b"`websocket_origins`\n")
    (line,) = [line for line in rig.log.splitlines() if "refused" in line]
    assert f"origin {origin!r}" in line
    assert "`websocket_origins`" in line


def test_an_origin_without_a_port_is_the_servers_own_if_the_server_has_the_default_port(new_rig):
    rig = new_rig(settings=SETTINGS | {"further_listen": (Address("0.0.0.0", 80),)})
    pages = [Page(rig).upgrade(Host="10.0.0.1", Origin=f"{scheme}://10.0.0.1") for scheme in ("http", "https")]
    assert [page.is_closed for page in pages] == [False, True]


def test_without_the_setting_there_is_no_websocket_and_an_empty_list_lets_only_programs_in(new_rig):
    off = new_rig()
    assert Page(off).upgrade(Origin=None).is_closed
    assert "`websocket_origins` turns that on" in off.log
    empty = new_rig(settings={"websocket_origins": ()})
    assert [Page(empty).upgrade(**headers).is_closed for headers in ({}, {"Origin": None})] == [True, False]


@pytest.mark.parametrize(
    ("headers", "logged"),
    [
        ({"Connection": None}, "does not open a WebSocket"),
        ({"Sec_WebSocket_Version": "8"}, "Sec-WebSocket-Version"),
        ({"Host": "ü"}, "does not open a WebSocket"),
        ({"Sec_WebSocket_Protocol": "chat"}, "does not offer the subprotocol mqtt"),
        ({"Cookie": "x" * 20_000}, "more than 16,384 bytes"),
    ],
    ids=["plain HTTP", "version", "host", "subprotocol", "large"],
)
def test_a_wrong_request_gets_an_answer_and_is_logged(rig, headers, logged):
    page = Page(rig).upgrade(**headers)
    assert (page.response.split()[1], page.is_closed) == ("400", True)
    assert logged in rig.log


@pytest.mark.slow
def test_a_garbled_request_is_accepted_or_refused_and_raises_nothing_else():
    rng = random.Random(0)
    pieces = [
        b"\n",
        b"\r\n",
        b"\xff",
        b":",
        b" ",
        b"0",
        b"",
        b"\r\nContent-Length: 5\r\n",
        b"\r\nExpect: 100-continue\r\n",
    ]
    outcomes = set()
    for _ in range(1000):
        data = bytearray(request())
        at = rng.randrange(len(upgrade.BEGINNING), len(data) - 4)
        data[at : at + rng.randrange(3)] = rng.choice(pieces)
        data += b"\r\n\r\n"
        try:
            response = upgrade.accept(bytes(data[: upgrade.request_size(data)]), SETTINGS["websocket_origins"], [1883])
        except upgrade.HttpRefusal as refusal:
            response = refusal.response
        outcomes.add(response.split()[1])
    assert outcomes == {b"101", b"400", b"403"}


def test_a_request_and_frames_may_arrive_byte_by_byte(rig):
    page = Page(rig)
    for byte in request() + frame(packets.connect("a")):
        page.socket.write(bytes([byte]))
        rig.run(0.001)
    rig.run()
    assert page.expect(packets.CONNACK).reason == 0


@pytest.mark.parametrize("sent", [request()[:-2], request() + frame(opcode=PING)], ids=["request", "ping"])
def test_a_page_has_to_log_in_in_time(rig, sent):
    page = Page(rig)
    page.send_raw(sent)
    rig.run_until(lambda: page.is_closed)
    assert "has not logged in within 10 s" in rig.log


def test_the_limits_for_packets_hold_before_a_huge_frame_is_complete(rig):
    stranger = Page(rig).upgrade()
    stranger.send_raw(frame(b"\x10\xff\xff\xff\x7f", size=1 << 40))
    assert (stranger.is_closed, "its CONNECT has" in rig.log) == (True, True)
    page = Page(rig).upgrade().log_in()
    page.send_raw(frame(b"\x30\xff\xff\xff\x7f", size=1 << 40))
    assert (page.expect(DISCONNECT).reason, page.is_closed) == (0x95, True)


@pytest.mark.parametrize(
    "data", [b"\x82\x01a", frame(b"a", 3), frame(b"a", CONTINUATION), frame(bytes(126), PING)], ids=range(4)
)
def test_a_malformed_frame_ends_only_its_connection_behind_the_earlier_packets(rig, data):
    other = Page(rig).upgrade().log_in("other")
    page = Page(rig).upgrade().log_in()
    page.send_raw(frame(packets.publish("a", "before", 0)), data, frame(packets.publish("a", "behind", 0)))
    assert (page.is_closed, page.frames[-1]) == (True, (CLOSE, (1002).to_bytes(2)))
    assert "disconnected 10.0.1.1: its WebSocket has a malformed frame" in rig.log
    other.publish("a", "other")
    assert rig.values() == [b"before", b"other"]


@pytest.mark.parametrize("says_goodbye", [False, True])
def test_a_closed_page_has_its_will_published_unless_it_has_disconnected(rig, says_goodbye):
    page = Page(rig).upgrade().log_in(will=Will("status"))
    page.send_raw(frame(packets.disconnect() * says_goodbye), frame((1001).to_bytes(2), CLOSE))
    rig.run()
    assert (page.is_closed, page.frames[-1][0]) == (True, CLOSE)
    assert len(rig.values()) == (not says_goodbye)
    assert "disconnected" not in rig.log


def test_many_small_frames_are_read_in_turns_and_none_is_lost_at_a_hang_up(rig, monkeypatch):
    page = Page(rig).upgrade().log_in()
    sizes = []
    on_data = Connection.on_data
    monkeypatch.setattr(Connection, "on_data", lambda self, data: (sizes.append(len(data)), on_data(self, data)))
    values = [b"%d" % number for number in range(90)]
    data = b"".join(packets.publish("a", value, 0) for value in values)
    websocket = page.socket.other.receiver
    websocket.on_data(b"".join(frame(bytes([byte])) for byte in data))
    websocket.on_end()  # TLS tells of an end in the same read as the last bytes
    rig.run()
    assert page.is_closed
    assert (rig.values(), max(sizes)) == (values, FRAMES_A_TURN)


def test_pings_are_answered_but_pile_up_no_answers_for_a_page_that_does_not_read(rig):
    page = Page(rig).upgrade().log_in()
    page.subscribe("a", 0)
    page.send_raw(frame(b"first", PING))
    page.socket.set_reading(False)
    rig.produce("a", bytes(200_000))
    for number in range(20):
        page.send_raw(frame(b"%d" % number, PING))
    page.socket.set_reading(True)
    assert page.payloads() == [bytes(200_000)]
    assert [one for one in page.frames if one[0] != BINARY] == [(PONG, b"first"), (PONG, b"19")]


def test_a_slow_page_gets_all_its_messages_once_it_reads(new_rig):
    rig = new_rig(settings=SETTINGS, unsent_bytes=100_000)
    page = Page(rig).upgrade().log_in()
    page.subscribe("a")
    page.socket.set_reading(False)
    values = [bytes([number]) * 60_000 for number in range(8)]
    for value in values:
        rig.produce("a", value)
    assert rig.counts("delivered_messages_total")[""] < len(values)
    page.socket.set_reading(True)
    assert page.payloads() == values
