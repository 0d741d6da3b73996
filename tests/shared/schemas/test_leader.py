"""The leader's check, in a simulated cluster."""

from __future__ import annotations

import json

import pytest
from shared.schemas.readings import SCHEMA, reading, readings
from simulation.run import simulate
from simulation.scenario import Scenario
from simulation.schema_workload import MISFIT, Thermometer

from zbroker import InvalidSchema, InvalidTopic, TopicSchema
from zbroker.client.producer.sender import Sender
from zbroker.errors import InvalidRecord
from zbroker.protocol.batch import encode_batch
from zbroker.protocol.messages import AlterTopic, Produce, ProduceIf, Status
from zbroker.shared.schemas.checker import VALUE_US_MAX, Checker
from zbroker.testing.simulator.history import check
from zbroker.testing.simulator.timeline import MS


def set_schema(scenario, mode="refuse"):
    scenario.admin.call(AlterTopic(name="t", schema=TopicSchema(json.dumps(SCHEMA), mode=mode)))
    scenario.cluster.run(0.2)


def batch_of(values, **header):
    return encode_batch([(0, b"oven7", value, ()) for value in values], base_timestamp=1, max_timestamp=1, **header)


def send(scenario, batch, request=None):
    found = scenario.ask(scenario.leader.name, request or Produce(topic="t"), batch)
    scenario.cluster.run_until(lambda: found, 20, "an answer")
    return found[0]


def findings(scenario):
    scenario.cluster.run(1.5)
    machine = (scenario.followers or [scenario.leader])[0]
    return [one for one in machine.broker.health.findings() if one.code == "schema_violations"]


@pytest.mark.slow
@pytest.mark.parametrize("count", [200, 40_000])
def test_a_refusal_names_all_misfits_and_the_finding_names_the_writer(count):
    scenario = Scenario()
    set_schema(scenario)
    assert send(scenario, batch_of([reading(0), None])).base_offset == 0
    refusal = send(scenario, batch_of(readings(0, count), codec=2))
    assert isinstance(refusal, InvalidRecord)
    assert refusal.details == {
        "reason": "schema",
        "indexes": list(range(37, count, 100)),
        "field": "celsius",
        "cause": '"n/a" is not of type "number"',
    }
    assert scenario.end() == 2
    (finding,) = findings(scenario)
    assert finding.subject == "t"
    assert f"has refused {count // 100} records" in finding.sentence
    assert "from user " in finding.sentence
    assert "key 'oven7', field 'celsius'" in finding.sentence


def test_warn_stores_and_counts_until_the_schema_is_removed():
    scenario = Scenario(nodes=1)
    set_schema(scenario, "warn")
    assert send(scenario, batch_of(readings(0, 100))).base_offset == 0
    assert "has stored 1 record" in findings(scenario)[0].sentence
    scenario.admin.call(AlterTopic(name="t", remove_schema=True))
    assert send(scenario, batch_of(readings(0, 100))).base_offset == 100
    assert findings(scenario) == []


def test_the_finding_ends_when_the_writer_is_corrected(monkeypatch):
    monkeypatch.setattr("zbroker.core.broker.health.schema_violations.REMEMBERED_MS", 3000)
    scenario = Scenario(nodes=1)
    set_schema(scenario)
    send(scenario, batch_of([b"x"]))
    assert findings(scenario)
    scenario.cluster.run(2)
    assert not findings(scenario)


def test_a_batch_that_is_in_the_log_is_a_duplicate_whatever_the_schema():
    scenario = Scenario(nodes=1)
    producer = {"producer_id": 7, "producer_epoch": 0}
    send(scenario, batch_of([b"garbage"], base_sequence=0, **producer))
    set_schema(scenario)
    assert send(scenario, batch_of([b"garbage"], base_sequence=0, **producer)).duplicate
    assert not findings(scenario)
    assert send(scenario, batch_of([b"garbage"], base_sequence=1, **producer)).details["reason"] == "schema"


def test_conditional_writes_and_malformed_records_are_checked():
    scenario = Scenario(nodes=1)
    set_schema(scenario)
    assert send(scenario, batch_of([b"x"]), ProduceIf(topic="t")).details["reason"] == "schema"
    assert send(scenario, batch_of([reading(1)]), ProduceIf(topic="t")).base_offset == 0
    assert "no reader could decode" in str(send(scenario, batch_of([{"n": 1}])))
    assert scenario.end() == 1


def test_the_controller_refuses_what_a_bare_client_asks_for():
    scenario = Scenario(nodes=1)
    with pytest.raises(InvalidSchema, match="uniqueItems"):
        scenario.admin.call(AlterTopic(name="t", schema=TopicSchema('{"uniqueItems": true}')))
    scenario.admin.create_topic("_streams.app.pipelines")
    for name in ("__groups", "_streams.app.pipelines"):
        with pytest.raises(InvalidTopic):
            scenario.admin.call(AlterTopic(name=name, schema=TopicSchema("{}")))


@pytest.mark.slow
def test_a_large_batch_is_checked_in_steps_between_which_others_are_served(monkeypatch):
    scenario = Scenario(nodes=1)
    set_schema(scenario)
    costs = []
    misfits = Checker.misfits

    def counting(checker, values):
        costs.append(sum(map(len, values)) * checker.byte_us)
        return misfits(checker, values)

    monkeypatch.setattr(Checker, "misfits", counting)
    large = scenario.ask(scenario.leader.name, Produce(topic="t"), batch_of([reading(1)] * 100_000, codec=2))
    scenario.cluster.run_until(lambda: costs, 5, "the check begins")
    scenario.admin.call(Status())
    assert not large
    scenario.cluster.run_until(lambda: large, 20, "an answer")
    assert large[0].base_offset == 0
    assert max(costs) <= VALUE_US_MAX


@pytest.mark.slow
@pytest.mark.parametrize(("acks", "linger"), [("all", 0.005), ("all", 0.0), ("leader", 0.005)])
def test_a_misfit_fails_alone_and_the_others_keep_their_order(acks, linger):
    scenario = Scenario()
    scenario.admin.call(AlterTopic(name="t", schema=TopicSchema('{"properties": {"celsius": {"type": "number"}}}')))
    scenario.cluster.run(0.2)
    options = {"acks": acks, "linger": linger, "interval": (MS, 20 * MS)}
    producer = Thermometer("p", scenario.cluster, scenario.history, {"t": 1}, **options)
    producer.misfit_share = 0.1
    producer.interruptions = 0
    scenario.acknowledged(20)
    for _ in range(200):  # several batches in flight
        producer.put("t", 0)
    scenario.acknowledged(250)
    producer.sending = False
    scenario.cluster.run_until(lambda: producer.is_idle, 20, "all are answered")
    leading = scenario.leader.broker.partitions[scenario.topic_id][0]
    scenario.cluster.run_until(lambda: leading.high_watermark == leading.log.end_offset, 20, "all are committed")
    sends = scenario.history.sends
    assert scenario.values() == [send.value for send in sends if MISFIT not in send.value]
    assert {(send.outcome, send.error) for send in sends if MISFIT in send.value} == {("fail", "invalid_record")}
    assert producer.sender.queues["t", 0].epoch == 0
    assert check(scenario.history) == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 20))])
def test_misfits_under_faults(seed):
    result = simulate(seed, schemas=True, seconds=5.0)
    assert result.problems == []


@pytest.mark.slow
@pytest.mark.long
def test_the_simulation_notices_a_producer_that_fails_the_whole_batch(monkeypatch):
    def fail_all(sender, batch, refusal):
        sender._context.fail(batch, refusal)
        return []

    monkeypatch.setattr(Sender, "_without_misfits", fail_all)
    assert "a misfit has taken" in str(simulate(0, "calm", schemas=True, seconds=5.0).problems)
