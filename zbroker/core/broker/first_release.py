"""Serves the clients of the first release (commit 8316e9e), which have other names and a shorter batch header.

Both releases say that they speak version 1, and `hello` may be left out. So a connection is told by the first thing
that only one of them would send: a name from the tables here, or a batch. Once a connection is known to be of today,
nothing of it comes here again. Until either is known, it is answered as one of today.

A SUB socket does not say who it is, so pushed batches have today's layout, and these clients have to fetch instead.
They go by a field `epoch` in a push's head, which today's readers ignore:

================ ================================== ===================================================================
reader           drops a push whose `epoch` is      so
================ ================================== ===================================================================
Python's client  at least 0, and below the leader   its replies have a leader epoch above that of every push. It hears
                 epoch that a fetch has told it     nothing, and keeps a fetch waiting
`consumer.js`    below that of an earlier push, or  a batch has a lower one than a beacon. It fetches when a beacon says
                 below -1                           that there is more, so a beacon follows each batch while it reads
================ ================================== ===================================================================
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Sequence
from typing import Any, Literal, cast, get_args

import msgspec

from zbroker.core.broker.client_activity import CLOSED_KEPT
from zbroker.core.broker.interfaces import RequestContext
from zbroker.protocol import first_batch
from zbroker.protocol import messages as m
from zbroker.protocol.batch import DECODE_ERRORS, HEADER_SIZE, BatchHeader, Buffer, read_header
from zbroker.protocol.frames import HEAD_MAX, Frame, encode

OPERATIONS = {"init_producer": "init_producer_id", "offsets": "list_offsets", "move_partitions": "reassign_partitions"}
"""Today's name of each operation that had another."""

_EPOCH = {"epoch": "leader_epoch"}
_START = {"log_start": "log_start_offset"}
_MEMBER = {"member": "member_id", "instance": "instance_id", "client": "client_id", "topics": "subscribed_topics"}
FIELDS: dict[type[msgspec.Struct], dict[str, str]] = {
    m.Hello: {"client": "software", "cluster": "cluster_id"},
    m.HelloReply: {"cluster": "cluster_id", "frame_max": "max_frame_bytes", "in_flight_max": "max_in_flight"},
    m.Metadata: {"internal": "include_internal"},
    m.MetadataReply: {"cluster": "cluster_id", "version": "metadata_offset"},
    m.Partition: _EPOCH,
    m.ProduceReply: _EPOCH,
    m.Fetch: {"epoch": "last_fetched_epoch", "wait": "max_wait"},
    m.FetchReply: _EPOCH | _START | {"base": "base_offset", "next": "next_offset", "next_epoch": "last_fetched_epoch"},
    m.ListOffsets: {"time": "timestamp"},
    m.ListOffsetsReply: _START | {"epoch": "last_fetched_epoch"},
    m.FindCoordinatorReply: _EPOCH,
    m.GroupHeartbeat: _MEMBER | {"release_timeout": "rebalance_timeout", "wait": "max_wait"},
    m.CommitOffsets: {"member": "member_id", "number": "commit_number"},
    m.GroupOffset: _EPOCH | {"note": "metadata", "time": "commit_time"},
    m.DescribeGroupReply: {"epoch": "group_epoch"},
    m.GroupMember: _MEMBER | {"epoch": "member_epoch", "heard": "since_heartbeat"},
    m.ReassignPartitions: {"to": "nodes"},
    m.AcceptLoss: _EPOCH,
    m.DeleteRecords: {"before": "before_offset"},
    m.DeleteRecordsReply: _START,
    m.PartitionStats: _EPOCH | {"start_offset": "log_start_offset", "end_offset": "log_end_offset"},
}
"""Today's name of each field that had another."""

BEACON_EPOCH, BATCH_EPOCH, EARLY_BATCH_EPOCH = 1, 0, -2
"""`epoch` in pushes. The last is for batches while a `consumer.js` reads, which may have had no beacon yet."""
EXTRA_BEACONS = 1000
"""For how many pushes after its last request such a reader is taken to be there."""
BATCHES_MAX = 2000
"""Batches that are converted for one fetch, during which the node does nothing else."""
CONNECTIONS_MAX = 65_536
"""Connections that are remembered of each release: a ROUTER does not say which have ended."""

Client = Literal["python", "greeted", "bare"]
"""The first release's own client, another one that has said `hello`, or one that has not."""

_REQUESTS = {request.__struct_config__.tag: request for request in get_args(m.Request)}
_FIRST_OPERATIONS = {today: first for first, today in OPERATIONS.items()}
_FIRST_FIELDS = {kind: {today: first for first, today in names.items()} for kind, names in FIELDS.items()}
_decode_map = msgspec.msgpack.Decoder(dict[str, Any]).decode


class PushForAll(m.Push):
    """The head of a push, with what keeps readers of the first release away from its batch."""

    epoch: int = -1


class ClusterChangeForAll(m.ClusterChange):
    """A cluster change that clients of the first release notice too."""

    version: int = -1


class FirstReleaseClients:
    """Tells connections apart, and translates for those of the first release.

    Attributes:
        first: the connections of the first release, the longest silent first.
        current: connections that are known to be of today.
    """

    def __init__(self) -> None:
        self.first: OrderedDict[bytes, Client] = OrderedDict()
        self.current: OrderedDict[bytes, None] = OrderedDict()

    def translate_request(self, client: bytes, head: Frame, bodies: Sequence[Frame]) -> tuple[Frame, Sequence[Frame]]:
        """A request as today's clients send it. A malformed one is left as it is, to be refused as theirs are."""
        try:
            request = _decode_map(head) if len(head) <= HEAD_MAX else {}
        except (*DECODE_ERRORS, ValueError, OverflowError):
            return head, bodies
        op = request.get("op")
        kind = _REQUESTS.get(OPERATIONS.get(op, op)) if isinstance(op, str) else None
        if kind is None:
            return head, bodies
        maps = [(request, FIELDS.get(kind, {}))]
        if kind is m.CommitOffsets and isinstance(request.get("offsets"), list):
            maps += [(one, FIELDS[m.GroupOffset]) for one in request["offsets"] if isinstance(one, dict)]
        header_size = _header_size(bodies[0]) if kind is m.Produce and bodies else None
        if (
            op in _FIRST_OPERATIONS
            or header_size == HEADER_SIZE
            or any(name in fields for fields, names in maps for name in names.values())
        ):
            self.first.pop(client, None)
            _remember(self.current, client, None)
            return head, bodies
        if not (
            client in self.first
            or op in OPERATIONS
            or header_size == first_batch.HEADER_SIZE
            or any(name in fields for fields, names in maps for name in names)
            or (kind is m.Fetch and _is_marked(request.get("topic_id")))
        ):
            return head, bodies
        known = self.first.get(client, "bare")
        if kind is m.Hello:
            known = "python" if str(request.get("client")).startswith("zbroker-python ") else "greeted"
        _remember(self.first, client, known)
        for fields, names in maps:
            fields.update({today: fields.pop(first) for first, today in names.items() if first in fields})
        request["op"] = kind.__struct_config__.tag
        _unmark(request)
        if header_size == first_batch.HEADER_SIZE:
            bodies = [first_batch.to_current(bodies[0]), *bodies[1:]]
        return encode(request), bodies

    def translate_reply(self, to: RequestContext, reply: m.Reply, body: Buffer | None) -> tuple[m.Reply, Buffer | None]:
        """A reply as the first release has sent it: a plain map, which a transport encodes as it does a struct."""
        client = self.first[to.client]
        if isinstance(reply, m.FetchReply) and body is not None:
            body = _first_chunk(reply, body)
        if client == "python" and isinstance(reply, m.FetchReply | m.ListOffsetsReply):
            reply.leader_epoch += BEACON_EPOCH + 1  # it only compares this with others that it is told
        plain = _with_first_names(reply, msgspec.to_builtins(reply))
        plain["op"] = _FIRST_OPERATIONS.get(plain["op"], plain["op"])
        if client == "bare" and to.delimited and isinstance(reply, m.FetchOffsetsReply):
            # `bare_member.py` opens another connection to fetch, and sends nothing on it but what today's sends. All
            # that can tell the two apart is the id that it got here.
            for offset in plain.get("offsets", ()):
                offset["topic_id"] = offset.get("topic_id", "").upper()
        return cast("m.Reply", plain), body

    def forget_closed(self, connected: Collection[bytes]) -> None:
        """Forgets today's connections that have ended, once there are enough of them."""
        if len(self.current) > 2 * len(connected) + CLOSED_KEPT:
            self.current = OrderedDict((client, None) for client in self.current if client in connected)

    def waits_for_beacons(self, client: bytes) -> bool:
        """Whether a reader may be one of the first release that fetches only when a push tells it to."""
        return self.first.get(client, "python") != "python"


def _remember(connections: OrderedDict[bytes, Any], client: bytes, value: object) -> None:
    connections[client] = value
    connections.move_to_end(client)
    if len(connections) > CONNECTIONS_MAX:
        connections.popitem(last=False)


def _header_size(batch: Frame) -> int:
    """The bytes of a produced batch that are not its payload."""
    return len(batch) - int.from_bytes(batch[12:16], "little")


def _is_marked(topic_id: object) -> bool:
    return isinstance(topic_id, str) and len(topic_id) == 32 and topic_id.isupper()


def _unmark(request: dict[str, Any]) -> None:
    """Takes topic ids back to lower case, wherever a request has them."""
    items = [one for value in request.values() if isinstance(value, list) for one in value if isinstance(one, dict)]
    for fields in (request, *items):
        if _is_marked(fields.get("topic_id")):
            fields["topic_id"] = fields["topic_id"].lower()


def _with_first_names(value: object, plain: Any) -> Any:
    """Renames the fields in `plain`, which is `value` as maps and lists."""
    if isinstance(value, list):
        return [_with_first_names(*pair) for pair in zip(value, plain, strict=True)]
    if not isinstance(value, msgspec.Struct):
        return plain
    names = _FIRST_FIELDS.get(type(value), {})
    return {names.get(name, name): _with_first_names(getattr(value, name, None), one) for name, one in plain.items()}


def _first_chunk(reply: m.FetchReply, chunk: Buffer) -> bytes:
    """A fetch's batches in the first layout. The reply is corrected if some are left for the next fetch.

    The first release's append times never fell, and its readers take a chunk in which they do for damaged.
    """
    view, at = memoryview(chunk), 0
    batches: list[bytes] = []
    last: BatchHeader | None = None
    while at < len(view):
        header = read_header(view, at)
        if last is not None and (header.append_time < last.append_time or len(batches) == BATCHES_MAX):
            reply.next_offset, reply.last_fetched_epoch = last.next_offset, last.leader_epoch
            break
        batches.append(first_batch.to_first(view[at : at + header.size]))
        at, last = at + header.size, header
    return b"".join(batches)
