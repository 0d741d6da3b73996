"""Devices with the default linger change between sending at once and lingering, and keep all guarantees."""

import pytest
from simulation import fleet_workload
from simulation.run import simulate

from zbroker.client.producer.lone_records import LoneRecords
from zbroker.testing.simulator.clients import SimulatedProducer

FURTHER_SEEDS = [pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 6)]


@pytest.mark.slow
@pytest.mark.parametrize("profile", ["mixed", "network"])
@pytest.mark.parametrize("seed", [0, *FURTHER_SEEDS])
def test_a_fleet_under_faults(seed, profile, monkeypatch):
    predictions = set()
    predict = LoneRecords.on_batch

    def on_batch(*args):
        is_lone = predict(*args)
        predictions.add(is_lone)
        return is_lone

    def new_device(*args, **options):
        return SimulatedProducer(*args, **options | {"linger": 0.005, "expedites_lone": True})

    monkeypatch.setattr(LoneRecords, "on_batch", on_batch)
    monkeypatch.setattr(fleet_workload, "SimulatedProducer", new_device)
    assert not simulate(seed, profile, fleet=True, queues=False).problems
    assert predictions == {True, False}
