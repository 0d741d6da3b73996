"""A running producer warns if records that were acknowledged to it are lost, and only then."""

import pytest
from client.producer.sender_harness import TOPIC_ID, BrokerPartition, SenderHarness
from simulation.disk_images import logged

from zbroker.protocol.messages import Ancestor

WARNING = "t/0 has lost acknowledged records, at least the one at offset 1"


def write(harness, *values):
    for value in values:
        delivery = harness.send(value)
        harness.run()
        assert delivery.exception(0) is None


@pytest.mark.parametrize("is_missed", [False, True])
@pytest.mark.parametrize(
    ("ancestors", "warnings"),
    [
        pytest.param((Ancestor(TOPIC_ID, end_offsets=(1,)),), 1, id="old backup"),
        pytest.param((Ancestor("3" * 32, end_offsets=(9,)),), 1, id="backup of an earlier topic"),
        pytest.param((Ancestor(TOPIC_ID, end_offsets=(2,)),), 0, id="complete backup"),
        pytest.param((), 0, id="new topic"),
    ],
)
def test_a_restore_is_compared_with_the_last_acknowledgement(ancestors, warnings, is_missed, caplog):
    logged(caplog)
    harness = SenderHarness()
    write(harness, b"a", b"b")
    if is_missed:
        harness.exists = False
        harness.metadata._apply(harness._metadata(), None, harness.now)
        harness.step()
        assert not harness.sender.queues
    harness.exists = True
    harness.topic_id = "2" * 32
    harness.ancestors = ancestors
    harness.partitions = [BrokerPartition()]
    harness.metadata.update(harness._metadata(), harness.now)
    write(harness, b"c", b"d")
    assert harness.sent[-2][0].topic_id == harness.topic_id
    assert logged(caplog).count(WARNING) == warnings


@pytest.mark.parametrize(("kept", "warnings"), [(0, 1), (1, 1), (2, 0)])
def test_with_acks_leader_an_offset_that_is_used_again_shows_the_loss(kept, warnings, caplog):
    logged(caplog)
    harness = SenderHarness(acks="leader")
    write(harness, b"a", b"b")
    del harness.partitions[0].values[kept:]
    harness.partitions[0].epoch += 1
    write(harness, b"c", b"d")
    assert logged(caplog).count(WARNING) == warnings
