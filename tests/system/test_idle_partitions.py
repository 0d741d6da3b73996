"""Partitions in which nothing has happened for long, and then something does."""

from __future__ import annotations

import pytest
from simulation.scenario import Scenario

from zbroker.protocol.messages import AlterTopic
from zbroker.testing.simulator.timeline import MS


@pytest.mark.slow
def test_a_quiet_partition_keeps_its_replicas_in_sync_when_it_is_altered_and_written_to() -> None:
    """Followers had everything until that moment, however long ago somebody last looked."""
    scenario = Scenario(replicas=3, min_insync=2)
    scenario.takes()
    version = scenario.state.version
    for follower in scenario.followers:
        # The record is on its way still when the leader looks next.
        scenario.cluster.network.delays[scenario.leader.name, follower.name] = 150 * MS
    for days in range(1, 6):
        scenario.cluster.run(3 + days / 100)
        scenario.admin.call(AlterTopic(name="t", settings={"retention": f"{days}d"}))
        scenario.takes()
        assert scenario.state.version == version
    scenario.heal()
