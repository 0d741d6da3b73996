"""A disk has lost confirmed writes, and no other replica has them. Whoever can know that says so."""

from __future__ import annotations

import pytest
from simulation.disk_images import PARTITIONS, Member, Site, logged

from zbroker.core.log import lost_offsets
from zbroker.protocol import messages
from zbroker.testing.simulator.queue_workers import SimulatedWorker

pytestmark = pytest.mark.slow


class LossySite(Site):
    """Each partition has one replica and six records, of which `lose` leaves two."""

    def __init__(self, nodes):
        super().__init__(nodes=nodes, replicas=1)
        self.writer = self.producer()
        self.write(self.writer, 2)
        self.cluster.run(0.5)  # the nodes record these ends, and no later ones
        self._ends = [
            (machine, partition.log.folder, partition.log.size)
            for machine in self.machines
            for partition in machine.broker.partitions.get(self.topic_id, {}).values()
        ]
        self.write(self.writer, 4)

    def commit(self, offset):
        """Commits without a leader epoch, as `group reset` and Kafka's consumers do."""
        self.admin.call(messages.FindCoordinator(group="readers"))
        offsets = [messages.GroupOffset(topic="t", partition=number, offset=offset) for number in range(PARTITIONS)]
        assert not self.admin.call(messages.CommitOffsets(group="readers", offsets=offsets)).refused
        self.cluster.run(0.5)

    def lose(self):
        for machine in self.machines:
            machine.kill()
        for machine, folder, size in self._ends:
            (segment,) = (name for name in machine.disk.list(folder) if name.endswith(".log"))
            machine.disk.cut(f"{folder}/{segment}", size)
        self.start()

    def losses(self):
        self.cluster.run(4)
        findings = self.machines[0].broker.health.findings()
        return {finding.subject: finding.sentence for finding in findings if finding.code == "records_lost"}


@pytest.fixture(params=[1, 3])
def site(request):
    return LossySite(request.param)


def test_a_committed_offset_proves_the_loss_and_its_group_gets_the_new_records(site, monkeypatch):
    site.commit(5)
    site.lose()
    site.write(site.producer(), 8)
    member = Member("m", site.cluster)
    losses = site.losses()
    assert sorted(losses) == ["t/0", "t/1"]
    assert "offsets from 2 to 4" in losses["t/0"]
    assert "beyond offset 2" in losses["t/0"]
    assert member.values == {value for (_, offset), value in site.stored().items() if offset >= 2}

    monkeypatch.setattr(lost_offsets, "LOSS_SHOWN_MS", 1000)
    assert site.losses() == {}


@pytest.mark.parametrize("offset", [2, 100])
def test_an_offset_before_the_loss_or_never_in_the_log_proves_nothing(site, offset):
    site.commit(offset)
    site.lose()
    assert site.losses() == {}


def test_a_queue_proves_the_loss(site):
    worker = SimulatedWorker("w", site.cluster, "q", ("t",))
    site.cluster.run_until(lambda: len(worker.attempts) == 6 * PARTITIONS, 20)
    site.lose()
    assert "offsets from 2 to 5" in site.losses()["t/0"]


def test_a_consumer_without_a_group_proves_the_loss_and_a_restart_keeps_the_finding(site):
    consumer = site.consumer()
    site.catch_up(consumer)
    site.lose()
    losses = site.losses()
    assert "offsets from 2 to 5" in losses["t/0"]
    consumer.stop()
    for machine in site.machines:
        machine.kill()
    site.start()
    assert site.losses() == losses


def test_a_running_producer_warns_once_and_goes_on(site, caplog):
    logged(caplog)
    site.lose()
    site.write(site.producer(), 8)
    site.write(site.writer, 2)
    assert logged(caplog).count("t/0 has lost acknowledged records, at least the one at offset 5") == 1
    assert site.ends()["t", 0] == 12


@pytest.mark.parametrize("restarts", [False, True])
def test_a_consumer_is_told_if_latest_may_have_skipped_records(restarts, caplog):
    logged(caplog)
    site = Site(nodes=1)
    consumer = site.consumer("latest")
    consumer.network.hellos[consumer.addresses["n1"]] = site.admin.call(messages.Hello())
    site.disconnect(consumer)
    site.write(site.producer(), 3)
    if restarts:
        site.stop()
        site.start()
    site.cluster.heal()
    site.catch_up(consumer)
    assert logged(caplog).count('"latest" is offset 3') == int(restarts)
