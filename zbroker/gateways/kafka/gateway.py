"""Defines the state with which the Kafka gateway's handlers work: the shared `Gateway`, and a connection's `Session`.

All connections share one event loop. A node that runs the gateway as its child restarts it if it shows no sign of life
on its standard output. So `Turns` spreads heavy work over the loop's turns, or moves it to a thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import socket
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from time import monotonic, process_time
from typing import TypeVar

import msgspec

from zbroker.base.counts import Counts
from zbroker.gateways.kafka.classic_coordinator import ClassicCoordinator
from zbroker.gateways.kafka.client.cluster_client import READERS_MAX, ClusterClient
from zbroker.gateways.kafka.client.logins import Logins
from zbroker.gateways.kafka.errors import Code
from zbroker.gateways.kafka.log import totals, warn
from zbroker.gateways.kafka.monitor import Monitor
from zbroker.gateways.kafka.read_ahead import ReadAheads
from zbroker.gateways.kafka.sequences import Sequences
from zbroker.gateways.kafka.share_session import ShareSession
from zbroker.gateways.kafka.subscriptions import Subscriptions
from zbroker.shared.kafka.metrics import DOWN, METRICS, encode_line
from zbroker.shared.kafka.settings import GatewaySettings

MEMORY_MAX = 512 << 20
"""Bytes of requests and responses that all connections may hold. Beyond that, the one with the most is closed."""
LONG_TURN = 0.01
"""Seconds of work after which the other connections' work waits for the next turn of the event loop."""
LIFE_INTERVAL = 0.25

T = TypeVar("T")


class Turns:
    """Keeps the turns of the event loop short, so that the node does not take a busy gateway for one that hangs.

    A compressed batch of 500 bytes can have half a million records, and every connection can bring one at once. Long
    work goes to a thread, one piece at a time. Python switches between that and the event loop, except within a call of
    compiled code: that is why large batches are decoded in slices.
    """

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._waiting = 0
        self._spent = 0.0
        self._thread = ThreadPoolExecutor(1, "zbroker-kafka-long")

    async def run(self, work: Callable[[], T], *, is_long: bool = False) -> T:
        """Calls a function, on the event loop or, with `is_long`, on the thread.

        Short calls run in the order in which they were made, and so do long calls. A short call does not wait for an
        earlier long one. A long function must not touch state that the event loop uses.
        """
        if is_long:
            return await asyncio.get_running_loop().run_in_executor(self._thread, work)
        if self._spent <= LONG_TURN and not self._waiting:
            return self._timed(work)
        self._waiting += 1
        try:
            async with self._lock:
                if self._spent > LONG_TURN:
                    await asyncio.sleep(0)
                    self._spent = 0.0
                return self._timed(work)
        finally:
            self._waiting -= 1

    def _timed(self, work: Callable[[], T]) -> T:
        started_at = monotonic()
        try:
            return work()
        finally:  # a request may be malformed at its very end
            self._spent += monotonic() - started_at


class Gateway:
    """The parts that all connections share.

    Attributes:
        client: the gateway's own connection to the cluster, with its own key. Without a key, it serves all Kafka
            clients. With a key, their requests go through their users' connections in `logins`, so that the nodes
            check each user's rights, and this one serves only the gateway itself, as for metadata.
        memory: bytes that the connections hold.
        fetched: bytes that fetches have collected for their responses.
        counts: the metrics that requests add to.
        measured: all metrics as of the last `measure`; never changed, so other threads can read them.
        turns: for the work on records.
        decoding: for large requests and responses without records, so that records do not queue behind them.
    """

    def __init__(self, settings: GatewaySettings, client: ClusterClient) -> None:
        self.settings = settings
        self.client = client
        self.monitor = Monitor(settings, client)
        self.logins = Logins(settings.servers, client)
        self.classic = ClassicCoordinator(settings.node or f"{socket.gethostname()}/{settings.listen}")
        self.subscriptions = Subscriptions()
        self.sequences = Sequences()
        self.read_aheads = ReadAheads()
        self.memory = self.fetched = 0
        self.readers = asyncio.Semaphore(READERS_MAX)
        self.turns, self.decoding = Turns(), Turns()
        self.counts: Counts = {name: defaultdict(int) for name in METRICS}
        self.measured = DOWN
        self.session_ids = itertools.count()
        self._life_due = 0.0

    def show_life(self) -> None:
        """Tells the node that its gateway does not hang. A timer alone comes too late if thousands of requests wait."""
        if self.settings.node and (now := monotonic()) >= self._life_due:
            self._life_due = now + LIFE_INTERVAL
            _tell_node(b".")

    def measure(self, connections: int) -> None:
        """Brings the metrics up to date, and sends them to the node."""
        gauges = {
            "up": 1,
            "connections": connections,
            "buffered_bytes": self.memory + self.fetched,
            "classic_groups": len(self.classic.groups),
            "cpu_seconds_total": process_time(),
        }
        counts = self.counts | {name: {"": value} for name, value in gauges.items()}
        self.measured = {name: dict(samples) for name, samples in counts.items()} | {"warnings_total": dict(totals)}
        if self.settings.node:
            _tell_node(encode_line(self.measured))

    @property
    def is_short_of_memory(self) -> bool:
        """Whether connections should take one request at a time, and get small responses."""
        return self.memory + self.fetched > MEMORY_MAX // 4


def _tell_node(data: bytes) -> None:
    with contextlib.suppress(BrokenPipeError, BlockingIOError):  # the node has died, or is frozen
        os.write(1, data)


class ShareMember(msgspec.Struct):
    """A member of a share group. `assignment` is what it was last sent: the number of partitions by topic id."""

    queue: str
    member_id: str
    topics: list[str]
    assignment: dict[str, int] | None = None


class Session:
    """The state of one Kafka client's connection.

    A *member* is the consumer that uses this connection to take part in a group.

    Attributes:
        login: the user's client; None until it has logged in.
        version: that of the request that is being handled.
        software: the name of its library; empty if it has not said.
        is_librdkafka: the client has named that library, or a binding of it, as its software.
        has_joined: it has sent JoinGroup.
        lost_group: the classic group that no longer knows its member from an earlier connection; empty after a join.
        rejoining_group: the group that has refused its member, which so has to join again and drop its positions.
            At its next fetch of that group's offsets, the gateway warns of partitions that have records but no
            committed offset, and clears this.
        incomplete_member: the user, group and id of a member that was asked to repeat its heartbeat with all fields.
            A KIP-848 heartbeat has only what has changed, which is too little after a move from another gateway. If
            the next heartbeat is incomplete too, the member is fenced.
        has_mechanism: SaslHandshake has succeeded.
        sends_bare_token: its next frame is the token of its login, without a header, as after SaslHandshake version 0.
        closing: why the connection is closed after this response; empty if it is not.
        repeats: a future for each batch with acks=0 that an overloaded node has refused. The client never hears of
            that, so the gateway sends the batch again. Later batches wait for these futures, to keep the order.
        share, share_member: its share session, and the member whose heartbeats it carries.
        is_expected: its next request should come soon, so it is closed after a shorter idle time. Set by version 0 of
            AddOffsetsToTxn, after which librdkafka may wait for ever for a coordinator that has left, unless one of
            its connections ends.
    """

    def __init__(self, gateway: Gateway, host: str) -> None:
        self.gateway = gateway
        self.id = next(gateway.session_ids)
        self.host = host
        self.login = None if gateway.settings.key else gateway.client
        self.client_id = ""
        self.version = 0
        self.software = ""
        self.is_librdkafka = False
        self.has_mechanism = self.sends_bare_token = self.is_expected = False
        self.has_joined = False
        self.lost_group = ""
        self.rejoining_group = ""
        self.incomplete_member: tuple[str, str, str] | None = None
        self.closing = ""
        self.repeats: set[asyncio.Future[None]] = set()
        self.share: ShareSession | None = None
        self.share_member: ShareMember | None = None

    @property
    def client(self) -> ClusterClient:
        """The client with the rights of this connection's user."""
        assert self.login is not None
        return self.login

    def note_refusal(self, group: str, code: Code) -> None:
        """Notes a group's refusal of a member that has joined on an earlier connection.

        If the group no longer knows the member, others may have read its partitions meanwhile. Its old positions must
        then not be committed, so `lost_group` is set until it joins again.
        """
        if code in (Code.UNKNOWN_MEMBER_ID, Code.ILLEGAL_GENERATION) and not self.has_joined:
            self.lost_group = group
        if self.lost_group == group or (code == Code.REBALANCE_IN_PROGRESS and not self.has_joined):
            self.rejoining_group = group

    def abandon_share(self) -> None:
        """Ends a share session that was not closed. The jobs in hand have failed: one may have killed the consumer."""
        if self.share is not None:
            work, self.share = self.share.report(), None
            work.leave = True
            self.client.send(work)

    def warn(self, event: str, sentence: str, *, is_temporary: bool = False) -> None:
        """Logs a warning about this client. Many of Kafka's responses have no room for a sentence."""
        client = f"{self.host} ({self.client_id})" if self.client_id else self.host
        warn(event, f"{client}: {sentence}", is_temporary=is_temporary)
