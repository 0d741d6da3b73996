"""A stopped node's folder is copied over an older copy, as `cp -a` and `rsync -a` do: files that are gone stay."""

import pytest
from core.log.cleaner.keyed_log import COMPACT, Keyed


@pytest.mark.slow
def test_segments_that_compaction_has_replaced_are_left_out(world):
    keyed = Keyed(world)
    keyed.fill(60)
    world.close()
    older_copy = {name: world.content(world.path(name)) for name in world.names()}
    world.open(COMPACT)
    keyed.fill(60)
    keyed.compact()
    before = keyed.check()
    world.close()
    segments = world.names(".log")
    left_over = older_copy.keys() - set(world.names())
    assert any(name.endswith(".log") for name in left_over)
    for name in left_over:
        world.write(world.path(name), older_copy[name])
    world.open(COMPACT)
    assert keyed.check() == before
    assert world.names(".log") == segments
