"""Finds out quickly whether a peer's process has ended, by plain TCP connects to its control port.

- A refused connect shows that the peer's process has ended while its machine is still up.
- An accepted connect shows only that the port is open: a frozen process accepts connections too.
- No answer, or an error from the network in between, shows nothing.

`Probe` makes the connects, and `FailureDetector` decides when. The broker decides what to do about a dead peer.
"""

from __future__ import annotations

import errno
import selectors
import socket
from collections.abc import Callable, Sequence
from typing import Literal, NamedTuple

from zbroker.base.listening import socket_address
from zbroker.base.system.sockets import CONNECTING
from zbroker.base.units import Address
from zbroker.node.limits import descriptors

PAUSE_MIN_MS = 2
"""The first pause between two probes. A process that ends may close its connections a moment before its port."""
PAUSE_MS = 25
PAUSE_SLOW_MS = 250
QUICK_FOR_MS = 1000
TIMEOUT_MS = 250
"""How long a connect may take. On a LAN it takes a few milliseconds."""
ACCEPTED_MIN = 5
"""After so many accepted probes in a row, 25 ms apart, the port counts as up although the link is still missing."""
REPEAT_MS = 100
"""The shortest time between two `gone` events."""

PeerEvent = Literal["gone", "up"]
ProbeOutcome = Literal["accepted", "refused", "nothing"]


class FailureDetector:
    """Decides when to probe one peer, and whether the peer is gone or up. Does no I/O.

    ======= =================== ======= =====================================================================
    a peer  on                  next    effect
    ======= =================== ======= =====================================================================
    new     linked              linked  `up`
    new     lost                lost    a probe at once
    linked  lost                lost    a probe at once, the next ones after 2, 4, 8, 16 and then every 25 ms;
                                        after a second every 250 ms
    lost    refused             lost    `gone`, at most every 100 ms
    lost    accepted            lost    if the last event was not `up`: the next probe after 25 ms, and `up` after
                                        the fifth acceptance in a row. If it was `up`: probes go on for the first
                                        second, then stop until the link fails again
    lost    nothing             lost
    lost    linked              linked  `up`, unless that was the last event; probes end
    ======= =================== ======= =====================================================================

    *linked*: the control lane has finished its handshake. *lost*: it was disconnected, or could not connect.

    `up` waits a while for the link. ZeroMQ queues nothing for a lane that is not connected, so a message that is sent
    too early would be lost.

    Attributes:
        is_linked: whether the control lane is connected.
        last_event: the last event, None before the first.
        due: when the next probe begins or the present one times out, monotonic ms; None if neither is planned.
        is_probing: whether a probe is under way.
        last_outcome: the outcome of the last probe, None before the first.
    """

    def __init__(self) -> None:
        self.last_outcome: ProbeOutcome | None = None
        self.is_linked = False
        self.last_event: PeerEvent | None = None
        self.due: int | None = None
        self.is_probing = False
        self._emitted_at = 0
        self._lost_at: int | None = None
        self._probed_at = 0
        self._pause = PAUSE_MIN_MS
        self._accepted_in_a_row = 0

    def on_linked(self, now: int) -> PeerEvent | None:
        """The control lane has finished its handshake. A probe under way no longer matters."""
        self.is_linked, self.is_probing, self.due = True, False, None
        return self._emit("up", now) if self.last_event != "up" else None

    def on_lost(self, now: int) -> None:
        """The control lane was disconnected, or could not connect."""
        if self.is_linked or self._lost_at is None:
            self.is_linked = False
            self._lost_at = now
            self._pause = PAUSE_MIN_MS
            self._accepted_in_a_row = 0
            self.due = now
        elif self.due is None:
            self.due = max(now, self._probed_at + PAUSE_SLOW_MS)

    def begin_probe(self, now: int) -> None:
        """A probe begins."""
        assert not self.is_linked
        assert not self.is_probing
        self.is_probing = True
        self._probed_at = now
        self.due = now + TIMEOUT_MS

    def on_probe_outcome(self, outcome: ProbeOutcome, now: int) -> PeerEvent | None:
        """The probe has ended with this outcome. Returns the event that follows from it, if any."""
        assert self.is_probing
        assert self._lost_at is not None
        self.is_probing = False
        self.last_outcome = outcome
        self._accepted_in_a_row = self._accepted_in_a_row + 1 if outcome == "accepted" else 0
        event: PeerEvent | None = None
        if outcome == "refused" and (self.last_event != "gone" or now - self._emitted_at >= REPEAT_MS):
            event = self._emit("gone", now)
        elif self._accepted_in_a_row >= ACCEPTED_MIN and self.last_event != "up":
            event = self._emit("up", now)
        if outcome == "accepted" and self.last_event != "up":
            self.due = now + PAUSE_MS
        elif now - self._lost_at < QUICK_FOR_MS:
            self.due = max(now, self._probed_at + self._pause)
            self._pause = min(2 * self._pause, PAUSE_MS)
        elif outcome != "accepted":
            self.due = max(now, self._probed_at + PAUSE_SLOW_MS)
        else:
            # A process that accepts without a handshake is frozen. More probes would only fill its backlog.
            self.due = None
        return event

    def has_returned(self) -> bool:
        """Whether the port has just accepted a connect for the first time since it was lost: the link can come back."""
        return self._accepted_in_a_row == 1 and self.last_event != "up"

    def _emit(self, event: PeerEvent, now: int) -> PeerEvent:
        self.last_event, self._emitted_at = event, now
        return event


class ProbeResult(NamedTuple):
    """The result of a probe; `host` is the address that accepted."""

    outcome: ProbeOutcome
    host: str | None = None


class Probe:
    """Connects to a port at all of a peer's addresses at once, and closes accepted connections without a message.

    The probe ends when the first address accepts, or when `known_host`, the peer's last known address, refuses. Other
    refusals count only once all addresses have refused, since the peer may never have listened on some of them.

    Attributes:
        result: the result, None while the probe is under way.
    """

    def __init__(
        self,
        selector: selectors.BaseSelector,
        addresses: Sequence[Address],
        *,
        known_host: str | None,
        on_ready: Callable[[socket.socket, int], None],
    ) -> None:
        """Begins the probe; `result` may be set at once. `on_ready` becomes the data of the selector's keys."""
        self.result: ProbeResult | None = None
        self._selector = selector
        self._known_host = known_host
        self._on_ready = on_ready
        self._connecting: dict[socket.socket, str] = {}
        self._all_refused = bool(addresses)
        for address in addresses:
            if self.result is None:
                self._connect(address)
        self._finish()

    def on_ready(self, connection: socket.socket) -> None:
        """One of the connects has succeeded or failed."""
        # The selector may still report a connect that was dropped a moment ago.
        if connection in self._connecting:
            code = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            self._on_connected(self._drop(connection), code)
            self._finish()

    def close(self) -> None:
        """Drops the connects that are under way."""
        for connection in list(self._connecting):
            self._drop(connection)

    def _connect(self, address: Address) -> None:
        family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
        try:
            connection = descriptors.with_reserve(lambda: socket.socket(family, socket.SOCK_STREAM))
        except OSError:
            # This machine lacks the address family or a descriptor: that says nothing about the peer.
            self._on_connected(address.host, errno.EIO)
            return
        connection.setblocking(False)
        try:
            code = connection.connect_ex(socket_address(*address))
        except (OSError, OverflowError, TypeError, ValueError):
            # A link-local address of a missing interface, or not an address at all.
            code = errno.EIO
        if code == CONNECTING:
            self._connecting[connection] = address.host
            self._selector.register(connection, selectors.EVENT_WRITE, self._on_ready)
        else:
            connection.close()
            self._on_connected(address.host, code)

    def _on_connected(self, host: str, code: int) -> None:
        refused = code == errno.ECONNREFUSED
        self._all_refused = self._all_refused and refused
        if code == 0:
            self.result = ProbeResult("accepted", host)
        elif refused and host == self._known_host:
            self.result = ProbeResult("refused")

    def _finish(self) -> None:
        if self.result is None and not self._connecting:
            self.result = ProbeResult("refused" if self._all_refused else "nothing")
        if self.result is not None:
            self.close()

    def _drop(self, connection: socket.socket) -> str:
        self._selector.unregister(connection)
        connection.close()
        return self._connecting.pop(connection)
