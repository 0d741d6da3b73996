"""Decides what becomes of each new connection.

Clients may connect to any node, but only the active server has the sessions. During a fail-over no server is active for
a moment, and a refused client might wait long before it tries again. So a new connection depends on this server's role:

======================================== ==========================================================================
this server                              the connection
======================================== ==========================================================================
is active                                logs in, and gets its session
is a standby that reaches the active one is relayed
is neither yet                           waits for up to `HOLD_S`, which is sooner than a client's next attempt
lacks a topic, or has waited in vain     is closed without a CONNACK
======================================== ==========================================================================

A connection from a standby begins with a *line* (see `lines`), which names the relayed client or announces the
standby's beats. It is never relayed again. Until its login, a connection is an `Arrival`, with limits on its time and
its memory.
"""

from __future__ import annotations

import contextlib
from functools import partial
from typing import TYPE_CHECKING

from zbroker.base.units import Address
from zbroker.client.runner import Job, Task
from zbroker.gateways.mqtt.active import Active
from zbroker.gateways.mqtt.clock import RunClock
from zbroker.gateways.mqtt.gate import lines
from zbroker.gateways.mqtt.gate.arrival import Arrival
from zbroker.gateways.mqtt.gate.logins import LoginFailed, Logins
from zbroker.gateways.mqtt.gate.nodes import NodeAddresses
from zbroker.gateways.mqtt.gate.relays import Relays
from zbroker.gateways.mqtt.gate.unauthenticated import Unauthenticated
from zbroker.gateways.mqtt.interfaces import Socket
from zbroker.gateways.mqtt.limits import Limits, reserve_of
from zbroker.gateways.mqtt.sessions.history import WAIT_MIN_MS
from zbroker.gateways.mqtt.store.directory import Directory
from zbroker.gateways.mqtt.store.requests import Requests
from zbroker.gateways.mqtt.wire.decoding import Connect
from zbroker.gateways.mqtt.wire.fields import find_body
from zbroker.gateways.mqtt.wire.reasons import Reason, Refusal, malformed

if TYPE_CHECKING:
    from zbroker.shared.mqtt.settings import MqttSettings

HOLD_S = 5.0
HOLD_CHECK_S = 0.1
HANG_UP_S = 0.25
"""The end of a closed connection follows its first bytes within this time, also through a standby."""


class Gate:
    """All connections without a session.

    Attributes:
        active: set while this server accepts clients itself.
    """

    def __init__(
        self, requests: Requests, directory: Directory, clock: RunClock, settings: MqttSettings, limits: Limits
    ) -> None:
        self.active: Active | None = None
        self.nodes = NodeAddresses(requests.tasks.host)
        self.relays = Relays(requests.tasks, self.nodes, clock, settings)
        self._tasks = requests.tasks
        self._events = requests.events
        self._directory = directory
        self._clock = clock
        self._limits = limits
        self._logins = Logins(requests.tasks, directory, settings.anonymous, settings.anonymous_logins)
        self._origins = settings.websocket_origins
        self._ports = [address.port for address in settings.addresses]
        self._unauthenticated = Unauthenticated()
        self._arrivals: dict[Arrival, Task] = {}
        """In the order of their deadlines. A relay stays here until the active server would have refused it."""
        self._checks: dict[Arrival, partial[Job]] = {}

    def accept(self, socket: Socket) -> None:
        """Takes a new connection."""
        arrival = Arrival(self._tasks.host, socket, self._clock.now() + self._limits.login_seconds)
        arrival.on_growth = partial(self._weigh, arrival)
        arrival.evict = partial(self._close, arrival)
        self._arrivals[arrival] = self._tasks.spawn(self._serve(arrival))
        self._weigh(arrival)

    def on_tick(self) -> None:
        """Closes the connections that have not logged in in time."""
        now = self._clock.now()
        while self._arrivals and (arrival := next(iter(self._arrivals))).deadline <= now:
            if arrival.socket in self.relays.upstreams:
                self._forget(arrival)
            else:
                sentence = f"it has not logged in within {self._limits.login_seconds:.0f} s"
                self._events.on_refused(arrival.client.host, Refusal(Reason.KEEP_ALIVE_TIMEOUT, sentence))
                self._close(arrival)

    # Limits ---

    def _weigh(self, arrival: Arrival) -> None:
        if arrival not in self._arrivals:
            return
        limits = self._limits
        if len(arrival.received) > limits.connect_bytes:
            arrival.socket.set_reading(False)
        self._unauthenticated.weigh(arrival, arrival.client.host, arrival.size)
        established = len(self.relays.upstreams) + (0 if self.active is None else self.active.connection_count)
        possible = limits.connections + reserve_of(limits.connections)
        count_max = max(0, possible - established) + limits.spare_connections
        for host in self._unauthenticated.trim(count_max, limits.unauthenticated_bytes):
            sentence = "too many connections have not logged in, and most are from this host"
            self._events.on_refused(host, Refusal(Reason.QUOTA_EXCEEDED, sentence))

    def _forget(self, arrival: Arrival) -> None:
        self._unauthenticated.remove(arrival)
        if (task := self._arrivals.pop(arrival, None)) is not None:
            self._tasks.cancel(task)
        if (check := self._checks.pop(arrival, None)) is not None:
            self._logins.queues.discard(arrival.client.host, check)
        arrival.on_growth = arrival.evict = lambda: None  # a cycle would keep its memory until a collection

    def _close(self, arrival: Arrival) -> None:
        self._forget(arrival)
        self.relays.close(arrival.socket)
        arrival.socket.close()

    def _refuse(self, arrival: Arrival, refusal: Refusal) -> None:
        if refusal.reason is not Reason.UNAVAILABLE:  # after that CONNACK, some clients would never try again
            arrival.refuse(refusal)
        reported = Refusal(refusal.reason, refusal.cause) if isinstance(refusal, LoginFailed) else refusal
        self._events.on_refused(arrival.client.host, reported)
        self._close(arrival)

    # One connection ---

    async def _serve(self, arrival: Arrival) -> None:
        try:
            line = await self._read_line(arrival)
            if await self._relay_or_hold(arrival, may_relay=line is None):
                return
            if line is not None and line.client is None:
                self._add_standby(arrival, line.port)
                return
            if arrival.socket.is_tls_port:
                arrival.start_tls()
            await arrival.start_websocket_if_asked(self._origins, self._ports, self._events)
            connect = await arrival.read_connect(self._limits.connect_bytes)
            if arrival.received and self._has_waited(arrival):
                await arrival.wait_for_hang_up(HANG_UP_S)
            self._check_active(arrival)
        except Refusal as refusal:
            self._refuse(arrival, refusal)
        except EOFError:
            if arrival.socket.problem:
                self._events.on_refused(arrival.client.host, malformed(arrival.socket.problem))
            self._close(arrival)
        else:
            self._checks[arrival] = partial(self._log_in, arrival, connect)
            self._logins.queues.add(arrival.client.host, self._checks[arrival])

    async def _read_line(self, arrival: Arrival) -> lines.Line | None:
        """Waits for the first bytes. Returns a standby's line if they are one."""
        await arrival.until(lambda: not lines.is_partial_line(arrival.received))
        if (line := lines.read_line(arrival.received)) is None:
            return None
        if not self.nodes.is_node(arrival.client.host):
            self.nodes.resolve()
            self._check_active(arrival)  # a server that has just started knows no node yet
            raise malformed(
                "it begins with a line that only nodes may send, and its address is that of no node; if it is a "
                "standby, remove the proxy or the NAT between the nodes"
            )
        arrival.take(line.size)
        arrival.client = line.client or arrival.client
        arrival.made_at -= line.age
        arrival.standby = Address(arrival.socket.peer.host, line.port)
        self._weigh(arrival)
        return line

    async def _relay_or_hold(self, arrival: Arrival, *, may_relay: bool) -> bool:
        """Returns True if the connection is relayed, and False if this server is to answer it."""
        is_tls = arrival.socket.is_tls_port
        if self._directory.problem is not None:
            await self._directory.until_refreshed()  # a missing topic may just have been created
        deadline = self._clock.now() + HOLD_S
        while self.active is None and self._directory.problem is None and self._clock.now() < deadline:
            is_reachable = may_relay and not self.relays.problem(is_tls=is_tls)
            if is_reachable and (upstream := await self.relays.connect(is_tls=is_tls)):
                self._relay(arrival, upstream)
                return True
            await self._tasks.sleep(HOLD_CHECK_S)
        return False

    def _relay(self, arrival: Arrival, upstream: Socket) -> None:
        socket = arrival.socket
        if arrival.has_hung_up() and not _has_second_packet(arrival):
            upstream.close()
            raise EOFError
        socket.set_reading(True)
        self.relays.begin(socket, upstream, arrival.take(), self._age_of(arrival), partial(self._forget, arrival))
        if arrival.has_ended:
            socket.receiver.on_end()

    def _age_of(self, arrival: Arrival) -> float:
        return self._tasks.host.clock() - arrival.made_at

    def _has_waited(self, arrival: Arrival) -> bool:
        return 1000 * self._age_of(arrival) >= WAIT_MIN_MS

    def _add_standby(self, arrival: Arrival, port: int) -> None:
        if self.active is not None and not arrival.has_ended and self.active.add_standby(arrival.socket, port):
            self._forget(arrival)
        else:
            self._close(arrival)

    def _check_active(self, arrival: Arrival) -> Active:
        if self.active is not None:
            return self.active
        problem = self._directory.problem
        clause = problem.clause if problem else self.relays.problem(is_tls=arrival.socket.is_tls_port)
        raise Refusal(Reason.UNAVAILABLE, clause or "this server is not the active one")

    async def _log_in(self, arrival: Arrival, connect: Connect) -> None:
        del self._checks[arrival]
        try:
            user = await self._logins.user_of(connect)
            if arrival not in self._arrivals or arrival.is_abandoned():
                self._close(arrival)
                return
            active = self._check_active(arrival)
            connection = active.accept(
                arrival.socket, arrival.client, connect, user, arrival.standby, age=self._age_of(arrival),
                has_more=bool(arrival.received), is_late=self._has_waited(arrival) and arrival.has_hung_up(),
            )  # fmt: skip
        except Refusal as refusal:
            self._refuse(arrival, refusal)
            return
        self._forget(arrival)
        arrival.socket.set_reading(True)
        connection.on_data(arrival.take())
        if arrival.has_ended:
            connection.on_end()


def _has_second_packet(arrival: Arrival) -> bool:
    with contextlib.suppress(Refusal):
        body = None if arrival.socket.is_tls_port else find_body(arrival.received, 0)
        return body is not None and body[1] < len(arrival.received)
    return False
