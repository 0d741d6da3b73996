"""The finding for a stream app that was started by hand and has ended, in simulated time."""

import pytest
from simulation.scenario import Scenario

from zbroker.client.records import APP_NOTE
from zbroker.core.groups import stopped_apps
from zbroker.protocol import messages as m
from zbroker.shared.lag import BY_HAND_NOTE
from zbroker.shared.topics import app_registry


@pytest.fixture(autouse=True)
def short_limits(monkeypatch):
    monkeypatch.setattr(stopped_apps, "ABANDONED_AFTER_MS", 4000)
    monkeypatch.setattr(stopped_apps, "GIVEN_UP_AFTER_MS", 25_000)


def site_with_app(nodes=1, notes=(BY_HAND_NOTE, BY_HAND_NOTE)):
    site = Scenario(nodes=nodes, partitions=2)
    site.admin.create_topic(app_registry("ovens"))
    offsets = [
        m.GroupOffset(topic_id=site.topic_id, partition=number, offset=0, metadata=note)
        for number, note in enumerate(notes)
    ]
    ask_coordinator(site, m.CommitOffsets(group="ovens", offsets=offsets))
    return site


def ask_coordinator(site, request):
    return site.admin.call(request, node=site.admin.call(m.FindCoordinator(group="ovens")).node)


def found_after(site, seconds):
    site.cluster.run(seconds)
    findings = site.admin.call(m.Metadata(include_findings=True)).findings
    return [one for one in findings if one.code == "app_without_workers"]


@pytest.mark.slow
def test_a_missing_app_is_a_warning_after_a_while_and_over_a_reboot_but_not_for_ever():
    site = site_with_app()
    site.batch(1)
    assert not found_after(site, 2)
    (finding,) = found_after(site, 8)
    assert (finding.subject, finding.unhealthy) == ("ovens", False)
    assert "`zbroker app delete ovens`" in finding.sentence
    (machine,) = site.cluster.up
    machine.kill()
    machine.start()
    site.serves(machine)
    assert found_after(site, 4) == [finding]
    assert not found_after(site, 20)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 3])
def test_the_finding_needs_unread_input_and_ends_with_a_worker(nodes):
    site = site_with_app(nodes)
    assert not found_after(site, 6)
    site.batch(1)
    assert len(found_after(site, 2)) == 1
    ask_coordinator(site, m.GroupHeartbeat(group="ovens", member_id="w", member_epoch=0, subscribed_topics=["t"]))
    assert not found_after(site, 2)


@pytest.mark.slow
@pytest.mark.parametrize("notes", [(APP_NOTE, APP_NOTE), (BY_HAND_NOTE, APP_NOTE)])
def test_an_app_that_nobody_expects_to_run_is_no_finding(notes):
    site = site_with_app(notes=notes)
    site.batch(1)
    assert not found_after(site, 7)
