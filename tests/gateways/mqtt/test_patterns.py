"""Rights with `%u` and `%c`, and user names with `@`."""

from __future__ import annotations

import pytest
from gateways.mqtt.harness import user
from gateways.mqtt.packets import Will

from zbroker.protocol.messages import User
from zbroker.shared.mqtt.routes import Route, route_problem
from zbroker.shared.security.rights import includes, name_problem

FORBIDDEN = 0x87
BY_USER = {"publish": ("plant/%u/#",), "subscribe": ("commands/%u",)}
PLUGS = user("plugs", publish=("tele/%c/#", "%c/up"), subscribe=("cmnd/%c",))


@pytest.fixture
def rig(new_rig):
    return new_rig(users=[user("plc@hall1", **BY_USER), user("oven", **BY_USER), PLUGS])


def test_users_with_equal_rights_have_their_own_topics(rig):
    clients = {name: rig.connect("a", user=name) for name in ("plc@hall1", "oven")}
    for name, client in clients.items():
        assert client.subscribe("commands/#") == 1
        for level in ("plc@hall1", "oven", "%u"):
            assert client.publish(f"plant/{level}/bar").reason == (0 if level == name else FORBIDDEN)
    for name in clients:
        rig.produce(f"commands/{name}", name.encode())
    assert {name: client.payloads() for name, client in clients.items()} == {name: [name.encode()] for name in clients}


def test_clients_of_one_user_have_their_own_topics_and_wills(rig):
    rig.produce("cmnd/a", b"retained", {"mqtt.retain": b"1"})
    one, other = (rig.connect(name, user="plugs", will=Will("tele/a/lwt", name.encode())) for name in "ab")
    assert [client.publish("tele/a/watts", "5").reason for client in (one, other)] == [0, FORBIDDEN]
    assert [client.subscribe("cmnd/a") for client in (one, other)] == [1, FORBIDDEN]
    assert other.subscribe("cmnd/+") == 1
    rig.produce("cmnd/b", b"for b")
    assert (one.payloads(), other.payloads()) == ([b"retained"], [b"for b"])
    one.drop()
    other.drop()
    assert rig.values() == [b"retained", b"5", b"for b", b"a"]


def test_an_absent_client_gets_only_its_own_messages_after_a_take_over(rig):
    client = rig.connect("a", user="plugs", persistent=True)
    client.subscribe("cmnd/+")
    client.drop()
    rig.restart()
    for name in "ab":
        rig.produce(f"cmnd/{name}", name.encode())
    assert rig.connect("a", user="plugs", persistent=True).payloads() == [b"a"]


@pytest.mark.parametrize(
    ("client_id", "topic"), [("#", "tele/a"), ("+", "tele/a/watts"), ("a/b", "tele/a/b/watts"), ("$x", "tele/$x/watts")]
)
def test_a_client_id_that_is_no_plain_level_matches_nothing(rig, client_id, topic):
    client = rig.connect(client_id, user="plugs")
    assert client.publish(topic).reason == FORBIDDEN
    assert client.subscribe("#") == FORBIDDEN


def test_a_shared_subscription_has_its_user_but_no_client_id(rig):
    assert rig.connect("a", user="plugs").subscribe("$share/all/cmnd/+") == FORBIDDEN
    member = rig.connect("a", user="oven")
    assert member.subscribe("$share/all/commands/+") == 1
    for name in ("plc@hall1", "oven"):
        rig.produce(f"commands/{name}", name.encode())
    assert member.payloads() == [b"oven"]


def test_a_pattern_includes_the_filter_that_it_stands_for():
    oven = User(name="oven", publish=("plant/%u/#", "tele/%c"))
    grants = ["plant/oven/bar", "plant/%u/bar", "tele/%c", "plant/press/bar", "plant/%c/bar", "tele/a"]
    assert [includes(oven, "publish", grant) for grant in grants] == [True] * 3 + [False] * 3


def test_a_stored_pattern_inside_a_level_stays_literal_and_is_logged_once(new_rig):
    rig = new_rig(users=[user("hall1", publish=("meter-%u/#", "plant/%u/100%"))])
    meter = rig.connect(user="hall1")
    assert [meter.publish(topic).reason for topic in ("meter-hall1/kwh", "meter-%u/kwh")] == [FORBIDDEN, 0]
    rig.run(61)
    rig.cluster.set_user(user("hall2", subscribe=("meter-%u",)))
    rig.run(1)
    advised = [line.split()[-1] for line in rig.warnings if "literal text" in line]
    assert advised == ["'meter-hall1/#'", "'meter-hall2'"]


def test_a_route_has_no_pattern():
    assert "expected + in place of %u" in route_problem(Route("plant/%u/#", "readings"), ())


def test_the_refusal_of_a_name_states_the_rule_that_it_breaks():
    assert "beginning with a letter or a digit" in name_problem("_svc")
