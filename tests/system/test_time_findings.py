"""The findings for clocks that differ and for apps that drop late records, in simulated time."""

import pytest
from simulation.scenario import Scenario

from zbroker.core.broker.health.late_drops import LateDrops
from zbroker.core.broker.health.peer_clocks import PeerClocks
from zbroker.core.metadata.health.checks import without_data
from zbroker.core.metadata.health.node_checks import NodeFacts
from zbroker.core.metadata.health.time_checks import app_drops_late
from zbroker.protocol import messages as m


def found(site, code):
    return [one for one in site.admin.call(m.Metadata(include_findings=True)).findings if one.code == code]


@pytest.mark.slow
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
    [([0], range(0, 7200, 5)), (range(0, 125, 5), range(0, 420, 5)), ([0, 900, 1800], range(0, 3600, 5))],
)
def test_the_first_drop_counts_and_rare_drops_count_for_longer(drops, expected):
    late_drops = LateDrops()
    seen = []
    for second in range(0, 9000, 5):
        if second in drops:
            late_drops.add("ovens", second * 1000)
        if late_drops.dropping_apps(second * 1000):
            seen.append(second)
    assert seen == list(expected)


def test_the_first_drop_of_an_older_worker_is_a_warning():
    site = Scenario(nodes=1)
    site.admin.call(m.FindCoordinator(group="ovens"))
    assert not found(site, "app_drops_late")
    site.admin.call(m.CommitOffsets(group="ovens", dropped_late=True))
    site.cluster.run(2)
    assert [(one.subject, one.unhealthy) for one in found(site, "app_drops_late")] == [("ovens", False)]


@pytest.mark.slow
def test_each_node_names_the_dropped_record_and_no_http_port_can_show_it():
    site = Scenario(nodes=3)
    coordinator = site.admin.call(m.FindCoordinator(group="ovens")).node
    site.admin.call(m.CommitOffsets(group="ovens", dropped_late=True, late_cause="key 'secret'\n"), node=coordinator)
    site.cluster.run(7)
    for machine in site.cluster.machines.values():
        (finding,) = [one for one in machine.broker.health.findings() if one.code == "app_drops_late"]
        assert r"One is key 'secret'\n." in finding.sentence
        assert 'App(history="32MiB", late="TOPIC")' in finding.sentence
        assert "secret" not in without_data(finding).sentence
        # An older node would show the findings of a handshake as they are.
        assert "secret" not in str([peer.handshake.findings for peer in machine.broker.peers.by_name.values()])


def test_each_node_shows_the_report_that_sums_up_most_records_in_any_wording():
    coordinator, peer = LateDrops(), LateDrops()
    for now, (cause, total) in enumerate([("one", 1), ("most", 9), ("Dropped records: 50, of 1 key", 2)]):
        coordinator.add("ovens", now, cause, total)
        peer.on_handshake(coordinator.ages(now), now, coordinator.causes(), coordinator.totals())
    peer.on_handshake(coordinator.ages(9), 9, {"ovens": "from a node of 0.28"})
    assert coordinator.causes() == peer.causes() == {"ovens": "most"}


def test_a_later_drop_replaces_the_cause_at_all_nodes():
    coordinator = LateDrops()
    peer = LateDrops()
    for second, cause, expected in [(0, "a", "a"), (5, "b", "a"), (60, "c", "c")]:
        now = second * 1000
        coordinator.add("ovens", now, cause)
        coordinator.on_handshake(peer.ages(now), now, peer.causes())
        peer.on_handshake(coordinator.ages(now), now, coordinator.causes())
        assert coordinator.causes() == peer.causes() == {"ovens": expected}


@pytest.mark.slow
def test_clocks_that_are_set_while_a_node_is_down_do_not_differ():
    site = Scenario(nodes=3)
    site.cluster.run(7)
    site.followers[0].kill()
    for machine in site.cluster.machines.values():
        machine.wall_offset = -600_000
    site.cluster.run(15)
    assert not found(site, "clocks_differ")


@pytest.mark.long
def test_the_warning_of_drops_outlasts_a_restart_of_each_node():
    site = Scenario(nodes=3)
    coordinator = site.admin.call(m.FindCoordinator(group="ovens")).node
    for pause in (31, 31, 5):
        site.admin.call(m.CommitOffsets(group="ovens", dropped_late=True), node=coordinator)
        site.cluster.run(pause)
    assert found(site, "app_drops_late")
    for machine in site.cluster.machines.values():
        machine.kill()
        site.heal()
        site.cluster.run(3)
        assert found(site, "app_drops_late")


def tell_each_other(coordinator, peer, now, delay):
    peer.on_handshake(coordinator.ages(now - delay * 1000), now)
    coordinator.on_handshake(peer.ages(now), now)


def test_drops_that_nodes_tell_each_other_do_not_multiply():
    coordinator = LateDrops()
    peer = LateDrops()
    for second in (0, 40):
        coordinator.add("ovens", second * 1000)
    for second in range(200, 900):
        tell_each_other(coordinator, peer, second * 1000, delay=60)
        assert len(coordinator.ages(0)["ovens"]) == 2


@pytest.mark.slow
@pytest.mark.parametrize(("drops", "last"), [((0,), 7199), ((0, 40, 80), 379)])
def test_drops_that_nodes_tell_each_other_do_not_last_for_ever(drops, last):
    coordinator = LateDrops()
    peer = LateDrops()
    for second in drops:
        coordinator.add("ovens", second * 1000)
    seen = None
    for second in range(200, 9000):
        tell_each_other(coordinator, peer, second * 1000, delay=2)
        peer.dropping_apps(second * 1000)
        if coordinator.dropping_apps(second * 1000):
            seen = second
    assert seen == last


def test_apps_beyond_the_named_apps_are_summarized():
    apps = [f"app{number}" for number in range(25)]
    problems = app_drops_late(NodeFacts(node="hall", dropping_apps=apps))
    assert [problem.subject for problem in problems] == [*apps[:20], ""]
