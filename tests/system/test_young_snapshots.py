"""A machine returns from a snapshot that is too young to be refused, and so passes for a crash."""

import pytest
from simulation.scenario import Scenario
from system.test_lying_disks import LossIsExpected, kept_by

from zbroker.core.metadata.controller import log_comparison

pytestmark = pytest.mark.long


@pytest.mark.parametrize("fsync", ["always", "never"])
@pytest.mark.parametrize("other_is", ["up", "killed", "cut off"])
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_later_records_stay_in_the_log_or_are_set_aside(role, other_is, fsync):
    scenario = Scenario(invariants=LossIsExpected(), replicas=2, min_insync=1, fsync=fsync)
    cluster = scenario.cluster
    scenario.takes()
    replicas = [scenario.leader, *scenario.followers]
    victim, other = replicas if role == "leader" else reversed(replicas)
    snapshot = victim.copy_folder()
    scenario.batch(3)
    acknowledged = scenario.values()

    victim.lose_power()
    if other_is == "killed":
        other.kill()
    elif other_is == "cut off":
        scenario.cut_off(other)
    victim.restore_folder(snapshot)
    victim.disk_logs.lose_flushed_writes()
    victim.start()
    cluster.run(5 if other_is == "up" else 2.5 * log_comparison.WAIT_MS / 1000)
    cluster.heal()
    cluster.run(3)
    cluster.run_until(scenario.in_sync, 30, "all in sync")

    left = scenario.values()
    assert [value for value in acknowledged if value not in left and value not in kept_by(other)] == []
    if other_is == "up":
        assert left == acknowledged
        assert not kept_by(other)
