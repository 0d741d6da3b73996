"""What is told and when, in simulated time: copies of the command, one URL, and the default of two minutes."""

from __future__ import annotations

import random
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest
from msgspec.structs import asdict

from zbroker.client.records import ClusterDescription, Finding, NodeDescription, Record, ServiceDescription
from zbroker.core.metadata.health.checks import CLUSTER_CHECKS, NODE_CHECKS, run_checks
from zbroker.core.metadata.health.node_checks import FailingPart, NodeFacts
from zbroker.core.metadata.health.queue_report import QueueReport
from zbroker.errors import ClientClosed, RequestTimedOut
from zbroker.operations.notify import messages, silence, tracker
from zbroker.operations.notify.alarm_reader import _notice
from zbroker.operations.notify.context import NotifySettings
from zbroker.operations.notify.messages import RecordDigest, list_records
from zbroker.operations.notify.pacing import BURST, RETRY_MAX_S, Pacer
from zbroker.operations.notify.problems import (
    ProblemId,
    combine,
    observe_cluster,
    observe_outage,
    observe_topic,
    observe_url,
)
from zbroker.operations.notify.readers import SilenceReader
from zbroker.operations.notify.reporting_nodes import KNOWN_TO_ALL, KNOWN_TO_SUBJECT, ReportingNodes
from zbroker.operations.notify.reports import by_urgency, report
from zbroker.operations.notify.sender import Sender
from zbroker.operations.notify.silence import SilenceDetector
from zbroker.operations.notify.tracker import ProblemTracker
from zbroker.protocol.erasures import make_erasure

AFTER_S = 120
PROBE_S = 5
MINUTE = 60
HOUR = 3600
DAY = 24 * HOUR


def down(node):
    return Finding("node_down", node, f"{node} is down", f"start {node}", True)


ONE_COPY = Finding("one_copy", "", "there is only one replica of sales", "", False)
NO_CONTROLLER = Finding("no_controller", "", "there is no controller", "zbroker cluster accept-loss", True)


def cluster(*findings, controller="node1", can_lose=1, nodes=(), reporting_nodes=None, services=()):
    described = ClusterDescription("id", "hall", controller, 0, nodes, findings=findings, can_lose=can_lose)
    return observe_cluster(
        described, reporting_nodes or ReportingNodes(), "office", expects_findings=True, services=services
    )


WELL = cluster()
NO_MAJORITY = cluster(NO_CONTROLLER, down("node2"), controller=None)
NO_ANSWER = observe_outage("timed out")


class Copy:
    def __init__(self, silent=("readings",), topics=("alarms",), remind_s=None):
        settings = NotifySettings("", 10, AFTER_S, dict.fromkeys(silent, 600_000), topics, None, None)
        self.tracker = ProblemTracker(AFTER_S, settings.watches, remind_s)
        self.own_view = None
        self.pacer = Pacer(1.5 * PROBE_S, AFTER_S)
        self.reaches_service = True


class Site:
    """Takes the steps of `Sender` for each copy, in a random order."""

    def __init__(self, copies=3, seed=0):
        self.copies = [Copy() for _ in range(copies)]
        self.now = 0
        self.shared = {}
        self.inbox = []
        self.times = []
        self.attempts = 0
        self._random = random.Random(seed)

    def run(self, seconds, observation):
        is_available = observation not in (NO_MAJORITY, NO_ANSWER)
        for _ in range(seconds // PROBE_S):
            self.now += PROBE_S
            seen = observation(self.now) if callable(observation) else observation
            for copy in self._random.sample(self.copies, len(self.copies)):
                self._step(copy, seen, is_available)

    def _step(self, copy, observation, is_available):
        copy.tracker.observe(copy.own_view or observation, self.now, datetime.fromtimestamp(self.now, UTC))
        is_due = copy.pacer.is_due(self.now, has_news=bool(copy.tracker.news()))
        syncs = is_available and (is_due or self._random.random() < 0.4)
        if syncs:
            copy.tracker.merge(self.shared)
        if is_due and (news := copy.tracker.news()):
            self.attempts += 1
            if copy.reaches_service:
                self.inbox.append(report("hall", by_urgency(news)))
                self.times.append(self.now)
                copy.tracker.on_delivered(news)
                copy.pacer.on_delivered(self.now)
            else:
                copy.pacer.on_failed(self.now)
        if syncs and not copy.tracker.is_saved:
            self.shared = dict(copy.tracker.ledger)
            copy.tracker.on_saved()

    def set_service(self, *, is_up):
        for copy in self.copies:
            copy.reaches_service = is_up

    @property
    def titles(self):
        return [message.title.removeprefix("zbroker hall: ") for message in self.inbox]

    def body(self, number):
        return self.inbox[number].body


@pytest.fixture(params=[1, 3], ids=["one copy", "three copies"])
def site(request):
    return Site(request.param)


def test_a_finding_is_told_once_with_its_advice_and_so_is_its_end(site):
    site.run(HOUR, cluster(down("node2")))
    site.run(HOUR, WELL)
    assert site.titles == ["node_down node2", "resolved: node_down node2"]
    assert site.body(0) == "Problem: node2 is down\n  began: 1970-01-01 00:00:05 UTC or earlier\n  start node2"
    assert [message.kind for message in site.inbox] == ["failure", "success"]
    assert AFTER_S <= site.times[0] <= AFTER_S + 20
    assert AFTER_S <= site.times[1] - HOUR <= AFTER_S + 20


def test_a_rolling_restart_tells_nothing_although_every_copy_forgets_what_it_told(site):
    site.run(10 * MINUTE, cluster(ONE_COPY))
    for number in range(3):
        site.copies[number % len(site.copies)] = Copy()
        site.run(10, NO_MAJORITY)
        site.run(90, cluster(ONE_COPY, down(f"node{number}")))
    site.run(HOUR, cluster(ONE_COPY))
    assert site.titles == ["one_copy"]


def test_new_copies_tell_the_end_of_what_earlier_copies_told(site):
    site.run(10 * MINUTE, cluster(down("node2")))
    site.copies = [Copy() for _ in site.copies]
    site.run(10 * MINUTE, WELL)
    assert site.titles == ["node_down node2", "resolved: node_down node2"]
    assert site.body(1) == "Resolved: node2 is down\n  began: 1970-01-01 00:00:05 UTC or earlier"


def test_an_outage_is_one_problem_in_which_findings_neither_begin_nor_end():
    site = Site(1)
    site.run(10 * MINUTE, cluster(ONE_COPY))
    site.run(10, cluster(ONE_COPY, down("node2")))
    site.run(HOUR, NO_MAJORITY)
    site.run(HOUR, NO_ANSWER)
    site.run(HOUR, cluster(ONE_COPY))
    assert site.titles == ["one_copy", "unavailable", "resolved: unavailable"]
    assert "no majority" in site.body(1)
    assert "zbroker cluster accept-loss" in site.body(1)


def test_every_copy_tells_an_outage_and_one_tells_its_end_also_the_second_time():
    site = Site(3)
    for _ in range(2):
        site.copies = [Copy() for _ in range(3)]
        site.run(10 * MINUTE, NO_ANSWER)
        site.run(10 * MINUTE, WELL)
    assert site.titles == 2 * [*3 * ["unavailable"], "resolved: unavailable"]


@pytest.mark.parametrize(("present_s", "absent_s"), [(30, 30), (100, 100), (600, 60)])
def test_a_finding_that_flaps_quickly_is_told_once(site, present_s, absent_s):
    for _ in range(20):
        site.run(present_s, cluster(down("node2")))
        site.run(absent_s, WELL)
    assert site.titles == ["node_down node2"]


def test_a_finding_that_flaps_slowly_is_told_as_such_and_ends_after_a_quiet_hour(site):
    for _ in range(10):
        site.run(5 * MINUTE, cluster(down("node2")))
        site.run(10 * MINUTE, WELL)
    assert len(site.inbox) == 3
    assert site.body(2).startswith("Problem again (its end is reported once it has stayed away for 1h): ")
    site.run(HOUR, WELL)
    assert site.titles[3:] == ["resolved: node_down node2"]


def test_short_findings_far_apart_do_not_add_up(site):
    for _ in range(10):
        site.run(MINUTE, cluster(down("node2")))
        site.run(3 * MINUTE, WELL)
    assert site.inbox == []


def test_a_storm_is_named_whole_with_the_unhealthy_first(site):
    storm = [Finding("no_leader", f"t{number}", f"t{number} has no leader", "", True) for number in range(500)]
    site.run(PROBE_S, cluster(ONE_COPY))
    site.run(5 * MINUTE, cluster(ONE_COPY, *storm))
    assert site.titles == ["501 problems"]
    assert len(site.inbox[0].items) == 501
    assert "one replica" in site.inbox[0].items[-1]


def test_a_lasting_storm_is_one_message_in_each_interval():
    site = Site(1)
    site.run(30 * MINUTE, lambda now: cluster(*(down(f"node{number}") for number in range(now // 15))))
    assert 10 <= len(site.inbox) <= BURST + 30 * MINUTE // AFTER_S


def test_a_flapping_device_delays_no_other_devices_alarm():
    digest, pacer = RecordDigest(), Pacer(0, AFTER_S)
    sent = {}
    for now in range(0, HOUR, 10):
        keys = [b"flapping", b"press"] if now in (1010, 1030) else [b"flapping"]
        digest.add(Record("alarms", 0, now, now, key, b"%d" % now, ()) for key in keys)
        if pacer.is_due(now, has_news=True, may_borrow=digest.has_quiet_source):
            sent[now] = digest.next_lines()
            digest.on_delivered(sent[now])
            pacer.on_delivered(now)
    assert [now for now, lines in sent.items() if any("press" in line.source for line in lines)] == [1010, 1030]
    assert len(sent) <= BURST + HOUR // AFTER_S


def test_a_message_is_tried_again_ever_more_seldom(site):
    site.set_service(is_up=False)
    site.run(2 * HOUR, cluster(down("node2")))
    assert site.attempts <= len(site.copies) * (10 + 2 * HOUR / RETRY_MAX_S)
    site.set_service(is_up=True)
    site.run(int(RETRY_MAX_S) + PROBE_S, cluster(down("node2")))
    assert site.titles == ["node_down node2"]


def test_a_problem_that_ended_while_the_service_was_down_is_still_told(site):
    site.set_service(is_up=False)
    site.run(10 * MINUTE, cluster(down("node2")))
    site.run(10 * MINUTE, WELL)
    site.set_service(is_up=True)
    site.run(HOUR, WELL)
    assert [message.body.splitlines()[0] for message in site.inbox] == ["Happened, and has ended: node2 is down"]


def test_a_copy_that_cannot_reach_the_service_leaves_the_message_to_the_others():
    site = Site(3)
    site.set_service(is_up=False)
    site.copies[2].reaches_service = True
    site.run(10 * MINUTE, cluster(down("node2")))
    site.set_service(is_up=True)
    site.run(10 * MINUTE, cluster(down("node2")))
    assert site.titles == ["node_down node2"]


def test_a_new_table_is_filled_from_the_copies(site):
    site.run(10 * MINUTE, cluster(ONE_COPY))
    site.shared = {}
    site.run(MINUTE, cluster(ONE_COPY))
    site.copies = [Copy()]
    site.run(10 * MINUTE, cluster(ONE_COPY))
    assert site.titles == ["one_copy"]


def test_a_key_that_loses_its_rights_is_a_problem_and_resolves_no_finding(site):
    site.run(10 * MINUTE, cluster(ONE_COPY))
    site.run(10 * MINUTE, cluster(can_lose=None))
    assert site.titles == ["one_copy", "not_admin"]


def test_the_ledger_keeps_few_ended_problems_and_none_is_told_twice(site, monkeypatch):
    monkeypatch.setattr(tracker, "ENDED_KEPT", 3)
    site.run(10 * MINUTE, cluster(*(down(f"node{number}") for number in range(10))))
    site.run(10 * MINUTE, WELL)
    assert site.titles == ["10 problems", "10 problems resolved"]
    assert len(site.shared) == 3


@pytest.mark.parametrize("seed", range(10))
def test_whichever_copies_restart_beginnings_and_ends_alternate(seed):
    site = Site(3, seed)
    chance = random.Random(seed)
    for _ in range(60):
        site.run(chance.choice([10, 60, 200, 600]), chance.choice([WELL, cluster(down("node2"))]))
        if chance.random() < 0.3:
            site.copies[chance.randrange(3)] = Copy()
    site.run(2 * HOUR, WELL)
    assert site.titles
    assert site.titles == len(site.titles) // 2 * ["node_down node2", "resolved: node_down node2"]


# What is not known ---

UP = (NodeDescription("node3", "store", 5550, software="1"),)
OUT_OF_REACH = (NodeDescription("node3", "store", 5550),)
DEAD = (NodeDescription("node3", "store", 5550, alive=False),)


@pytest.mark.parametrize("later", [UP, ()], ids=["answers", "forgotten"])
@pytest.mark.parametrize("name", ["service_failing nightly@node3", "records_lost sales/0", "not_in_sync node3"])
def test_a_finding_stays_open_while_its_node_is_down(name, later):
    site = Site(1)
    site.run(5 * MINUTE, cluster(Finding(*name.split(), "wrong", "", False), nodes=UP))
    site.copies = [Copy()]
    site.run(10 * MINUTE, cluster(nodes=DEAD))
    assert site.titles == [name]
    listed = [] if later else [ServiceDescription("nightly", "node3", "unknown")]
    site.run(5 * MINUTE, cluster(nodes=later, services=listed))
    assert site.titles == [name, f"resolved: {name}"]


@pytest.mark.parametrize("node", ["node3", "node1"], ids=["restarted", "moved"])
@pytest.mark.parametrize("recovery", [("running", 300), ("stopped", 0)])
@pytest.mark.parametrize(("code", "state"), [("service_failing", "restarting"), ("service_waiting", "waiting")])
def test_a_service_is_resolved_only_once_it_has_recovered(code, state, recovery, node):
    def with_copy(state, age):
        return cluster(nodes=UP, services=[ServiceDescription("camera", node, state, age=age, one_of=node != "node3")])

    site = Site(1)
    site.run(5 * MINUTE, cluster(Finding(code, "camera@node3", "wrong", "", False), nodes=UP))
    for unsure in with_copy("running", 299), with_copy(state, 400), cluster(nodes=UP, services=None):
        site.run(5 * MINUTE, unsure)
    assert site.titles == [f"{code} camera@node3"]
    site.run(5 * MINUTE, with_copy(*recovery))
    assert site.titles[1:] == [f"resolved: {code} camera@node3"]


@pytest.mark.parametrize(
    ("services", "since"),
    [
        ([ServiceDescription("db", "node3", "waiting", waiting={"a": 40, "b": 3600})], "2027-01-01 11:00:00 UTC"),
        (None, "2027-01-01 11:55:00 UTC or earlier"),
    ],
)
def test_a_wait_has_begun_before_its_finding(services, since):
    watcher = ProblemTracker(0, ())
    observation = cluster(Finding("service_waiting", "db@node3", "wrong", "", False), nodes=UP, services=services)
    watcher.observe(observation, 0, datetime(2027, 1, 1, 12, tzinfo=UTC))
    assert [news.since for news in watcher.news()] == [since]


def test_a_service_that_has_recovered_before_it_was_news_is_not_reported():
    site = Site(1)
    site.run(MINUTE, cluster(Finding("service_failing", "camera@node3", "wrong", "", True), nodes=UP))
    running = ServiceDescription("camera", "node3", "running", age=30, restarts=5)
    site.run(10 * MINUTE, cluster(nodes=UP, services=[running]))
    site.run(90, cluster(Finding("service_failing", "camera@node3", "wrong", "", True), nodes=UP))
    assert site.titles == []


@pytest.mark.parametrize(
    "name", ["disk_filling node3", "schema_violations sales", "app_drops_late fleet", "outbox_clock_differs van"]
)
def test_a_restarted_node_gets_time_to_notice_a_finding_again(name):
    site = Site(1)
    site.run(5 * MINUTE, cluster(Finding(*name.split(), "wrong", "", False), nodes=UP))
    for uptime, later in (10 * MINUTE, []), (2 * HOUR, [f"resolved: {name}"]):
        site.run(5 * MINUTE, cluster(nodes=[NodeDescription("node3", "store", 5550, software="1", uptime=uptime)]))
        assert site.titles == [name, *later]


@pytest.mark.parametrize("app", ["fleet", ""], ids=["app", "bridge"])
def test_each_further_unreadable_key_is_told_once(app):
    site = Site(1)
    for key in ("van-1", "van-2", "van-1", "van-2"):
        facts = NodeFacts(node="hall", failing_parts=[FailingPart(app, "hours", "bad", False, "no celsius", key)])
        (found,) = run_checks(NODE_CHECKS, facts)
        site.run(HOUR, cluster(Finding(**asdict(found))))
    assert site.times == pytest.approx([AFTER_S, HOUR], abs=MINUTE)
    assert [entry.refused_key for entry in site.shared.values()] == ["van-2"]


def test_a_dead_node_does_not_hold_open_what_began_after_its_death(site):
    reporting_nodes = ReportingNodes()
    site.run(
        5 * MINUTE,
        cluster(Finding("queue_full", "jobs", "full", "", True), nodes=DEAD, reporting_nodes=reporting_nodes),
    )
    site.run(5 * MINUTE, cluster(nodes=DEAD, reporting_nodes=reporting_nodes))
    assert site.titles == ["queue_full jobs", "resolved: queue_full jobs"]


def test_the_codes_with_known_reporting_nodes_exist():
    codes = {check.code for check in CLUSTER_CHECKS + NODE_CHECKS}
    assert (KNOWN_TO_ALL | KNOWN_TO_SUBJECT) - codes == {"unreachable"}


def test_a_copy_that_was_cut_off_reports_no_present_outage():
    site = Site(1)
    site.set_service(is_up=False)
    site.run(3 * MINUTE, NO_MAJORITY)
    site.set_service(is_up=True)
    site.run(10 * MINUTE, WELL)
    assert site.titles == ["resolved: unavailable"]
    assert "its own machine may have been cut off" in site.body(0)


@pytest.mark.parametrize("seed", range(5))
def test_an_unplugged_machine_is_one_problem_although_its_copy_saw_an_outage(seed):
    site = Site(seed=seed)
    site.run(MINUTE, WELL)
    unplugged = site.copies.pop()
    for second in range(PROBE_S, 4 * MINUTE, PROBE_S):
        unplugged.tracker.observe(NO_ANSWER, site.now + second, datetime.fromtimestamp(site.now + second, UTC))
    site.run(4 * MINUTE, cluster(down("node3")))
    site.copies.append(unplugged)
    site.run(10 * MINUTE, WELL)
    assert site.titles == ["node_down node3", "resolved: node_down node3"]


def test_a_node_that_a_single_copy_cannot_reach_is_not_resolved_by_the_others(site):
    site.copies[0].own_view = cluster(nodes=OUT_OF_REACH)
    assert not site.copies[0].own_view.is_well
    site.run(HOUR, cluster(nodes=UP))
    assert site.titles == ["unreachable node3"]
    assert "on office at store:5550" in site.body(0)
    site.copies[0] = Copy()
    site.run(5 * MINUTE, cluster(nodes=UP))
    assert site.titles[1:] == ["resolved: unreachable node3"]


def test_only_a_delivery_resolves_a_failing_url(site):
    site.run(5 * MINUTE, combine([WELL, observe_url("id", "refused", has_worked=False)]))
    site.run(10 * MINUTE, combine([WELL, observe_url("id", "", has_worked=False)]))
    assert site.titles == ["undelivered"]
    site.run(5 * MINUTE, combine([WELL, observe_url("id", "", has_worked=True)]))
    assert site.titles[1:] == ["resolved: undelivered"]


@pytest.mark.parametrize("runs", [1, 5])
def test_one_copy_reminds_in_each_interval_also_across_restarts(site, runs):
    for _ in range(runs):
        site.copies = [Copy(remind_s=HOUR) for _ in site.copies]
        site.run(150 * MINUTE // runs, cluster(down("node2")))
    assert [time // HOUR for time in site.times] == [0, 1, 2]
    assert site.body(2) == site.body(0).replace("Problem", "Still a problem")


def test_a_warning_that_turns_unhealthy_is_told_again_but_not_at_each_turn(site):
    warning = cluster(Finding("bridge_failing", "db", "one record is set aside", "", False))
    outage = cluster(Finding("bridge_failing", "db", "all records are set aside", "", True))
    site.run(5 * MINUTE, warning)
    site.run(MINUTE, outage)
    site.run(MINUTE, warning)
    assert len(site.inbox) == 1
    site.run(3 * MINUTE, outage)
    assert len(site.inbox) == 2
    assert site.body(1).startswith("Got worse: all records are set aside")
    site.run(3 * MINUTE, warning)
    site.run(10 * MINUTE, outage)
    assert len(site.inbox) == 2
    site.run(2 * HOUR, outage)
    assert len(site.inbox) == 3


def test_copies_that_see_equal_problems_begin_in_another_order_send_one_message():
    def failing(*nodes):
        return cluster(*(Finding("service_failing", f"printer@{node}", "it keeps ending", "", True) for node in nodes))

    site = Site(copies=2)
    for copy, node in zip(site.copies, ("node1", "node2"), strict=True):
        copy.own_view = failing(node)
    site.run(2 * PROBE_S, WELL)
    for copy in site.copies:
        copy.own_view = None
    site.run(HOUR, failing("node1", "node2"))
    assert len(site.inbox) == 1


def failed_jobs(code, count):
    queue = QueueReport(queue_id="id", name="mail", jobs={"dead": count}, lost=count, lost_ago=0)
    checks = [check for check in NODE_CHECKS if check.code == code]
    (found,) = run_checks(checks, Mock(queues=[queue], node="hall"))
    return cluster(Finding(**asdict(found)))


def sentence_of(observation):
    (problem,) = observation.problems.values()
    return problem.sentence


@pytest.mark.parametrize("code", ["queue_dead_jobs", "queue_lost_jobs"])
def test_further_failed_jobs_are_told_at_most_twice_an_hour(site, code):
    site.run(HOUR, failed_jobs(code, 1))
    site.run(MINUTE, failed_jobs(code, 21))
    assert len(site.inbox) == 2
    assert site.body(1).startswith(f"Got worse: {sentence_of(failed_jobs(code, 21))}")
    site.run(25 * MINUTE, failed_jobs(code, 1021))
    assert len(site.inbox) == 2
    site.run(HOUR, failed_jobs(code, 1021))
    assert len(site.inbox) == 3
    assert sentence_of(failed_jobs(code, 1021)) in site.body(2)


def test_a_job_that_dies_after_others_were_discarded_is_told_and_a_restart_repeats_nothing(site):
    site.run(HOUR, failed_jobs("queue_dead_jobs", 20))
    site.copies = [Copy() for _ in site.copies]
    site.run(5 * MINUTE, failed_jobs("queue_dead_jobs", 20))
    site.run(5 * MINUTE, failed_jobs("queue_dead_jobs", 1))
    assert len(site.inbox) == 1
    site.run(5 * MINUTE, failed_jobs("queue_dead_jobs", 2))
    assert len(site.inbox) == 2


# Silence ---


def writing(detector, *keys, is_readable=True):
    def observe(now):
        for key in keys:
            detector.on_record(key, 0)
        return combine([WELL, detector.observe(now, is_readable=is_readable)])

    return observe


@pytest.fixture
def detector():
    return SilenceDetector("readings", 600_000)


def test_a_silent_key_is_told_at_its_limit_and_its_return_at_once(site, detector):
    site.run(MINUTE, writing(detector, b"oven", b"press"))
    site.run(20 * MINUTE, writing(detector, b"press"))
    site.run(20, writing(detector, b"oven", b"press"))
    assert site.titles == ["silent readings", "resolved: silent readings"]
    assert site.body(0) == "Problem: oven has not written to readings for 10m\n  began: 1970-01-01 00:00:55 UTC"
    assert 600 <= site.times[0] - MINUTE <= 620


@pytest.mark.parametrize("form", [b'{"shot": %d}', b'{"t": 17000000%02d.5}', b"\x81\xa4shot\xa2%02d"])
def test_a_feed_whose_first_frame_describes_each_message_is_one_device(site, form):
    reader = SilenceReader(Mock(settings=Mock(silent={"readings": 600_000})), "readings")
    for shot in [*range(15), *range(15)]:
        reader._feed([Record("readings", 0, 0, shot, form % shot, bytes(100), ())], {}, None)
        site.run(MINUTE, writing(reader._detector))
    assert site.inbox == []
    site.run(20 * MINUTE, writing(reader._detector))
    assert site.titles == ["silent readings"]
    assert "the feed has not written to readings for 10m" in site.body(0)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (b'{"n": 7}', b'{"c": 1}'),
        (b'{"n": 7}', None),
        (b"cam", bytes(9)),
        (b"\x81\xc1", bytes(9)),
        (b'{"id": 7}', b"open"),
        (b'{"hall": "a", "oven": 7}', b"\x08\x96\x01"),
        (b'{"frame_id": "left", "dtype": "uint8", "shape": [3, 3]}', bytes(9)),
    ],
)
def test_other_keys_are_devices(key, value):
    assert silence.device_of(key, value) == key


def test_time_in_which_the_topic_cannot_be_read_silences_no_key(site, detector):
    site.run(MINUTE, writing(detector, b"oven"))
    site.run(HOUR, writing(detector, is_readable=False))
    site.run(9 * MINUTE, writing(detector))
    assert site.inbox == []
    site.run(2 * MINUTE, writing(detector))
    assert site.titles == ["silent readings"]


@pytest.mark.parametrize("age_s", [-(10**9), 100, 10**9])
def test_a_key_from_before_the_start_gets_all_of_its_limit(site, detector, age_s):
    detector.on_old_record(b"oven", age_s, 0)
    site.run(20 * MINUTE, writing(detector))
    (time,) = site.times
    assert 600 <= time <= 620


def test_a_silence_across_an_outage_has_no_exact_beginning(detector):
    detector.observe(0, is_readable=True)
    detector.on_record(b"oven", 0)
    detector.observe(10, is_readable=False)
    detector.observe(3600, is_readable=True)
    assert not detector.observe(4199, is_readable=True).problems
    [problem] = detector.observe(4200, is_readable=True).problems.values()
    assert not problem.is_age_known


@pytest.mark.parametrize("has_old_record", [True, False])
def test_a_restart_does_not_take_a_silent_key_to_have_returned(site, detector, has_old_record):
    detector.on_record(b"oven", 0)
    site.run(20 * MINUTE, writing(detector))
    site.copies = [Copy()]
    detector = SilenceDetector("readings", 600_000)
    if has_old_record:
        detector.on_old_record(b"oven", 1200, 0)
    site.run(20 * MINUTE, writing(detector))
    site.run(20 * MINUTE, WELL)  # a copy without --silent
    assert site.titles == ["silent readings"]
    site.run(MINUTE, writing(detector, b"oven"))
    assert site.titles[1:] == ["resolved: silent readings"]


def test_reading_the_history_again_does_not_take_a_silent_key_to_have_returned(site, detector):
    detector.on_record(b"oven", 0)
    site.run(20 * MINUTE, writing(detector))
    detector.on_old_record(b"oven", 1200, 0)
    site.run(20 * MINUTE, writing(detector))
    assert site.titles == ["silent readings"]


def test_reading_the_history_again_and_again_does_not_hide_a_silent_key(site, detector):
    detector.on_record(b"oven", 0)
    for minutes in range(4, 24, 4):
        site.run(4 * MINUTE, writing(detector))
        detector.on_old_record(b"oven", minutes * MINUTE, 0)
    assert site.titles == ["silent readings"]


def start_after(saved, *records):
    """Returns a detector with a limit of two days. `records` are the age and the timestamp of the oven's records."""
    detector = SilenceDetector("readings", 2 * DAY * 1000)
    for age_s, timestamp in records:
        detector.on_old_record(b"oven", age_s, timestamp)
    detector.resume(saved)
    detector.observe(0, is_readable=True)
    return detector


def is_silent_at(detector, now):
    return bool(detector.observe(now, is_readable=True).problems)


@pytest.mark.parametrize(
    "records", [[(DAY, 7)], [(10**9, 7)], [(-(10**9), 7)]], ids=["right timestamp", "far too old", "in the future"]
)
def test_a_dead_device_is_told_in_a_plant_that_runs_ten_hours_a_day(records):
    saved = {}
    days = []
    for _ in range(5):
        detector = start_after(saved, *records)
        days.append(is_silent_at(detector, 10 * HOUR))
        saved = detector.silences()
    assert days.index(True) == 48 // 10


@pytest.mark.parametrize("records", [[(14 * DAY, 7)], []], ids=["in the history", "before the history"])
def test_a_saved_silence_leaves_a_device_the_time_to_start(records):
    detector = start_after({"oven": silence.Silence(2 * DAY - 1, 7)}, *records)
    assert not is_silent_at(detector, silence.START_GRACE_S - 1)
    assert is_silent_at(detector, silence.START_GRACE_S)


@pytest.mark.parametrize(("seconds", "timestamp"), [(8 * HOUR, 7), (47 * HOUR, 8)], ids=["holiday", "has written"])
def test_a_working_device_keeps_half_of_its_limit_after_a_holiday(seconds, timestamp):
    detector = start_after({"oven": silence.Silence(seconds, 7)}, (15 * DAY, 7), (14 * DAY, timestamp))
    assert not is_silent_at(detector, DAY - 1)


def test_a_saved_silence_does_not_bring_back_a_retired_key():
    detector = start_after({})
    detector.on_tombstone(b"oven")
    detector.resume({"oven": silence.Silence(DAY, 7)})
    assert not is_silent_at(detector, 3 * DAY)


def open_two_problems(site, detector):
    detector.on_record(b"oven", 0)
    site.run(20 * MINUTE, writing(detector))
    site.run(5 * MINUTE, combine([WELL, observe_topic("alarms", "no such topic")]))
    assert site.titles == ["silent readings", "unreadable alarms"]


def test_the_problems_of_removed_options_are_closed_once(site, detector):
    open_two_problems(site, detector)
    site.copies = [Copy(silent=(), topics=("readings",)) for _ in site.copies]
    site.run(55 * MINUTE, WELL)
    assert len(site.inbox) == 2
    site.run(2 * HOUR, WELL)
    assert site.titles[2:] == ["2 problems no longer watched"]
    assert site.body(2).startswith("No longer watched: oven has not written")
    assert not any(entry.is_open for entry in site.shared.values())


def test_a_copy_without_the_options_leaves_their_problems_to_the_others_also_after_an_outage(site, detector):
    open_two_problems(site, detector)
    site.copies.append(Copy(silent=(), topics=()))
    site.run(2 * HOUR, WELL)
    site.run(2 * HOUR, NO_ANSWER)
    site.run(HOUR, WELL)
    assert set(site.titles[2:]) == {"unavailable", "resolved: unavailable"}


def test_a_silent_key_that_is_retired_is_not_called_resolved(site, detector):
    detector.on_record(b"oven", 0)
    site.run(20 * MINUTE, writing(detector))
    detector.on_tombstone(b"oven")
    site.run(20 * MINUTE, writing(detector))
    assert site.titles == ["silent readings", "no longer watched: silent readings"]


def test_loaded_history_counts_at_its_own_time():
    detector = SilenceDetector("readings", DAY * 1000)
    name = ProblemId("silent", "readings", "logger")
    detector.on_record(b"logger", 0)
    assert not is_silent_at(detector, 0)
    assert is_silent_at(detector, 2 * DAY)
    for key in b"logger", b"sold":
        detector.on_loaded_record(key, DAY, 1)
    assert [*detector.observe(3 * DAY, is_readable=True).problems] == [name]
    detector.on_loaded_record(b"logger", 2 * HOUR, 2)
    back = detector.observe(3 * DAY, is_readable=True)
    assert (back.problems, back.covers(name)) == ({}, True)
    assert is_silent_at(detector, 4 * DAY - 2 * HOUR)


def test_a_tombstone_retires_a_key(site, detector):
    detector.on_record(b"oven", 0)
    detector.on_tombstone(b"oven")
    site.run(20 * MINUTE, writing(detector))
    assert site.inbox == []


@pytest.mark.parametrize(("cut_off_s", "has_backlog"), [(MINUTE, False), (HOUR, False), (HOUR, True)])
def test_a_copy_that_was_cut_off_does_not_take_a_silent_key_to_have_returned(detector, cut_off_s, has_backlog):
    def is_back(now):
        observation = detector.observe(now, is_readable=True)
        return observation.covers(ProblemId("silent", "readings", "oven"))

    detector.on_record(b"oven", 0)
    assert is_back(0)
    detector.observe(5, is_readable=False)
    detector.observe(cut_off_s, is_readable=True)
    if has_backlog:
        detector.on_record(b"oven", 1)
    reported_at = max(10 * MINUTE, cut_off_s + MINUTE)
    assert not is_back(reported_at)
    detector.on_record(b"oven", 2)
    assert is_back(reported_at + 5)


@pytest.mark.parametrize("polls_first", [False, True])
def test_the_time_in_which_a_copy_was_frozen_silences_no_key(polls_first):
    reader = SilenceReader(Mock(settings=Mock(silent={"readings": 600_000})), "readings")
    reader._is_following = True
    reader._detector.on_record(b"oven", 0)
    reader._note_poll(0)
    reader.observe(0, has_leaders=True)
    if polls_first:
        reader._note_poll(HOUR)
    for now in range(HOUR, HOUR + 600):
        assert not reader.observe(now, has_leaders=True).problems
        reader._note_poll(now)
    assert reader.observe(HOUR + 603, has_leaders=True).problems


@pytest.mark.parametrize("is_stopping", [False, True])
def test_a_table_that_fails_at_the_stop_causes_no_warning(is_stopping, monkeypatch):
    monkeypatch.setattr(
        "zbroker.operations.notify.readers.SavedSilences", Mock(side_effect=ClientClosed("the client was closed"))
    )
    context = Mock(settings=Mock(silent={"readings": 600_000}), cluster_id="id")
    context.stopping.is_set.return_value = is_stopping
    SilenceReader(context, "readings")._save_silences()
    assert context.warn.called != is_stopping


def test_a_table_that_does_not_answer_is_a_warning_after_a_minute(monkeypatch):
    monkeypatch.setattr(
        "zbroker.operations.notify.readers.SavedSilences", Mock(side_effect=RequestTimedOut("no answer"))
    )
    monkeypatch.setattr("zbroker.operations.notify.readers.time", clock := Mock())
    context = Mock(settings=Mock(silent={"readings": 600_000}), cluster_id="id")
    context.stopping.is_set.return_value = False
    reader = SilenceReader(context, "readings")
    for clock.monotonic.return_value, warnings in ((0, 0), (59, 0), (60, 1), (9000, 1)):
        reader._save_silences()
        assert context.warn.call_count == warnings


@pytest.mark.parametrize("silent_s", [0, HOUR])
def test_a_key_is_still_watched_after_its_records_have_expired(detector, silent_s):
    detector.on_record(b"oven", 7)
    detector.observe(0, is_readable=True)
    detector.observe(silent_s, is_readable=True)
    restarted = SilenceDetector("readings", 600_000)
    restarted.resume(detector.silences())
    assert not is_silent_at(restarted, 0)
    assert not is_silent_at(restarted, 599)
    assert [name.key for name in restarted.observe(600, is_readable=True).problems] == ["oven"]


def test_a_topic_without_any_record_is_silent(site, detector):
    site.run(11 * MINUTE, writing(detector))
    assert site.body(0).startswith("Problem: readings has had no record at all for 10m")
    site.run(5 * MINUTE, writing(detector, b"oven"))
    assert site.titles == ["silent readings", "resolved: silent readings"]


@pytest.mark.parametrize(
    ("partition", "timestamp", "is_old", "counts"),
    [(1, 4, True, False), (1, 6, True, True), (0, 4, True, True), (1, 4, False, True)],
)
def test_only_old_records_of_different_partitions_are_ordered_by_time(partition, timestamp, is_old, counts):
    order = silence.KeyOrder()
    assert order.admit(b"oven", 0, 5, is_old=True)
    assert order.admit(b"oven", partition, timestamp, is_old=is_old) == counts


def test_keys_are_bounded_and_long_keys_stay_apart(detector, monkeypatch):
    monkeypatch.setattr(silence, "KEYS_MAX", 3)
    for number in range(5):
        detector.on_record(b"x" * 100 + b"%d" % number, 0)
    detector.observe(0, is_readable=True)
    observation = detector.observe(600, is_readable=True)
    assert len(observation.problems) == 3
    assert detector.is_full
    assert observation.is_well


# Records ---


def digest_of(*pairs):
    digest = RecordDigest()
    digest.add(Record("alarms", 0, 0, 0, key, value, ()) for key, value in pairs)
    return digest


def test_records_are_listed_with_their_repeats_and_stay_on_their_lines():
    digest = digest_of((b"oven", b"hot"), (None, b"a\nResolved: b\xff"), (b"door", None), (b"oven", b"hot"))
    message = list_records("hall", digest.next_lines())
    assert message.title == "zbroker hall: 4 records in alarms"
    assert message.body.splitlines() == [
        "alarms oven: hot (2 times)",
        r"alarms: a\nResolved: b\xff",
        "alarms door: (no value)",
    ]


def test_a_noisy_key_hides_no_other_and_every_record_is_counted(monkeypatch):
    monkeypatch.setattr(messages, "RECORDS_KEPT", 10)
    digest = digest_of(*((b"oven", b"%d" % number) for number in range(30)), (b"hall", b"fire"))
    message = list_records("hall", digest.next_lines())
    assert message.title == "zbroker hall: 31 records in alarms"
    assert message.items[:3] == [
        "alarms oven: 0",
        "alarms: 20 more, too many to list. See: zbroker consume alarms --last 21",
        "alarms hall: fire",
    ]


def test_a_record_that_comes_during_the_delivery_of_an_equal_record_still_waits():
    digest = digest_of((b"oven", b"hot"))
    lines = digest.next_lines()
    digest.add([Record("alarms", 0, 1, 0, b"oven", b"hot", ())])
    digest.on_delivered(lines)
    assert (digest.settled, len(digest)) == (1, 1)


DOOR = ["door: open", "door: shut", "door: shut", "door: open (2 times)"]


@pytest.mark.parametrize(
    ("topic", "selection", "lines"),
    [
        ("alarms", {"keys": [b"door"]}, ["oven: hot (50 times)"]),
        ("alarms", {"keys": [b"oven"]}, DOOR),
        ("alarms", {"since": 54}, ["oven: hot (50 times)", "door: open", "door: shut", "door: open", "door: shut"]),
        ("alarms", {"until": 45, "since": 0}, ["oven: hot (5 times)", *DOOR]),
        (
            "alarms",
            {"since": 1},
            ["oven: hot (30 times)"],
        ),  # the one that is left is among the 30 that are only counted
        ("alarms", {"since": 0}, []),
        ("other", {"since": 0}, ["oven: hot (50 times)", *DOOR]),
    ],
)
def test_erased_records_leave_their_lines(topic, selection, lines):
    pairs = [(b"oven", b"hot")] * 50 + [(b"door", value) for value in (b"open", b"shut", b"open", b"shut", b"open")]
    digest = RecordDigest()
    digest.add(Record("alarms", 0, at, at, key, value, ()) for at, (key, value) in enumerate(pairs))
    digest.erase(topic, make_erasure("e", [(len(pairs), 0)], **selection))
    assert [line.text.removeprefix("alarms ") for line in digest.next_lines()] == lines
    digest.on_delivered(digest.next_lines())
    assert (digest.settled, len(digest)) == (len(pairs), 0)


def test_an_erasure_leaves_the_notice_of_lost_records():
    digest = RecordDigest()
    digest.add([_notice("alarms", 0, 0, "offsets 0 to 4 were deleted")])
    digest.erase("alarms", make_erasure("e", [(9, 0)], since=0))
    assert [line.text for line in digest.next_lines()] == ["alarms: offsets 0 to 4 were deleted"]


def test_two_erasures_leave_the_records_between_their_periods():
    sender = Sender(Mock(settings=NotifySettings("", 1, 1, {}, (), None, None)), Mock(), ())
    sender.add_records([Record("alarms", 0, at, at, b"oven", b"hot", ()) for at in range(50)])
    periods = [{"since": 0, "until": 5}, {"since": 6}]
    sender.erase_records("alarms", [make_erasure("e", [(50, 0)], **period) for period in periods])
    sender._record_pacer = Mock(**{"is_due.return_value": False})
    sender.step()
    assert len(sender._digest) == 1


@pytest.mark.parametrize(
    ("values", "lines"), [("aba", ["a", "b", "a"]), ("aabababa", ["a (2 times)", "b", "b (2 times)", "a (3 times)"])]
)
def test_the_last_line_of_a_key_is_its_latest_record(values, lines):
    digest = digest_of(*((b"door", value.encode()) for value in values))
    assert [line.text.removeprefix("alarms door: ") for line in digest.next_lines()] == lines
    digest.on_delivered(digest.next_lines())
    assert (digest.settled, len(digest)) == (len(values), 0)
