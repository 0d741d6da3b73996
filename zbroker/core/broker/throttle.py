"""Throttles users that have a rate limit: each has one token bucket for its writes, and one for its reads.

A request that exceeds the rate waits here, and the partitions of a user's clients take turns. A client has only a few
requests in flight, so the wait slows it down. Before a waiting request would time out, the node gives it up: it sends
a response that makes the client retry, and the retry keeps the request's place. A request is never split, so it may
leave its bucket with a negative balance.

Here, a *lane* has one client's waiting requests for one partition, in order. The lanes of a bucket stand in a *line*.
The first lane starts one request as soon as the balance is no longer negative, and then goes to the end of the line.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterator, Mapping
from itertools import count
from math import ceil
from typing import Literal, NamedTuple

from zbroker.core.broker.quotas import MemoryQuota
from zbroker.protocol.messages import Slowed, User

Direction = Literal["write", "read"]

REQUEST_BYTES = 1024
"""The minimum cost of a request. Thousands of tiny requests cost a node more than one large request."""
USER_SHARE = 4
"""One user's waiting batches may take at most 1/`USER_SHARE` of the memory for all waiting batches."""
LATE_MS = 20
"""A write that arrives this soon after a refusal was already in flight, and is refused too. Retries come later."""
EXPIRE_MS = 50
"""The interval between checks for requests that have waited too long."""
PLACE_KEPT_MS = 10_000
"""How long a lane that was given up keeps its place. Otherwise a lane far back would never reach the front in time."""
SLOWED_MS = 100
"""A user counts as slowed once it has waited this long, and for over a tenth of the time. Short waits are normal."""
REPORTED_MS = 60_000
"""How long a node's status lists a user after the user was slowed."""


class Request(NamedTuple):
    """A request of a user that has a rate limit.

    Attributes:
        cost: how many bytes the request takes from its bucket.
        size: how many bytes of memory the request holds while it waits.
        deadline: when the request is given up, in monotonic ms.
        start: executes the request.
        give_up: responds to the request without executing it; None if the request must be executed in any case.
    """

    cost: int
    size: int
    deadline: int
    start: Callable[[], None]
    give_up: Callable[[], None] | None


class _Lane:
    """One client's waiting requests for one partition.

    If a request is given up, all requests behind it are given up too, so that records stay in order.

    Attributes:
        refusals: the `give_up` callbacks of requests for which there was no memory. They are called late, because the
            client would otherwise retry at once.
        place: the lane's number in the line. The lane with the lowest place is served next.
    """

    __slots__ = ("deadline", "place", "refusals", "waiting")

    def __init__(self) -> None:
        self.waiting: deque[Request] = deque()
        self.refusals: list[Callable[[], None]] = []
        self.place = 0
        self.deadline = 0
        """The deadline of the first request in `refusals`."""


class Bucket:
    """The token bucket for one user's writes or reads. It holds as many bytes as the rate allows in a second.

    Attributes:
        slowed_ms: the total time for which the user has been slowed.
        slowed_at: when the user was last slowed, in monotonic ms.
        now: the latest time that a caller has passed in, in monotonic ms.
    """

    def __init__(self, rate: int, memory: MemoryQuota, active: dict[Bucket, None]) -> None:
        self.rate = rate
        self.slowed_ms = 0
        self.slowed_at: int | None = None
        self._tokens = float(rate)
        self.now = self._expire_at = self._size = self._waited = 0
        self._memory, self._active = memory, active
        self._lanes: dict[Hashable, _Lane] = {}
        self._line: dict[Hashable, _Lane] = {}
        """The lanes that have waiting requests, in the order in which they are served."""
        self._numbers = count()
        self._kept_places: dict[Hashable, tuple[int, int]] = {}
        """For each lane that was given up, its place and the time until which the place is kept."""
        self._is_sorted = True
        self._refused_at: dict[Hashable, int] = {}
        self._is_stale = False
        self._pushes_off_until = 0

    @property
    def due(self) -> int | None:
        """When the next waiting request can start, in monotonic ms; None if no request waits."""
        if not self._lanes:
            return None
        return self.now + (0 if self._is_stale else max(0, ceil(-self._tokens * 1000 / self.rate)))

    def add(self, name: Hashable, request: Request, now: int) -> None:
        """Starts a request, queues it in the lane `name`, or gives it up."""
        self._advance(now)
        if request.size and request.give_up and now < self._refused_at.get(name, -LATE_MS) + LATE_MS:
            request.give_up()
            return
        if self._tokens >= 0 and not self._lanes:
            self._start(request)
            return
        self._active[self] = None
        lane, memory = self._lanes.setdefault(name, _Lane()), self._memory
        is_full = self._size + request.size > memory.limit // USER_SHARE or memory.used + request.size > memory.limit
        if not lane.refusals and not (is_full and request.size):
            if not lane.waiting:
                self._line_up(name, lane)
            lane.waiting.append(request)
            self._hold(request.size)
        elif request.give_up is None:
            self._give_up(name)
            request.start()
        else:
            lane.deadline = lane.deadline if lane.refusals else request.deadline
            lane.refusals.append(request.give_up)

    def take(self, size: int) -> None:
        """Adds `size` bytes to the cost of a request that has started. A negative size is a refund."""
        self._tokens = min(self._tokens - size, self.rate)

    def take_push(self, size: int, now: int, pause_ms: int) -> bool:
        """Charges a pushed batch. Returns False if the user exceeds its rate, and must get no push for `pause_ms`."""
        self._advance(now)
        self._tokens -= size
        if self._tokens < 0:
            self._active[self], self._pushes_off_until = None, now + pause_ms
        return self._tokens >= 0

    def on_user_changed(self, rate: int) -> None:
        """Applies the user's current rate, and makes the next tick give up all waiting requests.

        The user's rights may have changed too, and they are checked again when the client retries.
        """
        if rate and rate != self.rate:
            self.rate, self._tokens = rate, min(max(self._tokens, 0.0), rate)
        self._is_stale = bool(self._lanes)

    def on_tick(self, now: int) -> None:
        """Starts the requests that the rate allows, and gives up those that have waited too long."""
        self._advance(now)
        if not self._is_sorted and self._tokens >= 0:
            self._line, self._is_sorted = dict(sorted(self._line.items(), key=lambda item: item[1].place)), True
        while self._line and self._tokens >= 0 and not self._is_stale:
            lane = self._line.pop(name := next(iter(self._line)))
            request = lane.waiting.popleft()
            if lane.waiting:
                self._line_up(name, lane)
            elif not lane.refusals:
                del self._lanes[name]
            self._hold(-request.size)
            self._start(request)
        ends_all = self._is_stale or (self._tokens >= 0 and not self._line)
        if ends_all or now >= self._expire_at:
            self._expire_at, self._is_stale = now + EXPIRE_MS, False
            self._refused_at = {name: at for name, at in self._refused_at.items() if now < at + LATE_MS}
            self._kept_places = {name: kept for name, kept in self._kept_places.items() if now < kept[1]}
            for name, lane in list(self._lanes.items()):
                if ends_all or now >= (lane.waiting[0].deadline if lane.waiting else lane.deadline):
                    self._give_up(name)
        if not self._lanes and now >= self._pushes_off_until:
            self._active.pop(self, None)

    def _line_up(self, name: Hashable, lane: _Lane) -> None:
        kept = self._kept_places.pop(name, None)
        lane.place = kept[0] if kept else next(self._numbers)
        self._line[name] = lane
        self._is_sorted &= not kept

    def _advance(self, now: int) -> None:
        passed = max(0, now - self.now)
        self.now += passed
        self._tokens = min(self._tokens + passed * self.rate / 1000, self.rate)
        if self not in self._active:
            self._waited = max(0, self._waited - ceil(passed / 10))
            return
        self._waited = min(self._waited + passed, 2 * SLOWED_MS)
        if self._waited >= SLOWED_MS:
            self.slowed_ms, self.slowed_at = self.slowed_ms + passed, self.now

    def _start(self, request: Request) -> None:
        self._tokens -= request.cost
        request.start()

    def _hold(self, size: int) -> None:
        self._size += size
        self._memory.used += size

    def _give_up(self, name: Hashable) -> None:
        lane = self._lanes.pop(name)
        if self._line.pop(name, None):
            self._kept_places[name] = lane.place, self.now + PLACE_KEPT_MS
        self._refused_at[name] = self.now
        for request in lane.waiting:
            self._hold(-request.size)
            (request.give_up or request.start)()
        for refuse in lane.refusals:
            refuse()


class Limits(NamedTuple):
    """A user that has a rate limit, and its buckets."""

    user: User
    write: Bucket
    read: Bucket


class Throttle:
    """One node's buckets for all users that have a rate limit.

    Attributes:
        users: the limits by user name; empty in most clusters. A user whose rate limit was removed stays until none
            of its writes wait.
        by_key: the read buckets, by public key.
    """

    def __init__(self, memory_max: int) -> None:
        self.users: dict[str, Limits] = {}
        self.by_key: dict[str, Bucket] = {}
        self._memory = MemoryQuota(memory_max)
        self._active: dict[Bucket, None] = {}
        self._ended: list[str] = []

    @property
    def due(self) -> int | None:
        """When `on_tick` should be called next, in monotonic ms; None if no request waits."""
        if not self._active:
            return None
        return min((due for bucket in self._active if (due := bucket.due) is not None), default=None)

    def on_users(self, users: Mapping[str, User]) -> None:
        """Updates the buckets from the users in the committed metadata."""
        self._ended = []
        for name, limits in self.users.items():
            if (user := users.get(name) or User(name=name)) != limits.user:
                self.users[name] = limits._replace(user=user)
                limits.write.on_user_changed(user.rate)
                limits.read.on_user_changed(user.rate)
            if not user.rate:
                self._ended.append(name)
        for name, user in users.items():
            if user.rate and name not in self.users:
                self.users[name] = Limits(user, *(Bucket(user.rate, self._memory, self._active) for _ in range(2)))
        self.by_key = {key: one.read for one in self.users.values() if one.user.rate for key in one.user.keys}

    def on_tick(self, now: int) -> None:
        """Serves the waiting requests. The owner calls this about every 100 ms, and at the time `due`."""
        for bucket in list(self._active):
            bucket.on_tick(now)
        while self._ended and self.users[self._ended[-1]].write.due is None:
            del self.users[self._ended.pop()]

    def buckets(self) -> Iterator[tuple[str, Direction, Bucket]]:
        """Yields the user's name, the direction and the bucket, for each bucket."""
        for name, limits in self.users.items():
            yield name, "write", limits.write
            yield name, "read", limits.read

    def slowed(self, asker: User, now: int) -> list[Slowed]:
        """Returns the users that were slowed recently. Only an administrator sees users other than itself."""
        return [
            Slowed(user=name, direction=direction, ago=max(0, now - bucket.slowed_at))
            for name, direction, bucket in self.buckets()
            if bucket.slowed_at is not None and now - bucket.slowed_at < REPORTED_MS
            if asker.admin or asker.name == name
        ]
