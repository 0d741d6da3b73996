"""A share session's decisions, with a clock of the test's."""

from types import SimpleNamespace

import pytest
from gateways.kafka.kafka_clients import NOW, batches_in

from zbroker.gateways.kafka import codecs, records
from zbroker.gateways.kafka.errors import Code, KafkaError
from zbroker.gateways.kafka.share_session import (
    ACCEPT,
    EPOCH_MAX,
    GAP,
    OPEN,
    REJECT,
    RELEASE,
    RENEW,
    ShareSession,
    runs_of,
)
from zbroker.protocol.frames import HEAD_MAX, encode
from zbroker.protocol.messages import LeasedJob, WorkReply

PLACE = ("id", 0)


def receipt(offset):
    return offset.to_bytes(32)


def job(offset, attempt=1, timestamp=NOW, **fields):
    place = {"topic": "t", "partition": 0, "offset": offset}
    return LeasedJob(receipt=receipt(offset), timestamp=timestamp, attempt=attempt, **place, **fields)


def answer(share, **fields):
    """The request that was answered, at the time 0."""
    share.on_reply(work := share.report(), WorkReply(lease=30_000, **fields), {"t": "id"}, 0)
    return work


def holding(count):
    share = ShareSession("q" * 255, "m", "w")
    share.begin(OPEN, 0)
    answer(share, jobs=[job(offset) for offset in range(count)])
    return share


def acknowledge(share, *batches, now=0):
    share.begin(share.epoch, now)
    named = [SimpleNamespace(first_offset=first, last_offset=last, acknowledge_types=k) for first, last, k in batches]
    share.acknowledge(PLACE, named, True, now)


def offsets(work):
    receipts = work.holding, work.ack, *([each.receipt for each in failures] for failures in (work.retry, work.reject))
    return [list(map(int.from_bytes, each)) for each in receipts]


def test_outcomes_are_repeated_under_new_numbers_until_they_are_answered():
    share = holding(6)
    acknowledge(share, (0, 4, [ACCEPT, RELEASE, REJECT, RENEW, GAP]))
    unanswered = share.report()
    acknowledge(share, (0, 0, [ACCEPT]))
    answered = answer(share, lost=[receipt(5)])
    assert offsets(unanswered) == offsets(answered) == [[3, 5], [0], [1], [2, 4]]
    assert unanswered.number < answered.number
    assert offsets(share.report()) == [[3], [], [], []]


def test_a_record_that_is_not_renewed_is_retried_though_its_consumer_goes_on():
    share = holding(2)
    acknowledge(share, (1, 1, [RENEW]), now=29)
    with pytest.raises(KafkaError, match="no lock on offset 0"):
        acknowledge(share, (0, 0, [ACCEPT]), now=30)
    assert offsets(share.report()) == [[1], [], [0], []]
    assert (share.is_busy(58), share.is_busy(59)) == (True, False)


@pytest.mark.parametrize(
    ("batch", "code"),
    [
        ((1, 2**63 - 1, [ACCEPT]), Code.INVALID_RECORD_STATE),
        ((0, 1, [ACCEPT]), Code.INVALID_REQUEST),
        ((2, 1, []), Code.INVALID_REQUEST),
        ((1, 1, []), Code.INVALID_REQUEST),
        ((1, 1, [ACCEPT, ACCEPT]), Code.INVALID_REQUEST),
        ((1, 1, [-1]), Code.INVALID_REQUEST),
    ],
)
def test_a_wrong_acknowledgement_spoils_those_of_its_partition(batch, code):
    share = holding(3)
    with pytest.raises(KafkaError) as raised:
        acknowledge(share, (0, 0, [ACCEPT]), batch)
    assert (raised.value.code, offsets(share.report())) == (code, [[0, 1, 2], [], [], []])


def test_the_failures_of_all_leases_go_in_requests_that_fit():
    share, rejected = holding(1000), []
    acknowledge(share, (0, 999, [GAP]))
    while share.unsettled:
        work = answer(share)
        rejected += offsets(work)[3]
        assert len(encode(work)) < HEAD_MAX * 0.7
        assert offsets(work)[0] == list(range(len(rejected), 1000))
    assert rejected == list(range(1000))


def test_the_epoch_wraps_around_to_1():
    share = holding(0)
    share.epoch = EPOCH_MAX
    share.begin(EPOCH_MAX, 0)
    assert share.epoch == 1


@pytest.mark.parametrize(("is_append_time", "runs"), [(False, [[3], [4, 5, 6], [9]]), (True, [[3], [4, 5], [6], [9]])])
def test_jobs_become_batches_in_the_order_of_their_offsets(is_append_time, runs):
    jobs = [job(9), job(3, 2), job(4, key=b"k"), job(5, headers=(("h", None),)), job(6, 1, NOW - 1, value=b"v")]
    data = [records.jobs_to_kafka(run, is_append_time, codecs.NONE) for run in runs_of(jobs, is_append_time)]
    batches = [list(each) for each in batches_in(b"".join(data))]
    assert [[record.offset for record in each] for each in batches] == runs
    assert [
        (r.offset, r.timestamp, r.timestamp_type, r.key, r.value, tuple(r.headers)) for b in batches for r in b
    ] == [
        (each.offset, each.timestamp, is_append_time, each.key, each.value, each.headers)
        for each in sorted(jobs, key=lambda each: each.offset)
    ]
