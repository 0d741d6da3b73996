"""The loop of a task's coroutines."""

from contextlib import closing

from zbroker.errors import KeyRefused
from zbroker.protocol.messages import Metadata
from zbroker.streams.simulation import MemoryHost
from zbroker.streams.task.scheduler import Scheduler


def test_a_client_that_has_ended_raises_in_the_coroutine_that_sends():
    """Else a task's last write would hide the error that has ended the task."""

    class EndedHost(MemoryHost):
        def submit(self, *_request):
            raise KeyRefused("the key was removed")

    async def send(scheduler):
        try:
            await scheduler.request(Metadata())
        except KeyRefused as error:
            return str(error)

    with closing(Scheduler(EndedHost(1))) as scheduler:
        results = scheduler.start(send)
        scheduler.step()
        scheduler.step()
    assert results == ["the key was removed"]
