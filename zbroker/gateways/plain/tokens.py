"""Tickets and cursors, as `KIND:FORMAT:BASE64`. Pure.

Clients hold them across upgrades, so every released format has to stay readable. The checksum only finds damage.
Anybody can make a token, so every field has bounds, and no right follows from a token.
"""

import base64
from typing import Annotated, TypeVar
from zlib import crc32

import msgspec
from msgspec import Meta

from zbroker.errors import MalformedMessage, UnsupportedVersion
from zbroker.protocol.batch import DECODE_ERRORS
from zbroker.protocol.messages import Epoch, GroupName, Id, TopicName, Uint
from zbroker.shared.topics import PARTITIONS_MAX

FORMAT = 1
TOKEN_BYTES_MAX = 512 << 10
COUNTER_MAX = 2**31 - 2
WRITTEN_MAX = 64
RECORDS_MAX = 10_000
TIMEOUT_MIN_S = 2
TIMEOUT_MAX_S = 3600

_Partition = Annotated[int, Meta(ge=0, lt=PARTITIONS_MAX)]
_Count = Annotated[int, Meta(ge=0, le=2**62)]
PositionFields = tuple[_Count, Annotated[int, Meta(ge=-1, le=2**63 - 1)], _Count, Epoch]
"""The first fields of a `Position`."""


class Ticket(msgspec.Struct, array_like=True, frozen=True):
    """A writer's state.

    Attributes:
        partitions: the count by which keys are placed, so that a repeated request goes where it went before.
        counter: the producer epoch of the request's batches.
        written: for the partitions that were written last, the offset behind the last batch, and its leader epoch.
    """

    topic: TopicName
    topic_id: Id
    cluster_id: Id
    partitions: Annotated[int, Meta(ge=1, le=PARTITIONS_MAX)]
    producer_id: Uint
    counter: Annotated[int, Meta(ge=0, le=COUNTER_MAX)]
    is_long: bool
    written: Annotated[dict[_Partition, tuple[_Count, Epoch]], Meta(max_length=WRITTEN_MAX)] = {}


class Member(msgspec.Struct, array_like=True):
    """A reader's membership in a group.

    Attributes:
        starts: by partition, the offset and leader epoch at which to begin without a committed offset. Further
            partitions are read whole.
        uncommitted: the partitions whose positions the next request commits.
    """

    group: GroupName
    name: GroupName
    timeout: Annotated[int, Meta(ge=TIMEOUT_MIN_S, le=TIMEOUT_MAX_S)]
    id: Id
    starts: Annotated[list[tuple[_Count, Epoch]], Meta(max_length=PARTITIONS_MAX)]
    epoch: Annotated[int, Meta(ge=0, le=2**31 - 1)] = 0
    uncommitted: set[_Partition] = set()


class Cursor(msgspec.Struct, array_like=True):
    """A reader's state.

    Attributes:
        turn: counts its requests.
        is_warned: whether it was told that it misses message parts.
        excused: by partition, `Position.excused_below` while that lies ahead.
    """

    topic: TopicName
    topic_id: Id
    records_max: Annotated[int, Meta(ge=1, le=RECORDS_MAX)]
    is_long: bool
    positions: dict[_Partition, PositionFields] = {}
    member: Member | None = None
    turn: _Count = 0
    is_warned: bool = False
    excused: dict[_Partition, _Count] = {}


_Token = TypeVar("_Token", Ticket, Cursor)
_PREFIXES = {Ticket: b"ticket:%d:" % FORMAT, Cursor: b"cursor:%d:" % FORMAT}
_encode = msgspec.msgpack.Encoder().encode


def format_token(token: Ticket | Cursor) -> bytes:
    """Returns a token's text."""
    data = _encode(token)
    return _PREFIXES[type(token)] + base64.b64encode(crc32(data).to_bytes(4) + data)


def parse_token(text: bytes, kind: type[_Token]) -> _Token:
    """Returns the token of a text. Raises `MalformedMessage` or `UnsupportedVersion`."""
    prefix = _PREFIXES[kind]
    if text.startswith(prefix) and len(text) <= TOKEN_BYTES_MAX:
        try:
            data = base64.b64decode(text[len(prefix) :], validate=True)
            if data[:4] == crc32(data[4:]).to_bytes(4):
                return msgspec.msgpack.decode(data[4:], type=kind)
        except (*DECODE_ERRORS, ValueError):
            pass
    name = kind.__name__.lower()
    advice = f"get a new {name} with `{'ticket' if kind is Ticket else 'consume'}`, TOPIC"
    found, _, rest = text[:20].partition(b":")
    number = rest.partition(b":")[0]
    if found != name.encode():
        raise MalformedMessage(f"the second frame is no {name}; send the second frame of the last reply, or {advice}")
    if number.isdigit() and int(number) > FORMAT:
        raise UnsupportedVersion(
            f"the {name} has format {int(number)}, and this port knows format {FORMAT}; upgrade zbroker, or {advice}"
        )
    raise MalformedMessage(f"the {name} is damaged; send the second frame of the last reply unchanged, or {advice}")
