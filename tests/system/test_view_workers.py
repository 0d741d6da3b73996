"""The nodes miss a view's worker, and blame no worker for their own faults, in simulated time."""

import pytest
from simulation.scenario import Scenario

from zbroker.core.broker.health import view_workers
from zbroker.data.views.definition import Definition, encode_note
from zbroker.protocol import messages as m

pytestmark = pytest.mark.slow

SILENT_S = 4


@pytest.fixture(autouse=True)
def short_limit(monkeypatch):
    monkeypatch.setattr(view_workers, "SILENT_S", SILENT_S)


class Site(Scenario):
    """A cluster with the view `v` of the topic `t`."""

    def __init__(self, nodes, worker="running", every=0):
        super().__init__(nodes=nodes)
        self.admin.create_topic("v")
        self.commit(worker, every)

    @property
    def coordinator(self):
        name = self.admin.call(m.FindCoordinator(group="v")).node
        return next(machine for machine in self.cluster.up if machine.name == name)

    def commit(self, worker, every=0):
        note = encode_note(Definition("from t", every=every), 1, 0, worker=worker)
        offset = m.GroupOffset(topic_id=self.topic_id, partition=0, offset=0, metadata=note)
        self.admin.call(m.CommitOffsets(group="v", offsets=[offset]), node=self.coordinator.name)

    def report(self, machines, topic="v", **failure):
        for machine in machines:
            report = m.ReportOutcomes(topic=topic, failures=[m.BridgeFailure("v", is_view=True, **failure)])
            self.admin.call(report, node=machine.name)

    def work(self, seconds, machines):
        """Reports to some nodes each second, and checks that none of them has a finding."""
        for _ in range(seconds):
            self.report(machines)
            self.cluster.run(1)
            assert self.verdicts(machines) == {((), ())}

    def verdicts(self, machines=None):
        """Returns what the nodes say: the views with an unhealthy finding, and those that pages call not current."""
        request = m.Metadata(topics=[], include_findings=True)
        found = set()
        for machine in machines or self.cluster.up:
            reply = self.admin.call(request, node=machine.name)
            named = tuple(one.subject for one in reply.findings if one.code == "view_failing" and one.unhealthy)
            found.add((named, tuple(reply.failing_views)))
        return found

    def after(self, seconds):
        self.cluster.run(seconds)
        return self.verdicts()


HEALTHY, STOPPED, MISSING = {((), ())}, {((), ("v",))}, {(("v",), ("v",))}


@pytest.mark.parametrize("nodes", [1, 5])
def test_all_nodes_agree_on_each_state_of_a_worker(nodes):
    site = Site(nodes)
    site.work(SILENT_S + 2, site.cluster.up)
    site.report(site.cluster.up, cause="late records", is_warning=True)
    assert site.after(SILENT_S + 2) == MISSING
    site.report(site.cluster.up, topic="t")  # any reader of another topic could send this
    assert site.after(1.5) == MISSING
    site.report(site.cluster.up)
    assert site.after(1.5) == HEALTHY
    site.commit("stopped")
    assert site.after(SILENT_S + 2) == STOPPED
    site.commit("")  # as with --until-end, or from version 0.22.0
    assert site.after(SILENT_S + 2) == HEALTHY


def test_deleting_the_group_ends_the_finding():
    site = Site(1)
    assert site.after(SILENT_S + 2) == MISSING
    site.admin.call(m.DeleteGroup(group="v"))
    assert site.after(1.5) == HEALTHY


def test_a_fail_over_blames_no_living_worker_and_forgets_no_dead_worker():
    site = Site(3)
    site.work(2, site.cluster.up)
    first = site.coordinator
    first.kill()
    site.work(2 * SILENT_S, site.cluster.up)
    first.start()
    site.serves(first)
    site.work(2, site.cluster.up)
    assert site.after(SILENT_S + 2) == MISSING
    site.coordinator.kill()
    site.cluster.run_until(lambda: site.verdicts() != MISSING, 5, "the coordinator's findings to vanish")
    site.cluster.run_until(lambda: site.verdicts() == MISSING, SILENT_S, "the new coordinator's finding")


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_node_that_was_frozen_blames_nobody(nodes):
    site = Site(nodes)
    site.work(1, site.cluster.up)
    frozen = site.coordinator
    others = [machine for machine in site.cluster.up if machine is not frozen]
    frozen.freeze()
    for _ in range(3 * SILENT_S):
        site.report(others)
        site.cluster.run(1)
    frozen.thaw()
    assert site.after(1.5) == HEALTHY


def test_nodes_without_a_controller_blame_nobody():
    site = Site(3)
    site.report(site.cluster.up)
    for machine in site.cluster.up:
        site.cut_off(machine)
    assert site.after(3 * SILENT_S) == HEALTHY
    site.cluster.heal()
    site.work(3, site.cluster.up)


def test_the_lag_of_a_pausing_view_waits_on_purpose_until_the_pause_is_over():
    site = Site(1, every=3000)
    site.batch(2)
    groups = site.coordinator.broker.groups
    assert [(one.lag, one.waiting) for one in groups.lags()] == [(2, 2)]
    site.cluster.run(4)
    assert [(one.lag, one.waiting) for one in groups.lags()] == [(2, 0)]
