"""Implements `App.state`, which shows an operator's committed state as a read-only mapping.

The state is spread over tasks that may run on other machines. So `StateReader` asks no worker. It reads the tasks'
commit logs into temporary stores, and catches up before each lookup. `StateView` makes an operator that never runs,
only to have it decode its own rows in those stores. A simulation passes its tasks' own stores instead.
"""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from functools import partial
from typing import Any

import msgspec

from zbroker.client.admin.batch_client import StreamsClient
from zbroker.errors import InvalidApp
from zbroker.formats.row_versions import NULL_KEY
from zbroker.shared.security.keys import KeyOption
from zbroker.streams.operators.base import KeyedOperator, StepPlan
from zbroker.streams.state_store import LocalStore
from zbroker.streams.task.commit_log import PROGRESS, CommitLog, TaskMigrated
from zbroker.streams.task.grace import added_grace
from zbroker.streams.task.partition import RemotePartition, partitions_of
from zbroker.streams.task.progress import Progress
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.topology import Pipeline, Stage
from zbroker.streams.values import key_bytes
from zbroker.streams.worker.host import ClusterHost

OpenStores = Callable[[Stage], contextlib.AbstractContextManager[list[LocalStore]]]


class StateView(Mapping[Any, Any]):
    """Values by key. Keys are given as in `Stream.key`, and listed as text, or as bytes if they are not UTF-8."""

    def __init__(self, pipelines: list[Pipeline], name: str, open_stores: OpenStores) -> None:
        named = {
            planned.step.state_name or pipeline.name: (stage, planned)
            for pipeline in pipelines
            for stage in pipeline.stages
            for planned in reversed(stage.steps)
            if planned.step.state_name is not None
        }
        if name not in named:
            raise InvalidApp(f"the app has no state {name!r}; it has: {', '.join(named) or 'none'}")
        self._stage, self._planned = named[name]
        self._open_stores = open_stores

    def _read(self, key: bytes | None = None) -> dict[Any, Any]:
        with self._open_stores(self._stage) as stores:
            return {key_text(found): value for store in stores for found, value in self._entries(store, key)}

    def _entries(self, store: LocalStore, key: bytes | None) -> Iterator[tuple[bytes, Any]]:
        prefix = self._planned.prefix
        grace = self._planned.step.grace
        if grace and (stored := store.get_many([PROGRESS])):
            fingerprint = msgspec.msgpack.decode(stored[PROGRESS], type=Progress).fingerprint
            grace -= (added_grace(self._stage, fingerprint) or {}).get(prefix, 0)
        operator = self._planned.step.make(StepPlan(grace=grace))
        assert isinstance(operator, KeyedOperator)
        return operator.entries(store, prefix, key)

    def __getitem__(self, key: Any) -> Any:
        encoded = key_bytes(key)
        found = self._read(NULL_KEY if encoded is None else encoded) or self._read_former(key)
        if not found:
            raise KeyError(key)
        return found.popitem()[1]

    def _read_former(self, key: Any) -> dict[Any, Any]:
        """Looks a key up as state of format 1 has it, where 1.0 and 1 differ as parts of a key."""
        former = key_bytes(key, keeps_floats=True)
        return {} if former == key_bytes(key) else self._read(former)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._read())

    def __len__(self) -> int:
        return len(self._read())

    def items(self) -> ItemsView[Any, Any]:
        return self._read().items()

    def values(self) -> ValuesView[Any]:
        return self._read().values()

    def __repr__(self) -> str:
        return repr(self._read())


def key_text(key: bytes | None) -> str | bytes | None:
    """Returns a key as text, if it is UTF-8. The key of the nulls is None."""
    try:
        return None if key is None or key == NULL_KEY else key.decode()
    except UnicodeDecodeError:
        return key


class StateReader:
    """Follows commit logs into temporary stores. So it sees all keys, whichever workers have their tasks."""

    def __init__(self, servers: str | None, key: KeyOption) -> None:
        self._resources = contextlib.ExitStack()
        self._host = ClusterHost(self._resources.enter_context(StreamsClient(servers, key=key)))
        self._stores: dict[str, LocalStore] = {}
        self._lock = threading.Lock()
        weakref.finalize(self, self._resources.close)

    @contextlib.contextmanager
    def open_stores(self, stage: Stage) -> Iterator[list[LocalStore]]:
        """The state of each of a stage's tasks, with every commit up to now."""
        with self._lock:
            yield self._host.call(partial(self._catch_up, stage))

    async def _catch_up(self, stage: Stage, scheduler: Scheduler) -> list[LocalStore]:
        async def follow(partition: RemotePartition) -> LocalStore:
            if partition.name not in self._stores:
                self._stores[partition.name] = self._resources.enter_context(
                    contextlib.closing(self._host.open_store(""))
                )
            while True:
                with contextlib.suppress(TaskMigrated):
                    await CommitLog(scheduler, partition, self._stores[partition.name]).catch_up()
                    return self._stores[partition.name]

        return await scheduler.gather(
            partial(follow, partition) for partition in await partitions_of(scheduler, [stage.commit_log])
        )
