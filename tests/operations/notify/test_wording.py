"""`notify` decides by the fields of findings, whatever their wording, and also beside nodes and copies of 0.28."""

from datetime import UTC, datetime
from typing import NamedTuple

import msgspec
import pytest
from msgspec.structs import asdict, replace

from zbroker.client.records import ClusterDescription, Finding
from zbroker.core.metadata.health.checks import NODE_CHECKS, run_checks, without_data
from zbroker.core.metadata.health.node_checks import FailingPart, NodeFacts
from zbroker.core.metadata.health.queue_report import QueueReport
from zbroker.operations.notify.ledger_format import StoredItem, from_stored, to_stored
from zbroker.operations.notify.problems import ProblemId, observe_cluster
from zbroker.operations.notify.reporting_nodes import ReportingNodes
from zbroker.operations.notify.tracker import Entry, ProblemTracker


class ReleasedEntry(NamedTuple):
    """What 0.28 decodes. It discards a ledger that has any other shape."""

    serial: int
    is_open: bool
    sentence: str = ""


RELEASED_LEDGER = list[tuple[ProblemId, ReleasedEntry]]


def finding(code, **facts):
    (found,) = run_checks([check for check in NODE_CHECKS if check.code == code], NodeFacts(node="hall", **facts))
    return Finding(**asdict(found))


def dead(count):
    return finding("queue_dead_jobs", queues=[QueueReport(queue_id="id", name="mail", jobs={"dead": count})])


def lost(count):
    return finding("queue_lost_jobs", queues=[QueueReport(queue_id="id", name="mail", jobs={}, lost=count, lost_ago=0)])


def app_key(number):
    return finding("app_failing", failing_parts=[FailingPart("fleet", "hours", "bad", False, "no", f"van-{number}")])


def bridge_key(number):
    return finding("bridge_failing", failing_parts=[FailingPart("", "hours", "bad", False, "no", f"van-{number}")])


def of_0_28(found):
    return Finding(found.code, found.subject, found.sentence, found.command, found.unhealthy)


class Site:
    """One copy of the command, whose ledger is stored as JSON."""

    def __init__(self):
        self.stored = b"[]"
        self.now = 0
        self.restart()

    def restart(self):
        self.tracker = ProblemTracker(120, ())

    def show(self, found):
        """Returns the kinds of the messages in an hour with a finding."""
        described = ClusterDescription("id", "hall", "node1", 0, (), findings=(found,), can_lose=1)
        seen, kinds = observe_cluster(described, ReportingNodes(), "office", expects_findings=True), []
        for _ in range(12):
            self.now += 300
            self.tracker.observe(seen, self.now, datetime.fromtimestamp(self.now, UTC))
            self.tracker.merge(from_stored(msgspec.json.decode(self.stored, type=list[StoredItem])))
            news = self.tracker.news()
            self.tracker.on_delivered(news)
            self.stored = msgspec.json.encode(to_stored(self.tracker.ledger))
            self.tracker.on_saved()
            kinds += [one.kind for one in news]
        return kinds


growing = pytest.mark.parametrize("make", [dead, lost, app_key, bridge_key])


@growing
@pytest.mark.parametrize("sentence", [None, "etwas stimmt nicht", "queue 'x' has 7 dead jobs"])
def test_growth_is_reported_once_in_any_wording(make, sentence):
    def show(number):
        return site.show(replace(make(number), sentence=sentence, command="") if sentence else make(number))

    site = Site()
    assert [show(1), show(1), show(2)] == [["began"], [], ["grew"]]
    site.restart()
    assert site.show(replace(make(2), sentence="in the next version's words")) == []
    assert show(3) == ["grew"]


@growing
def test_a_finding_that_passes_through_a_node_of_0_28_has_not_grown(make):
    site = Site()
    assert [site.show(one) for one in (make(5), of_0_28(make(5)), make(5))] == [["began"], [], []]


@growing
@pytest.mark.parametrize(("later", "expected"), [(5, []), (6, ["grew"])])
def test_growth_under_a_node_of_0_28_is_reported_after_its_upgrade(make, later, expected):
    site = Site()
    shown = (of_0_28(make(5)), of_0_28(make(later)), make(later), make(later))
    assert [site.show(one) for one in shown] == [["began"], [], expected, []]


@pytest.mark.parametrize(("later", "expected"), [(20, []), (21, ["grew"])])
def test_what_0_28_has_stored_is_honoured(later, expected):
    site = Site()
    text = f"{dead(20).sentence} (since 1969-12-31 23:00:00 UTC or earlier; reported at 0)"
    site.stored = msgspec.json.encode([[["queue_dead_jobs", "mail", ""], [3, True, text]]])
    assert site.show(dead(later)) == expected
    assert [entry.since for entry in site.tracker.ledger.values()] == ["1969-12-31 23:00:00 UTC or earlier"]
    assert [site.show(dead(1)), site.show(dead(2))] == [[], ["grew"]]


def test_0_28_reads_the_ledger_and_its_newer_entry_gets_no_outdated_count():
    name, entry = ProblemId("queue_dead_jobs", "mail"), Entry(3, True, "20 are dead", "noon", 77, failed_jobs=20)
    released = dict(msgspec.json.decode(msgspec.json.encode(to_stored({name: entry})), type=RELEASED_LEDGER))
    assert [one for one in released.values() if one.is_open] == [(3, True, "20 are dead (since noon; reported at 77)")]
    released[name] = ReleasedEntry(4, True, "25 are dead (since noon; reported at 99)")
    items = msgspec.json.decode(msgspec.json.encode(list(released.items())), type=list[StoredItem])
    assert from_stored(items) == {name: Entry(4, True, "25 are dead", "noon", 99)}


def test_a_finding_for_anybody_has_no_key():
    assert "van-1" not in repr(without_data(app_key(1)))


def test_an_entry_is_read_as_written_if_its_time_zone_has_parentheses():
    since = "2027-01-10 09:00:00 Central Standard Time (Mexico)"
    ledger = {ProblemId("node_down", "node1"): Entry(3, True, "node1 is down (since noon)", since, 77)}
    assert from_stored(to_stored(ledger)) == ledger
