"""Which requests a worker's core sends, and what it makes of replies; the test is the coordinator and the clock."""

from __future__ import annotations

import datetime
import math
import pickle

import pytest

from zbroker import (
    Forbidden,
    InvalidRequest,
    InvalidTimestamp,
    LeaseLost,
    NotCoordinator,
    Record,
    ServersUnreachable,
    UnknownQueue,
    job_headers,
)
from zbroker.base.units import Address
from zbroker.client.logger import log
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import NetworkClient, Transmit
from zbroker.client.worker.declaration import WorkerSettings
from zbroker.client.worker.prefetch import Prefetch
from zbroker.client.worker.worker_loop import ANSWER_GRACE, LINGER, Demand, WorkerLoop
from zbroker.protocol import frames, messages

NODE = Address("node1", 5550)
QUEUE = messages.Queue(name="q", topics=["a", "b"], settings={"attempts": 5, "lease": "3s"})


class Script:
    """A core, and a node that answers all but `work` by itself. Requests pass the decoder, which checks their size."""

    def __init__(self, **settings):
        self.now = 100.0
        self.network = NetworkClient()
        self.metadata = MetadataCache([NODE], self.network, lambda: 0.5)
        self.loop = WorkerLoop(
            WorkerSettings("q", **settings), self.network, self.metadata, lambda: 0.5, lambda: "me", lambda: self.now
        )
        self.network.on_reply(NODE, messages.HelloReply(node="node1"), None, self.now)
        self.works, self.declared, self.jobs, self.ends = [], [], [], []
        self.is_down = False
        self._offset = 0

    def step(self):
        """Returns when the core wants its next step."""
        while True:
            self.network.expire_requests(self.now)
            times = [self.loop.step(self.now), self.metadata.step(self.now), self.network.next_deadline()]
            sent = [one for one in self.network.take_effects() if isinstance(one, Transmit)]
            if not sent:
                return min(filter(None, times), default=math.inf)
            for one in sent:
                self._on_request(frames.decode_request(one.head))

    def _on_request(self, request):
        if isinstance(request, messages.Work):
            self.works.append(request)
        elif self.is_down:
            self.network.on_disconnect(NODE, "the connection was refused", self.now)
        elif isinstance(request, messages.Hello):
            self._reply(request, self.network.hellos[NODE])
        elif isinstance(request, messages.DeclareQueue):
            self.declared.append(request)
            self._reply(request, messages.DeclareQueueReply(queue=QUEUE))
        elif isinstance(request, messages.FindCoordinator):
            self._reply(request, messages.FindCoordinatorReply(node="node1", host=NODE.host, port=NODE.port))
        else:
            self._reply(request, messages.MetadataReply(queues=[QUEUE]))

    def _reply(self, request, reply):
        reply.id = request.id
        self.network.on_reply(NODE, reply, None, self.now)

    def wait(self, seconds):
        """Lets time pass, with steps only when the core has asked for them."""
        end = self.now + seconds
        while (due := self.step()) <= end:
            assert due > self.now, "the thread would spin"
            self.now = due
        self.now = end

    def ask(self, limit=1, timeout=math.inf, **more):
        demand = Demand(limit, self.jobs.extend, self.ends.append, timeout, **more)
        self.loop.ask(demand)
        self.step()
        return demand

    def answer(self, jobs=0, to=-1, suspect=False, attempts=(), **more):
        offsets = range(self._offset, self._offset + jobs)
        self._offset += jobs
        leased = [
            messages.LeasedJob(
                receipt=receipt(at), topic="a", partition=0, offset=at, timestamp=1, attempt=1, suspect=suspect
            )
            for at in offsets
        ]
        for job, attempt in zip(leased, attempts, strict=False):
            job.attempt = attempt
        self._reply(self.works[to], messages.WorkReply(lease=3000, jobs=leased, **more))
        self.step()

    def refuse(self, error):
        self._reply(self.works[-1], frames.to_error_reply(error, 0))
        self.step()

    def take(self, count):
        self.ask(count)
        self.answer(count)
        return self.jobs[-count:]


def receipt(offset):
    return b"%032d" % offset


# Declaring ---


@pytest.mark.parametrize(
    ("settings", "is_declared"),
    [
        ({}, False),
        ({"topics": ("b",), "queue_settings": {"attempts": 5}}, False),
        ({"topics": ("a", "c")}, True),
        ({"queue_settings": {"attempts": 3}}, True),
    ],
)
def test_a_queue_is_declared_only_if_something_is_missing(settings, is_declared):
    script = Script(**settings)
    script.ask()
    assert (len(script.declared), len(script.works)) == (is_declared, 1)


def test_the_first_call_fails_if_no_node_answers_and_the_next_tries_again():
    script = Script(request_timeout=2.0)
    script.is_down = True
    script.ask(timeout=0.1)
    script.wait(2.0)
    assert isinstance(script.ends[0], ServersUnreachable)
    script.is_down = False
    assert script.take(1)


# Asking ---


def test_outcomes_travel_with_the_next_take_and_wake_nobody():
    script, woken = Script(), []
    script.loop.wake = lambda: woken.append(1)
    first, second, third, fourth = script.take(4)
    first.ack()
    second.retry(delay=1.1, error=KeyError("size"))
    third.reject("no photo")
    fourth.release()
    first.reject("the first call counts")
    script.ask(4)
    work = script.works[-1]
    assert (len(script.works), woken) == (2, [])
    assert (work.ack, work.holding, work.max_jobs, work.max_wait) == ([receipt(0)], [], 4, 0)
    assert work.retry == [messages.Failure(receipt=receipt(1), delay=1100, error="KeyError: 'size'")]
    assert work.reject == [messages.Failure(receipt=receipt(2), error="no photo")]
    assert script.step() > script.now + 1, "only the reply wakes the thread"
    script.answer()
    assert (script.works[-1].ack, script.works[-1].max_wait) == ([], 1000)


@pytest.mark.parametrize("takes", [0.0, 0.5])
def test_an_outcome_leaves_by_itself(takes):
    script, woken = Script(), []
    script.loop.wake = lambda: woken.append(1)
    (job,) = script.take(1)
    script.wait(takes)
    job.ack()
    assert bool(woken) == bool(takes)
    script.wait(LINGER)
    assert [work.ack for work in script.works] == [[], [receipt(0)]]
    script.answer()
    script.wait(100)
    assert len(script.works) == 2


def test_an_outcome_ends_a_request_that_waits_whose_jobs_then_do_not_count():
    script = Script()
    demand = script.ask(8, once=False)
    script.answer(1)
    assert (script.works[-1].max_jobs, script.works[-1].holding) == (7, [receipt(0)])
    script.jobs[0].ack()
    demand.busy.clear()
    script.step()  # without a pause, or the jobs of one key would follow each other 5 ms apart
    assert (script.works[-1].ack, script.works[-1].max_jobs, script.works[-1].number) == ([receipt(0)], 8, 3)
    script.answer(1, to=-2)
    assert len(script.jobs) == 1


def test_a_request_with_outcomes_is_not_overtaken():
    script = Script()
    for job in script.take(3):
        job.ack()
        script.wait(0.1)
    assert len(script.works) == 2
    script.answer()
    assert script.works[-1].ack == [receipt(1), receipt(2)]


def test_a_take_without_a_timeout_gets_a_job_but_does_not_wait_long_for_a_silent_node():
    script = Script()
    script.ask(timeout=0.0)
    script.wait(0.3)
    script.answer(1)
    assert (len(script.jobs), script.ends) == (1, [None])
    script.ask(timeout=0.0)
    script.wait(ANSWER_GRACE)
    assert script.ends == [None, None]


def test_takes_without_a_timeout_get_jobs_from_a_coordinator_with_a_slow_disk():
    script = Script()
    script.ask(timeout=0.0)
    script.wait(1.2)
    script.answer(1)
    assert script.jobs == []
    script.ask(timeout=0.0)
    script.wait(1.2)
    script.answer(1)
    assert len(script.jobs) == 1


def test_a_short_take_ends_in_time_beside_a_long_one():
    script = Script()
    script.ask()
    script.ask(timeout=0.2)
    script.wait(0.2)
    assert (script.ends, len(script.works)) == ([None], 1)


@pytest.mark.parametrize("has_arrived", [False, True])
def test_the_jobs_of_a_cancelled_take_are_released(has_arrived):
    script = Script()
    demand = script.ask(2, timeout=0.0)
    if has_arrived:
        script.answer(2)
    script.loop.cancel(demand)
    if not has_arrived:
        script.answer(2)
    script.wait(LINGER)
    work = script.works[-1]
    assert (work.number, work.holding, work.retry, work.max_jobs) == (2, [], [], 0)


def test_each_transaction_that_holds_the_queue_back_is_logged_once(caplog):
    script = Script()
    script.ask(once=False)
    for offset in (7, 7, 9):
        script.answer(held_back=messages.QueueCursor(topic="a", partition=1, offset=offset))
    assert log.flush(60)
    assert [caplog.text.count(f"open at offset {offset} of a/1") for offset in (7, 9)] == [1, 1]


def test_until_empty_ends_only_at_the_coordinators_word():
    script = Script()
    script.ask(once=False, until_empty=True)
    script.answer()
    assert script.works[-1].until_empty
    assert not script.ends
    script.answer(empty=True)
    assert script.ends == [None]


def test_a_worker_asks_for_no_more_than_it_may_hold():
    script = Script()
    script.take(999)
    script.ask(5000)
    assert script.works[-1].max_jobs == 1


@pytest.mark.slow
def test_outcomes_that_do_not_fit_are_held_until_the_next_request():
    topics = tuple(f"{number:0249}" for number in range(100))
    script = Script(topics=topics, client_id="😀" * 255)
    jobs = script.take(1000)
    for job in jobs:
        job.retry(10**9, "\udc80" + "€" * 10_000)
    flushed, told = [], []
    script.loop.flush(flushed.append)
    script.step()
    while not flushed:
        told += [failure.receipt for failure in script.works[-1].retry]
        assert told + script.works[-1].holding == [receipt(at) for at in range(1000)]
        script.answer()
    assert len(told) == 1000


# Leases ---


def test_a_job_of_ten_leases_is_renewed_three_times_in_each():
    script = Script()
    (job,) = script.take(1)
    for count in range(2, 32):
        script.wait(1.0)
        assert (len(script.works), script.works[-1].holding, job.lost) == (count, [receipt(0)], False)
        script.answer()


def test_an_outcome_is_repeated_with_a_higher_number_until_it_is_answered():
    script = Script()
    done, held = script.take(2)
    done.ack()
    script.wait(LINGER)
    script.refuse(NotCoordinator("ask another"))
    script.wait(5.0)  # nobody answers, although the connection seems to stand
    repeated = script.works[1:]
    assert [work.number for work in repeated] == [2, 3, 4, 5]
    assert all((work.ack, work.holding) == ([receipt(0)], [receipt(1)]) for work in repeated)
    assert held.lost
    script.answer()
    assert not held.lost


def test_a_lost_job_is_held_no_more_but_its_ack_is_tried():
    script = Script()
    kept, taken = script.take(2)
    script.wait(1.0)
    script.answer(lost=[receipt(0), receipt(1)])
    assert (kept.lost, taken.lost, script.loop.take_refusals()) == (True, True, None)
    kept.ack()
    script.wait(LINGER)
    assert (script.works[-1].ack, script.works[-1].holding) == ([receipt(0)], [])
    script.answer()
    assert script.loop.take_refusals() is None
    taken.ack()
    script.wait(LINGER)
    script.answer(lost=[receipt(1)])
    assert isinstance(script.loop.take_refusals(), LeaseLost)
    assert script.loop.take_refusals() is None


def test_job_timeout_fails_a_job_and_its_late_ack_is_refused():
    script, interrupted = Script(job_timeout=0.5), []
    quick, hung = script.take(2)
    hung._interrupt = lambda: interrupted.append(script.now)
    quick.ack()
    script.wait(LINGER)
    script.answer()
    script.wait(0.6)
    (failure,) = script.works[-1].retry
    assert (failure.receipt, interrupted, hung.lost, quick.lost) == (receipt(1), [100.5], True, False)
    assert "job_timeout" in failure.error
    script.answer()
    hung.ack()
    script.wait(1.0)
    assert script.works[-1].retry
    assert "a/0/1" in str(script.loop.take_refusals())


def test_a_worker_whose_only_thread_hangs_beyond_job_timeout_stays_in_the_queue():
    script = Script(job_timeout=0.5)
    script.ask(once=False)
    script.answer(1)
    script.wait(0.6)
    script.answer()
    asked = len(script.works)
    script.wait(script.loop._lease / 3)
    assert [(work.max_jobs, work.holding) for work in script.works[asked:]] == [(0, [])]


def test_a_handler_hangs_once_it_is_three_timeouts_overdue_and_one_that_has_returned_does_not():
    script, hangs = Script(job_timeout=0.5), []
    demand = script.ask(2, once=False, on_hang=lambda job: hangs.append((job, script.now)))
    script.answer(2)
    late, hung = script.jobs
    script.wait(1.9)
    del demand.busy[late]
    script.wait(5)
    assert (hangs, demand.is_hung) == ([(hung, 102.0)], False)


# Prefetching ---


def prefetching(script, concurrency=1, prefetch=3):
    """Returns the demand of a `run` whose first request was answered in full."""
    demand = script.ask(concurrency, once=False, prefetch=Prefetch(prefetch))
    assert script.works[-1].max_jobs == concurrency + prefetch
    script.answer(concurrency + prefetch)
    return demand


def finish(script, demand, *jobs):
    for job in jobs:
        assert script.loop.start(demand, job)
        job.ack()
        del demand.busy[job]
    script.step()


def renew(script, times):
    for _ in range(times):
        script.wait(1.0)
        script.answer()


def test_more_jobs_are_prefetched_only_when_a_handler_is_free():
    script = Script()
    demand = prefetching(script, concurrency=2)
    finish(script, demand, *script.jobs[:3])
    assert len(script.works) == 1
    finish(script, demand, script.jobs[3])
    work = script.works[-1]
    assert (len(work.ack), work.holding, work.max_jobs) == (4, [receipt(4)], 4)


def test_an_ack_does_not_wait_for_the_slow_job_behind_it():
    script = Script()
    demand = prefetching(script)
    finish(script, demand, script.jobs[0])
    script.wait(LINGER)
    work = script.works[-1]
    assert (work.ack, work.holding, work.max_jobs) == ([receipt(0)], [receipt(1), receipt(2), receipt(3)], 0)


def test_prefetched_jobs_are_renewed_and_after_a_whole_lease_released():
    script = Script()
    demand = prefetching(script)
    renew(script, 2)
    assert [len(work.holding) for work in script.works] == [0, 4, 4]
    assert script.loop.start(demand, script.jobs[1])
    renew(script, 1)
    work = script.works[-1]
    assert (work.holding, work.retry, work.max_jobs) == ([receipt(0), receipt(1)], [], 0)
    assert not script.loop.start(demand, script.jobs[2])
    assert list(demand.busy) == script.jobs[:2]


@pytest.mark.parametrize("is_closed", [False, True])
def test_the_end_of_a_run_releases_only_the_jobs_that_have_not_started(is_closed):
    script = Script()
    demand = prefetching(script)
    if is_closed:
        script.loop.leave(lambda _error: None, script.now + 3)
    else:
        script.loop.end_all()
    script.wait(LINGER)
    work = script.works[-1]
    assert (work.number, work.holding, work.retry, work.leave) == (2, [receipt(0)], [], is_closed)
    assert not script.loop.start(demand, script.jobs[1])


def test_job_timeout_counts_from_the_start_and_releases_the_jobs_behind():
    script, woken = Script(job_timeout=0.5), []
    demand = prefetching(script)
    script.wait(0.4)
    finish(script, demand, script.jobs[0])
    script.wait(2 * LINGER)
    script.answer()
    script.loop.wake = lambda: woken.append(1)
    assert script.loop.start(demand, script.jobs[1])
    assert woken
    script.wait(0.49)
    assert not any(job.lost for job in script.jobs)
    script.wait(0.02)
    work = script.works[-1]
    assert ([failure.receipt for failure in work.retry], work.holding) == ([receipt(1)], [])
    assert list(demand.busy) == [script.jobs[1]]


def test_a_prefetched_job_whose_lease_is_lost_is_not_started():
    script = Script()
    demand = prefetching(script)
    script.wait(1.0)
    script.answer(lost=[receipt(1)])
    assert [script.loop.start(demand, job) for job in script.jobs[1:3]] == [False, True]
    script.now += 3.1  # the process was frozen, and a handler's thread is the first to go on
    assert not script.loop.start(demand, script.jobs[3])
    script.step()
    assert script.works[-1].holding == [receipt(0), receipt(2)]


@pytest.mark.parametrize("attempts", [(1, 1, 3), (3, 1, 1)])
def test_no_job_starts_or_waits_beside_a_job_that_has_used_half_of_its_attempts(attempts):
    script = Script()
    demand = script.ask(once=False, prefetch=Prefetch(3))
    script.answer(3, attempts=attempts)
    assert (script.jobs, script.works[-1].holding, script.works[-1].retry) == ([], [], [])
    for attempt in (1, 1, 3, 3, 2):
        assert script.works[-1].max_jobs == 1
        script.answer(1, attempts=[attempt])
        finish(script, demand, script.jobs[-1])
    assert script.works[-1].max_jobs == 4
    script.answer(4, attempts=[2] * 4)
    assert len(demand.busy) == 4


def test_a_suspect_is_not_prefetched_although_attempts_was_lowered_meanwhile():
    jobs = Script().take(2)
    jobs[1]._is_suspect = True
    assert not Prefetch(3).admit(jobs, free=1, attempts=100, expires_at=math.inf)


def test_the_largest_reply_is_released_with_one_request():
    script = Script()
    script.ask(once=False, prefetch=Prefetch(999))
    script.answer(1000, attempts=[5])
    assert (script.works[-1].holding, script.works[-1].max_jobs) == ([], 1)


# The end ---


def test_closing_fails_the_jobs_in_hand_and_leaves():
    script, left = Script(), []
    done, _ = script.take(2)
    done.ack()
    script.ask()
    script.loop.leave(left.append, script.now + 3)
    script.answer(1)  # nobody has seen this job, so it is not counted
    work = script.works[-1]
    assert (work.leave, work.holding, work.retry, left) == (True, [receipt(1)], [], [])
    script.answer()
    assert left == [None]


def test_closing_gives_up_in_time():
    script, left = Script(), []
    script.take(1)[0].ack()
    script.loop.leave(left.append, script.now + 3)
    script.wait(3.0)
    assert left == [None]


@pytest.mark.parametrize("error", [UnknownQueue("deleted"), Forbidden("no right")])
def test_a_refusal_for_good_reaches_everybody_who_waits(error):
    script, flushed = Script(), []
    done, held = script.take(2)
    done.ack()
    script.loop.flush(flushed.append)
    script.ask()
    script.wait(1.5)
    script.refuse(error)
    script.ask()
    assert [type(one) for one in flushed + script.ends[1:]] == [type(error)] * 3
    assert held.lost


# Jobs and their headers ---


def test_a_job_has_the_fields_of_a_record_and_stays_with_its_worker():
    (job,) = Script().take(1)
    fields = [name for name in Record.__struct_fields__ if name != "arrival"]  # a lease does not carry it
    assert [getattr(job, name) for name in fields] == ["a", 0, 0, 1, None, None, ()]
    with pytest.raises(TypeError, match="pass its value"):
        pickle.dumps(job)
    with pytest.raises(InvalidRequest, match="delay"):
        job.retry("mailbox full")


def test_job_headers():
    moment = datetime.datetime(2027, 1, 4, 6, 0, 0, 500, tzinfo=datetime.timezone(datetime.timedelta(hours=1)))
    assert job_headers() == []
    assert job_headers(0) == [("zbroker-delay", b"0")]
    assert job_headers(0.0001) == [("zbroker-delay", b"1")]
    assert job_headers(datetime.timedelta(minutes=1)) == [("zbroker-delay", b"60000")]
    assert job_headers(not_before=moment) == [("zbroker-not-before", b"1799038800001")]
    assert job_headers(not_before=1799038800000) == [("zbroker-not-before", b"1799038800000")]


@pytest.mark.parametrize(
    "given",
    [
        {"delay": 1, "not_before": 1799038800000},
        *({"delay": delay} for delay in (-1, "10s", True, math.nan, math.inf, 10**400)),
        *({"not_before": at} for at in (datetime.datetime(2027, 1, 4), "2027-01-04", math.nan, 1799038800.5, 10**16)),
    ],
)
def test_what_is_no_time_is_refused(given):
    with pytest.raises((InvalidRequest, InvalidTimestamp)):
        job_headers(**given)


def test_a_release_carries_its_delay():
    script = Script()
    later, at_once = script.take(2)
    later.release(delay=1.5)
    at_once.release()
    script.wait(2 * LINGER)
    assert (script.works[-1].release, script.works[-1].holding) == (
        [messages.Failure(receipt=receipt(0), delay=1500)],
        [],
    )


def test_workers_of_one_process_run_one_suspect_at_a_time():
    images, reports = Script(), Script()
    reports.loop.suspects = images.loop.suspects
    for script in images, reports:
        script.ask()
        script.answer(1, suspect=True)
    assert (len(images.jobs), reports.jobs) == (1, [])
    assert reports.works[-1].release == [messages.Failure(receipt=receipt(0), delay=2000)]
    images.jobs[0].ack()
    reports.answer(1, suspect=True)
    assert len(reports.jobs) == 1


def test_a_silent_coordinator_is_a_warning_only_after_a_minute(caplog):
    script = Script()
    script.take(1)[0].ack()
    script.ask()
    for seconds, count in (50, 0), (20, 1):
        script.wait(seconds)
        assert log.flush(30)
        assert caplog.text.count("the coordinator of queue 'q' does not answer") == count
