"""The server's side of `zbroker mqtt forget`, and the sessions of removed users. test_nodes.py runs the command."""

from __future__ import annotations

import msgspec
import pytest
from click.testing import CliRunner
from gateways.mqtt.harness import user
from gateways.mqtt.test_holders import GOOD, RETAIN, leave, retained, sessions

from zbroker.cli.root import cli
from zbroker.gateways.mqtt import snapshot
from zbroker.gateways.mqtt.snapshot import FORMAT, Forget
from zbroker.protocol.messages import Fetch

KEY = b"forget/1"


def submit(rig, **fields):
    rig.cluster.produce("_mqtt", [(KEY, snapshot.encode(Forget(format=FORMAT, **fields)), ())])


def ask(rig, **fields):
    """Returns the answer to a request, as soon as the table has it."""
    submit(rig, **fields)
    rig.run_until(lambda: snapshot.decode(rig.cluster.table()[KEY], Forget).answer)
    return snapshot.decode(rig.cluster.table()[KEY], Forget).answer


@pytest.fixture
def rig(new_rig):
    """The users u and v have the absent sessions a1 and a2, and b and a1. u's client a3 is connected."""
    rig = new_rig(users=[user("u"), user("v")])
    for name, client_id in (("u", "a1"), ("u", "a2"), ("v", "b"), ("v", "a1")):
        leave(rig, client_id, GOOD, "t", user=name)
    rig.a3 = rig.connect("a3", user="u", persistent=True)
    rig.produce("t", b"waits")
    return rig


@pytest.mark.parametrize(
    ("fields", "left"),
    [
        ({"user": "u"}, ["a1", "a3", "b"]),
        ({"client": b"a1"}, ["a2", "a3", "b"]),
        ({"client": b"a*"}, ["a3", "b"]),
        ({"user": "v", "client": b"a1"}, ["a1", "a2", "a3", "b"]),
        ({"client": b"a"}, ["a1", "a1", "a2", "a3", "b"]),
        ({}, ["a1", "a1", "a2", "a3", "b"]),
    ],
)
def test_absent_sessions_are_shown_and_then_deleted_for_good(rig, fields, left):
    count = 5 - len(left)
    preview = ask(rig, **fields)
    assert (preview.sessions, preview.waiting, len(preview.session_examples)) == (count, count, count)
    assert len(sessions(rig)) == 5
    assert ask(rig, preview=preview, **fields).sessions == count
    assert (rig.a3.is_closed, rig.counts("dropped_messages_total").get("forgotten", 0)) == (False, count)
    rig.restart()
    assert sessions(rig) == left


def test_a_session_that_was_connected_during_the_question_is_kept(rig):
    preview = ask(rig, user="u")
    rig.a3.drop()
    leave(rig, "a1", GOOD, user="u")
    assert ask(rig, user="u", preview=preview).session_examples == [("u", GOOD, "a2", 1)]


@pytest.mark.parametrize("is_early", [True, False], ids=["before", "after"])
def test_a_successor_does_not_carry_out_what_its_predecessor_has_shown(rig, is_early):
    rig.run(20)
    preview = ask(rig, user="u")
    rig.servers["n1"].kill()
    if is_early:
        submit(rig, user="u", preview=preview)
    rig.start()
    rig.run(1)
    assert KEY not in rig.cluster.table()
    assert is_early or ask(rig, user="u", preview=preview).server != preview.server
    assert len(sessions(rig)) == 5


@pytest.mark.slow
def test_retained_messages_stay_deleted_after_a_crash_and_their_records_stay(rig):
    topics = [b"meter/%d" % number for number in range(1200)] + [b"meters"]
    rig.cluster.produce("mqtt", [(topic, b"1", RETAIN) for topic in topics])
    preview = ask(rig, retained="meter/#")
    assert (preview.retained, len(preview.retained_examples), preview.sessions) == (1200, 20, 0)
    assert rig.counts("retained_messages") == {"": 1201}
    assert ask(rig, retained="meter/#", preview=preview).retained == 1200
    rig.restart()
    assert (list(retained(rig, user="u")), len(rig.values())) == (["meters"], 1202)


def test_strange_requests_do_no_harm_and_answers_leave_the_table(rig):
    values = [b"\xc1", None, msgspec.msgpack.encode({"format": FORMAT + 1, "user": "u"})]
    rig.cluster.produce("_mqtt", [(KEY, value, ()) for value in values])
    rig.run(1)
    assert ask(rig, retained="#/+").retained == 0
    rig.run(61)
    assert (KEY in rig.cluster.table(), len(sessions(rig))) == (False, 5)


def test_the_server_does_not_fetch_its_own_saves_to_find_requests(rig):
    rig.run(2)
    rig.cluster.requests.clear()
    rig.a3.subscribe("more")
    end = rig.cluster.logs["_mqtt"][0].end
    rig.run(2)
    offsets = [one.offset for one in rig.cluster.requests if isinstance(one, Fetch) and one.topic == "_mqtt"]
    assert offsets[-3:] == [end] * 3
    assert offsets.count(end - 1) <= len(offsets) - 4


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ([], "say what to delete"),
        (["--retained", "a/#/b"], "# as its whole last level"),
        (["--retained", "#", "--user", "u"], "run --retained on its own"),
    ],
)
def test_wrong_options_are_refused_before_any_request(options, said):
    result = CliRunner().invoke(cli, ["mqtt", "forget", *options])
    assert (result.exit_code, said in result.output) == (2, True)


# Removed users ---


def test_a_removed_users_sessions_do_not_pass_to_a_new_user_of_that_name(rig):
    rig.cluster.remove_user("u")
    assert sessions(rig) + sessions(rig) == ["a1", "b"] * 2
    assert "user u was removed, and so are its MQTT sessions: 3; waiting messages: 2" in rig.log
    rig.cluster.set_user(user("u"))
    assert not rig.connect("a1", user="u", persistent=True).connack.is_present


def test_a_new_password_keeps_the_sessions(rig):
    rig.cluster.set_user(user("u", "another"))
    rig.run(35)
    assert len(sessions(rig)) == 5


@pytest.mark.parametrize(("returns", "count"), [(False, 2), (True, 5)])
def test_a_new_server_removes_the_sessions_of_a_user_who_stays_unknown(rig, returns, count):
    rig.servers["n1"].kill()
    rig.cluster.remove_user("u")
    rig.start()
    rig.run(10)
    if returns:
        rig.cluster.set_user(user("u"))
    rig.run(25)
    assert len(sessions(rig)) == count


def test_an_outdated_list_of_users_removes_no_session(rig):
    rig.cluster.users_version -= 2
    rig.cluster.remove_user("u")
    rig.run(1)
    assert len(sessions(rig)) == 5


def test_a_cluster_without_keys_keeps_the_sessions_of_all_users(rig):
    rig._options["key"] = ""
    rig.restart()
    rig.run(35)
    assert len(sessions(rig)) == 5
