"""Decides for how long this node may run the `one_of` services that the controller has given it.

Such a service should run on only one node. The controller repeatedly sends each node a *grant*, the list of its
services. If it takes a node for dead, it moves these to another node. The first node may only be cut off, so its
*lease* on the services ends by itself `LEASE_MS` after the last grant that it can trust.

A grant does not show its age. It may have waited in a socket while the node was frozen or cut off, or come from a
controller that has been replaced. So the node regularly asks the controller to have a majority *confirm* it. A grant
that arrives after the answer is newer than the question. It is *fresh* if the question is at most `FRESH_MS` old, and
only a fresh grant lets the node start a process.

The *allowance* is the extra time that nodes wait for each other while some of them keep pausing, as under overload.
Times are monotonic ms.
"""

from __future__ import annotations

from collections.abc import Collection

LEASE_MS = 10_000
"""How long a grant lets services run, besides the allowance. A service may move sooner, so this limits for how long two
copies can run; it does not rule them out."""
FRESH_MS = 2000
"""How long a confirmation counts. The services of a silent node move later than this.

The allowance is not added, since the controller's allowance may be shorter than this node's.
"""


class Lease:
    """One node's right to run `one_of` services.

    Attributes:
        start_until: until when the node may start the services' processes.
    """

    def __init__(self) -> None:
        self.services: list[str] = []
        self.start_until = 0
        self._confirmed_until = 0
        self._granted_at = -LEASE_MS
        self._trusted_at = -LEASE_MS
        """When the last grant arrived that cannot have waited for long."""
        self._allowance = 0

    @property
    def until(self) -> int:
        """Until when the processes may keep running. While nodes are busy, every grant is late, and counts."""
        since = self._granted_at if self._allowance else self._trusted_at
        return since + LEASE_MS + self._allowance

    def on_confirmed(self, asked_at: int) -> None:
        """Notes a confirmation of the controller, with the time of the question."""
        self._confirmed_until = asked_at + FRESH_MS

    def on_grant(self, services: Collection[str], now: int, allowance: int) -> None:
        """Takes a grant. A grant of unknown age adds no service, and does not revive a lease that has ended."""
        self.set_allowance(allowance, now)
        is_fresh = now < self._confirmed_until
        kept = self.services if now < self.until else []
        self.services = [name for name in services if is_fresh or name in kept]
        self.start_until = self._confirmed_until
        self._granted_at = now
        # A confirmation may wait for slow disks, which must not end services. So grants without a gap count too.
        if is_fresh or now < self._trusted_at + FRESH_MS:
            self._trusted_at = now

    def set_allowance(self, allowance: int, now: int) -> None:
        """Adjusts a lease that has not ended, since the next grant may be two pauses away."""
        if now < self.until:
            self._allowance = allowance
