"""Each replica knows the newest timestamp that its partition has removed, whenever it joined."""

import pytest
from simulation.scenario import Scenario

from zbroker.protocol.batch import encode_batch
from zbroker.protocol.messages import DeleteRecords, ListOffsets, Produce


def answer(scenario, request, body=None):
    found = scenario.ask(scenario.leader.name, request, body)
    scenario.cluster.run_until(lambda: found, 10, "an answer")
    return found[0]


@pytest.mark.slow
def test_a_follower_that_missed_the_removed_records_knows_their_time_as_the_leader():
    scenario = Scenario(steady=True, segment_size="1MiB")
    cluster, away = scenario.cluster, scenario.followers[0]
    away.kill()
    cluster.run_until(lambda: away.name not in scenario.state.isr, 10, "the follower is out")
    for timestamp in (7000, 9000, 8000, 20_000):
        batch = encode_batch([(0, None, bytes(600_000), ())], base_timestamp=timestamp, max_timestamp=timestamp)
        answer(scenario, Produce(topic="t", timeout=5000), batch)
    assert answer(scenario, ListOffsets(topic="t")).removed_until is None
    answer(scenario, DeleteRecords(topic="t", before_offset=3))
    assert answer(scenario, ListOffsets(topic="t")).removed_until == 9000

    away.start()
    cluster.run_until(scenario.in_sync, 30, "all in sync")
    cluster.run(1)
    for machine in cluster.machines.values():
        machine.lose_power()
        machine.start()
    cluster.run_until(lambda: scenario.end() == 4, 30, "a leader")
    logs = [machine.broker.replica_manager.find(scenario.topic_id, 0).log for machine in cluster.machines.values()]
    cluster.run_until(lambda: all(log.state == "open" for log in logs), 10, "open logs")
    assert [(log.start_offset, log.removed_until) for log in logs] == [(3, 9000)] * 3
