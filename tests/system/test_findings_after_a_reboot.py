"""The findings about what clients have reported or done outlast a restart of the nodes, in simulated time."""

import pytest
from shared.schemas.test_leader import batch_of, send, set_schema
from simulation.scenario import Scenario
from system.test_app_findings import FLOOD, PUMPS, keyed_report, report

from zbroker.core.broker.health import report_saver
from zbroker.core.broker.health.failing_parts import QUIET_MS, UNHEARD_MS, FailingParts
from zbroker.core.broker.health.report_saver import SavedReports
from zbroker.node.disk.reports_file import FILE, ReportsFile
from zbroker.protocol import messages as m

HOUR = 3_600_000
FAILURES = {"app_failing", "bridge_failing"}
OF_AN_HOUR = {"bridge_dropping", "outbox_clock_differs", "schema_violations"}
ALL = {"app_drops_late", *FAILURES, *OF_AN_HOUR}


def site_with_findings(nodes=1):
    site = Scenario(nodes=nodes)
    site.admin.create_topic("rejected")
    set_schema(site)
    send(site, batch_of([b"misfit"]))
    coordinator = site.admin.call(m.FindCoordinator(group="ovens")).node
    site.admin.call(m.CommitOffsets(group="ovens", dropped_late=True, late_cause="key 'o1'"), node=coordinator)
    for node in site.cluster.machines:
        site.admin.call(report(taken=900, raised=3, error="typo"), node=node)
        site.admin.call(report(app="", name="db", taken=9, malformed=1, rejected_key="o2", error="text"), node=node)
        site.admin.call(m.ReportOutcomes(topic="t", drops=m.BridgeDrops("feed", dropped=7, cause="full")), node=node)
        site.admin.call(m.ReportOutcomes(topic="t", clock_lead=HOUR), node=node)
    site.cluster.run(2)
    return site


def findings(machine):
    return {one.code: one for one in machine.broker.health.findings() if one.code in ALL}


def reboot(site, machine, folder, *, down_s=0, clock_step_ms=0):
    """Kills a node and starts it again. Its saved reports take the way through the file, as in a real node."""
    file = ReportsFile(folder)
    file.save(machine.broker.report_saver.saved)
    file.close()
    machine.kill()
    site.cluster.run(down_s)
    machine.wall_offset += clock_step_ms
    machine.start()
    file = ReportsFile(folder)
    file.close()
    machine.broker.report_saver.saved = file.reports
    site.serves(machine)
    site.cluster.run(2)


@pytest.fixture(autouse=True)
def slow_disk_is_awaited(monkeypatch):
    monkeypatch.setattr("zbroker.node.disk.reports_file.CLOSE_TIMEOUT_S", None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("clock_step_ms", "expected"),
    [
        (0, ALL),
        (-9 * HOUR, ALL),
        (HOUR, ALL - OF_AN_HOUR),
        (2 * HOUR, FAILURES),
        (24 * HOUR, set()),
    ],
)
def test_findings_last_as_long_as_without_a_reboot(clock_step_ms, expected, tmp_path):
    site = site_with_findings()
    (machine,) = site.cluster.up
    before = findings(machine)
    assert before.keys() == ALL
    for _ in range(2):
        reboot(site, machine, tmp_path, clock_step_ms=clock_step_ms // 2)
    assert findings(machine) == {code: before[code] for code in expected}


@pytest.mark.slow
def test_a_reboot_brings_back_no_finding_that_a_remedy_has_ended(tmp_path):
    site = site_with_findings()
    (machine,) = site.cluster.up
    reboot(site, machine, tmp_path)
    site.admin.call(report(app="", name="db", retried=1))
    site.admin.call(report("corrected", is_first=True))
    site.cluster.run(2)
    reboot(site, machine, tmp_path)
    assert findings(machine).keys() == ALL - FAILURES


@pytest.mark.parametrize(("down_s", "expected"), [(0, FAILURES), (9, set())])
@pytest.mark.slow
def test_a_node_that_may_long_have_missed_a_retry_drops_the_failures(down_s, expected, monkeypatch, tmp_path):
    monkeypatch.setattr(report_saver, "MISSED_MAX_MS", 8000)
    site = site_with_findings(nodes=3)
    machine = site.followers[0]
    reboot(site, machine, tmp_path, down_s=down_s)
    own = {one.code for one in machine.broker.peers.findings}
    assert own & {"bridge_dropping", *FAILURES} == {"bridge_dropping", *expected}


def restarted(parts):
    successor = FailingParts()
    successor.restore(parts.to_save(10_000), 0, 0)
    return successor


@pytest.mark.parametrize("counts", [{"taken": 900, "raised": 3}, {"taken": 9, "malformed": 9}])
def test_a_restored_failure_goes_on_for_a_day_but_only_if_its_app_is_back(counts):
    parts = FailingParts()
    parts.add(report(**counts), 0)
    assert not restarted(parts).failing(UNHEARD_MS)
    parts = restarted(parts)
    parts.add(report(taken=1, is_first=True), 20_000)
    parts.add(report(), QUIET_MS - 10_001)
    assert parts.failing(QUIET_MS - 10_001)
    parts.add(report(), QUIET_MS - 10_000)
    assert not parts.failing(QUIET_MS - 10_000)


def test_a_restart_does_not_turn_the_flood_of_one_key_into_a_failure_of_the_app():
    parts = FailingParts()
    parts.add(keyed_report(PUMPS, FLOOD, rejected_key="p4"), 0)
    assert [part.key for part in restarted(parts).failing(0)] == ["p4"]


def test_a_damaged_file_counts_as_none_and_no_file_stays_without_findings(tmp_path):
    (tmp_path / FILE).write_bytes(b'{"wall_time": \xff')
    file = ReportsFile(tmp_path)
    assert file.reports is None
    file.save(SavedReports(wall_time=1, run_time=1))
    file.close()
    file = ReportsFile(tmp_path)
    assert file.reports.wall_time == 1
    file.save(None)
    file.close()
    assert list(tmp_path.iterdir()) == []
