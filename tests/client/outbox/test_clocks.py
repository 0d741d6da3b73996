"""The warning and the finding for a device whose clock differs from the node's, in simulated time."""

import pytest
from client.outbox.devices import Site, logged

from zbroker.client.outbox import clock_check
from zbroker.core.broker.health import outbox_clocks
from zbroker.core.broker.health.outbox_clocks import OutboxClocks
from zbroker.core.metadata.health.node_checks import NodeFacts
from zbroker.core.metadata.health.time_checks import outbox_clock_differs
from zbroker.protocol.messages import Metadata, ProduceReply, ReportOutcomesReply


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path, partitions=2) as site:
        yield site


def upload(device):
    for partition in range(2):
        device.put(b"1", partition=partition)
    device.drain()
    device.cluster.run_until(lambda: not device.loop.clock_check.is_reporting, 10, "the report")


def findings(site):
    site.cluster.run(2)
    found = site.admin.call(Metadata(include_findings=True)).findings
    return [finding for finding in found if finding.code == "outbox_clock_differs"]


def warnings(caplog):
    return [line for line in logged(caplog) if "clock" in line]


def tap_replies(device, change):
    """Lets a function see or change each reply before the device does."""
    on_reply = device.on_reply

    def tapped(node, reply, body):
        change(reply)
        on_reply(node, reply, body)

    device.on_reply = tapped


@pytest.mark.parametrize(("lead", "words"), [(10_800, "3 hours ahead of"), (-65, "65 seconds behind")])
def test_a_wrong_clock_is_a_warning_and_a_finding_until_it_is_set(site, caplog, lead, words):
    device = site.start_device()
    device.clock_lead = lead
    upload(device)
    (finding,) = findings(site)
    assert not finding.unhealthy
    assert words in finding.sentence
    upload(device)
    (warning,) = warnings(caplog)
    assert words in warning
    assert all(abs(timestamp - arrival - lead * 1000) < 5000 for arrival, _, timestamp, *_ in site.stored())
    device.clock_lead = 0
    upload(device)
    assert not findings(site)
    assert "agrees" in warnings(caplog)[-1]


@pytest.mark.parametrize("lead", [0, 55, -55])
def test_a_clock_that_is_right_costs_no_request(site, caplog, lead):
    device, replies = site.start_device(), []
    device.clock_lead = lead
    tap_replies(device, replies.append)
    upload(device)
    assert not [reply for reply in replies if isinstance(reply, ReportOutcomesReply)]
    assert (findings(site), warnings(caplog)) == ([], [])


@pytest.mark.parametrize("before_the_node", [True, False])
def test_a_slow_link_or_a_suspended_device_is_no_wrong_clock(site, caplog, before_the_node):
    device = site.start_device()
    (machine,) = site.cluster.up
    send = device.send

    def ten_minutes_pass():
        device.clock_lead += 600
        machine.wall_offset += 600_000

    def delayed(node, frames):
        ten_minutes_pass()
        send(node, frames)

    if before_the_node:
        device.send = delayed
    else:
        tap_replies(device, lambda _reply: ten_minutes_pass())
    for _ in range(3):
        upload(device)
    assert (findings(site), warnings(caplog)) == ([], [])


def test_a_node_that_was_suspended_after_reading_its_clock_makes_no_device_seem_ahead(site, caplog):
    def read_long_ago(reply):
        if isinstance(reply, ProduceReply):
            reply.append_time -= 600_000

    device = site.start_device()
    tap_replies(device, read_long_ago)
    upload(device)
    assert (findings(site), warnings(caplog)) == ([], [])


def test_the_old_time_of_a_repeated_batch_does_not_count(site, caplog):
    device = site.start_device()
    device.reply_loss = 1.0
    device.put(b"1")
    site.cluster.run_until(lambda: device.lost_replies, 10, "the upload")
    device.cut_power()
    site.cluster.up[0].wall_offset = 600_000
    device, replies = site.start_device(), []
    device.clock_lead = 600
    tap_replies(device, replies.append)
    device.drain()
    assert device.duplicates == 1
    assert (findings(site), warnings(caplog)) == ([], [])
    assert not [reply for reply in replies if isinstance(reply, ReportOutcomesReply)]


def test_a_node_that_does_not_tell_its_time_proves_a_fast_clock_with_the_next_upload(site, caplog):
    def of_an_older_node(reply):
        if isinstance(reply, ReportOutcomesReply):
            reply.wall_time = None

    device = site.start_device()
    device.clock_lead = 600
    tap_replies(device, of_an_older_node)
    upload(device)
    upload(device)
    assert len(warnings(caplog)) == 1


@pytest.mark.slow
def test_uploads_renew_the_finding_and_it_ends_without_them(site, monkeypatch):
    monkeypatch.setattr(clock_check, "REPORT_AGAIN_S", 3)
    monkeypatch.setattr(outbox_clocks, "REMEMBERED_MS", 6000)
    device = site.start_device()
    device.clock_lead = -600
    for _ in range(6):
        upload(device)
        assert findings(site)
    site.cluster.run(6)
    assert not findings(site)


def test_a_producer_that_ends_waits_for_its_report(site):
    device, held = site.start_device(), []
    device.clock_lead = -600
    on_reply = device.on_reply
    device.on_reply = lambda *reply: held.append(reply) if type(reply[1]) is ReportOutcomesReply else on_reply(*reply)
    device.put(b"1")
    device.drain()
    site.cluster.run_until(lambda: held, 1, "the report")
    assert not device.loop.wind_down(device.now)
    on_reply(*held.pop())
    assert device.loop.wind_down(device.now)


def test_one_users_devices_are_one_finding_and_displace_no_other_user():
    clocks = OutboxClocks()
    clocks.add("bus", "user bus at a", 70_000, 0)
    for number in range(2000):
        clocks.add("van", f"user van at {number}", 70_000, 0)
    clocks.add("van", "user van at 1999", 0, 0)
    bus, van = outbox_clock_differs(NodeFacts(node="hall", outbox_clocks=clocks.differing(0)))
    assert "Further devices" not in bus.sentence
    assert "user van at 1998 " in van.sentence
    assert "Further devices" in van.sentence


def test_owners_beyond_the_named_owners_are_summarized():
    clocks = OutboxClocks()
    for number in range(2000):
        clocks.add(f"van{number}", "", 70_000, 0)
    facts = NodeFacts(node="hall", outbox_clocks=clocks.differing(0))
    assert len(facts.outbox_clocks) == outbox_clocks.OWNERS_MAX
    assert [problem.subject for problem in outbox_clock_differs(facts)][20:] == [""]
