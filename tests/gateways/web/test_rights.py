"""Logins at a cluster with keys, and the options that an address needs."""

import asyncio
import ssl
import time

import pytest
import trustme
from click.testing import CliRunner
from gateways.web.callers import Caller, basic

from zbroker import Admin
from zbroker.cli.commands.web import web as command
from zbroker.gateways.web.availability import status_fields
from zbroker.gateways.web.users import Users
from zbroker.shared.security.keys import cluster_key, read_key
from zbroker.testing.nodes import wait_for
from zbroker.testing.web import WebProcess

pytestmark = pytest.mark.keyless("it has keys of its own")


@pytest.fixture(scope="module")
def visit(lab):
    """Returns a caller for an `Authorization` header. The server has TLS and the administrator's key."""
    authority = trustme.CA()
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(lab.folder / "tls.pem")
    trust = ssl.create_default_context()
    authority.configure_trust(trust)
    options = ["--key", lab.key, "--tls-cert", lab.folder / "tls.pem", "--timeout", "30"]
    with WebProcess(lab.folder, lab.servers, *options) as web:
        yield lambda authorization=None: Caller(web.port, authorization, trust)
    assert "Traceback" not in web.said(), web.said()


def test_a_request_needs_a_user_of_the_cluster(lab, visit):
    topic = lab.topic()
    stranger = cluster_key(lab.folder / "stranger.key")
    stranger.write()
    user = lab.user(read=topic)
    assert visit(basic(user)).values(topic) == []
    for authorization in (None, "Bearer x", "Basic ???", basic(stranger.path), basic(user, "other")):
        for path in (f"/topics/{topic}/records", f"/events?topic={topic}"):
            answer = visit(authorization).get(path)
            assert answer.status == 401, authorization
            assert answer.headers["www-authenticate"].startswith("Basic")
    assert visit().get("/health").json == {"status": "ok", "current": True, "reason": None}


def test_health_is_unknown_without_a_readable_topic(lab):
    async def health(key):
        users = Users(lab.servers, 30, read_key(key), None, takes_passwords=False)
        try:
            await users.check_cluster()
            return status_fields(await users.why_not_serving())
        finally:
            await users.close()

    topic = lab.topic()
    assert asyncio.run(health(lab.user(write=topic))) == {"current": None, "reason": "unknown"}
    assert asyncio.run(health(lab.user(read=topic))) == {"current": True, "reason": None}


def test_a_user_who_may_only_write_is_told_why_each_record_does_not_fit(lab, visit):
    topic = lab.topic()
    with Admin(lab.servers, key=lab.key) as admin:
        admin.set_schema(topic, {"type": "object", "required": ["a", "b"]})
    body = b'[{"value": {"a": 1}}, {"value": {"b": 1}}]'
    answer = visit(basic(lab.user(write=topic))).ask("POST", f"/topics/{topic}/records", body)
    assert [outcome["error"]["field"] for outcome in answer.json["outcomes"]] == ["b", "a"]


def test_the_nodes_decide_about_rights(lab, visit):
    readable = lab.topic("hall.")
    writable = lab.topic("hall.")
    hidden = lab.topic("hall.")
    caller = visit(basic(lab.user(read=readable, write=writable)))
    assert [topic["name"] for topic in caller.get("/topics").json["topics"]] == sorted([readable, writable])
    caller.post(writable, b"written")
    for topic in (readable, hidden, "missing"):
        assert caller.ask("POST", f"/topics/{topic}", b"").status == 403
    with visit(basic(lab.key)).follow([writable, hidden], from_="earliest") as stream:
        assert stream.values(1) == ["written"]
        for topic in (writable, hidden):
            assert caller.get(f"/topics/{topic}/records").status == 403
            assert caller.get("/events", topic=topic).status == 403
    with caller.follow("hall.*", from_="earliest") as stream:
        visit(basic(lab.key)).post(readable, b"readable")
        assert stream.values(1) == ["readable"]


@pytest.mark.parametrize("status", [401, 403])
def test_a_removed_right_or_user_ends_a_stream(lab, visit, status):
    topic = lab.topic()
    user = lab.user(read=topic, write=topic)
    caller = visit(basic(user))
    with caller.follow(topic) as stream:
        caller.post(topic, b"1")
        assert stream.values(1) == [1]
        if status == 401:
            lab.admin.remove_user(user.stem)
        else:
            lab.admin.deny(user.stem, read=topic)
        (problem,) = (event for event in stream.events if event.name != "id")
    assert (problem.name, problem.data["status"]) == ("problem", status)
    assert caller.get("/events", {"Last-Event-ID": stream.last_id}, topic=topic).status == status


def test_a_users_rate_holds(lab, visit):
    topic = lab.topic()
    caller = visit(basic(lab.user(write=topic, rate="10KiB/s")))
    began = time.monotonic()
    assert [caller.post(topic, bytes(10 << 10))["offset"] for _ in range(4)] == [0, 1, 2, 3]
    assert time.monotonic() - began > 1.5


def test_anonymous_requests_act_as_that_user_while_it_is_no_administrator(lab):
    topic = lab.topic()
    user = lab.user(read=topic)
    with WebProcess(lab.folder, lab.servers, "--anonymous", user, "--timeout", "30") as web:
        anonymous = Caller(web.port)
        assert anonymous.ask("POST", f"/topics/{topic}", b"1").status == 403
        Caller(web.port, basic(lab.user(write=topic))).post(topic, b"2")
        assert anonymous.values(topic) == [2]
        assert f"user {user.stem} sent describe_users" not in lab.node.said()
        lab.admin.allow(user.stem, admin=True)
        wait_for(lambda: "administrator" in anonymous.get("/topics").json.get("detail", ""), 30)
    web.spawn()
    try:
        assert web.process.wait(60) != 0
    finally:
        web.kill()
    assert f"--anonymous: {user.stem} is an administrator" in web.said()


def test_an_anonymous_caller_is_not_told_the_path_of_a_refused_key(lab):
    user = lab.user(read=lab.topic())
    with WebProcess(lab.folder, lab.servers, "--anonymous", user, "--timeout", "30") as web:
        anonymous = Caller(web.port)
        assert anonymous.get("/topics").status == 200
        lab.admin.remove_user(user.stem)
        wait_for(lambda: anonymous.get("/topics").status == 401, 30)
        detail = anonymous.get("/topics").json["detail"]
    assert detail == "the cluster refuses the key of --anonymous, so requests need credentials"


def test_the_options_that_an_address_needs(tmp_path, monkeypatch):
    key = cluster_key(tmp_path / "cluster.key")
    key.write()
    monkeypatch.delenv("ZBROKER_KEY", raising=False)
    for options, cause in [
        (["--listen", "0.0.0.0:5580"], "add --open"),
        (["--behind-proxy"], "add --open"),
        (["--listen", "0.0.0.0:5580", "--open", "--key", key.path], "need HTTPS"),
        (["--anonymous", key.path], "is an administrator"),
        (["--static", tmp_path / "missing"], "no folder"),
        (["--allow-origin", "*"], "expected a scheme and a host"),
    ]:
        done = CliRunner().invoke(command, list(map(str, options)))
        assert done.exit_code != 0
        assert cause in done.output + str(done.exception)
