"""The findings for clocks that differ and for apps that drop late records, in simulated time."""

import pytest
from simulation.scenario import Scenario

from zbroker.broker.health.late_drops import LateDrops
from zbroker.broker.health.peer_clocks import PeerClocks
from zbroker.protocol import messages as m


def found(site, code):
    return [one for one in site.admin.call(m.Metadata(include_findings=True)).findings if one.code == code]


@pytest.mark.parametrize("sign", [1, -1])
def test_a_clock_that_is_off_by_over_a_minute_is_one_warning_until_it_is_set(sign):
    site = Scenario(nodes=3)
    name, machine = next(iter(site.cluster.machines.items()))
    machine.wall_offset = sign * 600_000
    site.cluster.run(7)
    (finding,) = found(site, "clocks_differ")
    assert "10 minutes behind" in finding.sentence
    assert f"{'that' if sign > 0 else 'clock'} of {name}" in finding.sentence
    assert not finding.unhealthy
    machine.wall_offset = sign * 50_000
    site.cluster.run(7)
    assert not found(site, "clocks_differ")


def test_a_pause_or_an_older_version_makes_no_clock_seem_ahead():
    clocks = PeerClocks()
    for wall_time, now in [(0, 0), (300_000, 10), (302_000, 10)]:
        clocks.on_handshake("new", wall_time, now)
        clocks.on_handshake("old", None, now)
    assert clocks.leads({"new", "old"}, 303_000, 303_000) == {"new": 0}


@pytest.mark.parametrize(
    ("drops", "expected"),
    [(range(0, 55, 5), []), (range(0, 125, 5), range(60, 420, 5)), ([0, 900, 1800], range(1800, 3600, 5))],
)
def test_only_repeated_drops_count_and_rare_drops_count_for_longer(drops, expected):
    late_drops = LateDrops()
    seen = []
    for second in range(0, 9000, 5):
        if second in drops:
            late_drops.add("ovens", second * 1000)
        if late_drops.dropping_apps(second * 1000):
            seen.append(second)
    assert seen == list(expected)


def test_the_drops_that_an_app_reports_become_a_warning():
    site = Scenario(nodes=1)
    site.admin.call(m.FindCoordinator(group="ovens"))
    for _ in range(3):
        assert not found(site, "app_drops_late")
        site.admin.call(m.CommitOffsets(group="ovens", dropped_late=True))
        site.cluster.run(31)
    assert [(one.subject, one.unhealthy) for one in found(site, "app_drops_late")] == [("ovens", False)]
