"""The base of the cores of producers, consumers and admin clients: what a client's thread calls in its loop.

The core does no I/O: it is given the time, and leaves in the `NetworkClient` what the sockets have to do.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

from zbroker.base.units import Address
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import Body, NetworkClient
from zbroker.errors import ZBrokerError
from zbroker.protocol import messages

OnPush = Callable[[Address, messages.Push, Body, float], bool | None]
SendOutcome = Literal["sent", "refused", "sent, with messages to read"]
SendFrames = Callable[[Address, bytes, Body], SendOutcome]
"""Gives a request's head and body to the socket of a node."""


class LoopHandler:
    """One client's core. Each client overrides what it needs; the loop keeps the metadata up to date."""

    outlasts_refused_keys = False
    """Whether the client keeps trying when all nodes refuse its key, instead of ending."""

    def __init__(self, network: NetworkClient, metadata: MetadataCache) -> None:
        self.network = network
        self.metadata = metadata
        self.on_push: OnPush = lambda _address, _push, _body, _now: None
        """Takes the batches and beacons that a node pushes. Returns True if `step` has nothing to do about it."""

    def step(self, _now: float, /) -> float | None:
        """Does what is due; returns when to call again if nothing arrives before."""
        raise NotImplementedError

    def lend_sockets(self, _send_frames: SendFrames, _now: float, /) -> float | None:
        """The thread goes to sleep, and another one may send meanwhile. Returns when to wake up at the latest."""
        return None

    def reclaim_sockets(self, _now: float, /) -> None:
        """The thread has woken up. Once this returns, no other thread uses the sockets."""

    def on_suspended(self, _seconds: float, /) -> None:
        """The process was stopped for so many seconds, with Ctrl-Z for instance."""

    def after_step(self) -> None:
        """Passes results on to the application; callbacks run here."""

    def wind_down(self, _now: float, /) -> bool:
        """Finishes what was begun, as the client was garbage collected; True once all is done. Called in every turn."""
        return True

    def on_failure(self, _error: ZBrokerError, /) -> None:
        """Fails everything that is pending, because the thread ends."""
