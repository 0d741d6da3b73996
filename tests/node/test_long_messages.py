"""Which connections count as sending a message that is far too long."""

from zbroker.node.limits.connection_limiter import Connection
from zbroker.node.limits.long_messages import STEP_BYTES, LongMessages


def test_only_bytes_without_a_complete_message_count():
    received = {5: 1000, 6: 1000, 7: 1000}
    watch = LongMessages(lambda: [Connection(fd, "10.0.0.1", 0, size) for fd, size in received.items()])
    assert watch.find(STEP_BYTES, 100) == []
    received |= {5: 1101, 6: 5000, 7: 10}
    del watch.watched[6]
    assert [one.fd for one in watch.find(2 * STEP_BYTES, 100)] == [5]
    received |= {5: 0, 7: 111}  # two new connections have taken these descriptors
    assert [one.fd for one in watch.find(3 * STEP_BYTES, 100)] == [7]


def test_connections_are_listed_only_when_the_memory_has_grown():
    listed = []
    watch = LongMessages(lambda: listed.append(memory) or [])
    for memory in (0, 0.5, 3, 3, 3.5, 1, 2):
        watch.find(int(memory * STEP_BYTES), 100)
    assert listed == [3, 2]
