"""The findings for apps and bridges that do not do their job, in simulated time."""

import pytest
from simulation.scenario import Scenario

from zbroker.client.key_tally import RECORDS_MAX, KeyTally
from zbroker.client.outcomes import OutcomeReports
from zbroker.core.broker.health import failing_parts
from zbroker.core.broker.health.failing_parts import FailingParts
from zbroker.core.metadata.health.checks import NODE_CHECKS, run_checks, without_data
from zbroker.core.metadata.health.node_checks import FailingPart, NodeFacts
from zbroker.core.metadata.health.service_checks import ServiceFacts
from zbroker.protocol import messages as m
from zbroker.protocol.peer_messages import DeclaredService


def report(program="1", *, app="ovens", name="alarms", is_first=False, is_typed=True, **counts):
    part = m.PartOutcomes(name, is_typed=is_typed, **counts)
    return m.ReportOutcomes(topic="rejected", app=app, program=program, is_first=is_first, parts=[part])


def failing_seconds(counts_at, seconds=200):
    """Returns the seconds in which a part fails. `counts_at` gives the report of each second."""
    parts = FailingParts()
    seen = []
    for second in range(seconds):
        parts.add(report(**counts_at(second)), second * 1000)
        if parts.failing(second * 1000):
            seen.append(second)
    return seen


CASES = {
    "all are malformed": (lambda s: {"taken": 5, "malformed": 5}, range(200)),
    "all are malformed, and rare": (lambda s: {"taken": 1, "malformed": 1} if s % 10 == 0 else {}, range(40, 200)),
    "a sender is wrong for a while": (lambda s: {"taken": 10, "malformed": 10 * (50 <= s < 100)}, range(55, 122)),
    "one in ten is malformed": (lambda s: {"taken": 10, "malformed": 1}, []),
    "one key is malformed": (lambda s: {"taken": 4, "malformed": 1, "rejected_key": "oven" * (s < 50)}, range(74)),
    "a burst of malformed records": (lambda s: {"taken": 20, "malformed": 20 * (s == 50)}, []),
    "four are malformed, and nothing else comes": (lambda s: {"taken": 1, "malformed": 1} if s < 4 else {}, []),
    "a rare branch raises": (lambda s: {"taken": 1000, "raised": int(s in (10, 60, 90))}, range(90, 200)),
    "two exceptions": (lambda s: {"taken": 1000, "raised": int(s in (10, 60))}, []),
    "a few untyped records raise": (lambda s: {"taken": 9, "raised": int(s < 9), "is_typed": False}, []),
    "untyped records keep raising": (lambda s: {"taken": 9, "raised": 1, "is_typed": False}, range(9, 200)),
    "a retry succeeds": (lambda s: {"taken": 9, "raised": 3 * (s == 0), "retried": 3 * (s == 70)}, range(70)),
    "a retry fails again": (
        lambda s: {"taken": 9, "raised": {0: 4, 70: 3, 71: 1}.get(s, 0), "retried": {70: 3, 71: 1}.get(s, 0)},
        range(200),
    ),
    "a restart": (lambda s: {"taken": 9, "raised": 3 * (s == 0), "is_first": s == 70}, range(200)),
    "a correction": (lambda s: {"raised": 3 * (s == 0), "is_first": s == 70, "program": str(s >= 70)}, range(70)),
}


@pytest.mark.parametrize("case", CASES)
def test_when_a_part_fails(case):
    counts_at, expected = CASES[case]
    assert failing_seconds(counts_at) == list(expected)


def test_a_pipeline_is_counted_over_all_its_workers_and_apart_from_other_pipelines():
    parts = FailingParts()
    for now in range(0, 20_000, 1000):
        parts.add(report(taken=9), now)
        parts.add(report(taken=3, malformed=3), now + 1)
        parts.add(report(name="averages", taken=3, malformed=3), now + 2)
    assert [part.name for part in parts.failing(20_000)] == ["averages"]


def keyed_report(good=(), bad=(), *, raised=0, **options):
    """Returns a worker's report of records with these keys."""
    tally = KeyTally()
    tally.on_processed(key and key.encode() for key in good)
    for key in bad:
        tally.on_failed(key and key.encode())
    for _ in range(raised):
        tally.on_failed(None, has_raised=True)
    taken = len(good) + len(bad) + raised
    return report(taken=taken, malformed=len(bad), raised=raised, keys=tally.take(), **options)


def fleet(count, prefix="p"):
    return [f"{prefix}{number}" for number in range(count)]


PUMPS = fleet(3)
FLOOD = ["p4"] * 50
KEY_CASES = {
    "one key floods": (lambda s: [(PUMPS, FLOOD)], []),
    "one of two keys floods": (lambda s: [(["p1"], FLOOD)], []),
    "it is alone in its worker, which reports first": (lambda s: [([], FLOOD), (PUMPS * (s > 1), [])], []),
    "the good keys are slow": (lambda s: [(PUMPS * (s % 60 == 0), FLOOD * (s > 20))], []),
    "it recovers": (lambda s: [(PUMPS, FLOOD) if s < 40 else ([*PUMPS, "p4"], [])], []),
    "a tenth of a large fleet floods": (lambda s: [(fleet(450), fleet(50, "bad") * 12)], []),
    "the only key": (lambda s: [([], FLOOD)], range(5, 80)),
    "the only key, with a few good records": (lambda s: [(["p4"], FLOOD * (s % 2 == 0))], range(5, 80)),
    "most keys": (lambda s: [(["good"], PUMPS * 2)], range(5, 80)),
    "most of a large fleet": (lambda s: [(fleet(100), fleet(400, "bad"))], range(80)),
    "all keys begin to fail": (lambda s: [(PUMPS, []) if s < 40 else ([], PUMPS)], range(45, 80)),
    "keys that never repeat begin to fail": (
        lambda s: [([f"order{s}"], []) if s < 40 else ([], [f"order{s}"])],
        range(45, 80),
    ),
    "most records lack a key": (lambda s: [(PUMPS, [None] * 9)], range(80)),
    "a flood hides no failure of records without a key": (lambda s: [(PUMPS, FLOOD + [None] * 9)], range(80)),
}


@pytest.mark.parametrize("app", ["ovens", ""])
@pytest.mark.parametrize("case", KEY_CASES)
def test_a_few_keys_are_a_warning_however_much_they_send(case, app):
    workers_at, expected = KEY_CASES[case]
    parts = FailingParts()
    errors = []
    warnings = []
    for second in range(80):
        for good, bad in workers_at(second):
            parts.add(keyed_report(good, bad, app=app), second * 1000)
        for part in parts.failing(second * 1000):
            (warnings if part.key else errors).append(second)
    assert errors == list(expected)
    assert errors or warnings


def test_a_flood_hides_no_exception():
    parts = FailingParts()
    parts.add(keyed_report(PUMPS, FLOOD, raised=3, error="typo"), 0)
    parts.add(keyed_report(PUMPS, FLOOD, error="SENSOR ERROR"), 1000)
    assert [(part.key, part.error) for part in parts.failing(1000)] == [("", "typo")]


def test_a_changed_program_is_not_blamed_for_a_flood_before_the_good_keys_have_reported():
    parts = FailingParts()
    parts.add(keyed_report(PUMPS, FLOOD), 0)
    parts.add(keyed_report([], FLOOD, program="2", is_first=True), 20_000)
    assert [part.key for part in parts.failing(30_000)] == ["p4"]
    parts.add(keyed_report([], PUMPS, program="2"), 31_000)
    assert [part.key for part in parts.failing(31_000)] == [""]


def test_a_tally_looks_at_a_limited_number_of_records_between_two_reports():
    tally = KeyTally()
    keys = iter([b"p1"] * (RECORDS_MAX + 7))
    tally.on_processed(keys)
    tally.on_processed(keys)
    assert len(list(keys)) == 7
    assert (len(tally.take().processed), tally.take().processed, tally.room) == (1, [], RECORDS_MAX)


def test_a_process_reports_each_failure_without_a_key_once():
    reports = OutcomeReports()
    tally = KeyTally()
    for now in range(2):
        tally.on_failed(None)
        totals = {("rejected", "db"): m.PartOutcomes("db", keys=tally.take())}
        assert [one.parts[0].keys.other_malformed for one in reports.due(totals, now)] == [1]
        reports.on_sent(totals, now)


def test_a_failure_ends_when_the_app_is_stopped_or_has_not_failed_for_a_day():
    parts = FailingParts()
    parts.add(report(raised=3), 0)
    parts.add(report(), failing_parts.QUIET_MS - 1)
    assert parts.failing(failing_parts.QUIET_MS)
    parts.add(report(), failing_parts.QUIET_MS)
    assert not parts.failing(failing_parts.QUIET_MS)
    parts.add(report(raised=3), failing_parts.QUIET_MS)
    assert not parts.failing(failing_parts.QUIET_MS + failing_parts.UNHEARD_MS)


def test_a_process_reports_what_is_new_and_seldom_that_nothing_is():
    reports = OutcomeReports("ovens", "1")

    def send(now, **counts):
        totals = {("rejected", "alarms"): m.PartOutcomes("alarms", error="why", **counts)}
        if due := reports.due(totals, now):
            reports.on_sent(totals, now)
        return [(one.is_first, part.taken, part.raised, part.error) for one in due for part in one.parts]

    assert send(0, taken=5, raised=1) == [(True, 5, 1, "why")]
    assert send(1, taken=7, raised=1) == [(False, 2, 0, "")]
    assert send(2, taken=7, raised=1) == []
    assert send(11, taken=7, raised=1) == [(False, 0, 0, "")]


def test_a_report_makes_the_cluster_unhealthy_and_names_the_remedy():
    site = Scenario(nodes=1)
    site.admin.create_topic("rejected")
    site.admin.call(report(taken=9, raised=3, error="AttributeError: secret"))
    site.admin.call(report(app="", name="archive", taken=9, malformed=9, error="secret"))
    site.cluster.run(2)
    reply = site.admin.call(m.Metadata(include_findings=True))
    assert [(one.code, one.subject, one.command, one.unhealthy) for one in reply.findings] == [
        ("app_failing", "ovens", "zbroker app retry ovens", True),
        ("bridge_failing", "archive", "", True),
    ]
    assert reply.has_unhealthy_finding
    assert all("secret" in one.sentence and "secret" not in without_data(one).sentence for one in reply.findings)


@pytest.mark.parametrize("malformed", [1, 40])
def test_a_bridges_refused_key_outlasts_its_restart_for_a_day(malformed):
    parts = FailingParts()
    parts.add(report(app="", taken=40, malformed=malformed, rejected_key="oven-3"), 0)
    assert [part.key for part in parts.failing(failing_parts.QUIET_MS - 1)] == ["oven-3"]
    assert parts.failing(failing_parts.QUIET_MS) == []


def test_a_rejected_key_is_named_to_administrators_and_leaves_the_cluster_healthy():
    parts = FailingParts()
    parts.add(report(taken=40, malformed=10, rejected_key="oven-3", error="no celsius"), 0)
    [finding] = run_checks(NODE_CHECKS, NodeFacts(node="hall", failing_parts=parts.failing(0)))
    assert (finding.code, finding.unhealthy) == ("app_failing", False)
    assert "'oven-3'" in finding.sentence
    assert "oven-3" not in without_data(finding).sentence


def test_an_app_that_a_deployment_has_left_stopped_is_one_finding_unless_its_owner_has_stopped_it():
    services = ServiceFacts(stopped=[DeclaredService(name="ovens", nodes=["hall"])], stopped_by_owner=["kilns"])
    facts = NodeFacts(node="hall", apps_left_stopped=["kilns", "ovens"], services=services)
    found = run_checks(NODE_CHECKS, facts)
    assert [(one.code, one.subject, one.unhealthy) for one in found] == [("app_not_running", "ovens", True)]


@pytest.mark.parametrize("is_deployed", [True, False])
def test_advice_fits_the_way_in_which_a_node_was_installed(is_deployed):
    def service(name):
        return DeclaredService(name=name, nodes=["store"], is_shared=True)

    services = ServiceFacts(
        stopped=[service("a")],
        files={"hall": [service("a"), service("b"), service("c")], "store": [service("b"), service("c")]},
        contents={"hall": {"b": {"program": "1"}}, "store": {"b": {"program": "2"}}},
        outdated={"store": ["c"]},
        wrong_file="node.yaml",
        available=["hall", "store"],
    )
    facts = NodeFacts(
        node="hall",
        is_deployed=is_deployed,
        services=services,
        never_joined={"office": ""},
        misdirected={"office": ["store"]},
        failing_parts=[FailingPart("ovens", "alarms", "rejected", True, "why")],
    )
    sentences = [one.sentence.lower() for one in run_checks(NODE_CHECKS, facts)]
    assert ["deploy again" in sentence for sentence in sentences] == [is_deployed] * 8
    assert any("reload" in sentence for sentence in sentences) != is_deployed
