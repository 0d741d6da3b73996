"""Passwords, rights and rates, and what unauthenticated clients can cost the server."""

from __future__ import annotations

import pytest
from gateways.mqtt import packets
from gateways.mqtt.harness import user
from gateways.mqtt.packets import DISCONNECT, Will

from zbroker.protocol.messages import User

OVEN = user("oven", publish=("plant/oven/#",), subscribe=("valves/1", "all"))
APP = user("app")


@pytest.fixture
def rig(new_rig):
    return new_rig(users=[OVEN, APP, User(name="keyed")])


@pytest.mark.parametrize(
    ("login", "reasons", "logged"),
    [
        ({"user": "oven", "password": "wrong"}, (4, 0x86), "the password of user oven is wrong"),
        ({"user": "oven", "password": None}, (4, 0x86), "the password of user oven is wrong"),
        ({"user": "nobody"}, (4, 0x86), "there is no user 'nobody'"),
        ({"user": "keyed", "password": ""}, (4, 0x86), "run `zbroker user password keyed`"),
        ({}, (5, 0x87), "no user name"),
    ],
)
def test_a_wrong_login_is_refused_and_only_the_log_has_the_cause(rig, login, reasons, logged):
    rig.connect("a", version=4, reason=reasons[0], **login)
    client = rig.connect("a", reason=reasons[1], **login)
    assert client.is_closed
    assert rig.log.count(logged) == 1
    assert not login or client.connack.properties[packets.REASON_STRING] == b"the user name or the password is wrong"


def test_a_client_without_a_name_acts_as_the_anonymous_user(new_rig):
    rig = new_rig(users=[User(name="guest", publish=("open",))], anonymous="guest")
    client = rig.connect("a")
    assert [client.publish(topic).reason for topic in ("open", "closed")] == [0, 0x87]
    rig.connect("b", user="guest", reason=0x86)
    rig.cluster.remove_user("guest")
    rig.run_until(lambda: client.is_closed)


def test_a_listed_factory_login_acts_as_the_anonymous_user_and_other_names_stay_refused(new_rig):
    users = [User(name="guest", publish=("open",)), APP]
    rig = new_rig(users=users, anonymous="guest", settings={"anonymous_logins": ("DVES_USER",)})
    for password in ("DVES_PASS", None):
        plug = rig.connect("plug", version=5, user="DVES_USER", password=password)
        assert [plug.publish(topic).reason for topic in ("open", "closed")] == [0, 0x87]
    rig.connect("b", user="dves_user", reason=0x86)
    assert "there is no user 'dves_user'; add that user, or list the name in `anonymous_logins`" in rig.log
    rig.connect("c", user="app", password="wrong", reason=0x86)
    rig.cluster.remove_user("guest")
    rig.run_until(lambda: plug.is_closed)
    rig.connect("plug", host="10.0.1.2", user="DVES_USER", reason=0x86)
    assert "there is no user 'guest', which the node's file names as `anonymous`" in rig.log


def test_a_user_that_was_just_added_gets_in(rig):
    rig.cluster.users["new"] = user("new")  # and no news of it has come
    assert not rig.connect("a", user="new").is_closed


def test_a_subscription_gets_what_its_user_may_see(rig):
    for topic in ("valves/1", "valves/2"):
        rig.produce(topic, b"retained", {"mqtt.retain": b"1"})
    client = rig.connect("a", user="oven")
    assert [client.subscribe(name) for name in ("#", "valves/2", "$share/g/valves/2")] == [1, 0x87, 0x87]
    assert rig.connect("b", user="oven", version=4).subscribe("valves/2") == 0x80
    for topic in ("valves/1", "valves/2"):
        rig.produce(topic, b"live")
    assert [(one.topic, one.payload) for one in client.messages()] == [("valves/1", b"retained"), ("valves/1", b"live")]


def test_a_new_right_makes_a_refused_device_subscribe_again_without_its_will(rig):
    will = Will("plant/oven/state")
    refused = rig.connect("a", user="oven", will=will)
    content = rig.connect("b", user="oven")
    assert (refused.subscribe("valves/2"), content.subscribe("$SYS/#")) == (0x87, 0x87)
    assert "$SYS" not in rig.log
    rig.cluster.set_user(user("oven", publish=("plant/#",), subscribe=OVEN.subscribe))
    rig.run(0.3)
    assert not refused.is_closed
    rig.cluster.set_user(user("oven", publish=("plant/#",), subscribe=("valves/#",)))
    rig.run(0.3)
    assert (refused.is_closed, content.is_closed) == (True, False)
    assert rig.connect("a", user="oven", will=will, keep_alive=0).subscribe("valves/2") == 1
    rig.run(100)
    assert rig.values() == []


def test_a_lost_right_also_stops_waiting_and_unacknowledged_messages(rig):
    client = rig.connect("a", user="oven", persistent=True)
    client.subscribe("#")
    rig.produce("valves/1", b"unacknowledged")
    client.drop()
    rig.produce("valves/1", b"waiting")
    rig.produce("all", b"still allowed")
    rig.cluster.set_user(user("oven", subscribe=("all",)))
    rig.run(0.3)
    client = rig.connect("a", user="oven", persistent=True)
    rig.produce("valves/1", b"live")
    assert client.payloads() == [b"still allowed"]


def test_sessions_and_shared_subscriptions_belong_to_their_user(rig):
    oven, app = rig.connect("same", user="oven", persistent=True), rig.connect("same", user="app", persistent=True)
    assert (oven.is_closed, app.connack.is_present) == (False, False)
    for client in (oven, app):
        client.subscribe("$share/same/all")
    rig.produce("all", b"x")
    assert oven.payloads() == app.payloads() == [b"x"]


def test_only_a_new_password_or_a_removal_ends_a_users_connections(rig):
    oven, app = rig.connect("a", user="oven"), rig.connect("b", user="app")
    rig.cluster.set_user(user("oven", publish=("more",)))
    rig.run(0.3)
    assert oven.publish("more").reason == 0
    rig.cluster.set_user(user("oven", "another"))
    rig.run(0.3)
    assert (oven.expect(DISCONNECT).reason, app.is_closed) == (0x87, False)
    rig.cluster.remove_user("app")
    rig.run(0.3)
    assert app.is_closed


def test_a_rate_slows_all_clients_of_its_user_and_loses_nothing(new_rig):
    rig = new_rig(users=[user("slow", publish=("#",), rate=2000), APP])
    for name in "ab":
        rig.connect(name, user="slow", keep_alive=1).socket.write(packets.publish("a", "x" * 96, 0) * 50)
    rig.connect("c", user="app").publish("quick", "x")
    rig.run(1.5)
    assert 35 <= len(rig.values()) <= 56
    rig.run(3.5)
    assert len(rig.values()) == 101


def test_guessing_delays_only_the_guessers_host(rig):
    for _ in range(200):
        rig.open(host="10.0.1.66").socket.write(packets.connect("a", user="oven", password="guess"))
    rig.run(0.01)
    honest = rig.open()
    honest.send(packets.connect("a", user="oven", password="secret"))
    assert honest.expect(packets.CONNACK).reason == 0
    rig.run(1)
    assert rig.servers["n1"].hashes <= 45


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_unauthenticated_clients_cannot_use_up_the_connections(new_rig, node):
    rig = new_rig(2, users=[APP], connections=5, spare_connections=5)
    early = rig.open(node)
    strangers = [rig.open(node, host="10.0.1.66") for _ in range(50)]
    for stranger in strangers:
        stranger.socket.write(b"\x10\x7f")
    rig.run()
    assert sum(not stranger.is_closed for stranger in strangers) <= 9
    early.send(packets.connect("a", user="app", password="secret"))
    assert early.expect(packets.CONNACK).reason == 0
    rig.run(10.3)
    assert all(stranger.is_closed for stranger in strangers)
    assert not early.is_closed


def test_unauthenticated_clients_cannot_use_up_the_memory(new_rig):
    rig = new_rig(users=[APP], unauthenticated_bytes=500_000)
    huge = rig.open()
    huge.send(b"\x10" + packets.varint(1 << 20))
    assert huge.is_closed
    early = rig.open()
    strangers = [rig.open(host="10.0.1.66") for _ in range(20)]
    for stranger in strangers:
        stranger.socket.write(b"\x10" + packets.varint(200_000) + bytes(100_000))
    rig.run()
    assert sum(not stranger.is_closed for stranger in strangers) <= 4
    assert not early.is_closed


def test_unauthenticated_clients_cannot_flood_the_log(rig):
    for number in range(100):
        rig.open(host=f"10.0.2.{number}").socket.write(b"nonsense")
    rig.run(61)
    assert rig.log.count("refused an MQTT client") == 20
    assert "left out 80 more lines of the kind refused" in rig.log
    assert rig.counts("refused_connections_total") == {"malformed": 100}
