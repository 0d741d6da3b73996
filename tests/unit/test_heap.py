"""When a server collects reference cycles and returns freed memory."""

from __future__ import annotations

import functools
import gc
import sys

import pytest

from zbroker.base import heap
from zbroker.base.heap import INTERVAL_MIN, HeapKeeper


class Process:
    """A clock and a heap, on which a collection takes 100 ms of CPU time and frees the garbage."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *caches) -> None:
        self.now = 0.0
        self.cpu = 0.0
        self.live = 1000
        self.garbage = 0
        self.chores: list[str] = []
        monkeypatch.setattr(sys, "getallocatedblocks", lambda: self.live + self.garbage)
        monkeypatch.setattr(gc, "collect", self._collect)
        monkeypatch.setattr(heap, "trim_heap", lambda: self.chores.append("trim"))
        self._keeper = HeapKeeper(lambda: self.now, lambda: self.cpu, caches=caches)

    def _collect(self) -> None:
        self.cpu += 0.1
        self.now += 2.0  # the machine is busy
        self.garbage = 0
        self.chores.append("collect")

    def tick_after(self, seconds: float) -> list[str]:
        self.now += seconds
        self.chores = []
        self._keeper.on_tick()
        return self.chores


def test_freed_memory_is_returned_every_few_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    process = Process(monkeypatch)
    assert [process.tick_after(INTERVAL_MIN / 2) for _ in range(4)] == [[], ["trim"], [], ["trim"]]


def test_cycles_are_collected_after_growth_and_not_soon_again(monkeypatch: pytest.MonkeyPatch) -> None:
    process = Process(monkeypatch)
    process.garbage = 200
    assert "collect" not in process.tick_after(INTERVAL_MIN)
    process.garbage = 300
    assert "collect" in process.tick_after(INTERVAL_MIN)
    process.garbage = 5000
    assert "collect" not in process.tick_after(90)
    assert "collect" in process.tick_after(20)


def test_garbage_cannot_take_the_place_of_what_was_freed(monkeypatch: pytest.MonkeyPatch) -> None:
    process = Process(monkeypatch)
    process.live = 100
    process.tick_after(INTERVAL_MIN)
    process.garbage = 500
    assert "collect" in process.tick_after(INTERVAL_MIN)


def test_a_cache_is_emptied_only_once_it_is_unused(monkeypatch: pytest.MonkeyPatch) -> None:
    cache = functools.lru_cache(maxsize=8)(bytes)
    process = Process(monkeypatch, cache)
    for _ in range(3):
        cache(10)
        process.tick_after(INTERVAL_MIN)
    assert (cache.cache_info().hits, cache.cache_info().currsize) == (2, 1)
    process.tick_after(INTERVAL_MIN)
    assert cache.cache_info().currsize == 0
