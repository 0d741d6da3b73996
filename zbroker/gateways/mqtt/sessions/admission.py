"""Whether the limits of connections and saved sessions let a client in, and who makes room for it.

Sessions do not expire by themselves, so over the years a limit fills with those of clients that are gone for good.
Such abandoned sessions make room first. If one host or user has filled most of the limit, only its sessions do.
"""

from __future__ import annotations

from collections.abc import Callable

from zbroker.gateways.mqtt.clock import RunClock
from zbroker.gateways.mqtt.events import Events
from zbroker.gateways.mqtt.holdings import Holder, Holdings, described, majority_in
from zbroker.gateways.mqtt.limits import Limits
from zbroker.gateways.mqtt.sessions.changes import Changes
from zbroker.gateways.mqtt.sessions.session import Session
from zbroker.gateways.mqtt.wire.reasons import Reason, Refusal

SMALL_BYTES = 1024
"""What any client may add to the snapshot with its id and its will."""
ABANDONED_S = 7 * 86_400
"""At a limit, a session that has been absent for so long is given up before any that is in use."""


class Admission:
    """Applies the limits to a CONNECT.

    Args:
        discard: ends an absent session.

    Attributes:
        connected: the connections, by user and host.
    """

    def __init__(
        self, changes: Changes, events: Events, limits: Limits, clock: RunClock, discard: Callable[[Session], None]
    ) -> None:
        self.connected = Holdings()
        self._census = changes.census
        self._saver = changes.saver
        self._events = events
        self._limits = limits
        self._clock = clock
        self._discard = discard

    def check_connection(self, holder: Holder) -> None:
        """Raises `Refusal` if a holder may not have another connection."""
        limit = self._limits.connections
        if not self.connected.admits(holder[:2], 1, limit):
            advice = "; raise the node's `ulimit -n`" if limit < Limits().connections else ""
            raise _refusal(f"the server has its limit of {limit:,} clients{advice}")

    def make_room(self, key: bytes, holder: Holder, size: int) -> None:
        """Gives up absent sessions as far as a session needs room, whose id and will have a size. Raises `Refusal`."""
        self._make_room_for_bytes(key, holder, size)
        if key not in self._census and self._census.counts.total >= self._limits.saved_sessions:
            self._make_room_for_session(holder[:2])

    def give_up_abandoned(self, holdings: Holdings, problem: str, spared: bytes = b"") -> bool:
        """Gives up the longest absent session, if that is abandoned. Returns whether it has.

        Args:
            holdings: those of the limit that is reached.
            spared: the key of a session whose client is just coming back.
        """
        return self._give_up_oldest(majority_in(holdings), problem, spared)

    def _give_up_oldest(self, holder: Holder, problem: str, spared: bytes = b"") -> bool:
        session = self._census.longest_absent(holder)
        if session is None or session.absent_since is None or session.key == spared:
            return False
        if (seconds := self._clock.now() - session.absent_since) < ABANDONED_S:
            return False
        self._give_up(session, problem, f"it has been absent for {seconds // 86_400:,.0f} days")
        return True

    def _make_room_for_bytes(self, key: bytes, holder: Holder, size: int) -> None:
        sizes = self._census.sizes
        limit = self._limits.saved_bytes
        growth = max(0, size - self._saver.size_of(key))
        problem = f"saved sessions take {limit >> 20} MiB"
        while growth and sizes.total + growth > limit:
            if growth <= SMALL_BYTES and self.give_up_abandoned(sizes, problem, key):
                continue
            session = self._census.largest_absent()
            # A large newcomer must not drive out those who hold less than it asks for.
            if session is None or session.key == key or sizes.of(session.holder[:2]) < growth:
                break
            self._give_up(session, problem)
        if growth > SMALL_BYTES and not sizes.admits(holder, growth, limit):
            raise _refusal(f"{problem}, and its will and id have {size:,} bytes")

    def _make_room_for_session(self, host: Holder) -> None:
        census = self._census
        limit = self._limits.saved_sessions
        problem = f"the server has its limit of {limit:,} saved sessions"
        if self.give_up_abandoned(census.counts, problem):
            return
        session = census.most_dispensable(census.counts.largest(host))
        if session is None and census.counts.admits(host, 1, limit):
            return
        if session is None and self._give_up_oldest((), problem):
            return
        if session is None and not census.counts.of(host):  # as when a device has a new address each time
            session = census.most_dispensable(census.absent.largest())
        if session is None:
            raise _refusal(problem)
        self._give_up(session, problem)

    def _give_up(self, session: Session, problem: str, choice: str = "") -> None:
        host = session.holder[:2]
        choice = choice or f"{described(host)} holds most"
        count = session.waiting_count
        sentence = (
            f"the session of {session} is given up: {problem}, and {choice}; waiting messages: "
            f"{count:,}{' or more' if session.backlog.behind else ''}"
        )
        self._events.on_given_up("session", (host, bool(count)), sentence, count)
        self._discard(session)


def _refusal(problem: str) -> Refusal:
    """Returns the refusal at a limit. The client reads it, so only the finding names the culprit."""
    return Refusal(Reason.QUOTA_EXCEEDED, f"{problem}; `zbroker cluster status` shows who holds most")
