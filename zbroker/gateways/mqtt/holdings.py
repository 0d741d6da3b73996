"""Counts who uses how much of a limit that all clients share, and decides who may have more and who has to give way.

The server limits connections, sessions, retained messages and memory. One faulty device must not fill such a limit and
lock out all others. So each amount is counted by *holder*, on three levels: the user, the host, and the client id.
Beyond each limit lies a small *reserve*, which only holders with little may use.

The total of each level is the sum of its parts, and a holder whose amount is zero has no entry.

For example, a limit of 3,000 has a reserve of 300. Up to 3,000, everybody may have more. From there to 3,100, only a
client that holds little may; up to 3,200, only one whose whole host holds little; and up to 3,300, only one whose whole
user does. A limit that is counted only by user and host has two such sections. See `SMALL_PARTS` for what is little.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush, heapreplace

from zbroker.gateways.mqtt.limits import reserve_of

Holder = tuple[str, ...]
"""A user, a host and a client id, or the first of these."""

SMALL_PARTS = 4
"""A holder is small while the reserve has room for so many times what it holds. So no holder can empty the reserve."""


class Holdings:
    """Amounts by user, within a user by host, and within a host by client.

    Attributes:
        total: the sum of all amounts.
    """

    __slots__ = ("_heap", "_parts", "total")

    def __init__(self) -> None:
        self.total = 0
        self._parts: dict[str, Holdings] = {}
        self._heap: list[tuple[int, str]] | None = None
        """Finds the largest part, and is made on demand. Its entries are (-total, name).

        Each part has an entry with its total or more. Outdated entries are corrected when they reach the top.
        """

    def add(self, holder: Holder, amount: int) -> None:
        """Adds to what a holder has. A negative amount takes away."""
        node = self
        node.total += amount
        for name in holder:
            part = node._parts.get(name) or node._parts.setdefault(name, Holdings())
            part.total += amount
            if not part.total:
                del node._parts[name]
                return
            if amount > 0 and node._heap is not None:
                heappush(node._heap, (-part.total, name))
                if len(node._heap) > 2 * len(node._parts):
                    node._heap = None
            node = part

    def of(self, holder: Holder) -> int:
        """Returns what a holder has."""
        return self.within(holder).total

    def within(self, holder: Holder) -> Holdings:
        """Returns the holdings of a user's hosts, or of a host's clients. They are only for reading."""
        node = self
        for name in holder:
            if name not in node._parts:
                return Holdings()
            node = node._parts[name]
        return node

    def largest(self, suspect: Holder = ()) -> Holder:
        """Returns the user who holds most, that user's largest host, and that host's largest client.

        Args:
            suspect: wins a tie on each level. It is usually the holder that asks for more.
        """
        found: Holder = ()
        node = self
        while node._parts:
            name = node._largest_part()
            suspected = suspect[: len(found) + 1]
            if suspected and suspected[:-1] == found and self.of(suspected) == node._parts[name].total:
                name = suspected[-1]
            found += (name,)
            node = node._parts[name]
        return found

    def admits(self, holder: Holder, amount: int, limit: int, used: int | None = None) -> bool:
        """Returns whether a holder may have more. Beyond the limit, only small holders may, until the reserve is used.

        The reserve has a section for each level: the first for small clients, the next for small hosts, and the last
        for small users. So no client locks out the other clients of its host, and no host the other hosts of its user.

        Args:
            used: how much of the limit is taken, if that is not `total`.
        """
        excess = (self.total if used is None else used) + amount - limit
        if excess <= 0:
            return True
        reserve = reserve_of(limit)
        if excess > reserve:
            return False
        section = (excess * len(holder) - 1) // reserve
        return SMALL_PARTS * self.of(holder[: len(holder) - section]) <= reserve - excess

    def _largest_part(self) -> str:
        if self._heap is None:
            self._heap = [(-part.total, name) for name, part in self._parts.items()]
            heapify(self._heap)
        while True:
            negated, name = self._heap[0]
            if name not in self._parts:
                heappop(self._heap)
            elif self._parts[name].total != -negated:
                heapreplace(self._heap, (-self._parts[name].total, name))
            else:
                return name


class RankedHoldings(Holdings):
    """Holdings that also keep each host's clients by their amounts, to find the client who has to give something up."""

    __slots__ = ("_clients",)

    def __init__(self) -> None:
        super().__init__()
        self._clients: dict[Holder, dict[int, dict[Holder, None]]] = {}
        """By host and amount, in the order in which they have reached the amount."""

    def add(self, holder: Holder, amount: int) -> None:
        """See `Holdings`."""
        before = self.of(holder)
        super().add(holder, amount)
        by_amount = self._clients.setdefault(holder[:2], {})
        if before:
            del by_amount[before][holder]
            if not by_amount[before]:
                del by_amount[before]
        if after := before + amount:
            by_amount.setdefault(after, {})[holder] = None
        elif not by_amount:
            del self._clients[holder[:2]]

    def median(self, suspect: Holder = ()) -> Holder:
        """Returns the median client of the largest user's largest host.

        The host's clients are lined up, largest first. The median is the one at which the running sum reaches half of
        the host's amount. With the amounts 100, 1, 1, ... of 5,001 clients, it is a client with 1.

        The largest client may be innocent, since a job with ever new client ids is many small clients. Whoever holds
        most of the host's amount covers the middle, with one id or with many. Among equal clients, the last to reach
        the amount is chosen.

        Args:
            suspect: its user and its host win a tie for the largest.
        """
        host = self.largest(suspect)[:2]
        by_amount = self._clients[host]
        missing = self.of(host) / 2
        for amount in sorted(by_amount, reverse=True):
            missing -= amount * len(by_amount[amount])
            if missing <= 0:
                break
        return next(reversed(by_amount[amount]))


def described(holder: Holder) -> str:
    """Returns a holder for people. Retained messages without a known client have the user "", and MQTT levels.

    >>> described(("oven1", "10.0.0.7", "a")), described(("oven1", ""))
    ("client 'a' of user oven1 at 10.0.0.7", 'user oven1')
    """
    user, *rest = holder
    if not user:
        return f"unknown publishers under {'/'.join(rest)!r}" if rest else "unknown publishers"
    client = f"client {rest[1]!r} of " if len(rest) > 1 else ""
    host = f" at {rest[0]}" if rest and rest[0] else ""
    return f"{client}user {user}{host}"


def majority_in(holdings: Holdings) -> Holder:
    """Returns the host or else the user that has more than half of the total; `()` if there is none."""
    holder = holdings.largest()[:2]
    while holder and 2 * holdings.of(holder) <= holdings.total:
        holder = holder[:-1]
    return holder


def culprit_in(holdings: Holdings) -> Holder:
    """Returns the largest user, narrowed to a host and a client for as long as these have most of the user's amount."""
    holder = holdings.largest()
    while len(holder) > 1 and 2 * holdings.of(holder) <= holdings.of(holder[:1]):
        holder = holder[:-1]
    return holder
