"""Lone records while a partition grows from one replica to three and back, on disks that always write at once."""

from __future__ import annotations

from typing import Any

import pytest
from simulation.scenario import Scenario
from support.segments import fill_up

from zbroker.core.replication.leader import Leader
from zbroker.protocol.messages import AlterTopic, ReassignPartitions


@pytest.mark.slow
@pytest.mark.long_cases("[12]-*")
@pytest.mark.parametrize("fault", ["none", "full", "kill"])
@pytest.mark.parametrize("seed", range(3))
def test_one_replica_to_three_and_back(seed: int, fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zbroker.testing.simulator.cluster.WRITES_NOW", 1.0)
    real, ahead = Leader.commit_ahead, []

    def commit_ahead(leader: Leader, header: Any) -> bool:
        ahead.append(real(leader, header))
        return ahead[-1]

    monkeypatch.setattr(Leader, "commit_ahead", commit_ahead)
    scenario = Scenario(seed, replicas=1, fsync="never")
    cluster, producer = scenario.cluster, scenario.producer()
    scenario.acknowledged(10)
    for number, count in enumerate([3, 1, 3, 1, 1]):
        if number < 4:
            settings: Any = {"replicas": count, "min_insync": min(count, 2)}
            scenario.admin.call(AlterTopic(name="t", settings=settings, request_id=f"alter {number}"))
        else:
            other = next(name for name in cluster.names if name != scenario.leader.name)
            scenario.admin.call(ReassignPartitions(name="t", partition=0, nodes=[other]))
        leader = scenario.leader
        if fault == "full":
            fill_up(leader.disk, 30)
            cluster.run(0.5)
            leader.disk.free_bytes = None
        elif fault == "kill":
            leader.kill()
            cluster.run(0.2)
            leader.start()
        cluster.run_until(lambda count=count: len(scenario.state.replicas) == count and scenario.in_sync(), 30, "moved")
        scenario.takes()
        ahead.clear()
        scenario.acknowledged(20)
        # After a restart, those acknowledgements may all be for a backlog, which is not written record by record.
        cluster.run_until(lambda: bool(ahead), 20, "a lone record")
        assert any(ahead) == (count == 1)
    producer.stop()
    cluster.run(1)
    scenario.heal()
    assert all(machine.broker.replica_manager.memory_quota.used == 0 for machine in cluster.up)
