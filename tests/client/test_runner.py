"""The runner's coroutines on the simulator's time line."""

from functools import partial

import pytest

from zbroker.client.runner import RETRY_PAUSE_S, Runner, Signal
from zbroker.errors import Conflict, NotReady, RequestTimedOut
from zbroker.protocol.messages import Metadata, MetadataReply
from zbroker.testing.simulator.timeline import SECOND, Timeline


class Loop:
    """Answers each request with the next of some outcomes."""

    def __init__(self, *outcomes):
        self.timeline, self.errors, self._outcomes = Timeline(), [], list(outcomes)
        self.runner = Runner(self, self.errors.append)

    def call_later(self, seconds, action):
        self.timeline.after(round(seconds * SECOND), action)

    def submit(self, message, body, on_reply):
        self.call_later(0, partial(on_reply, self._outcomes.pop(0), body))

    def run(self, coroutine):
        results = []

        async def keep():
            results.append(await coroutine)
            self.ended_at = self.timeline.now

        self.runner.spawn(keep())
        self.timeline.run(60 * SECOND)
        return results


def test_results_have_the_order_of_the_jobs_and_not_of_their_ends():
    loop = Loop()

    async def job(seconds):
        await loop.runner.sleep(seconds)
        return seconds

    assert loop.run(loop.runner.side_by_side(partial(job, seconds) for seconds in (3, 1, 2))) == [[3, 1, 2]]
    assert loop.ended_at == 3 * SECOND


def test_a_coroutine_that_closes_its_runner_ends_at_its_next_wait_and_so_do_the_others():
    loop, seen = Loop(), []
    signal = Signal(loop)

    async def waits():
        try:
            await signal.until(lambda: "closed" in seen)
            seen.append("woken")
        finally:
            seen.append("ended")

    async def closes():
        loop.runner.close()
        seen.append("closed")
        signal.notify()
        loop.runner.spawn(waits())
        await loop.runner.sleep(0)
        seen.append("went on")

    loop.runner.spawn(waits())
    assert loop.run(closes()) == []
    assert seen == ["ended", "closed"]


def test_a_request_is_repeated_after_a_pause_until_it_is_answered():
    loop, seen = Loop(NotReady("a"), NotReady("b"), MetadataReply()), []
    sending = loop.runner.send_until_answered(Metadata(), b"body", lambda error: not seen.append(str(error)))
    assert loop.run(sending) == [(MetadataReply(), b"body")]
    assert (seen, loop.ended_at) == (["a", "b"], 2 * RETRY_PAUSE_S * SECOND)


@pytest.mark.parametrize("is_unknown", [False, True])
def test_a_refusal_keeps_the_doubt_of_an_earlier_attempt(is_unknown):
    loop = Loop(RequestTimedOut("no answer", outcome_unknown=is_unknown), Conflict("changed"))
    assert loop.run(loop.runner.send_until_answered(Metadata(), None, lambda _: True)) == []
    assert [(type(error), error.outcome_unknown) for error in loop.errors] == [(Conflict, is_unknown)]
