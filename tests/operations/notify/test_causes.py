"""One cause gives one message, and no problem is lost by being grouped. In simulated time."""

import random

import pytest
from msgspec.structs import replace
from operations.notify.test_decisions import AFTER_S, HOUR, MINUTE, NO_ANSWER, PROBE_S, WELL, Copy, Site

from zbroker.client import causes
from zbroker.client.causes import group_by_cause, needs_services
from zbroker.client.records import ClusterDescription, Finding, NodeDescription, ServiceDescription, UnhealthyPartition
from zbroker.core.metadata.health.checks import CLUSTER_CHECKS, NODE_CHECKS
from zbroker.operations.notify import tracker
from zbroker.operations.notify.problems import observe_cluster
from zbroker.operations.notify.reporting_nodes import ReportingNodes

CHECKS = {check.code: check for check in (*CLUSTER_CHECKS, *NODE_CHECKS)}
HOSTS = {"n1": "hall", "n2": "store", "n3": "office", "n4": "office"}
SERVICES = [
    ServiceDescription("camera", "n1", "unknown"),
    ServiceDescription("app", "n1", "unknown"),
    ServiceDescription("app", "n2", "standby"),
]
MACHINE_DOWN = ("no_leader sales", "node_down n1", "service_not_running camera")


def finding(name):
    code, _, subject = name.partition(" ")
    return Finding(code, subject, f"<{name}>", "", CHECKS[code].unhealthy)


def described(*names):
    nodes = [
        NodeDescription(node, host, 1, alive=f"node_down {node}" not in names, software="1", uptime=24 * HOUR)
        for node, host in HOSTS.items()
    ]
    sales = UnhealthyPartition("sales", 0, None, ("n1",), ("n1",), True, False, False, waiting_for=("n1",))
    return ClusterDescription("id", "hall", "n2", 0, nodes, (sales,), tuple(map(finding, names)), can_lose=0)


def seen(*names):
    return observe_cluster(described(*names), ReportingNodes(), "office", expects_findings=True, services=SERVICES)


def grouped(*names):
    groups = group_by_cause(described(*names), SERVICES)
    return [[one.sentence[1:-1] for one in (cause, *consequences)] for cause, consequences in groups.items()]


@pytest.mark.parametrize(
    "group",
    [
        ["node_down n1", "no_leader sales", "service_not_running camera"],
        ["disk_stalled n1", "node_down n1", "no_leader sales"],
        ["disk_full n2", "not_in_sync n2"],
        ["no_controller", "mqtt_not_serving n1"],
        ["node_down n1", "no_leader sales", "mqtt_not_serving n2"],
        ["files_differ", "services_differ app", "services_differ camera"],
        ["services_not_reloaded n1", "services_differ app"],
        ["service_failing app@n1", "service_not_running app"],
        ["queue_full jobs", "queue_dead_jobs jobs", "queue_holds_retention jobs"],
        ["clocks_differ", "app_drops_late app"],
    ],
    ids=lambda group: group[0],
)
def test_consequences_are_grouped_under_their_cause_in_any_order(group):
    assert grouped(*group) == [group]
    assert grouped(*group[1:], group[0]) == [group]


@pytest.mark.parametrize(
    "group",
    [
        ["node_down n3", "node_down n4"],
        ["services_differ app", "services_differ camera", "services_differ notify"],
        ["service_waiting notify@n1", "service_waiting notify@n2"],
    ],
    ids=lambda group: group[0],
)
def test_the_first_of_equal_findings_stands_for_their_cause(group):
    assert grouped(*group) == [group]


@pytest.mark.parametrize(
    "names",
    [
        ["node_down n1", "node_down n2"],
        ["node_down n2", "no_leader sales", "service_not_running camera"],
        ["node_down n1", "service_not_running app", "disk_full n2"],
        ["service_failing app@n1", "service_failing camera@n1"],
    ],
    ids=" ".join,
)
def test_findings_with_separate_causes_stay_separate(names):
    assert grouped(*names) == [[name] for name in names]


def test_the_services_are_needed_only_if_one_runs_nowhere_while_a_node_is_down():
    assert needs_services(described(*MACHINE_DOWN))
    assert not needs_services(described("node_down n1"))
    assert not needs_services(described("service_not_running camera"))


def test_the_tables_name_real_codes():
    codes = {*causes.ONE_DEPLOYMENT, *causes.ONE_SERVICE}
    for table in (causes.CAUSES_WITH_SAME_SUBJECT, causes.CAUSES_WITH_ANY_SUBJECT):
        codes.update(table, *table.values())
    assert codes <= CHECKS.keys()


def test_any_findings_are_each_listed_once_and_no_warning_hides_an_unhealthy_finding():
    chance = random.Random(1)
    names = [f"{code} {subject}" for code in CHECKS for subject in ("n1", "n3", "n4", "sales", "app", "app@n1")]
    for _ in range(200):
        cluster = described(*chance.sample(names, 30))
        groups = group_by_cause(cluster, SERVICES)
        listed = [one for cause, consequences in groups.items() for one in (cause, *consequences)]
        assert sorted(listed, key=repr) == sorted(cluster.findings, key=repr)
        assert all(cause.unhealthy or not one.unhealthy for cause in groups for one in groups[cause])


@pytest.fixture(params=[1, 3], ids=["one copy", "three copies"])
def site(request):
    site = Site(request.param)
    site.run(MINUTE, WELL)
    return site


def test_a_machine_that_is_down_gives_one_message_with_its_consequences_and_one_at_its_end(site):
    site.run(30, seen("no_leader sales"))
    site.run(MINUTE, seen("no_leader sales", "node_down n1"))
    site.run(10 * MINUTE, seen(*MACHINE_DOWN))
    site.copies[0] = Copy()
    site.run(10 * MINUTE, seen(*MACHINE_DOWN))
    site.run(MINUTE, seen("not_in_sync n1", "no_leader sales", "service_not_running camera"))
    site.run(10 * MINUTE, WELL)
    assert site.titles == ["node_down n1", "resolved: node_down n1"]
    assert site.body(0).endswith("\n  also: <no_leader sales>\n  also: <service_not_running camera>")
    assert "also" not in site.body(1)


def test_a_consequence_that_outlasts_its_cause_is_sent_with_the_end_of_the_cause(site):
    site.run(10 * MINUTE, seen(*MACHINE_DOWN))
    site.run(10 * MINUTE, seen("no_leader sales"))
    site.run(10 * MINUTE, WELL)
    assert site.titles == ["node_down n1", "1 problem, 1 problem resolved", "resolved: no_leader sales"]
    assert site.body(1).startswith("Problem: <no_leader sales>\n  began: 1970-01-01 00:01:05")


def test_a_consequence_that_begins_much_later_is_news(site):
    site.run(15 * MINUTE, seen("node_down n1"))
    site.run(5 * MINUTE, seen("node_down n1", "no_leader sales"))
    assert site.titles == ["node_down n1", "no_leader sales"]


def test_a_service_that_fails_on_one_node_after_another_gives_one_message(site):
    site.run(15 * MINUTE, seen("service_failing app@n2"))
    site.run(15 * MINUTE, seen("service_failing app@n1", "service_failing app@n2"))
    assert site.titles == ["service_failing app@n2"]


def test_a_long_list_of_consequences_is_cut(site):
    site.run(5 * MINUTE, seen("files_differ", *(f"services_differ s{number}" for number in range(25))))
    assert site.body(0).count("also: <") == 10
    assert site.body(0).endswith("also: 15 more, which `zbroker cluster status` lists")


def test_an_undelivered_problem_that_may_be_over_is_not_sent_as_open_but_once_as_past(site):
    site.set_service(is_up=False)
    site.run(5 * MINUTE, seen(*MACHINE_DOWN))
    site.set_service(is_up=True)
    site.run(10 * MINUTE, NO_ANSWER)
    site.run(10 * MINUTE, WELL)
    (about_it,) = [item for message in site.inbox for item in message.items if "node_down" in item]
    assert about_it.startswith("Happened, and has ended: <node_down n1>")
    assert "also: <no_leader sales>" in about_it


NAMES = (
    *MACHINE_DOWN, "disk_stalled n1", "disk_full n1", "not_in_sync n1", "node_down n3", "node_down n4", "files_differ",
    "services_differ app", "services_differ camera", "services_not_reloaded n1",
)  # fmt: skip


def run_history(seed):
    """Checks that a problem which has long been present is open for the recipient, or one of its group is."""
    chance = random.Random(seed)
    site = Site(chance.choice([1, 3]), seed)
    present = set()
    for _ in range(12):
        present ^= set(chance.sample(NAMES, chance.choice([1, 2, 5])))
        if chance.random() < 0.2:
            site.copies[0] = Copy()
        seconds = chance.choice([PROBE_S, MINUTE, 5 * AFTER_S])
        site.run(seconds, seen(*sorted(present)))
        if seconds > MINUTE:
            for group in grouped(*sorted(present)):
                assert open_problems(site) & set(group), f"lost: {group}"
    site.run(HOUR + 10 * MINUTE, WELL)
    assert not open_problems(site)


def open_problems(site):
    labels = {}
    for message in site.inbox:
        for item in message.items:
            label, _, rest = item.partition(": <")
            labels[rest.partition(">")[0]] = label
    return {name for name, label in labels.items() if label.startswith("Problem")}


@pytest.mark.parametrize("seeds", [range(8), pytest.param(range(8, 500), marks=pytest.mark.long)], ids=["few", "many"])
def test_no_problem_is_lost_by_being_grouped(seeds):
    for seed in seeds:
        print("seed", seed)
        run_history(seed)


def test_a_consequence_that_is_never_sent_is_noticed(monkeypatch):
    def stay_silent(episode, _cause, **_):
        episode.wait_s = float("inf")

    monkeypatch.setattr(tracker._Episode, "follow", stay_silent)
    with pytest.raises(AssertionError, match="lost"):
        test_no_problem_is_lost_by_being_grouped(range(20))


def test_mqtt_servers_that_wait_for_one_thing_are_one_cause_with_its_command():
    waiting = [finding(f"mqtt_not_serving n{number}") for number in (1, 3)]
    active = Finding("mqtt_not_serving", "n2", "the topic mqtt does not exist", "zbroker mqtt init", True)
    stalled = finding("disk_stalled n4")
    for findings, groups in [
        ((waiting[0], active, waiting[1], stalled), {active: waiting, stalled: []}),
        (tuple(waiting), {waiting[0]: waiting[1:]}),
    ]:
        assert group_by_cause(replace(described(), findings=findings)) == groups
