"""What a node writes for topics that take few records, and what it notices of them after a crash."""

from __future__ import annotations

from collections import Counter

import pytest
from simulation.scenario import Scenario
from system.test_lying_disks import LossIsExpected

from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.core.log import checkpoint, file_names, flushed_ends
from zbroker.core.metadata.quorum import FOLDER as METADATA

MINUTE_S = 61


@pytest.fixture
def site():
    """One node with one record, which has run for long enough to save its run time only once a minute."""
    site = Scenario(nodes=1, invariants=LossIsExpected(), steady=True)
    site.takes()
    site.cluster.run(2 * MINUTE_S)
    return site


def flushes_in_a_minute(site, act):
    """Returns how often each file or folder is flushed from an action on."""
    flushed = Counter()
    site.leader.disk.hook = lambda call, path: flushed.update([path] if call.startswith("flush") else [])
    act()
    site.cluster.run(MINUTE_S)
    return flushed


def segment_of(folder):
    return file_names.path(folder, 0, file_names.LOG)


@pytest.mark.slow
def test_an_idle_node_flushes_only_its_run_time(site):
    assert flushes_in_a_minute(site, lambda: None).keys() == {segment_of(METADATA)}


@pytest.mark.slow
def test_a_record_costs_one_flush_and_its_loss_is_noticed_after_a_minute(site):
    folder = partition_folder(site.topic_id, 0)
    machine = site.leader
    before = machine.broker.replica_manager.find(site.topic_id, 0).log.size
    run_time_end = machine.broker.quorum.applied_offset
    flushed = flushes_in_a_minute(site, lambda: site.batch(1))
    del flushed[segment_of(METADATA)]
    assert flushed == {segment_of(folder): 1, flushed_ends.NAME: 1}

    metadata_checkpoint = checkpoint.load(machine.disk, METADATA)
    assert flushed_ends.flushed_below(machine.disk, METADATA, metadata_checkpoint) >= run_time_end

    end = site.end()
    machine.lose_power()
    machine.disk.cut(segment_of(folder), before)
    machine.disk_logs.lose_flushed_writes()
    machine.start()
    site.cluster.run_until(lambda: machine.broker.state == "serving" and site.end() == end, 30, "it serves")
    site.cluster.run(2)  # findings are made once a second
    assert "records_damaged" in [finding.code for finding in machine.broker.health.findings()]


@pytest.mark.slow
def test_a_change_of_the_metadata_is_recorded_after_a_minute(site):
    machine = site.leader
    site.admin.create_topic("another")
    end = machine.broker.quorum.applied_offset
    site.cluster.run(MINUTE_S)
    assert flushed_ends.flushed_below(machine.disk, METADATA, checkpoint.load(machine.disk, METADATA)) >= end
