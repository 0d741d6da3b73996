"""Only a single call counts as stuck. The functions move the clock and look at the watch themselves."""

import asyncio
import threading
from types import SimpleNamespace

import pytest

from zbroker.streams import App, fold, total
from zbroker.streams.worker import stuck


class Slow:
    """Has each call take some seconds, and notes for each second whether the worker counts as stuck."""

    def __init__(self, seconds):
        self.seconds = seconds
        self.now = 0.0
        self.watch = None
        self.verdicts = []

    def call(self, *_values):
        for _ in range(self.seconds):
            self.now += 1
            watcher = threading.Thread(target=lambda: self.verdicts.append(self.watch.is_stuck()))
            watcher.start()
            watcher.join()
        return 1

    async def call_async(self, _value):
        await asyncio.sleep(0)
        return self.call()


PLACES = {
    "map": lambda app, slow: app.stream("in").map(slow.call),
    "async": lambda app, slow: app.stream("in").map(slow.call_async),
    "deserializer": lambda app, slow: app.stream("in", deserializer=slow.call),
    "field": lambda app, slow: app.stream("in").aggregate(n=total(slow.call)),
    "fold": lambda app, slow: app.stream("in").aggregate(n=fold(0, slow.call)),
}


@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(("seconds", "is_stuck"), [(2, False), (6, True)])
def test_many_slow_calls_are_not_stuck_and_one_long_call_is(place, seconds, is_stuck, monkeypatch):
    slow = Slow(seconds)
    monkeypatch.setattr(stuck, "time", SimpleNamespace(monotonic=lambda: slow.now))
    app = App("app")
    PLACES[place](app, slow).to("out")
    with app.simulate() as test:
        slow.watch = stuck.StuckWatch(3.0, test.manager.halt)
        for number in range(8):
            test.send("in", number, "k", run=False)
        test.run()
    assert len(slow.verdicts) == 8 * seconds
    assert any(slow.verdicts) == is_stuck
