"""A fetch that waits at a partition's end gets the batches of a commit from memory, if a read would bring the same."""

from __future__ import annotations

import pytest
from core.broker.simulated_node import batch, rows
from core.broker.test_transactional_partition import Node
from msgspec.structs import replace

from zbroker.core.broker.partitions.partition import ANSWERED_BYTES_MAX
from zbroker.core.log import file_names
from zbroker.core.log.read_requests import Read
from zbroker.protocol.messages import Fetch, Produce


@pytest.fixture
def node():
    return Node(fsync="always")


@pytest.fixture
def reads(node, monkeypatch):
    """The offsets at which the log is read."""
    offsets, submit = [], node.storage.submit

    def counted(request):
        if isinstance(request, Read):
            offsets.append(request.offset)
        submit(request)

    monkeypatch.setattr(node.storage, "submit", counted)
    return offsets


def wait_at(node, offset, **fields):
    return node.send(Fetch(topic="t", offset=offset, max_wait=5000, **fields))


def send(node, *values):
    return node.send(Produce(topic="t"), batch(values))


def test_a_waiting_fetch_needs_no_read_and_gets_what_a_read_brings(node, reads):
    node.produce(b"a")
    send(node, b"b")
    waiting = wait_at(node, 2)
    send(node, b"c", b"d")
    send(node, b"e")
    node.check_idle()
    assert rows(node.chunk(waiting)) == [(2, b"c"), (3, b"d"), (4, b"e")]
    assert not reads
    later = wait_at(node, 2)
    node.check_idle()
    assert reads == [2]
    assert replace(node.answer(waiting), id=later) == node.answer(later)
    assert rows(node.chunk(waiting)) == rows(node.chunk(later))


def test_the_producer_is_answered_before_the_fetch(node):
    waiting = wait_at(node, 0)
    sent = send(node, b"a")
    node.check_idle()
    assert [number for _, number in node.transport.replies][-2:] == [sent, waiting]


def test_the_producer_is_answered_first_also_if_its_batch_is_committed_ahead(monkeypatch):
    def write_now(folder, base, position, data):
        node.disk.write(file_names.path(folder, base, file_names.LOG), position, [data])
        written.append(data)
        return True

    node, written = Node(fsync="never"), []
    node.produce(b"a")  # so that the log has its files
    monkeypatch.setattr(node.storage, "write_now", write_now)
    waiting = wait_at(node, 1)
    sent = send(node, b"b")
    assert len(written) == 1
    assert [number for _, number in node.transport.replies][-2:] == [sent, waiting]


def test_a_commit_that_is_larger_than_the_fetch_is_read(node, reads):
    send(node, b"a")
    waiting = wait_at(node, 1, max_bytes=1500)
    send(node, bytes(1000))
    send(node, bytes(1000))
    node.check_idle()
    assert rows(node.chunk(waiting)) == [(1, bytes(1000))]
    assert reads == [1]


def test_a_large_commit_is_read_although_it_fits_the_fetch(node, reads):
    waiting = wait_at(node, 0)
    send(node, bytes(ANSWERED_BYTES_MAX))
    node.check_idle()
    assert rows(node.chunk(waiting)) == [(0, bytes(ANSWERED_BYTES_MAX))]
    assert reads == [0]


def test_a_commit_that_begins_before_the_fetch_is_read(node):
    send(node, b"a")
    send(node, b"b")
    waiting = wait_at(node, 2)
    send(node, b"c")
    node.check_idle()
    assert rows(node.chunk(waiting)) == [(2, b"c")]


def test_a_waiting_fetch_gets_a_transaction_as_a_read_shows_it(node):
    waiting = wait_at(node, 0, isolation="uncommitted")
    node.write(b"open")
    later = wait_at(node, 0, isolation="uncommitted")
    node.check_idle()
    assert node.chunk(waiting) == node.chunk(later)


def test_a_waiting_fetch_gets_no_batch_that_a_full_disk_has_refused(node):
    waiting = wait_at(node, 0)
    node.disk.free_bytes = 0
    assert node.produce(b"refused").code == "disk_full"
    assert node.answer(waiting) is None
    node.disk.free_bytes = None
    node.tick(2000)
    node.run()
    node.produce(b"kept")
    assert rows(node.chunk(waiting)) == [(0, b"kept")]
