"""Which producer snapshots stay on disk."""

from __future__ import annotations


def fill_by_new_producers(world):
    for number in range(200):
        world.fill(1, producer=(number, 0, 0))
    world.checkpoint()


def test_small_segments_do_not_each_keep_a_list_of_all_producers(simulated):
    fill_by_new_producers(simulated)
    assert len(simulated.names(".log")) == 20
    assert len(simulated.names(".producers")) <= 5


def test_a_deep_truncation_still_knows_producers_whose_batches_are_deleted(simulated):
    fill_by_new_producers(simulated)
    simulated.log.retention.delete_before("token", 50)
    simulated.run()
    simulated.crash()
    simulated.log.truncate("token", 75)
    simulated.run()
    assert len(simulated.log.producers) == 75
