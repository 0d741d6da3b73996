"""Rights and rates on queues, in simulated time."""

import itertools
from functools import partial

import pytest
from simulation.scenario import Scenario

from zbroker.errors import Forbidden, UnknownTopic
from zbroker.protocol import messages as m
from zbroker.protocol.batch import encode_batch
from zbroker.testing.simulator.clients import SimulatedAdmin
from zbroker.testing.simulator.cluster import USER_KEY, SimulatedCluster

NUMBERS = itertools.count(1)


class Site:
    """One node, the queue `q` on the topics `t` and `other`, and a user."""

    def __init__(self):
        self.scenario = Scenario(nodes=1)
        self.cluster, self.admin = self.scenario.cluster, self.scenario.admin
        self.admin.create_topic("other")
        self.admin.create_topic("third")
        self.admin.call(m.DeclareQueue(queue="q", topics=["t", "other"]))
        self.user = SimulatedAdmin("user", self.cluster)
        self.user.key = USER_KEY

    def grant(self, **rights):
        version = self.admin.call(m.DescribeUsers()).version
        user = m.User(name="ada", keys=(USER_KEY,), **{"group": ("q", "new"), **rights})
        self.admin.call(m.AlterUsers(users=[user], version=version))

    def refusal(self, request):
        with pytest.raises(Forbidden) as refused:
            self.user.call(request)
        return refused.value.details["right"], refused.value.details["name"]

    def send(self, value=b"job", count=1):
        batch = encode_batch([(0, None, value, ())] * count, base_timestamp=1, max_timestamp=1)
        found = self.scenario.ask("n1", m.Produce(topic="t"), batch)
        self.cluster.run_until(lambda: found, 5, "an answer")


@pytest.fixture
def site(monkeypatch):
    monkeypatch.setattr("simulation.scenario.SimulatedCluster", partial(SimulatedCluster, keys=True))
    return Site()


def work(**fields):
    return m.Work(queue="q", worker_id="w", number=next(NUMBERS), **fields)


def test_a_user_works_on_the_topics_that_it_may_read_and_learns_of_no_other(site):
    site.grant(read=("t",))
    site.admin.call(m.DeclareQueue(queue="secret"))
    site.send()
    for request in (
        work(),
        m.DescribeQueue(queue="q"),
        m.ListJobs(queue="q"),
        m.AlterJobs(queue="q", action="discard"),
        m.PurgeQueue(queue="q"),
    ):
        assert site.refusal(request) == ("read", "")
    assert site.refusal(work(topics=["other"])) == ("read", "other")
    assert [job.value for job in site.user.call(work(topics=["t"], max_jobs=1, max_wait=3000)).jobs] == [b"job"]
    for name in ("secret", "missing"):
        assert site.refusal(m.FindCoordinator(queue=name)) == ("group", name)
    (listed,) = site.user.call(m.Metadata(include_queues=True)).queues
    assert (listed.name, listed.topics) == ("q", ["t"])
    assert site.user.call(m.DeclareQueue(queue="q", topics=["t"], settings={"attempts": 5})).queue == listed


def test_a_purge_takes_the_rights_of_a_discard(site):
    site.grant(read=("t", "other"))
    site.send()
    ticket = site.user.call(m.PurgeQueue(queue="q")).ticket
    assert site.user.call(m.PurgeQueue(queue="q", ticket=ticket)).count == 1


def test_whatever_begins_changes_or_ends_a_hold_takes_manage(site):
    site.grant(read=("*",), manage=("other",))
    free = {"hold_retention": "no"}
    for request, topic in [
        (m.DeclareQueue(queue="new", topics=["t"]), "t"),
        (m.DeclareQueue(queue="q", topics=["third"], initial_settings=free), "third"),
        (m.DeclareQueue(queue="q", topics=["other"], settings={"keep_dead": "99d"}), "t"),
        (m.DeclareQueue(queue="q", settings=free), "t"),
        (m.DeleteQueue(queue="q"), "t"),
        (m.AlterJobs(queue="q", action="restore"), "t"),
    ]:
        assert site.refusal(request) == ("manage", topic), request
    site.user.call(m.DeclareQueue(queue="new", topics=["t"], settings=free))
    assert site.refusal(m.DeclareQueue(queue="new", settings={"hold_retention": "yes"})) == ("manage", "t")
    site.user.call(m.DeleteQueue(queue="new"))


def test_a_worker_that_loses_its_right_while_it_waits_gets_no_job(site):
    site.grant(read=("*",))
    site.user.call(work())
    found = []
    site.user.request(work(max_jobs=1, max_wait=3000), found.append)
    site.cluster.run(0.5)
    assert found == []
    site.grant(read=("other",))
    site.send()
    site.cluster.run_until(lambda: found, 5, "an answer")
    assert isinstance(found[0], Forbidden)


def test_jobs_count_against_a_rate_and_leases_are_renewed_meanwhile(site):
    site.admin.call(m.DeclareQueue(queue="q", settings={"lease": "1s"}))
    site.send(b"x" * 20_000, 5)
    site.grant(read=("*",), rate=10_000)
    began, held = site.cluster.now, []
    while len(held) < 5 and site.cluster.now < began + 12:
        reply = site.user.call(work(holding=held, max_jobs=5, max_wait=300))
        assert reply.lost == []
        held = held + [job.receipt for job in reply.jobs]
    assert 7 <= site.cluster.now - began < 12


@pytest.mark.slow
def test_a_worker_that_names_a_wrong_topic_is_not_told_the_right_ones(site):
    site.grant(read=("t", "third"))
    with pytest.raises(UnknownTopic, match="third") as refused:
        site.user.call(work(topics=["third"], max_jobs=1))
    assert "other" not in str(refused.value)


def test_taking_a_topic_out_takes_the_rights_of_adding_it(site):
    site.grant(read=("t",), manage=("other",))
    assert site.refusal(m.DeclareQueue(queue="q", removed_topics=["t"])) == ("manage", "t")
    assert site.refusal(m.DeclareQueue(queue="q", removed_topics=["other"])) == ("read", "other")
    site.grant(read=("t",), manage=("t",))
    assert site.user.call(m.DeclareQueue(queue="q", removed_topics=["t"])).queue.topics == []
    assert site.admin.call(m.DescribeQueue(queue="q")).queue.topics == ["other"]


def test_adding_partitions_warns_of_ordered_queues_and_names_only_those_of_the_user(site):
    site.grant(manage=("t",))
    for name in "new", "secret":
        site.admin.call(m.DeclareQueue(queue=name, topics=["t"], settings={"order": "key"}))
    warnings = site.user.call(m.AlterTopic(name="t", settings={"partitions": 2})).warnings
    assert [each.partition(" has order=key")[0] for each in warnings] == ["queue 'new'", "a queue"]
    assert site.user.call(m.AlterTopic(name="t", settings={"retention": "1d"})).warnings == []
