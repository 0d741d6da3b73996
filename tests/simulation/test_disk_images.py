"""Running clients after all nodes were put back to disk images."""

from __future__ import annotations

import pytest
from simulation.disk_images import CLOCKS, ImageRun, Site, logged, received
from support.seeds import seeds

from zbroker.core.broker.cluster import producer_ids
from zbroker.core.metadata.controller import log_comparison, partition_leaders
from zbroker.protocol import messages
from zbroker.testing.simulator.errors import InvariantViolated

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", seeds(40))
@pytest.mark.long_cases("[1-3]")
def test_clients_run_through_a_restore(seed):
    ImageRun(seed).run()


def test_a_controller_that_was_slow_once_is_still_asked_for_its_epochs():
    site = Site()
    consumer = site.consumer()
    site.catch_up(consumer)
    metadata = consumer.metadata
    metadata.failures[metadata.nodes[metadata.controller]] = "slow to answer"
    consumer.fetcher.partitions["t", 0].merger.on_high_watermark(900, 0)
    site.write(site.producer(), 1)
    site.catch_up(consumer)
    assert metadata.rollbacks == 1


@pytest.mark.long
def test_a_producer_id_that_is_handed_out_again_is_noticed(monkeypatch):
    monkeypatch.setattr(producer_ids, "producer_id", lambda number, _random: number)

    def run_seeds():
        for seed in range(40):
            ImageRun(seed).run()

    with pytest.raises(InvariantViolated, match="image-stores: acknowledged"):
        run_seeds()


def test_producer_ids_are_exact_in_javascript_and_above_those_of_older_versions():
    assert producer_ids.producer_id(0, 0) == 2**52
    assert producer_ids.producer_id(2**62 - 1, 2**128 - 1) == 2**53 - 1


def sleep_through_a_restore(site, on_restore=lambda: None, start="earliest", before_waking=lambda: None):
    """Returns a consumer that has read up to offset 7. The images end at 2, and the new records at 10."""
    site.write(site.producer(), 2)
    site.stop()
    images = site.copy()
    site.start()
    site.write(site.producer(), 5)
    consumer = site.consumer(start)
    site.catch_up(consumer)
    site.cluster.run(0.1)
    site.disconnect(consumer)
    site.put_back(images)
    on_restore()
    site.start()
    for days in range(10, 50):  # so that the metadata's version shows nothing
        site.admin.call(messages.AlterTopic(name="t", settings={"retention": f"{days}d"}))
    site.write(site.producer(), 8)
    before_waking()
    site.cluster.heal()
    site.catch_up(consumer)
    return consumer


def changed_offsets(consumer):
    return [(error.details["first"], error.details["next"]) for error in consumer.errors]


@pytest.fixture
def restart_in_epoch(monkeypatch):
    def choose(epoch):
        for module in (log_comparison, partition_leaders):
            monkeypatch.setattr(module, "unused_epoch", lambda *_: epoch)

    return choose


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("clock", CLOCKS)
def test_a_consumer_is_told_and_gets_the_new_records_with_any_clock(nodes, clock):
    site = Site(nodes=nodes, clock=clock)
    consumer = sleep_through_a_restore(site)
    assert changed_offsets(consumer) == [(2, 7), (2, 7)]
    assert received(consumer) == site.stored()


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("start", ["earliest", "latest"])
def test_a_consumer_from_a_forgotten_epoch_goes_back_to_the_first_new_record(nodes, start, restart_in_epoch):
    restart_in_epoch(900)
    consumer = sleep_through_a_restore(Site(nodes=nodes), lambda: restart_in_epoch(300), start)
    assert changed_offsets(consumer) == [(2, 7), (2, 7)]


@pytest.mark.parametrize("last_epoch", [600, 1200])
def test_a_consumer_that_began_after_the_image_sleeps_through_a_further_restart(last_epoch, restart_in_epoch):
    def restart():
        site.stop()
        restart_in_epoch(last_epoch)
        site.start()

    restart_in_epoch(900)
    site = Site(nodes=1)
    consumer = sleep_through_a_restore(site, lambda: restart_in_epoch(300), "latest", restart)
    assert changed_offsets(consumer) == [(2, 7), (2, 7)]


@pytest.mark.parametrize("nodes", [1, 3])
def test_the_last_batch_shows_an_epoch_that_is_used_again(nodes, restart_in_epoch):
    restart_in_epoch(900)
    assert changed_offsets(sleep_through_a_restore(Site(nodes=nodes, replicas=1))) == [(7, 7), (7, 7)]


@pytest.mark.parametrize("nodes", [1, 3])
def test_an_ordinary_restart_alarms_no_client(nodes, caplog):
    logged(caplog)
    site = Site(nodes=nodes)
    producer = site.producer()
    consumer = site.consumer("latest")
    for _ in range(2):
        site.write(producer, 3)
        site.catch_up(consumer)
        site.stop()
        site.start()
    assert consumer.errors == []
    assert "has lost" not in logged(caplog)
