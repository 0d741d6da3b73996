"""What a client tells the controller about disks before a move."""

from zbroker.client.admin.disk_usage import disk_usage
from zbroker.protocol.messages import DiskUsage, Partition, PartitionStats, StatusReply, Topic


def test_space_that_another_move_has_yet_to_fill_is_not_free():
    waiting = Topic(name="t", topic_id="t", partitions=[Partition(partition=0, replicas=["a"])])
    moving = Topic(name="u", topic_id="u", partitions=[Partition(partition=0, replicas=["a", "b"])])
    logs = {"t": [PartitionStats(partition=0, size=30)], "u": [PartitionStats(partition=0, size=500)]}
    statuses = [StatusReply(node="a", size=530, logs=logs), StatusReply(node="b", size=100, disk_free=1000)]
    expected = DiskUsage(partitions=[30], free={"b": 600}, other_topics={"a": 500, "b": 500})
    assert disk_usage(waiting, [waiting, moving], statuses) == expected
