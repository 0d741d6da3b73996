"""Queues at one broker: what waits for the disk, when the leases' clock runs, and what survives."""

import pytest
from core.broker.simulated_node import SimulatedNode, batch

from zbroker.protocol.messages import (
    AlterTopic,
    DeclareQueue,
    DeclareQueueReply,
    DeleteQueue,
    DeleteRecords,
    DeleteTopic,
    DescribeQueue,
    FindCoordinator,
    Produce,
    Work,
)


def settle(node, request):
    """The reply to a request, which is repeated while the node is not ready."""
    number = node.send(request)
    for _ in range(200):
        node.run()
        reply = node.answer(number)
        if getattr(reply, "code", "") == "not_ready":
            number = node.send(request)
        elif reply is not None:
            return reply
        node.tick(10)
    raise AssertionError(f"no answer to {request}")


def pass_time(node, ms):
    for _ in range(ms // 100):
        node.tick()
        node.run()


def declare(node, **settings):
    reply = settle(node, DeclareQueue(queue="q", topics=["t"], settings=settings))
    assert isinstance(reply, DeclareQueueReply), reply


def work(node, worker, number, **fields):
    return settle(node, Work(queue="q", worker_id=worker, number=number, **fields))


def counts(node):
    reply = settle(node, DescribeQueue(queue="q"))
    return reply.waiting, reply.leased, reply.lost


@pytest.fixture
def node():
    node = SimulatedNode()
    node.start()
    node.create()
    declare(node, lease="1s")
    return node


def test_a_lease_is_on_disk_before_its_job_is_delivered_and_an_ack_before_it_is_answered(node):
    node.produce(b"0", b"1", b"2")
    first = work(node, "a", 1, max_jobs=1).jobs[0].receipt
    number = node.send(Work(queue="q", worker_id="a", number=2, ack=[first], max_jobs=1))
    assert node.answer(number) is None
    while node.answer(number) is None:
        assert node.step()
    second = node.answer(number).jobs[0].receipt
    node.lose_power()
    node.start()
    assert [job.value for job in work(node, "b", 1, max_jobs=9).jobs] == [b"2"]
    assert not work(node, "a", 3, ack=[second]).lost


def test_leases_stand_still_while_the_node_is_frozen(node):
    node.produce(b"v")
    work(node, "a", 1, max_jobs=1)
    node.tick(60_000)
    pass_time(node, 600)
    assert counts(node) == (0, 1, 0)
    pass_time(node, 600)
    assert counts(node) == (1, 0, 0)
    assert [facts["client"] for event, facts in node.reports if event == "queue_worker_out"] == ["a"]


def test_leases_stand_still_while_nothing_is_committed(node):
    node.produce(b"0", b"1")
    work(node, "a", 1, max_jobs=1)
    node.send(Work(queue="q", worker_id="b", number=1, max_jobs=1))
    for _ in range(30):
        node.tick()  # and the disk does nothing
    assert counts(node) == (0, 2, 0)


def test_a_lease_does_not_end_early_for_beginning_between_two_ticks(node):
    node.produce(b"0", b"1")
    work(node, "a", 1, max_jobs=1)
    node.tick()
    node.now += 90
    work(node, "b", 1, max_jobs=1)
    node.tick(10)
    pass_time(node, 800)
    node.tick(180)
    assert counts(node) == (1, 1, 0)


def test_a_request_that_waits_is_not_in_flight_and_gets_a_new_record_without_a_tick(node):
    counts(node)
    number = node.send(Work(queue="q", worker_id="a", number=1, max_jobs=1, max_wait=300))
    node.tick(1)
    node.tick(1)
    assert not node.broker.request_channel.in_flight
    node.produce(b"v")
    assert [job.value for job in node.answer(number).jobs] == [b"v"]


def test_a_new_job_is_leased_without_a_read_and_after_its_producer_is_acknowledged(node, monkeypatch):
    counts(node)
    number = node.send(Work(queue="q", worker_id="a", number=1, max_jobs=1, max_wait=300))
    node.tick(1)
    node.tick(1)
    node.produce(b"first")  # so that both logs have their files
    acknowledged = [job.receipt for job in node.answer(number).jobs]
    work(node, "a", 2, ack=acknowledged)
    number = node.send(Work(queue="q", worker_id="a", number=3, max_jobs=1, max_wait=300))
    steps, submit = [], node.storage.submit
    produced = node.send(Produce(topic="t"), batch([b"second"]))

    def note(request):
        steps.append(type(request).__name__)
        submit(request)

    monkeypatch.setattr(node.storage, "submit", note)
    monkeypatch.setattr(node.transport, "send_acknowledgements", lambda: steps.append(node.answer(produced)))
    node.run()
    assert [job.value for job in node.answer(number).jobs] == [b"second"]
    assert steps == [node.answer(produced), "Write"]


def test_a_node_that_stops_answers_the_requests_that_wait(node):
    counts(node)
    number = node.send(Work(queue="q", worker_id="a", number=1, max_jobs=1, max_wait=300))
    node.stop()
    assert node.answer(number).code == "shutting_down"
    node.check_idle()


def test_a_floor_is_reported_only_once_it_is_committed(node):
    def floor():
        (report,) = node.broker.queues.reports()
        return next(iter(report.floors.values()))[0]

    node.produce(b"v")
    receipt = work(node, "a", 1, max_jobs=1).jobs[0].receipt
    assert floor() == 0
    node.send(Work(queue="q", worker_id="a", number=2, ack=[receipt]))
    assert floor() == floor() == 0
    node.run()
    assert floor() == 1


def test_deleted_records_are_lost_and_added_partitions_are_read(node):
    counts(node)
    node.produce(b"0", b"1", b"2")
    node.ask(DeleteRecords(topic="t", before_offset=2))
    node.ask(AlterTopic(name="t", settings={"partitions": 2}))
    assert node.ask(Produce(topic="t", partition=1), batch([b"3"])).base_offset == 0
    assert counts(node) == (2, 0, 2)


@pytest.mark.parametrize("deletion", [DeleteQueue(queue="q"), DeleteTopic(name="t")])
def test_a_name_that_is_used_again_starts_empty(node, deletion):
    node.produce(b"v")
    old = work(node, "a", 1, max_jobs=1).jobs[0].receipt
    settle(node, deletion)
    if isinstance(deletion, DeleteTopic):
        node.create()
        node.produce(b"v")
    else:
        assert work(node, "a", 2).code == settle(node, FindCoordinator(queue="q")).code == "unknown_queue"
    declare(node)
    reply = work(node, "a", 3, ack=[old], max_jobs=1, max_wait=300)
    assert (reply.lost, [job.attempt for job in reply.jobs]) == ([old], [1])
    node.stop()
    node.start()
    assert counts(node) == (0, 1, 0)
    (queue,) = [queue for shard in node.broker.queues.shards() for queue in shard.coordinators.values()]
    assert len(queue.sources) == 1
