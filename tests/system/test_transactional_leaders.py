"""Open transactions while a partition's leader and its in-sync replicas change."""

from __future__ import annotations

import pytest
from simulation.scenario import Scenario, numbered

from zbroker.errors import ZBrokerError
from zbroker.protocol.messages import EndTransaction, FindCoordinator, InitProducerId, ListOffsets, Produce


class Transactional(Scenario):
    def __init__(self):
        super().__init__(fsync="never")
        self.sequence = 0
        self.producer = self.coordinate(InitProducerId(transactional_id="id", request_id="init"))

    def answer(self, node, request, body=None):
        found = self.ask(node, request, body)
        self.cluster.run_until(lambda: found, 30, "an answer")
        return found[0]

    def insist(self, attempt):
        for _ in range(100):
            if not isinstance(reply := attempt(), ZBrokerError):
                return reply
            assert reply.retriable, reply
            self.cluster.run(0.1)
        raise reply

    def coordinate(self, request):
        def attempt():
            found = self.answer(self.leader.name, FindCoordinator(transactional_id="id"))
            return found if isinstance(found, ZBrokerError) else self.answer(found.node, request)

        return self.insist(attempt)

    def next_batch(self, value):
        request = Produce(topic="t", transaction="id", adds=True, timeout=20_000)
        return request, numbered(value, (self.producer.producer_id, self.producer.producer_epoch, self.sequence))

    def write(self, value):
        reply = self.insist(lambda: self.answer(self.leader.name, *self.next_batch(value)))
        self.sequence += 1
        return reply.base_offset + 1

    def commit(self):
        request = EndTransaction(
            transactional_id="id", producer_id=self.producer.producer_id,
            producer_epoch=self.producer.producer_epoch, commit=True,
        )  # fmt: skip
        self.producer, self.sequence = self.coordinate(request), 0

    def partition_at(self, machine):
        return machine.broker.replica_manager.find(self.topic_id, 0)

    def stable_end(self):
        request = ListOffsets(topic="t", at="latest", isolation="committed")
        return self.insist(lambda: self.answer(self.leader.name, request)).offset

    def flushed_in_sync(self):
        return min(self.partition_at(self.cluster.machines[name]).log.flushed_offset for name in self.state.isr)


@pytest.mark.slow
def test_what_is_acknowledged_is_on_every_disk_in_sync():
    scenario = Transactional()
    old = scenario.leader
    assert scenario.write(b"before") <= scenario.flushed_in_sync()
    old.lose_power()
    scenario.another_leads(old)
    end = scenario.write(b"under the next leader")
    assert end <= scenario.flushed_in_sync()
    assert scenario.stable_end() == 0
    old.start()
    scenario.cluster.run_until(scenario.in_sync, 20, "it has joined")
    assert end <= scenario.flushed_in_sync()
    scenario.commit()
    for machine in scenario.cluster.up:
        machine.lose_power()
    scenario.cluster.start()
    scenario.cluster.run_until(lambda: len(scenario.cluster.serving) == 3 and scenario.in_sync(), 30, "all are back")
    scenario.cluster.run_until(lambda: scenario.end() > end, 30, "the marker is committed")
    assert scenario.stable_end() == end + 1 == 3


@pytest.mark.slow
def test_no_step_of_a_commit_waits_for_a_tick():
    scenario = Transactional()
    scenario.write(b"first")
    partition = scenario.partition_at(scenario.leader)
    for machine in scenario.cluster.up:
        machine.broker.replica_manager.on_tick = machine.broker.transactions.on_tick = lambda *_: None
    scenario.insist = lambda attempt: attempt()
    for _ in range(5):
        scenario.commit()
        end = scenario.write(b"next")
        assert partition.last_stable_offset == end - 1


@pytest.mark.slow
def test_an_answer_does_not_outlast_the_leadership():
    scenario = Transactional()
    old, questions = scenario.leader, []
    old.broker.transactions.check = lambda *question: questions.append(question)
    partition = scenario.partition_at(old)
    found = scenario.ask(old.name, *scenario.next_batch(b"held"))
    scenario.cluster.run_until(lambda: questions, 5, "the question")
    scenario.cut_off(old)
    scenario.another_leads(old)
    scenario.cluster.heal()
    scenario.cluster.run_until(lambda: found, 10, "the refusal")
    assert found[0].code == "not_leader"
    scenario.cluster.run_until(lambda: partition.serves, 30, "it leads again, as preferred")
    questions[0][1](1 << 40, partition.now, 0)
    assert (partition.log.end_offset, partition.memory_quota.used) == (0, 0)
