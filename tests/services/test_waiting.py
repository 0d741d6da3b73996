"""A bridge that cannot work, from its failed attempts to the finding."""

import contextlib
import re
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from services.plant_files import python, set_services
from support.inboxes import Webhook
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.base.service_reports import MARK, REPORTS_VARIABLE, Wait, encode_report
from zbroker.base.wait_reasons import Reason
from zbroker.cli.commands import bridge
from zbroker.cli.root import cli
from zbroker.core.metadata.health.service_checks import ServiceFacts, service_waiting
from zbroker.data.bridge import endpoint
from zbroker.data.bridge.settings import BridgeSettings, End
from zbroker.data.bridge.waits import Waits
from zbroker.node.config.services import ServiceConfig
from zbroker.node.services.launch import environment
from zbroker.node.services.output import WAITING_SHOWN_S, Output
from zbroker.testing.nodes import NodeProcess, wait_for

NO_SHARE = Reason("not_mounted", "the archive")


def test_a_wait_lasts_while_attempts_fail_and_nothing_moves():
    waits = Waits(timeout=10)
    for now in range(0, 241, 30):
        waits.on_failure("away", f"gone at {now}", now, 7)
    assert waits.longest(300, 7) == Wait(240, "gone at 240")
    assert waits.longest(300, 8) is None
    assert waits.longest(400, 7) is None
    waits.on_failure("away", "gone again", 400, 7)
    assert waits.longest(400, 7) == Wait(0, "gone again")
    waits.on_success("away")
    assert waits.longest(400, 7) is None


def test_a_bridge_tells_its_node_when_a_wait_begins_and_ends(monkeypatch, capfdbinary):
    clock = SimpleNamespace(now=0)
    monkeypatch.setenv(REPORTS_VARIABLE, "1")
    monkeypatch.setattr(endpoint, "RETRY_S", 0)
    monkeypatch.setattr(endpoint, "monotonic", lambda: clock.now)
    monkeypatch.setattr(bridge, "time", SimpleNamespace(monotonic=lambda: clock.now))
    settings = BridgeSettings(End("topic", "ovens"), End("parquet", "/mnt/nas"), group="g")
    job = endpoint.BridgeRun(settings, lambda _: None, lambda _: None)
    job.name = "archive"
    job.messages = 3
    output = Output("archive", None)
    reported = {}
    seen = []

    def report():
        bridge._report_to_node({"": job}, reported)
        output.feed(capfdbinary.readouterr().out, clock.now)
        seen.append(output.waits())

    def attempt():
        report()
        clock.now += 20
        if clock.now <= 60:
            raise endpoint.Away("no\nshare", NO_SHARE)

    job.persist(attempt)
    report()
    assert seen == [{}, {}, {}, {"archive": (40, "no share; the bridge keeps trying", NO_SHARE)}, {}]
    assert output.groups == {"archive": "g"}
    assert output.bridges == {"archive": 0}
    assert (output.reads, output.writes) == ({"archive": "ovens"}, {})


@pytest.mark.parametrize(
    ("options", "topics"),
    [
        ({"servers": "hall:5550"}, ("a", "b")),
        ({"servers": "hall:5550", "to_servers": "cloud:5550"}, ("a", "")),
        ({"servers": "cloud:5550", "to_servers": "office:5550"}, ("", "b")),
    ],
)
def test_a_bridge_reports_only_the_topics_of_its_nodes_cluster(monkeypatch, options, topics):
    monkeypatch.setenv("ZBROKER_SERVERS", "hall:5550,office:5550")
    settings = BridgeSettings(End("topic", "a"), End("topic", "b"), group="g", **options)
    assert bridge._topics_in_own_cluster(settings) == topics


def test_a_wait_ends_with_its_process():
    output = Output("archive", None)
    output.feed(encode_report("archive", has_moved=False, wait=Wait(400, "gone")), 1)
    assert output.waits()
    output.finish(2)
    assert not output.waits()


@pytest.mark.parametrize(("command", "is_asked"), [("bridge", True), ("notify", True), ("work", False)])
def test_a_node_asks_bridges_and_notify_for_reports(command, is_asked):
    service = ServiceConfig(name="one", is_zbroker=True, words=(command,), nodes=(), folder=Path(), file=Path())
    assert (REPORTS_VARIABLE in environment(service, {})) == is_asked


@pytest.mark.long
def test_a_failing_url_is_shown_as_waiting_and_not_as_an_idle_bridge(tmp_path):
    with Webhook() as gone:
        line = f"notify --after 1s --silent missing=1m {gone.url}"
    node = NodeProcess(tmp_path, key="")
    set_services(node, {"notify": {"zbroker": line}})
    with contextlib.ExitStack() as stack:
        stack.callback(node.kill)
        node.start(PATIENCE)
        admin = stack.enter_context(Admin(node.servers, PATIENCE, key=""))
        (copy,) = wait_for(lambda: [copy for copy in admin.services() if copy.waiting], WAITING_SHOWN_S + PATIENCE)
    assert (copy.state, len(copy.waiting), copy.bridges) == ("waiting", 1, {})


def sentences(**waiting):
    return [
        one.sentence for one in service_waiting(SimpleNamespace(node="hall", services=ServiceFacts(waiting=waiting)))
    ]


def test_a_short_wait_is_no_finding():
    refused = Reason("refused", "db:5432")
    (sentence,) = sentences(short={"a": Wait(299, "")}, long={"cryo": Wait(300, "", refused), "arm": Wait(40, "")})
    assert sentence.startswith("the service long on hall")
    assert sentence.endswith("keeps trying: connection refused by db:5432 ('cryo')")


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ("s3cret", "a source, a sink or a URL cannot be used"),
        ("s3cret\t\ts3cret\ts3cret\ts3cret", "a source, a sink or a URL cannot be used"),
        ("s3cret\t\trefused\tada:s3cret@db", "connection refused by the other side"),
    ],
    ids=["older bridge", "newer bridge", "no plain place"],
)
def test_a_finding_has_no_text_of_a_report(fields, cause):
    output = Output("archive", None)
    output.feed(MARK + f"exists archive\t400\t{fields}\n".encode(), 1)
    assert output.waits()["archive"].cause == "s3cret"
    assert sentences(archive=output.waits()) == [
        f"the service archive on hall has waited for over 5 minutes, and keeps trying: {cause}"
    ]


def test_a_finding_and_its_notification_have_the_reason_and_only_the_description_has_the_error(tmp_path):
    report = encode_report("archive", has_moved=False, wait=Wait(400, "/mnt/nas is gone", NO_SHARE), group="g")
    node = NodeProcess(tmp_path, topics={"fsync": "never"})
    archive = python(f"import os, time; os.write(1, {report!r}); time.sleep(600)")
    with contextlib.ExitStack() as stack:
        webhook = stack.enter_context(Webhook())
        set_services(node, {"archive": archive, "notify": {"zbroker": f"notify --after 1s {webhook.url}"}})
        stack.callback(node.kill)
        started_at = time.time()
        node.start(PATIENCE)
        admin = stack.enter_context(Admin(node.servers, PATIENCE))
        (finding,) = wait_for(
            lambda: [one for one in admin.cluster().findings if one.code == "service_waiting"], PATIENCE
        )
        assert finding.sentence.endswith(NO_SHARE.sentence)
        (body,) = wait_for(lambda: [one.body for one in webhook.messages if finding.sentence in one.body], PATIENCE)
        assert "/mnt" not in repr(finding) + body
        began = re.search(r"keeps trying: .*\n  began: (\S+ \S+) \S+\n", body)[1]
        assert started_at - 401 <= time.mktime(time.strptime(began, "%Y-%m-%d %H:%M:%S")) <= time.time() - 400
        copy = admin.services()[0]
        assert (copy.state, copy.groups) == ("waiting", {"archive": "g"})
        assert copy.waiting_reasons == {"archive": NO_SHARE.sentence}
        said = CliRunner().invoke(cli, ["service", "describe", "archive", "--servers", node.servers]).output
    assert said.startswith("service  ")
    assert "for 6m 40s (archive): /mnt/nas is gone" in said
