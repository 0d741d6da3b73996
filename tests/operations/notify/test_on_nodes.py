"""Copies of `zbroker notify` beside real nodes, with a real SMTP server and a webhook."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import zlib

import pytest
from support.inboxes import SECRET, MailServer, Webhook
from support.patience import PATIENCE
from support.void import discard_results

from zbroker import Admin, KeyValueTable, Producer
from zbroker.client.producer.producer import LoadingProducer
from zbroker.errors import GroupNotEmpty, UnknownTopic
from zbroker.operations.notify.shared_ledger import ledger_topic
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import ClusterProcesses, free_ports, running_node, wait_for

pytestmark = [pytest.mark.processes, pytest.mark.slow]


class Copy:
    """One process of the command."""

    def __init__(self, log, servers, key, *words, variables):
        self._log = log
        self._command = [sys.executable, "-m", "zbroker", "notify", "--servers", servers, *words]
        self._variables = os.environ | {"ZBROKER_KEY": str(key)} | variables
        self.process = None

    def start(self):
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(self._command, env=self._variables, stdout=log, stderr=log)
        return self

    @property
    def said(self):
        return self._log.read_text()

    def wait_until_said(self, text, times=1):
        wait_for(lambda: self.said.count(text) >= times, PATIENCE, f"{text!r} in {self._log}")

    def stop(self):
        self.process.terminate()
        assert self.process.wait(PATIENCE) == 0, self.said

    def kill(self):
        self.process.kill()
        self.process.wait()


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def key(tmp_path):
    cluster_key(tmp_path / "cluster.key").write()
    return tmp_path / "cluster.key"


@pytest.fixture
def start(tmp_path, stack, key):
    copies = []

    def start_copy(servers, *words, key=key, **variables):
        copy = Copy(tmp_path / f"notify{len(copies)}.log", servers, key, *words, variables=variables).start()
        copies.append(copy)
        stack.callback(copy.kill)
        return copy

    yield start_copy
    for copy in copies:
        assert SECRET not in copy.said


@pytest.fixture
def node(tmp_path, key):
    with running_node(tmp_path / "node", key=key) as node:
        yield node


@pytest.fixture
def admin(node, key):
    with Admin(node.servers, PATIENCE, key=key) as admin:
        yield admin


@pytest.fixture
def send(node, key):
    with Producer(node.servers, key=key) as producer:
        yield lambda topic, key, value, **options: producer.send(topic, value, key, **options).result()


def titles(inbox):
    return [message.title.removeprefix("zbroker test: ") for message in inbox.messages]


def bodies(inbox):
    return "\n".join(message.body for message in inbox.messages)


def wait_until_told(inbox, *texts):
    wait_for(lambda: all(text in bodies(inbox) for text in texts), PATIENCE, f"messages with {texts}")


def expect(inboxes, *expected):
    for inbox in inboxes:
        wait_for(lambda inbox=inbox: len(inbox.messages) >= len(expected), PATIENCE, f"the message {expected[-1]!r}")
        assert titles(inbox) == list(expected), inbox.messages


class Site:
    """Three machines, each with a node and a copy that ends with it, as a service does."""

    def __init__(self, tmp_path, stack, start, key, after):
        self.cluster = stack.enter_context(ClusterProcesses(tmp_path, key=key))
        self.cluster.start(PATIENCE).wait_until_healed(PATIENCE)
        self.inboxes = [stack.enter_context(MailServer()), stack.enter_context(Webhook())]
        words = [*(inbox.url for inbox in self.inboxes), "--after", after]
        self.copies = {name: start(self.cluster.servers, *words) for name in self.cluster.nodes}
        for copy in self.copies.values():
            copy.wait_until_said("watching cluster test")

    def cut_power(self, *names):
        for name in names:
            self.copies[name].kill()
            self.cluster.kill(name)

    def boot(self, *names):
        for name in names:
            self.cluster.nodes[name].spawn()
            self.copies[name].start()
        self.cluster.start(PATIENCE).wait_until_healed(PATIENCE)


@pytest.mark.long
def test_three_copies_send_one_message_for_a_finding_for_its_end_and_for_a_lost_majority(tmp_path, stack, start, key):
    """It counts sentences, since a busy machine may stall the nodes for long enough to cause other true reports."""
    site = Site(tmp_path, stack, start, key, after="5s")
    lost = "Problem: the cluster has no majority: "

    def one_copy():
        return [one for one in site.cluster.admin.cluster().findings if one.code == "one_copy"]

    def counts(sentence):
        return ["".join(message.body for message in inbox.messages).count(sentence) for inbox in site.inboxes]

    site.cluster.admin.create_topic("sales", replicas=1)
    (finding,) = wait_for(one_copy, PATIENCE, "the finding")
    began, ended = f"Problem: {finding.sentence}", f"Resolved: {finding.sentence}"
    wait_for(lambda: all(counts(began)), PATIENCE, "the finding")
    site.cluster.admin.delete_topic("sales")
    wait_for(lambda: all(counts(ended)), PATIENCE, "its end")
    settle(site, key, "node3")
    site.cut_power("node1", "node2")
    wait_for(lambda: all(counts(lost)), PATIENCE, "the outage")
    for sentence in (began, finding.command, ended, lost):
        assert counts(sentence) == [1, 1], sentence


def settle(site, key, survivor):
    """Returns when a copy has nothing in hand. If it still waited for a lock, an outage would have it repeat news."""
    wait_for(lambda: not locks_held(site, key), PATIENCE, "the ledgers to be written")
    copy = site.copies[survivor]
    starts = copy.said.count("watching cluster")
    copy.stop()
    copy.start().wait_until_said("watching cluster", times=starts + 1)


def locks_held(site, key):
    (topic,) = [topic.name for topic in site.cluster.admin.topics() if topic.name.startswith("zbroker.notify.")]
    with KeyValueTable(site.cluster.servers, topic, key=key, request_timeout=PATIENCE) as table:
        return [
            name for name, value in table.items().items() if name.endswith(b".lock") and json.loads(value)["holder"]
        ]


@pytest.mark.soak
def test_a_rolling_restart_sends_nothing_and_a_lost_machine_sends_one_message(tmp_path, stack, start, key):
    """`--after` has to outlast a node's restart on a busy machine, which makes this test long."""
    site = Site(tmp_path, stack, start, key, after="20s")
    site.cluster.admin.create_topic("sales", replicas=1)
    expect(site.inboxes, "one_copy")
    for name in site.cluster.nodes:
        site.copies[name].stop()
        assert site.cluster.stop(name, PATIENCE) == 0
        site.boot(name)

    # This message takes longer than one about the restarts would, and comes from copies that have told nothing yet.
    site.cluster.admin.alter_topic("sales", replicas=3)
    expect(site.inboxes, "one_copy", "resolved: one_copy")

    told = ["one_copy", "resolved: one_copy", "node_down node1"]
    # A copy that dies before it has written the ledger has its message repeated.
    wait_for(lambda: not locks_held(site, key), PATIENCE, "the ledgers to be written")
    site.cut_power("node1")
    expect(site.inboxes, *told)
    settle(site, key, "node3")
    site.cut_power("node2")
    expect(site.inboxes, *told, "unavailable")
    site.boot("node1", "node2")
    for inbox in site.inboxes:
        wait_for(lambda inbox=inbox: "node1 is down" in str(inbox.messages[4:]), PATIENCE, "the end of node_down")
        wait_for(lambda inbox=inbox: "has a majority" in str(inbox.messages[4:]), PATIENCE, "the end of the outage")
        assert "".join(message.body for message in inbox.messages[4:]).count("Resolved") == 2


def test_records_wait_for_a_url_that_is_down_and_hold_up_no_other(key, node, admin, send, stack, start):
    admin.create_topic("alarms")
    quick = stack.enter_context(Webhook())
    refusing = stack.enter_context(Webhook())
    refusing.status = 503
    copy = start(node.servers, refusing.url, quick.url, "--topic", "alarms", "--group", "people")

    def committed():
        if "people" not in [group.name for group in admin.groups()]:
            return []
        return [one.offset for one in admin.describe_group("people").offsets]

    wait_for(lambda: committed() == [0], PATIENCE, "the group's start")
    send("alarms", b"oven", b"too hot")
    expect([quick], "1 record in alarms")
    copy.wait_until_said("URL 1 (json) has not taken a message", times=2)
    copy.stop()
    assert committed() == [0]

    copy.start()
    refused = refusing.refused
    wait_for(lambda: refusing.refused > refused, PATIENCE, "another attempt")
    refusing.status = 200
    expect([refusing], "1 record in alarms")
    assert refusing.messages[0].body == "alarms oven: too hot"
    wait_for(lambda: committed() == [1], PATIENCE, "the commit")
    assert len(quick.messages) == 1
    with pytest.raises(GroupNotEmpty):
        admin.reset_group("people", "earliest")

    copy.stop()
    admin.reset_group("people", "earliest")
    admin.alter_topic("alarms", partitions=2)
    with Producer(node.servers, key=key) as producer:
        producer.send("alarms", b"fire", partition=1).result()
    copy.start()
    for inbox in (quick, refusing):
        wait_for(lambda inbox=inbox: bodies(inbox).count("too hot") == 2, PATIENCE, "the record after a reset")
        wait_for(lambda inbox=inbox: "fire" in bodies(inbox), PATIENCE, "the record of a new partition")


@pytest.mark.long
def test_a_flawed_url_gets_each_record_once_of_a_topic_created_while_no_copy_ran(node, admin, send, stack, start):
    webhook = stack.enter_context(Webhook())
    dead_url = f"json://127.0.0.1:{free_ports(1)}"
    words = [f"{webhook.url}?rto=60&rto=61", "--topic", "alarms", "--group", "people", "--after", "0.1s"]
    copy = start(node.servers, *words, dead_url)
    wait_for(lambda: "has an option twice" in bodies(webhook), PATIENCE, "the flaw")
    wait_for(admin.groups, PATIENCE, "a reader")
    copy.stop()

    admin.create_topic("alarms")
    send("alarms", b"oven", b"too hot")
    copy.start()

    def offsets():
        return [one.offset for group in admin.groups() for one in admin.describe_group(group.name).offsets]

    wait_for(lambda: 1 in offsets(), PATIENCE, "the commit")
    copy.stop()

    send("alarms", b"hall", b"fire")
    start(node.servers, *words)
    wait_for(lambda: "fire" in bodies(webhook), PATIENCE, "the record for the only URL")
    assert bodies(webhook).count("too hot") == 1


@pytest.mark.long
def test_a_failing_url_is_reported_and_its_records_go_to_another_copy(node, admin, send, stack, start):
    admin.create_topic("alarms")
    send("alarms", b"oven", b"already sent")
    admin.reset_group("people", "latest", topics=["alarms"])
    send("alarms", b"oven", b"too hot")
    mail = stack.enter_context(MailServer())
    webhook = stack.enter_context(Webhook())
    words = [mail.url, webhook.url, "--topic", "alarms", "--group", "people", "--after", "1s"]
    dead_proxy = f"http://127.0.0.1:{free_ports(1)}"
    copy = start(node.servers, *words, http_proxy=dead_proxy, no_proxy="", NO_PROXY="", ZBROKER_SERVICE_REPORTS="1")
    wait_for(lambda: "URL 2 (json) takes no messages" in bodies(mail), PATIENCE, "the report")
    copy.wait_until_said("exists URL 2 (json)\t")
    start(node.servers, *words)
    wait_for(lambda: admin.describe_group("people").offsets[0].offset == 2, PATIENCE, "the commit")
    assert bodies(webhook) == "alarms oven: too hot"
    assert bodies(mail).count("alarms oven") == 1


@pytest.mark.long
def test_a_right_on_only_the_named_group_is_enough_for_several_urls(tmp_path, node, admin, send, stack, start):
    admin.create_topic("alarms")
    admin.reset_group("people", "latest", topics=["alarms"])
    admin.add_user("ada", tmp_path / "ada.key", read="alarms", group="people")
    send("alarms", b"oven", b"too hot")
    inboxes = [stack.enter_context(Webhook()) for _ in range(2)]
    words = [*(inbox.url for inbox in inboxes), "--topic", "alarms", "--group", "people"]
    start(node.servers, *words, key=tmp_path / "ada.key").wait_until_said("all URLs share one position")
    wait_for(lambda: admin.describe_group("people").offsets[0].offset == 1, PATIENCE, "the commit")
    assert [bodies(inbox) for inbox in inboxes] == 2 * ["alarms oven: too hot"]


@pytest.mark.long
def test_a_forbidden_topic_holds_up_no_other_topic(tmp_path, node, admin, send, stack, start):
    admin.create_topics(["ovens", "doors"])
    table = "zbroker.notify.*"
    admin.add_user("ada", tmp_path / "ada.key", read=["ovens", table], write=table, manage=table, group="people*")
    send("doors", b"gate", b"history")
    inbox = stack.enter_context(Webhook())
    words = [inbox.url, "--topic", "ovens", "--topic", "doors", "--group", "people", "--after", "1s"]
    start(node.servers, *words, key=tmp_path / "ada.key").wait_until_said("watching cluster")
    send("ovens", b"oven", b"too hot")
    wait_until_told(inbox, "too hot", "cannot read topic doors")
    send("doors", b"gate", b"left open")
    admin.allow("ada", read="doors")
    wait_until_told(inbox, "left open", "Resolved")
    assert "history" not in bodies(inbox)
    assert "cannot read topic ovens" not in bodies(inbox)
    admin.deny("ada", read="ovens")
    wait_until_told(inbox, "cannot read topic ovens")
    send("doors", b"gate", b"jammed")
    wait_until_told(inbox, "jammed")


@pytest.mark.long
def test_a_restart_before_the_right_is_granted_skips_no_alarm(tmp_path, node, admin, send, stack, start):
    admin.create_topic("doors", 1)
    table = "zbroker.notify.*"
    admin.add_user("ada", tmp_path / "ada.key", read=table, write=table, manage=table, group="people*")
    send("doors", b"gate", b"history")
    inbox = stack.enter_context(Webhook())
    words = [inbox.url, "--topic", "doors", "--group", "people", "--after", "1s"]
    copy = start(node.servers, *words, key=tmp_path / "ada.key")
    wait_until_told(inbox, "cannot read topic doors")
    send("doors", b"hatch", b"from a slow clock", timestamp=1_700_000_000_000)
    send("doors", b"gate", b"left open")
    copy.stop()
    admin.allow("ada", read="doors")
    start(node.servers, *words, key=tmp_path / "ada.key")
    wait_until_told(inbox, "from a slow clock", "left open")
    assert "history" not in bodies(inbox)


@pytest.mark.long
def test_a_restart_of_the_node_before_the_first_read_skips_no_alarm(tmp_path, node, admin, send, stack, start):
    admin.create_topic("doors", 1)
    table = "zbroker.notify.*"
    admin.add_user("ada", tmp_path / "ada.key", read=table, write=table, manage=table, group="people*")
    inbox = stack.enter_context(Webhook())
    words = [inbox.url, "--topic", "doors", "--group", "people", "--after", "1s"]
    copy = start(node.servers, *words, key=tmp_path / "ada.key")
    wait_until_told(inbox, "cannot read topic doors")
    send("doors", b"hatch", b"from a slow clock", timestamp=1_700_000_000_000)
    copy.stop()
    node.kill()
    node.start(PATIENCE)
    admin.allow("ada", read="doors")
    start(node.servers, *words, key=tmp_path / "ada.key")
    wait_until_told(inbox, "from a slow clock")


@pytest.mark.long
@pytest.mark.parametrize("deleted", [2, 3])
def test_recipients_hear_once_of_records_deleted_before_they_were_sent(deleted, node, admin, send, stack, start):
    admin.create_topic("alarms", 1)
    admin.reset_group("people", "latest", topics=["alarms"])
    inbox = stack.enter_context(Webhook())
    expected = []
    for first in (0, 3):  # first the URL inherits its offset, then it has its own offset
        for _ in range(3):
            send("alarms", b"oven", b"too hot")
        admin.delete_records("alarms", 0, first + deleted)
        copy = start(node.servers, inbox.url, "--topic", "alarms", "--group", "people")
        wait_for(lambda end=first + 3: admin.describe_group("people").offsets[0].offset == end, PATIENCE, "the commit")
        copy.stop()
        offsets = f"offsets {first} to {first + deleted - 1} of alarms/0"
        expected += [f"alarms: {offsets} were deleted before they were sent, and may be alarms"]
        expected += (3 - deleted) * ["alarms oven: too hot"]
        assert bodies(inbox).splitlines() == expected


def test_recipients_hear_nothing_of_results_that_an_app_has_discarded(node, admin, send, stack, start):
    admin.create_topic("alarms", 1)
    admin.reset_group("people", "latest", topics=["alarms"])
    inbox = stack.enter_context(Webhook())
    send("alarms", b"oven", b"outdated")
    send("alarms", b"oven", b"too hot")
    discard_results(admin, "alarms", before=1)
    start(node.servers, inbox.url, "--topic", "alarms", "--group", "people")
    wait_until_told(inbox, "too hot")
    assert bodies(inbox).splitlines() == ["alarms oven: too hot"]


def test_a_missing_topic_a_silent_key_and_its_return_are_told(node, admin, send, stack, start):
    webhook = stack.enter_context(Webhook())
    admin.create_topic("readings", 2)
    send("readings", b"oven", b"220")
    heartbeat = f"http://{webhook.address}/{SECRET}"
    words = [webhook.url, "--silent", "readings=2s", "--after", "1s", "--heartbeat", heartbeat]
    copy = start(node.servers, *words)
    expect([webhook], "silent readings")
    assert webhook.messages[0].body.startswith("Problem: oven has not written to readings for 2s\n  began: 2")
    assert webhook.gets == [f"/{SECRET}"]
    copy.stop()

    copy = start(node.servers, *words, "--topic", "alrams", "--group", "people")
    expect([webhook], "silent readings", "unreadable alrams")
    assert len(webhook.gets) == 1

    def has_returned():
        send("readings", b"oven", b"221")
        return len(webhook.messages) > 2

    wait_for(has_returned, PATIENCE, "the return")
    assert titles(webhook)[2] == "resolved: silent readings"

    admin.create_topic("alrams")
    send("alrams", b"hall", b"fire")
    wait_for(lambda: "alrams hall: fire" in bodies(webhook), PATIENCE, "the first record of a new topic")


@pytest.mark.parametrize("settings", [{}, {"cleanup": "compact", "timestamp": "append"}], ids=["plain", "compact"])
def test_only_erasing_a_whole_key_ends_its_silence_and_not_as_resolved(settings, key, node, admin, send, stack, start):
    webhook = stack.enter_context(Webhook())
    admin.create_topic("meters", **settings)
    for name in b"smith", b"jones":
        send("meters", name, b"220")
    start(node.servers, webhook.url, "--silent", "meters=2s", "--after", "1s")
    wait_for(lambda: all(f"{key} has not" in str(bodies(webhook)) for key in ("smith", "jones")), PATIENCE, "both")
    told = len(webhook.messages)
    if not settings:  # a compacted topic refuses a period
        admin.erase_records("meters", keys=["jones"], since=0)
    with LoadingProducer(node.servers, key=key) as loader:
        loader.send("meters", b"219", b"jones", timestamp=1_700_000_000_000).result()
    admin.erase_records("meters", keys=["smith"])
    wait_for(lambda: len(webhook.messages) > told, PATIENCE, "the end of a problem")
    assert titles(webhook)[told] == "no longer watched: silent meters"
    assert "smith" in webhook.messages[told].body
    assert "jones" not in webhook.messages[told].body


def test_an_erased_record_that_a_failed_delivery_has_held_back_is_not_sent(node, admin, send, stack, start):
    webhook = stack.enter_context(Webhook())
    webhook.status = 503
    admin.create_topics(["alarms", "doors"])
    admin.reset_group("people", "latest", topics=["alarms", "doors"])
    send("alarms", b"smith", b"has fallen")
    send("doors", b"smith", b"open")
    copy = start(node.servers, webhook.url, "--topic", "alarms", "--topic", "doors", "--group", "people")
    copy.wait_until_said("has not taken a message")
    admin.erase_records("alarms", keys=["smith"])
    send("alarms", b"jones", b"has fallen")
    copy.wait_until_said("has not taken a message", copy.said.count("has not taken a message") + 1)
    webhook.status = 200
    wait_until_told(webhook, "alarms jones", "doors smith")
    assert "alarms smith" not in bodies(webhook)


def test_an_erasure_retires_a_key_that_is_known_only_from_the_saved_list(key, node, admin, stack, start):
    webhook = stack.enter_context(Webhook())
    admin.create_topic("meters")
    topic = ledger_topic(admin.cluster().id)
    admin.create_topic(topic, 1, cleanup="compact")
    with KeyValueTable(node.servers, topic, key=key) as table:
        table.put("silent.meters.2000", zlib.compress(b'[["smith",[0,0]]]'))
    start(node.servers, webhook.url, "--silent", "meters=2s", "--after", "1s")
    expect([webhook], "silent meters")
    admin.erase_records("meters", keys=["smith"])
    expect([webhook], "silent meters", "no longer watched: silent meters")


def test_a_user_hears_of_a_view_that_is_missing_or_forbidden_and_then_of_its_rows(
    tmp_path, key, node, admin, send, stack, start
):
    webhook = stack.enter_context(Webhook())
    admin.add_user("ada", tmp_path / "ada.key", read="weak")
    words = [webhook.url, "--view", "weak", "--view", "secret", "--after", "1s"]
    copy = start(node.servers, *words, key=tmp_path / "ada.key")
    wait_until_told(webhook, "cannot read topic weak: the view has not run yet", "cannot read topic secret")
    admin.create_topic("readings")
    for number in range(250):
        send("readings", b"inv-%d" % number, b'{"kw": 0}')
    sql = "select _key as inverter, max(kw) as kw from readings group by all"
    view = ["view", "run", "weak", sql, "--until-end", "--servers", node.servers, "--key", str(key)]
    subprocess.run([sys.executable, "-m", "zbroker", *view], check=True, timeout=PATIENCE)
    wait_for(lambda: bodies(webhook).count("Problem: weak: inverter=inv-") == 250, PATIENCE, "all rows")
    assert sum("inverter=" in message.body for message in webhook.messages) == 3
    assert "topic create" not in bodies(webhook) + copy.said


def run_view(node, key, name, sql, *words):
    command = [sys.executable, "-m", "zbroker", "view", "run", name, sql, "--servers", node.servers, "--key", str(key)]
    return subprocess.Popen([*command, *words])


def test_a_view_is_not_current_while_a_view_that_it_reads_is_stopped(key, node, admin, send, stack, start):
    def has_rows(view):
        with contextlib.suppress(UnknownTopic), KeyValueTable(node.servers, view, key=key) as table:
            return table.records()

    webhook = stack.enter_context(Webhook())
    admin.create_topic("readings")
    send("readings", b"inv-1", b'{"kw": 0}')
    with run_view(node, key, "means", "select _key as id, avg(kw) as kw from readings group by all") as worker:
        try:
            wait_for(lambda: has_rows("means"), PATIENCE, "the first view's row")
            for name, source in ("low", "means"), ("weak", "low"):
                sql = f"select id from {source} group by all"
                assert run_view(node, key, name, sql, "--until-end").wait(PATIENCE) == 0
            start(node.servers, webhook.url, "--view", "weak", "--after", "1s")
            wait_until_told(webhook, "Problem: weak: id=inv-1")
        finally:
            worker.terminate()
    wait_until_told(webhook, "the view means is not up to date, so the alarms of weak neither begin nor end")


def test_an_edited_view_keeps_the_alarms_whose_keys_stay(key, node, admin, send, stack, start):
    def define(columns, condition):
        sql = f"select _key as id, {columns} from readings group by all having {condition}"
        assert run_view(node, key, "weak", sql, "--until-end").wait(PATIENCE) == 0

    webhook = stack.enter_context(Webhook())
    admin.create_topic("readings")
    for kw in range(3):
        send("readings", b"inv-%d" % kw, b'{"kw": %d}' % kw)
    define("max(kw) as most", "most < 2")
    start(node.servers, webhook.url, "--view", "weak", "--after", "1s")
    wait_until_told(webhook, "id=inv-0", "id=inv-1")
    define("min(kw) as least", "least > 0")
    wait_until_told(
        webhook, "Resolved: weak no longer has the row id=inv-0, most=0", "Problem: weak: id=inv-2, least=2"
    )
    assert bodies(webhook).count("id=inv-1") == 1


def test_a_saved_silence_is_continued_and_saved_again(key, node, admin, stack, start):
    webhook = stack.enter_context(Webhook())
    admin.create_topic("readings")
    topic = ledger_topic(admin.cluster().id)
    admin.create_topic(topic, 1, cleanup="compact")
    table = stack.enter_context(KeyValueTable(node.servers, topic, key=key))
    row = "silent.readings.3600000"
    table.put(row, zlib.compress(b'[["oven",[3599,7]]]'))
    table.put("silent.readings.60000", zlib.compress(b'[["oven",[0,0]],["press",[0,0]]]'))
    table.put("silent.readings.2.60000", zlib.compress(b'[["of another topic",[0,0]]]'))
    copy = start(node.servers, webhook.url, "--silent", "readings=1h")

    def saved():
        return dict(json.loads(zlib.decompress(table.get(row).value)))

    wait_for(lambda: saved() != {"oven": [3599, 7]}, PATIENCE, "the new row")
    seconds, timestamp = saved()["oven"]
    assert 45 * 60 <= seconds < 50 * 60
    assert timestamp == 7
    assert set(saved()) == {"oven", "press"}

    table.put(row, zlib.compress(b"[]"))
    copy.process.terminate()
    copy.process.wait(PATIENCE)
    assert set(saved()) == {"oven", "press"}


def test_findings_and_the_heartbeat_require_an_administrator(tmp_path, node, admin, stack, start):
    webhook = stack.enter_context(Webhook())
    admin.create_topic("readings")
    user = tmp_path / "ada.key"
    admin.add_user("ada", user, read="readings")
    silent = [webhook.url, "--silent", "readings=1m"]
    for words in ([webhook.url], [*silent, "--heartbeat", f"http://{webhook.address}/"]):
        copy = start(node.servers, *words, key=user)
        assert copy.process.wait(PATIENCE) == 1
        assert "an administrator's key" in copy.said
    assert webhook.gets == []

    copy = start(node.servers, *silent, "--after", "1s", "--timeout", "2", key=user)
    copy.wait_until_said("findings are not reported")
    node.kill()
    expect([webhook], "unavailable")
    assert "no node answers" in webhook.messages[0].body


def test_findings_are_reported_again_once_a_refused_key_works(tmp_path, node, admin, stack, start):
    webhook = stack.enter_context(Webhook())
    user = tmp_path / "ada.key"
    admin.add_user("ada", user, admin=True)
    admin.remove_user("ada")
    copy = start(node.servers, webhook.url, "--after", "0.2s", key=user)
    wait_for(lambda: webhook.messages, PATIENCE, "the refusal")
    user.unlink()
    admin.add_user("ada", user, admin=True)
    copy.wait_until_said("watching cluster")
    wait_for(lambda: any("the cluster answers again" in message.body for message in webhook.messages), PATIENCE)
