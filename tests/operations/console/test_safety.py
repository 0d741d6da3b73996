"""What other sites, other users of the machine and users with few rights can do with a console."""

from __future__ import annotations

import contextlib
import http.client
import json
import re
import signal
import sys
from importlib.resources import files
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace
from operations.console.visitors import Visitor
from shared.security.lab import Lab
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.base.units import Address
from zbroker.cli.commands.console import console as command
from zbroker.operations.console.actions import ACTIONS
from zbroker.operations.console.app import ConsoleSettings
from zbroker.operations.console.server import serve
from zbroker.shared.security.keys import KeyPair, find_key, read_key
from zbroker.testing.console import ConsoleProcess
from zbroker.testing.nodes import NodeProcess, free_ports, wait_for

pytestmark = pytest.mark.slow


def test_the_installed_package_has_all_files_and_they_name_no_other_host() -> None:
    texts = {
        one.name: one.read_text(encoding="utf-8") for one in (files("zbroker.operations.console") / "static").iterdir()
    }
    assert texts.keys() == {
        one.name for one in (Path(__file__).parents[3] / "zbroker/operations/console/static").iterdir()
    }
    del texts["licenses.txt"]
    texts["uplot.js"] = re.sub(r"(?m)(// |^\* ).*https?://.*", "", texts["uplot.js"])  # links in its comments
    assert set(re.findall(r"//[\w.-]+\.\w+[^\"]*", "".join(texts.values()))) == {"//www.w3.org/2000/svg"}
    del texts["preact.js"]
    assert not re.search(r"innerHTML|\beval\b|new Function|new RegExp", "".join(texts.values()), re.IGNORECASE)


def test_every_answer_has_the_policy(visitor: Visitor) -> None:
    paths = {"/": 200, "/static/main.js": 200, "/api/record": 400, "/static/..%2Fapp.py": 404, "/api/drain": 405}
    answers = [*(visitor.ask("GET", path) for path in paths), visitor.ask("GET", "/", Host="evil.example")]
    assert [one.status for one in answers] == [*paths.values(), 403]
    for headers in (one.headers for one in answers):
        policy = set(headers["content-security-policy"].split("; "))
        assert policy >= {f"{one} 'none'" for one in ("default-src", "base-uri", "form-action", "frame-ancestors")}
        assert policy >= {"script-src 'self'", "require-trusted-types-for 'script'"}
        others = [headers[one] for one in ("x-content-type-options", "referrer-policy", "cache-control")]
        assert others == ["nosniff", "no-referrer", "no-store"]


def test_a_link_works_once(console: ConsoleProcess) -> None:
    token = console.link().partition("=")[2]
    assert {"HttpOnly", "SameSite=strict"} <= set(Visitor(console).sign_in().cookie.split("; "))
    assert {Visitor(console).post("sign-in", token=one).status for one in (token, "", "é")} == {403}


def test_consoles_behind_two_tunnels_have_cookies_of_their_own(console: ConsoleProcess) -> None:
    """Both may listen on the default port of their machines, and a browser has one set of cookies for all ports."""
    names = set()
    for host in ("127.0.0.1:5541", "127.0.0.1:5542"):
        visitor = Visitor(console)
        visitor.headers |= {"Host": host, "Origin": f"http://{host}"}
        assert visitor.sign_in().get("session").json["signed_in"]
        names.add(visitor.cookie.partition("=")[0])
    assert len(names) == 2


def test_the_link_leads_only_to_the_consoles_own_socket(monkeypatch: pytest.MonkeyPatch, servers: str) -> None:
    """Browsers try `::1` first for `localhost`, and another user of the machine may wait there for the token."""
    monkeypatch.setattr("zbroker.gateways.http.server.HttpServer.run", lambda *_: None)
    settings, port, links = ConsoleSettings(servers, PATIENCE, find_key(None), False, False, ()), free_ports(1), []
    serve(settings, Address("localhost", port), (None, None), lambda link, _: links.append(link))
    assert links[0].startswith(f"http://127.0.0.1:{port}/#token=")


def test_nothing_is_read_without_both_secrets(visitor: Visitor, topic: str) -> None:
    for what in ("stream", "deletion", "record", "export"):
        for missing in ("Cookie", "X-Zbroker-Console"):
            path = f"/api/{what}?page=mesh&name={topic}&partition=0&offset=0"
            assert visitor.ask("GET", path, **{missing: None}).status == 401


def test_no_other_site_changes_anything(visitor: Visitor, admin: Admin, topic: str) -> None:
    body = json.dumps({"name": topic, "typed": topic})
    for headers in (
        *({"Origin": origin} for origin in (None, "null", "http://evil.example", "http://127.0.0.1:1")),
        {"Host": "evil.example", "Origin": "http://evil.example"},
        {"Sec-Fetch-Site": "same-site"},
        {"Content-Type": "text/plain"},
        {"X-Zbroker-Console": None},
        {"X-Zbroker-Console": "guessed"},
        {"Cookie": None},
    ):
        assert visitor.ask("POST", "/api/delete-topic", body, **headers).status in (401, 403), headers
    assert visitor.ask("POST", "/api/delete-topic", body).status == 200


@pytest.mark.keyless(reason="a cluster without keys cannot have a shared console")
def test_a_read_only_console_from_start_to_ctrl_c(node: NodeProcess, tmp_path: Path) -> None:
    with pytest.raises(RuntimeError, match="has no keys"), ConsoleProcess(tmp_path, node.servers, "--behind-proxy"):
        pass
    with ConsoleProcess(tmp_path, node.servers, "--read-only") as console, Admin(node.servers) as admin:
        visitor = Visitor(console).sign_in()
        assert all("--read-only" in visitor.post(action, name="node1").json["message"] for action in ACTIONS)
        with visitor.stream("groups") as events:
            events.next("groups")
            wait_for(lambda: admin.cluster().nodes[0].clients > 1, PATIENCE)
        wait_for(lambda: admin.cluster().nodes[0].clients == 1, PATIENCE, "a closed page to have no connection")
        with visitor.stream("mesh"):
            console.process.send_signal(signal.SIGINT)
            assert console.process.wait(PATIENCE) == 0
    assert len(console.said().splitlines()) == 4, console.said()


def test_ctrl_c_during_a_change_says_that_its_outcome_is_unknown(servers: str, tmp_path: Path) -> None:
    with ConsoleProcess(tmp_path, servers) as console:
        visitor = Visitor(console).sign_in()
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", console.port, timeout=PATIENCE)) as slow:
            slow.request("POST", "/api/drain", "{", visitor.headers | {"Content-Length": "2"})
            visitor.get("session")  # by now the console has begun the first request
            console.process.send_signal(signal.SIGINT)
            assert console.process.wait(PATIENCE) == 0
            assert "Traceback" not in console.said(), console.said()
            assert json.load(slow.getresponse())["outcome_unknown"]


def test_the_command_says_what_it_lacks(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "add --tls-cert or --behind-proxy" in CliRunner().invoke(command, ["--listen", "0.0.0.0:5540"]).output
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    assert "needs the extra `web`; install it with" in CliRunner().invoke(command).output


def test_only_a_key_that_the_cluster_knows_signs_in(lab: Lab, shared: ConsoleProcess) -> None:
    replace(read_key(lab.user()), path=(forged := lab.folder / "forged.key"), pair=KeyPair(), user="admin").write()
    bomb = "".join(f"a{n + 1}: &a{n + 1} [{f'*a{n},' * 9}]\n" for n in range(20))
    bomb = f"a0: &a0 x\n{bomb}{forged.read_text()}user: *a20\n"
    for key, status in [("", 400), (str(lab.key), 400), (bomb, 400), ("[" * 600, 400), (forged.read_text(), 403)]:
        answer = Visitor(shared).post("sign-in", key=key)
        assert (answer.status, answer.headers["set-cookie"]) == (status, None)
    assert Visitor(shared).post("sign-in", key="x" * 5000).status == 413


def test_a_key_file_chooses_neither_host_nor_user(lab: Lab, shared: ConsoleProcess) -> None:
    """Kafka UI connected to any host that a request named (CVE-2024-32030)."""
    replace(read_key(key := lab.user()), servers="127.0.0.1:1", user="admin").write(replace=True)
    visitor = Visitor(shared).sign_in(key)
    assert "Secure" in visitor.cookie
    with visitor.stream("mesh", servers="127.0.0.1:1") as events:
        assert events.next("cluster")["user"] == key.stem
    visitor.post("sign-out")
    assert visitor.get("stream", page="mesh").status == 401


def test_a_user_sees_and_does_only_what_the_broker_allows(lab: Lab, shared: ConsoleProcess) -> None:
    own, secret, inbox = lab.topic("own"), lab.topic("secret"), lab.topic("inbox")
    for group in (own, secret):
        lab.admin.reset_group(group, "latest", [own, secret])
    Visitor(shared).sign_in(lab.key)
    visitor = Visitor(shared).sign_in(lab.user(read=own, write=inbox, group=own))
    for page, event in (("mesh", "history"), ("groups", "groups")):
        with visitor.stream(page, name=own) as events:
            assert own in str(events.next(event))
            assert secret not in events.text
    with visitor.stream("cluster") as events:
        cluster = events.next("cluster", lambda one: one["measured_at"])
    assert {one["name"]: one["records"] for one in cluster["topics"]} == {own: "0", inbox: None, "__groups": None}
    assert (cluster["settings"], cluster["can_lose"]) == ({}, None)
    assert visitor.post("produce", name=inbox, value=["text", "x"]).status == 200
    lab.admin.declare_queue(secret, own)
    refused = {
        "create-topic": {"name": "new"},
        "alter-topic": {"name": own, "settings": {"retention": "1h"}},
        "delete-topic": {"name": own, "typed": own},
        "produce": {"name": own, "value": ["text", "x"]},
        "plan-reset": {"name": secret, "to": "latest"},
        "reset-group": {"name": secret, "offsets": [[own, "0", "0"]]},
        "delete-group": {"name": secret},
        "redrive": {"name": secret, "jobs": None},
        "discard": {"name": secret, "jobs": [[own, "0", "0"]]},
        "drain": {"name": "node1"},
        "stop-service": {"name": "sensors"},
        "start-service": {"name": "sensors"},
        "restart-service": {"name": "sensors", "node": "node1"},
        "change-voters": {"name": "node1", "change": "remove"},
    }
    answers = [visitor.post(action, **refused[action]) for action in ACTIONS]
    answers += [visitor.get(what, name=inbox, partition=0, offset=0) for what in ("record", "export")]
    assert {(one.status, "zbroker user allow" in one.json["message"]) for one in answers} == {(403, True)}


def test_an_open_page_loses_a_right_with_its_user(lab: Lab, shared: ConsoleProcess) -> None:
    key = lab.user(read=(own := lab.topic()))
    with Visitor(shared).sign_in(key).records(own, live="true") as events:
        events.page()
        lab.admin.deny(key.stem, read=own)
        lab.raw(lab.key).produce(own, b"too late")
        assert events.next("problem")["error"]["code"] == "forbidden"
        lab.admin.remove_user(key.stem)
        assert "removed" in events.next("problem")["error"]["message"]
        assert "too late" not in events.text


def test_behind_a_proxy_only_https_pages_of_a_known_name_sign_in(lab: Lab) -> None:
    with ConsoleProcess(lab.folder, lab.servers, "--behind-proxy", "--host", "Console.example.org") as console:
        assert console.link() == "https://console.example.org/"
        for origin, status in [(console.url, 403), ("https://evil.example", 403), (console.link()[:-1], 200)]:
            visitor = Visitor(console)
            visitor.headers |= {"Origin": origin, "Host": origin.partition("//")[2]}
            assert visitor.post("sign-in", key=lab.key.read_text()).status == status
