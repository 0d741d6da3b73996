"""Provides `AsyncAdmin`, whose calls are those of `Admin` as coroutines.

The client's thread owns the sockets and sends the requests, so any event loop will do.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from functools import wraps
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from zbroker.client.admin.admin import Admin, BaseAdmin
from zbroker.client.admin.overview_operations import ClusterWatch
from zbroker.client.aio.bridge import task_waiter
from zbroker.client.records import ClusterOverview

P = ParamSpec("P")
T = TypeVar("T")


def _awaited(call: Callable[Concatenate[Admin, P], T]) -> Callable[Concatenate[AsyncAdmin, P], Coroutine[Any, Any, T]]:
    """The same call for asyncio. `Admin`'s returns what `_run` does with an operation: here that is a coroutine."""

    @wraps(call)
    async def awaited(admin: Any, /, *args: P.args, **options: P.kwargs) -> T:
        return await call(admin, *args, **options)  # type: ignore[misc,no-any-return]

    return awaited


class AsyncAdmin(BaseAdmin):
    """The asyncio version of `Admin`. It has the same arguments and methods, but you must await the methods."""

    create_topic = _awaited(Admin.create_topic)
    create_topics = _awaited(Admin.create_topics)
    alter_topic = _awaited(Admin.alter_topic)
    delete_topic = _awaited(Admin.delete_topic)
    set_schema = _awaited(Admin.set_schema)
    schema = _awaited(Admin.schema)
    check_schema = _awaited(Admin.check_schema)
    infer_schema = _awaited(Admin.infer_schema)
    remove_schema = _awaited(Admin.remove_schema)
    topics = _awaited(Admin.topics)
    describe_topic = _awaited(Admin.describe_topic)
    cluster = _awaited(Admin.cluster)
    overview = _awaited(Admin.overview)
    events = _awaited(Admin.events)
    move_partitions = _awaited(Admin.move_partitions)
    accept_loss = _awaited(Admin.accept_loss)
    drain = _awaited(Admin.drain)
    finish_upgrade = _awaited(Admin.finish_upgrade)
    rebalance = _awaited(Admin.rebalance)
    remove_node = _awaited(Admin.remove_node)
    moves = _awaited(Admin.moves)
    cancel_moves = _awaited(Admin.cancel_moves)
    forget_node = _awaited(Admin.forget_node)
    change_voters = _awaited(Admin.change_voters)
    recover_quorum = _awaited(Admin.recover_quorum)
    delete_records = _awaited(Admin.delete_records)
    erase_records = _awaited(Admin.erase_records)
    offsets = _awaited(Admin.offsets)
    groups = _awaited(Admin.groups)
    describe_group = _awaited(Admin.describe_group)
    reset_group = _awaited(Admin.reset_group)
    delete_offsets = _awaited(Admin.delete_offsets)
    delete_group = _awaited(Admin.delete_group)
    declare_queue = _awaited(Admin.declare_queue)
    describe_queue = _awaited(Admin.describe_queue)
    queues = _awaited(Admin.queues)
    jobs = _awaited(Admin.jobs)
    redrive = _awaited(Admin.redrive)
    discard = _awaited(Admin.discard)
    purge_queue = _awaited(Admin.purge_queue)
    remove_from_queue = _awaited(Admin.remove_from_queue)
    delete_queue = _awaited(Admin.delete_queue)
    transactions = _awaited(Admin.transactions)
    describe_transaction = _awaited(Admin.describe_transaction)
    abort_transaction = _awaited(Admin.abort_transaction)
    producers = _awaited(Admin.producers)
    services = _awaited(Admin.services)
    describe_service = _awaited(Admin.describe_service)
    restart_service = _awaited(Admin.restart_service)
    stop_service = _awaited(Admin.stop_service)
    start_service = _awaited(Admin.start_service)
    users = _awaited(Admin.users)
    set_password = _awaited(Admin.set_password)
    import_passwords = _awaited(Admin.import_passwords)
    add_user = _awaited(Admin.add_user)
    allow = _awaited(Admin.allow)
    deny = _awaited(Admin.deny)
    remove_user = _awaited(Admin.remove_user)
    apply_users = _awaited(Admin.apply_users)
    add_key = _awaited(Admin.add_key)
    retire_keys = _awaited(Admin.retire_keys)
    refresh_key = _awaited(Admin.refresh_key)

    _run = BaseAdmin._call
    _new_waiter = staticmethod(task_waiter)

    async def watch(self) -> AsyncIterator[ClusterOverview]:
        """Yields the cluster's state now and after every change, like `Admin.watch`. Use it with `async for`."""
        watch = ClusterWatch()
        while True:
            if changed := await self._call(watch.next_change()):
                yield changed

    async def close(self) -> None:
        """Closes the client immediately."""
        await asyncio.to_thread(self._stop)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:  # fmt: skip
        await self.close()
