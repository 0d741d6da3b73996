"""Chapter 6: MQTT over WebSocket."""

from __future__ import annotations

import pytest
from gateways.mqtt import packets
from gateways.mqtt.spec.rules import rules
from gateways.mqtt.websockets import BINARY, CLOSE, CONTINUATION, SETTINGS, TEXT, Page, frame


@pytest.fixture
def rig(new_rig):
    return new_rig(settings=SETTINGS)


@rules("6.0.0-1")
def test_packets_travel_in_binary_frames_and_a_text_frame_ends_the_connection(rig, version):
    page = Page(rig, version=version).upgrade().log_in()
    page.send_raw(frame(packets.publish("a", "b", 0, version=version), TEXT))
    assert [opcode for opcode, _ in page.frames] == [BINARY, CLOSE]
    assert (page.is_closed, int.from_bytes(page.frames[-1][1]), rig.values()) == (True, 1003, [])
    assert "its WebSocket has a text frame" in rig.log


@rules("6.0.0-2")
@pytest.mark.parametrize("size", [1, 7, 1000])
def test_packets_need_not_be_aligned_with_frames(rig, version, size):
    values = [b"%d" % number for number in range(50)]
    data = packets.connect("a", version=version)
    data += b"".join(packets.publish("a", value, 0, version=version) for value in values)
    pieces = [data[at : at + size] for at in range(0, len(data), size)]
    page = Page(rig, version=version).upgrade()
    page.send_raw(frame(is_last=False), *(frame(piece, CONTINUATION, is_last=False) for piece in pieces))
    rig.run()
    assert rig.values() == values


@rules("6.0.0-4")
def test_the_server_selects_the_subprotocol_mqtt(rig, version):
    page = Page(rig, version=version).upgrade(Sec_WebSocket_Protocol="chat, mqttv3.1, mqtt").log_in()
    assert "sec-websocket-protocol: mqtt" in page.response.splitlines()
