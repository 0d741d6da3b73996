"""A queue over a partition with transactions, at one broker."""

import pytest
from core.broker.test_transactional_partition import Node
from core.queues.test_queue_service import counts, declare, pass_time, settle, work

from zbroker.core.broker.requests.queue_reads import PEEK_BYTES
from zbroker.protocol.messages import DeleteRecords, DescribeQueue, QueueCursor, Work


@pytest.fixture
def node():
    return Node()


def values(reply):
    return [job.value for job in reply.jobs]


def test_the_marker_behind_the_last_job_does_not_wait(node):
    declare(node)
    node.write(b"a")
    node.end()
    assert values(work(node, "w", 1, max_jobs=1)) == [b"a"]
    assert counts(node) == (0, 1, 0)


def test_the_cursor_passes_any_number_of_blanks_unasked_and_stops_at_a_record(node):
    declare(node)
    for sequence in range(10):
        node.write(bytes(PEEK_BYTES // 2), sequence)
    node.end(commit=False)
    node.produce(b"a")
    pass_time(node, 7000)
    assert settle(node, DeleteRecords(topic="t", before_offset=11)).log_start_offset == 11
    assert counts(node) == (1, 0, 0)
    assert values(work(node, "w", 1, max_jobs=9)) == [b"a"]


@pytest.mark.parametrize("commit", [True, False])
def test_an_open_transaction_does_not_make_a_queue_look_empty(node, commit):
    declare(node)
    node.write(b"a")
    number = node.send(Work(queue="q", worker_id="w", number=1, max_jobs=9, max_wait=9000, until_empty=True))
    pass_time(node, 2000)
    assert node.answer(number) is None
    node.end(commit=commit)
    pass_time(node, 500)
    reply = node.answer(number)
    assert (values(reply), reply.empty) == (([b"a"], False) if commit else ([], True))


def test_a_waiting_worker_is_told_of_a_transaction_that_stays_open(node):
    def wait(number, ms):
        request = node.send(Work(queue="q", worker_id="w", number=number, max_jobs=9, max_wait=ms))
        pass_time(node, ms + 500)
        return node.answer(request)

    declare(node)
    node.write(b"a")
    assert wait(1, 2000).held_back is None
    assert wait(2, 8000).held_back == QueueCursor(topic="t", partition=0, offset=0)
    node.end(commit=False)
    assert wait(3, 1000).held_back is None


def test_latest_is_before_an_open_transaction(node):
    node.produce(b"old")
    node.write(b"a")
    declare(node, start="latest")
    assert [cursor.offset for cursor in settle(node, DescribeQueue(queue="q", include_cursors=True)).cursors] == [1]
