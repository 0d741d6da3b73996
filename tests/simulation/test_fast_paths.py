"""The fast paths of a lone record decide what the usual paths decide: the same messages, and the same state.

Each seed runs twice. In the second run the fast paths are shut, and the usual ones are given no more time than those
took: a write completes right after the call that submitted it, and a producer's thread has a turn right after `send`.
A flush or checkpoint that is due after such a write is submitted last, as `Partition._on_written_now` does on purpose.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from typing import Any

import pytest
from simulation.run import simulate

from zbroker.client.consumer import fast_path
from zbroker.client.consumer.fetch_collector import FetchCollector
from zbroker.client.consumer.fetcher import Fetcher
from zbroker.client.consumer.partition_fetcher import PartitionFetcher
from zbroker.client.producer.direct_sender import DirectSender
from zbroker.client.producer.producer_loop import ProducerLoop
from zbroker.core.log.journal.requests import CreateJournal
from zbroker.core.log.storage import Completion
from zbroker.core.log.write_requests import Maintenance
from zbroker.core.replication.leader import Leader
from zbroker.testing.simulator.clients import SimulatedProducer
from zbroker.testing.simulator.cluster import DelayedStorage, Process
from zbroker.testing.simulator.network import Network

SHARED = ("_storage", "_transport", "_context", "owner", "_lock", "cluster_clock", "link", "reporter")
"""Attributes that lead out of the part that is compared."""
OF_OPEN_BATCHES = ("max_bytes", "size", "must_check", "next_tick", "timestamp_marks")
"""What only a batch's appender needs, and the fast path has none."""


def state_of(thing: Any, ignored: tuple[str, ...] = (), seen: set[int] | None = None) -> Any:
    """A deep copy in plain values."""
    seen = set() if seen is None else seen
    if thing is None or isinstance(thing, int | float | str | bytes):
        return thing
    if isinstance(thing, bytearray | memoryview):
        return bytes(thing)
    if isinstance(thing, list | tuple | deque | dict):
        return [state_of(each, ignored, seen) for each in (thing.items() if isinstance(thing, dict) else thing)]
    if isinstance(thing, set):
        return sorted(map(str, thing))
    if callable(thing) or id(thing) in seen:
        return None
    seen.add(id(thing))
    names = getattr(thing, "__struct_fields__", None) or getattr(thing, "__slots__", None)
    names = names or getattr(thing, "__dict__", ())
    if not names:
        return thing.tolist() if hasattr(thing, "tolist") else None
    left_out = (*SHARED, *ignored, "__weakref__", "_ranges_in_use")  # the last is keyed by addresses
    return {name: state_of(getattr(thing, name), ignored, seen) for name in names if name not in left_out}


def assert_same(one: Any, other: Any, where: str) -> None:
    """Names the innermost value that differs."""
    if one != other and type(one) is type(other) and isinstance(one, list | dict) and len(one) == len(other):
        for key in one if isinstance(one, dict) else range(len(one)):
            assert_same(one[key], other[key], f"{where}.{key}")
    assert one == other, where


class Recording:
    """Patches one run, and notes its messages and states."""

    def __init__(self, patch: pytest.MonkeyPatch, *, fast: bool) -> None:
        self.steps: list[Any] = []
        self.taken: Counter[str] = Counter()
        self._patch, self._fast = patch, fast
        self._written: tuple[Any, ...] | None = None
        self._request: Any = None
        self._upkeep: list[Maintenance | CreateJournal] | None = None
        self._wrap(Network, "send", self._send)
        self._wrap(DelayedStorage, "write_now", self._write_now)
        self._wrap(DelayedStorage, "submit", self._submit)
        self._wrap(Leader, "commit_ahead", self._fast_path)
        self._wrap(Process, "_after_call", self._after_call)
        self._wrap(SimulatedProducer, "put", self._put)
        self._wrap(Fetcher, "on_push", self._on_push)
        self._wrap(FetchCollector, "collect", self._collect)
        self._wrap(DirectSender, "send", self._fast_path)
        self._wrap(ProducerLoop, "_is_calm", self._fast_path)
        self._wrap(PartitionFetcher, "take_next_batch", self._fast_path)
        self._wrap(fast_path, "collect_only_batch", self._fast_path)

    def _wrap(self, owner: object, name: str, around: Callable[..., Any]) -> None:
        real = getattr(owner, name)
        self._patch.setattr(owner, name, lambda *args: around(real, *args))

    def _fast_path(self, real: Any, *args: Any) -> Any:
        found = real(*args) if self._fast else None
        self.taken[real.__name__] += bool(found)
        return found

    def _send(self, real: Any, network: Network, *message: Any) -> None:
        self.steps.append(state_of(message))
        real(network, *message)

    def _write_now(self, real: Any, storage: DelayedStorage, *write: Any) -> bool:
        if not real(storage, *write):
            return False
        self._written = write
        self.taken["write_now"] += 1
        return self._fast

    def _submit(self, real: Any, storage: DelayedStorage, request: Any) -> None:
        if self._upkeep is not None and isinstance(request, Maintenance | CreateJournal):
            self._upkeep.append(request)
            return
        if self._fast or self._written is None or self._request is not None:
            real(storage, request)
            return
        assert (request.owner, request.base, request.position, *request.marked_buffers()) == self._written
        assert request.may_run_inline
        self._request = request

    def _after_call(self, real: Any, process: Process) -> None:
        written, request, self._written, self._request = self._written, self._request, None, None
        if request is not None:
            self._complete(process, request)
        if written is not None:
            self.steps += [state_of(each) for each in process.broker.replica_manager if each.log.folder == written[0]]
        real(process)

    def _complete(self, process: Process, write: Any) -> None:
        # A log's upkeep and the reads of waiting fetches may run in any order. But the simulated disk draws its delays
        # in the order of submission, so the two runs would get different disks. A flush may bring on the journal.
        self._upkeep = []
        process.completed(Completion(write))
        upkeep, self._upkeep = self._upkeep, None
        for request in upkeep:
            process.storage.submit(request)

    def _put(self, real: Any, producer: SimulatedProducer, *where: Any) -> Any:
        if producer.accumulator.linger:
            return real(producer, *where)
        producer.interruptions = 0.0
        producer.accumulator.wake = lambda _by: None
        producer.run_once()
        sent = real(producer, *where)
        producer.run_once()
        state = (producer.sender.queues, producer.network.requests, producer.accumulator.free_bytes)
        self.steps.append(state_of(state, OF_OPEN_BATCHES))
        return sent

    def _on_push(self, real: Any, fetcher: Fetcher, sender: Any, push: Any, *more: Any) -> None:
        real(fetcher, sender, push, *more)
        partition = fetcher._partitions_by_id.get((push.topic_id, push.partition))
        self.steps.append(state_of((partition, fetcher.buffer.bytes_in, list(fetcher.ready)[-1:])))

    def _collect(self, real: Any, collector: FetchCollector, max_records: int) -> Any:
        records = real(collector, max_records)
        if records:
            self.steps.append(state_of((records, collector._subscription, len(collector._buffer.ready))))
        return records


def compare(seed: int, profile: str, nodes: int | None = None, seconds: float | None = None) -> Counter[str]:
    """Returns how often each fast path was taken."""
    runs = []
    for fast in (True, False):
        with pytest.MonkeyPatch.context() as patch:
            runs.append(Recording(patch, fast=fast))
            result = simulate(seed, profile, nodes=nodes, group=True, seconds=seconds, fleet=False, queues=False)
            assert not result.problems
    for number, (on_fast_path, on_usual_path) in enumerate(zip(runs[0].steps, runs[1].steps, strict=True)):
        assert_same(on_fast_path, on_usual_path, f"step {number}")
    return +runs[0].taken


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "of_the_leader"), [(1, {"commit_ahead"}), (3, set())])
@pytest.mark.long_cases("1-*")
def test_fast_and_usual_paths_agree(nodes: int, of_the_leader: set[str]) -> None:
    taken = compare(0, "dark", nodes, seconds=3)
    assert taken.keys() >= {"write_now", "send", "_is_calm", "take_next_batch", "collect_only_batch", *of_the_leader}


@pytest.mark.soak
@pytest.mark.parametrize("profile", ["dark", "mixed", "disk", "network"])
@pytest.mark.parametrize("seed", range(15))
def test_fast_and_usual_paths_agree_under_all_faults(seed: int, profile: str) -> None:
    assert compare(seed, profile)
