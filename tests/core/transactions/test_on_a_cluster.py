"""Transactions by script on simulated nodes: the way of questions and markers, and what may be in it."""

from itertools import pairwise

import pytest
from simulation.invariants import Invariants
from simulation.scenario import Scenario, numbered
from support.segments import fill_up

from zbroker.core.broker.broker import Broker
from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.core.broker.requests.transaction_markers import TransactionMarkers
from zbroker.core.broker.requests.transaction_sweep import SWEEP_MS
from zbroker.core.broker.requests.transactional_produce import append_marker
from zbroker.core.groups.records import partition_of
from zbroker.errors import InvalidRequest, TransactionAborted, TransactionBusy, UnknownPartition, UnknownTransaction
from zbroker.protocol import messages as m
from zbroker.protocol.peer_messages import Marker, MarkersWritten, WriteMarkers


class LogInvariants(Invariants):
    def _check_served(self, *_):
        """Readers get other bytes than are stored. The tests compare their values."""


class Site(Scenario):
    """The transactional id `x` has a producer. In a cluster, its coordinator does not lead t/0."""

    def __init__(self, nodes=3, timeout=60_000, **topic):
        super().__init__(nodes=nodes, invariants=LogInvariants(), **topic)
        names = (f"x{number}" for number in range(100))
        self.name = next(name for name in names if nodes == 1 or self.find(name) != self.state.leader)
        self.timeout = timeout
        self.init()

    def find(self, name):
        return self.admin.call(m.FindCoordinator(transactional_id=name)).node

    @property
    def coordinator(self):
        return self.cluster.machines[self.find(self.name)]

    def named(self):
        return {"transactional_id": self.name, "producer_id": self.id, "producer_epoch": self.epoch}

    def once(self, node, request, body=None):
        """The answer to one attempt."""
        found = self.ask(node, request, body)
        self.cluster.run_until(lambda: found, 20, "an answer")
        return found[0]

    def go_on(self, reply):
        self.id, self.epoch = reply.producer_id, reply.producer_epoch

    def init(self):
        self.go_on(self.admin.call(m.InitProducerId(transactional_id=self.name, transaction_timeout=self.timeout)))

    def write(self, value):
        request = m.Produce(topic="t", topic_id=self.topic_id, transaction=self.name, adds=True, timeout=15_000)
        return self.once(self.leader.name, request, numbered(value, (self.id, self.epoch, 0)))

    def commit_offset(self, offset):
        offsets = [m.GroupOffset(topic="t", partition=0, offset=offset)]
        fields = {"producer_id": self.id, "producer_epoch": self.epoch}
        self.admin.call(m.CommitOffsets(group="g", offsets=offsets, transaction=self.name, adds=True, **fields))

    def offsets(self):
        reply = self.admin.call(m.FetchOffsets(group="g"))
        return [each.offset for each in reply.offsets], bool(reply.pending)

    def finish(self, commit=True):
        self.go_on(self.admin.call(m.EndTransaction(commit=commit, **self.named())))

    def described(self):
        return self.admin.call(m.DescribeTransaction(transactional_id=self.name)).transaction

    def becomes_idle(self, seconds=10):
        deadline = self.cluster.now + seconds
        while self.described().state != "idle":
            assert self.cluster.now < deadline
            self.cluster.run(0.1)

    def reports_loss(self):
        self.cluster.run(2)
        return any(each.code == "records_lost" for each in self.leader.broker.health.findings())

    def stored(self):
        topic = self.coordinator.broker.metadata.topic_by_name("__transactions")
        return self.coordinator.broker.partitions[topic.topic_id][partition_of(self.name, len(topic.partitions))]


@pytest.mark.slow
def test_transactions_follow_each_other_without_a_refusal_a_tick_or_a_third_record(monkeypatch):
    site = Site()
    site.commit_offset(1)
    site.finish(commit=False)
    node, stored = site.coordinator.name, site.stored()
    site.becomes_idle()
    records = stored.log.end_offset
    monkeypatch.setattr(Broker, "_on_full_tick", lambda *_: None)
    for number in range(10):
        assert isinstance(site.write(b"%d" % number), m.ProduceReply)
        site.go_on(site.once(node, m.EndTransaction(commit=number % 2 == 0, **site.named())))
    monkeypatch.undo()
    assert stored.log.end_offset - records == 20
    site.commit_offset(5)
    assert site.offsets() == ([], True)
    site.finish()
    site.becomes_idle()
    assert (site.values(), site.offsets()) == ([b"0", b"2", b"4", b"6", b"8"], ([5], False))


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 3])
def test_a_commit_that_is_answered_outlives_a_loss_of_power(nodes):
    site = Site(nodes, fsync="never")
    site.write(b"a")
    site.commit_offset(1)
    site.finish()
    for machine in site.cluster.up:
        machine.lose_power()
    site.cluster.form()
    site.becomes_idle()
    assert (site.values(), site.offsets()) == ([b"a"], ([1], False))


@pytest.mark.slow
def test_no_marker_leaves_before_its_decision_is_on_disk_and_it_does_leave_afterwards():
    site = Site()
    site.write(b"a")
    coordinator, partition = site.coordinator, site.leader.broker.partitions[site.topic_id][0]
    coordinator.stall_disk()
    found = site.ask(coordinator.name, m.EndTransaction(commit=True, **site.named()))
    site.cluster.run(0.9)
    assert (found, partition.log.end_offset) == ([], 1)
    coordinator.release_disk()
    site.cluster.run(0.1)
    assert (type(found[0]), partition.last_stable_offset) == (m.EndTransactionReply, 2)


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["coordinator", "leader"])
def test_markers_and_questions_find_the_successor_of_a_lost_node(victim):
    site = Site()
    site.write(b"a")
    machine = getattr(site, victim)
    site.finish()
    machine.lose_power()
    if victim == "leader":
        site.another_leads(machine)
        site.cluster.run_until(lambda: site.end() >= 0, 10)
    while not isinstance(answer := site.write(b"b"), m.ProduceReply):
        assert (answer.code, answer.outcome_unknown) == ("not_ready", False)
    site.finish()
    site.becomes_idle()
    assert site.values() == [b"a", b"b"]


@pytest.mark.slow
@pytest.mark.parametrize("is_deposed", [True, False])
def test_a_marker_is_repeated_for_long_only_by_a_node_that_still_coordinates(is_deposed, monkeypatch):
    monkeypatch.setattr("zbroker.core.broker.requests.transaction_markers.REPEAT_FOR_MS", 2000)
    site, sent = Site(), []
    site.write(b"a")
    coordinator, send = site.coordinator, site.coordinator.broker.peers.send
    monkeypatch.setattr(
        coordinator.broker.peers, "send",
        lambda *to, **lane: sent.append(site.cluster.now) if isinstance(to[1], WriteMarkers) else send(*to, **lane),
    )  # fmt: skip
    site.finish()
    if is_deposed:
        site.cut_off(coordinator)
    site.cluster.run(5)
    assert (sent[-1] - sent[0] > 2) != is_deposed
    monkeypatch.undo()
    site.cluster.heal()
    site.becomes_idle()
    assert site.values() == [b"a"]


@pytest.mark.slow
def test_a_partition_without_a_leader_holds_the_next_transaction_until_its_topic_is_deleted():
    site = Site(replicas=1)
    site.write(b"a")
    site.leader.kill()
    site.finish()
    add = m.AddToTransaction(groups=["never used"], **site.named())
    assert isinstance(site.once(site.coordinator.name, add), TransactionBusy)
    assert (site.described().state, site.described().partitions[0].topic) == ("committing", "t")
    found = site.ask(site.coordinator.name, add)
    site.admin.delete_topic("t")
    site.cluster.run_until(lambda: found, 1)
    assert isinstance(found[0], m.AddToTransactionReply)
    site.finish()
    site.becomes_idle()


@pytest.mark.slow
def test_a_full_disk_delays_an_end_and_a_timeout_and_loses_neither():
    site = Site(1, timeout=2000)
    site.write(b"a")
    fill_up(site.leader.disk)
    site.leader.disk.free_bytes = 0
    refusal = site.once("n1", m.EndTransaction(commit=True, **site.named()))
    assert refusal.retriable
    site.cluster.run(3)
    site.leader.disk.free_bytes = None
    site.becomes_idle()
    assert site.values() == []
    with pytest.raises(TransactionAborted, match="timeout of 2s"):
        site.finish()
    assert site.write(b"b").details == {"reason": "timeout"}


@pytest.mark.slow
def test_an_operator_lists_and_aborts_and_a_new_instance_finds_nothing_open():
    site = Site(1)
    site.write(b"a")
    listed = site.admin.call(m.ListTransactions(partition=site.stored().number)).transactions
    assert [(each.transactional_id, each.state) for each in listed] == [(site.name, "open")]
    site.admin.call(m.AbortTransaction(**site.named()))
    assert site.write(b"b").details == {"reason": "operator"}
    site.finish(commit=False)
    site.write(b"c")
    site.init()
    assert site.leader.broker.partitions[site.topic_id][0].last_stable_offset == site.end()
    assert site.values() == []


@pytest.mark.slow
def test_bad_requests_are_refused_and_an_operators_question_creates_nothing():
    site = Scenario(nodes=1)
    with pytest.raises(UnknownTransaction):
        site.admin.call(m.DescribeTransaction(transactional_id="x"))
    assert "__transactions" not in site.leader.broker.metadata.topic_ids
    site = Site(1)
    ours = site.leader.broker.metadata.topic_ids["__transactions"]

    def add(topic_id, number):
        return m.AddToTransaction(
            partitions=[m.TopicPartitions(topic_id=topic_id, partitions=[number])], **site.named()
        )

    for request, error, words in [
        (m.InitProducerId(transactional_id="x", transaction_timeout=3_600_001), InvalidRequest, "max_transaction"),
        (m.InitProducerId(transactional_id="x", transaction_timeout=0), InvalidRequest, "expected 1ms"),
        (m.InitProducerId(transactional_id="x\n"), InvalidRequest, "transactional id"),
        (m.EndTransaction(), InvalidRequest, "transactional id"),
        (m.ListTransactions(partition=6), UnknownPartition, "6 partitions"),
        (add(site.topic_id, 1), UnknownPartition, "not 1"),
        (add(ours, 0), Exception, "__transactions"),
    ]:
        with pytest.raises(error, match=words):
            site.admin.call(request)
    assert site.described().state == "idle"


@pytest.mark.slow
def test_the_markers_of_many_partitions_are_written_in_steps():
    site = Site(1, partitions=200)
    everything = [m.TopicPartitions(topic_id=site.topic_id, partitions=list(range(200)))]
    site.admin.call(m.AddToTransaction(partitions=everything, **site.named()))
    site.ask("n1", m.EndTransaction(commit=True, **site.named()))
    partitions, counts = site.leader.broker.partitions[site.topic_id].values(), [0]
    while counts[-1] < 200:
        assert site.cluster.timeline.step(site.cluster.timeline.now + 1_000_000)
        counts.append(sum(each.log.end_offset for each in partitions))
    assert max(after - before for before, after in pairwise(counts)) < 60
    site.becomes_idle()


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["nothing", "marker", "record"])
def test_what_stays_open_is_ended_as_a_coordinator_knows_it(lost, monkeypatch):
    site = Site(1, timeout=600_000)
    site.write(b"a")
    site.commit_offset(1)
    if lost == "marker":
        with monkeypatch.context() as patch:
            patch.setattr(
                TransactionMarkers, "write",
                lambda _, marker, targets, respond, _now: respond(MarkersWritten(marker=marker, confirmed=targets)),
            )  # fmt: skip
            site.finish()
            site.becomes_idle()
    elif lost == "record":
        coordinator = site.stored().listener.machine.coordinator
        coordinator.transactions.clear()
        coordinator.unfinished.clear()
    site.cluster.run(2 * SWEEP_MS / 1000 + 1)
    is_open = site.leader.broker.partitions[site.topic_id][0].last_stable_offset == 0
    assert (is_open, site.offsets()) == (lost == "nothing", ([1] * (lost == "marker"), lost == "nothing"))
    assert site.reports_loss() == (lost == "record")
    if not is_open:
        assert site.values() == [b"a"] * (lost == "marker")


def go_on_with_a_stale_replica(site, meanwhile):
    """The follower of t/0 misses what is done meanwhile. Then the leader is lost, and an operator accepts that."""
    (stale,), leader = site.followers, site.leader
    stale.kill()
    site.cluster.run_until(lambda: site.in_sync(leader.name), 10)
    meanwhile()
    leader.kill()
    stale.start()
    site.serves(stale)
    site.cluster.run_until(lambda: site.state.leader is None, 20)
    site.invariants.committed_log(partition_folder(site.topic_id, 0)).given_up = True
    site.admin.call(m.AcceptLoss(topic_id=site.topic_id, leader_epoch=site.state.epoch, request_id="1"))
    site.cluster.run_until(lambda: site.state.leader and site.end() >= 0, 20)


@pytest.mark.slow
def test_a_later_commit_does_not_commit_the_transaction_whose_marker_was_lost():
    site = Site(replicas=2, min_insync=1)
    site.write(b"aborted")

    def meanwhile():
        site.finish(commit=False)
        site.becomes_idle()
        assert isinstance(site.write(b"lost"), m.ProduceReply)

    go_on_with_a_stale_replica(site, meanwhile)
    site.finish()
    site.becomes_idle()
    assert any(f"transaction_lost producer_id={site.id} " in line for line in site.cluster.trace.lines)
    assert site.values() == []
    assert site.reports_loss()


@pytest.mark.slow
def test_a_producer_goes_on_within_its_timeout_where_its_last_marker_was_lost():
    site = Site(replicas=2, min_insync=1)
    site.write(b"a")
    go_on_with_a_stale_replica(site, lambda: (site.finish(), site.becomes_idle()))
    deadline = site.cluster.now + 5
    while not isinstance(answer := site.write(b"b"), m.ProduceReply):
        assert site.cluster.now < deadline, answer
        site.cluster.run(0.5)
    site.finish()
    site.becomes_idle()
    assert site.values() == [b"a", b"b"]


def restart_all(site, how):
    for machine in site.cluster.up:
        getattr(machine, how)()
    site.cluster.run_until(lambda: not site.cluster.up, 60)
    site.cluster.form()
    site.described()
    site.cluster.run(1)


def test_a_transaction_does_not_commit_without_its_deleted_topic():
    site = Site(1)
    site.write(b"a")
    site.commit_offset(1)
    site.admin.delete_topic("t")
    with pytest.raises(TransactionAborted, match="a topic was deleted"):
        site.finish()
    site.finish(commit=False)


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "restarts"), [(1, ["kill", "stop"]), (3, ["kill"])])
def test_a_producer_that_checks_nothing_repeats_its_first_transaction_after_a_crash_of_all(nodes, restarts):
    site = Site(nodes)
    for how in restarts:
        restart_all(site, how)
    site.write(b"second half")
    with pytest.raises(TransactionAborted, match="disk images"):
        site.finish()
    site.finish(commit=False)
    site.write(b"whole")
    site.finish()
    site.becomes_idle()
    assert site.values() == [b"whole"]


@pytest.mark.parametrize(("how", "timeout"), [("stop", 60_000), ("kill", 900_000)])
def test_a_transaction_outlasts_a_clean_stop_and_with_a_long_timeout_also_a_crash(how, timeout):
    site = Site(1, timeout)
    site.write(b"a")
    restart_all(site, how)
    site.finish()
    site.becomes_idle()
    assert site.values() == [b"a"]


@pytest.mark.slow
def test_a_transaction_outlasts_crashes_of_one_node_after_another():
    site = Site()
    site.write(b"a")
    for _ in range(3):
        site.coordinator.kill()
        site.cluster.form()
        site.cluster.run(3)
    site.finish()
    site.becomes_idle()
    assert site.values() == [b"a"]


@pytest.mark.slow
@pytest.mark.parametrize("told_by", ["a marker", "the sweep"])
def test_a_deposed_leader_reports_no_loss_of_a_marker_that_its_successor_has(told_by):
    site = Site()
    site.write(b"a")
    deposed = site.leader
    partition = deposed.broker.partitions[site.topic_id][0]
    for name in site.cluster.machines.keys() - {deposed.name}:
        site.cluster.network.cut(name, deposed.name)
        site.cluster.network.cut(deposed.name, name)
    if told_by == "a marker":
        of_a_later_transaction = Marker(site.id, site.epoch + 2, True, 1 << 40)
        append_marker(partition, of_a_later_transaction, lambda _: None, partition.now, 0)
    else:
        sweep = deposed.broker._sweep
        sweep._end(list(sweep._find_open()), {}, partition.now, all_answered=True)
    site.cluster.run(10)
    site.cluster.network.mend()
    site.finish()
    site.becomes_idle()
    assert site.values() == [b"a"]
    assert "records_lost" not in {each.code for each in deposed.broker.health.findings()}


# A pause for a backup ---


def pause(site, **fields):
    return site.once(site.coordinator.name, m.PauseCommits(partition=site.stored().number, **fields))


def counter(reply):
    return reply.leader_epoch, reply.commit_counter


def begin_commit(site):
    return site.ask(site.coordinator.name, m.EndTransaction(commit=True, **site.named()))


@pytest.mark.slow
def test_a_renewed_pause_holds_a_commit_beyond_its_timeout_but_no_send_or_abort():
    site = Site(timeout=1000)
    first = pause(site)
    site.write(b"aborted")
    site.finish(commit=False)
    assert isinstance(site.write(b"a"), m.ProduceReply)
    answers = begin_commit(site)
    for _ in range(4):
        pause(site)
        site.cluster.run(0.5)
    assert not answers
    assert counter(pause(site, resume=True)) == counter(first)
    site.cluster.run_until(lambda: answers, 0.3, "the commit")
    site.becomes_idle()
    assert site.values() == [b"a"]


@pytest.mark.slow
def test_a_pause_ends_by_itself_and_the_counter_shows_the_commit():
    site = Site()
    site.write(b"a")
    first = pause(site)
    answers = begin_commit(site)
    site.cluster.run_until(lambda: answers, 1.3, "the commit")
    assert isinstance(answers[0], m.EndTransactionReply)
    assert counter(pause(site)) != counter(first)


@pytest.mark.slow
def test_the_counter_shows_a_commit_after_the_coordinator_has_lost_power():
    site = Site(1)
    site.write(b"a")
    first = pause(site)
    site.finish()
    site.coordinator.lose_power()
    site.cluster.form()
    site.becomes_idle()
    assert pause(site, resume=True).commit_counter > first.commit_counter


@pytest.mark.slow
def test_a_pause_reports_a_commit_until_its_markers_have_arrived(monkeypatch):
    site = Site()
    site.write(b"a")
    with monkeypatch.context() as patch:
        patch.setattr(TransactionMarkers, "write", lambda *_: None)
        site.finish()
        assert pause(site).committing == 1
    site.becomes_idle()
    assert pause(site).committing == 0
