"""What a broker needs of its surroundings, and the settings that it is given.

Owns no behaviour. `zbroker.node` implements these over ZeroMQ, `zbroker.testing` in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, Protocol

import msgspec

from zbroker.core.log.checkpoint_scheduler import ROUND_MS
from zbroker.core.log.journal.journal import JournalSettings
from zbroker.errors import ZBrokerError
from zbroker.protocol.batch import Buffer
from zbroker.protocol.features import FEATURE_LEVEL
from zbroker.protocol.frame_size import DEFAULT_FRAME, DEFAULT_MEMORY
from zbroker.protocol.messages import ClusterChange, Push, Reply, User
from zbroker.protocol.peer_messages import CheckTransaction
from zbroker.shared.security.rights import ANONYMOUS

KEY_ADVICE = "all nodes need the same `key:`, or none"
"""The end of a `PeerTransport.connection_problem` with a node that runs, but with other keys."""

Response = Reply | ZBrokerError
"""What a request is answered with."""
Screen = Callable[[Response], Response]
OnChecked = Callable[[int | ZBrokerError, int, int], None]
"""Is given the lowest decision that can end an open transaction, or an error; then the monotonic and the wall time."""
Check = Callable[[CheckTransaction, OnChecked, int], None]
"""See `TransactionService.check`."""
OnMarked = Callable[[ZBrokerError | None], None]
"""Is called once a marker is committed and flushed, or with the reason why it has to be sent again."""


class RequestContext(msgspec.Struct, frozen=True):
    """One request of a client: its user, and the route for the reply.

    Attributes:
        client: the client's route.
        envelope: the frames before the head, which the reply repeats; the last one is the empty delimiter.
        id: the request's correlation number.
        principal: the client's user.
        screen: makes the response one that the user may see.
    """

    client: bytes
    envelope: tuple[bytes, ...]
    id: int
    principal: User = ANONYMOUS
    screen: Screen | None = None


class WaitingProducer(msgspec.Struct):
    """A request that waits until the offsets from `base_offset` to below `next_offset` are safe.

    Attributes:
        deadline: when it is answered in any case; monotonic ms.
    """

    to: RequestContext
    base_offset: int
    next_offset: int
    deadline: int


class ClientTransport(Protocol):
    """How a broker reaches its clients. No call blocks; what cannot be sent is dropped and counted."""

    def reply(self, to: RequestContext, message: Reply, body: Buffer | None = None) -> None:
        """Sends a reply, and a chunk of batches behind it; the body must not change afterwards."""

    def send_acknowledgements(self) -> None:
        """Sends the replies to producers now, if they are held in order to leave together."""

    def publish(self, subject: bytes, head: Push | ClusterChange, batch: Buffer | None = None) -> None:
        """Pushes to subscribers; the batch must not change afterwards."""

    def has_subscribers(self, subject: bytes) -> bool:
        """Whether the subject has subscribers."""

    def unread_bytes(self, client: bytes | None) -> int:
        """Bytes of chunks sent and not yet taken, by one client or (None) by all together."""

    def client_count(self) -> int:
        """How many clients are connected."""

    def client_addresses(self) -> Mapping[bytes, str]:
        """The IP address of each client that has sent a request, by route. `client_count` drops those that are gone."""


PeerLane = Literal["control", "data", "bulk"]
"""The connections to a peer. Each keeps its own order."""


class PeerTransport(Protocol):
    """How a broker reaches the other nodes. No call blocks; a message may be lost or delayed without notice."""

    def send(self, node: str, lane: PeerLane, frames: Sequence[Buffer]) -> None:
        """Sends frames, which must not change afterwards."""

    def connect(self, node: str, host: str, port: int) -> None:
        """A node that the configuration does not name sent a handshake: it is reached at this base port from now on."""

    def try_address(self, node: str, host: str, port: int, now: int) -> None:
        """A node of the configuration that does not hear this one says where it is, again and again: it may have moved.

        Args:
            now: monotonic ms.
        """

    def disconnect(self, node: str) -> None:
        """Nothing is sent to a node any more that `connect` named."""

    def connection_problem(self, node: str) -> str:
        """Where a node is looked for and what came back, in words for people; empty where nothing is known yet."""


class Respond(Protocol):
    """Answers one request, once: with what was found, or with the error that refuses it."""

    def __call__(self, response: Response, body: Buffer | None = None) -> None: ...


class SendReply(Protocol):
    """Sends a reply and counts the request as answered."""

    def __call__(self, to: RequestContext, response: Response, body: Buffer | None = None) -> None: ...


class ReportEvent(Protocol):
    """Where a broker tells what happened, for the node's log: an event's name and its facts."""

    def __call__(self, event: str, /, **facts: Any) -> None: ...


class NewId(Protocol):
    """Where identifiers come from: 32 hexadecimal digits, never the same twice."""

    def __call__(self) -> str: ...


class BrokerSettings(msgspec.Struct, frozen=True, kw_only=True):
    """One broker's settings. Sizes in bytes, times in milliseconds."""

    node: str
    cluster_name: str
    disk_id: str
    incarnation: int = 1
    """Identifies this run of the node. It grows with each restart on one disk, and differs between disks."""
    clean_shutdown_token: int = 0
    """The token that the disk had at its last clean shutdown, with all that was written on disk; 0 for none.

    It tells of the last stop only if the disk has it still; see `zbroker.core.metadata.rollback_protection`.
    """
    peers: tuple[str, ...] = ()
    """The other nodes of the configuration."""
    session_timeout: int = 1000
    """Silence after which a node is taken for dead."""
    max_transaction_timeout: int = 3_600_000
    """The longest timeout that a producer may give its transactions."""

    stall_timeout: int = 10_000
    """How long writes may wait without any that ends before the disk is taken for stalled.

    A card or a network disk that is busy takes seconds. A false alarm only moves leaderships for a moment.
    """

    host: str
    port: int
    rack: str | None = None
    advertised: tuple[str, int] | None = None
    """The host and base port that clients are given instead."""
    kafka: str = ""
    """`HOST:PORT` of this node's gateway for Kafka's clients, or empty."""
    mqtt: tuple[tuple[str, int], ...] = ()
    """The hosts and ports that this node's MQTT server listens on."""
    voters: tuple[str, ...]
    file: Mapping[str, str] = {}
    """What this node's configuration says of the cluster as a whole; see `zbroker.core.metadata.cluster_settings`."""
    frame_max: int = DEFAULT_FRAME
    memory_max: int = DEFAULT_MEMORY
    in_flight_max: int = 1000
    """Requests that one client may have unanswered."""
    in_flight_total_max: int = 100_000
    """Requests that all clients together may have unanswered."""
    fetch_max: int = 4 << 20
    """Largest chunk that a fetch is answered with, but for a single larger batch."""
    unread_max: int = 16 << 20
    """Bytes of chunks that may be on their way to one client; what it asks beyond that waits."""
    wait_max: int = 60_000
    """Longest that a request may wait."""
    beacon_interval: int = 500
    checkpoint_round: int = ROUND_MS
    """How often it is recorded how far the logs are on disk; see `zbroker.core.log.checkpoint_scheduler`."""
    journal: JournalSettings = JournalSettings()
    software: str = "zbroker"
    feature_level: int = FEATURE_LEVEL
    """The newest feature level that this node knows."""
    cluster_keys: tuple[str, ...] = ()
    """The cluster's public keys. Without any, everybody may do everything."""

    @property
    def election_timeout(self) -> int:
        """The controller's silence after which a voter stands for election. The remaining session is for fencing it."""
        return self.session_timeout * 6 // 10
