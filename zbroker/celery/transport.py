"""Implements the transport through which Kombu, Celery's messaging library, uses zbroker as its broker.

A `Transport` is one of Kombu's connections. It owns no client, since all connections of a process share those of their
`Namespace`. Its job is to join its channels to Celery's event loop. Messages arrive on other threads, which wake that
loop through a descriptor. The loop then delivers one message at a time, and has the channels ask for more.
"""

from __future__ import annotations

import contextlib
from math import inf
from time import monotonic
from typing import Any

from celery import signals
from celery.worker.consumer.mingle import Mingle
from kombu.transport import virtual

from zbroker.base.system.waiting import Waker
from zbroker.celery.channel import Channel
from zbroker.celery.failures import Unavailable, Unreachable, connection_errors
from zbroker.celery.namespace import flush_all, is_in_task, namespace_of
from zbroker.celery.options import read_options
from zbroker.celery.refusals import check_worker
from zbroker.client.admin.admin import Admin
from zbroker.client.latch import WAIT_MAX
from zbroker.version import __version__


class Transport(virtual.Transport):  # type: ignore[misc]
    """A Kombu transport that stores Celery's tasks in zbroker.

    Its URL is `zbroker://HOST:PORT/NAMESPACE`, or several joined by `;`. Without a host, the servers are found as for
    `Producer`. The namespace defaults to `celery`. `broker_transport_options` can have `settings`, `key` and
    `delivery_timeout`, which are the arguments of Dramatiq's `ZBroker`.
    """

    Channel = Channel
    driver_type = driver_name = "zbroker"
    connection_errors = (*virtual.Transport.connection_errors, Unreachable, Unavailable)
    recoverable_connection_errors = (*virtual.Transport.connection_errors, Unreachable)
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )
    _waker: Waker | None = None
    """Made when it is needed, since most connections only send."""

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self._namespace = namespace_of(read_options(client))
        self.state = self._namespace.state
        # A task's first step is to connect, and Kombu tries that for so long.
        client.connect_timeout = min(client.connect_timeout or inf, self._namespace.options.delivery_timeout)
        self._hub: Any = None
        self._timer_at = -inf

    @property
    def default_connection_params(self) -> dict[str, Any]:
        """No host, so that `ZBROKER_SERVERS` and the key file count."""
        return {"hostname": None, "port": None}

    def driver_version(self) -> str:
        """Returns zbroker's version."""
        return __version__

    def establish_connection(self) -> Any:
        """Checks that a node answers, and returns the transport. A running task waits in its send instead."""
        if not is_in_task():
            self._check_cluster()
        return super().establish_connection()

    def _check_cluster(self) -> None:
        options = self._namespace.options
        with (
            connection_errors(Unreachable),
            Admin(options.servers, self.client.connect_timeout, key=options.key) as admin,
        ):
            admin.topics()

    def close_connection(self, connection: Any) -> None:
        """Closes the channels, and leaves Celery's loop."""
        hub, self._hub = self._hub, None
        if hub is not None:
            hub.on_tick.discard(self._on_tick)
            hub.remove(self._get_waker().reader)
        super().close_connection(connection)

    def __del__(self) -> None:
        if self._waker is not None:  # not earlier: another thread could write to a descriptor that has a new owner
            self._waker.close()

    def _wake(self) -> None:
        """Has the loop look at the channels. Any thread may call it."""
        if self._waker is not None:
            with contextlib.suppress(OSError):  # full, and so readable; or closed
                self._waker.wake()

    def drain_events(self, _connection: Any, timeout: float | None = None) -> None:
        """Gives one message to its consumer, or raises `TimeoutError` after `timeout` seconds."""
        waker = self._get_waker()
        deadline = inf if timeout is None else monotonic() + timeout
        while not self._deliver_one():
            ask_at = self._ask()
            now = monotonic()
            if now >= deadline:
                raise TimeoutError("timed out")
            waker.wait(min(deadline - now, ask_at - now, WAIT_MAX))

    def register_with_event_loop(self, _connection: Any, hub: Any) -> None:
        """Has a worker's loop deliver the messages."""
        self._hub = hub
        hub.add_reader(self._get_waker().reader, self._on_readable)
        hub.on_tick.add(self._on_tick)
        self._wake()

    def _get_waker(self) -> Waker:
        self._waker = self._waker or Waker()
        return self._waker

    def _deliver_one(self) -> bool:
        for channel in list(self.channels):
            if channel.deliver():
                # The channels take turns, so that many tasks do not keep a command waiting.
                if channel in self.channels:
                    self.channels.remove(channel)
                    self.channels.append(channel)
                return True
        return False

    def _ask(self) -> float:
        return min([channel.ask() for channel in list(self.channels)], default=inf)

    def _on_readable(self) -> None:
        self._get_waker().clear()
        if self._deliver_one() and any(channel.has_messages() for channel in self.channels):
            self._wake()  # one at a time, so that the loop gets to the acknowledgements between them

    def _on_tick(self) -> None:
        ask_at, now = self._ask(), monotonic()
        if ask_at < inf and self._timer_at <= now:
            self._timer_at = ask_at
            self._hub.call_later(max(0.0, ask_at - now), self._wake)
            self._wake()  # the loop has already chosen how long to wait


def _on_worker_init(sender: Any, **_details: Any) -> None:
    with sender.app.connection_for_read() as connection:
        if isinstance(connection.transport, Transport):
            check_worker(sender)


def _on_child_end(**_details: Any) -> None:
    flush_all()


Mingle.compatible_transports.add(Transport.driver_type)  # so that a new worker learns from the others what was revoked
signals.worker_init.connect(_on_worker_init)
signals.worker_process_shutdown.connect(_on_child_end)
