"""Turns messages into ZeroMQ frames and back: `[head][body]…`, after an envelope where a REQ socket sent them.

Whatever the frames contain, decoding them raises only errors that have a code. Bodies are not decoded here.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar, get_args

import msgspec

from zbroker.errors import MalformedMessage, MessageTooLarge, UnknownOperation, ZBrokerError, error_from_code
from zbroker.protocol.batch import DECODE_ERRORS, STAMP_AT, Buffer, crc32c
from zbroker.protocol.messages import (
    PROTOCOL_VERSION,
    AsUser,
    ClusterChange,
    EraseRecords,
    ErrorReply,
    GroupHeartbeat,
    Push,
    Reply,
    Request,
)

HEAD_MAX = 64 * 1024
"""Largest request head, bytes."""
HEARTBEAT_MAX = 512 * 1024
"""Largest head of what cannot be divided: a member's heartbeat, which names all its topics, and an erasure."""
FRAMES_MAX = 4
"""Most frames in a request, with delimiter, head and bodies."""
ROUTING_FRAMES_MAX, ROUTING_FRAME_MAX = 4, 255
"""Most frames before the delimiter, and the bytes of each: a REQ socket's request id, and the ids that proxies add."""
CLUSTER_SUBJECT = b"!cluster/"
"""Subject of pushed cluster changes; no topic's subject begins with `!`."""
SUBSCRIBER_BYTES_MAX = 512 << 10
"""Bytes of one connection's subjects: enough for 10,000 partitions of topics with names of 30 characters."""
SUBJECT_EXTRA = 16
"""What a subject counts beyond its bytes: short ones cost too."""

Frame = bytes | memoryview

_Pushed = TypeVar("_Pushed", Push, ClusterChange)
_OPERATIONS = {struct.__struct_config__.tag for struct in get_args(Request)}
_TEXT_MAX = 200
"""Most characters of a decoder's message in an error's sentence: it may quote what was sent."""

_encoder = msgspec.msgpack.Encoder()
encode = _encoder.encode
"""Encodes a message's head."""
_decode_request: Callable[[Frame], Request | AsUser] = msgspec.msgpack.Decoder(Request | AsUser).decode
_decode_reply: Callable[[Frame], Reply] = msgspec.msgpack.Decoder(Reply).decode
_decode_push = msgspec.msgpack.Decoder(Push).decode
_decode_change = msgspec.msgpack.Decoder(ClusterChange).decode


class _HeadBeginning(msgspec.Struct):
    """The fields by which even an error for a malformed head reaches the right caller."""

    id: Any = 0
    op: Any = None


_decode_beginning = msgspec.msgpack.Decoder(_HeadBeginning).decode


def envelope_of(frames: Sequence[Frame]) -> tuple[bytes, ...]:
    """The frames up to the first empty one, which a reply repeats, as a REP socket would. A last frame is never one.

    >>> envelope_of([b"id", b"", b"head"]), envelope_of([b"head", b""])
    ((b'id', b''), ())
    """
    for at, frame in enumerate(frames[:-1]):
        if not len(frame):
            return tuple(map(bytes, frames[: at + 1]))
        if at == ROUTING_FRAMES_MAX or len(frame) > ROUTING_FRAME_MAX:
            break
    return ()


def split_request(frames: Sequence[Frame]) -> tuple[tuple[bytes, ...], Frame, Sequence[Frame]]:
    """Splits a request's frames: the envelope, the head, and the bodies.

    Raises:
        MalformedMessage: the head is missing, or there are too many frames.
    """
    if 0 < len(frames) <= 2 and len(frames[0]):  # as a DEALER sends it
        return (), frames[0], frames[1:]
    envelope = envelope_of(frames)
    rest = frames[len(envelope) :]
    count = len(rest)
    if envelope:
        count += 1
    if count > FRAMES_MAX:
        raise MalformedMessage(f"a message has at most {FRAMES_MAX} frames, and this one has {count}")
    if not rest or not len(rest[0]):
        raise MalformedMessage("a message is a head, one MessagePack map, and bodies after it; the head is missing")
    return envelope, rest[0], rest[1:]


def decode_request(head: Frame) -> Request | AsUser:
    """Decodes the head of a request.

    Raises:
        MalformedMessage, UnknownOperation, MessageTooLarge: the sentence names the field.
    """
    if len(head) > HEAD_MAX and not _may_be_long(head):
        raise MessageTooLarge(f"a head has at most {HEAD_MAX} bytes, and this one has {len(head)}")
    try:
        return _decode_request(head)
    except msgspec.ValidationError as error:
        text = str(error)
        if text.startswith("Invalid value") and text.endswith("at `$.op`"):
            raise _operation_error(request_op(head)) from None
        raise MalformedMessage(f"the head does not fit its operation: {_shorten(error)}") from None
    except DECODE_ERRORS as error:
        raise MalformedMessage(f"the head is not one MessagePack map: {_shorten(error)}") from None


def _may_be_long(head: Frame) -> bool:
    """Whether a head may exceed `HEAD_MAX`."""
    try:
        request = _decode_request(head) if len(head) <= HEARTBEAT_MAX else None
    except DECODE_ERRORS:
        return False
    return isinstance(request, EraseRecords) or (isinstance(request, GroupHeartbeat) and not request.classic_members)


def _operation_error(op: str | None) -> ZBrokerError:
    if op in _OPERATIONS:
        return MalformedMessage("`op` stands in the head more than once")
    return UnknownOperation(f"operation {op!r} is not known here; see docs/reference/protocol.md")


def _shorten(error: BaseException) -> str:
    """A decoder's message with fields named as they are sent (`id`, not `$.id`), shortened if it is long.

    >>> _shorten(ValueError("Expected `int`, got `str` - at `$.id`"))
    'Expected `int`, got `str` - at `id`'
    """
    text = str(error).replace("`$.", "`")
    half = _TEXT_MAX // 2
    return text if len(text) <= _TEXT_MAX else f"{text[:half]}…{text[-half:]}"


def correlation_id(head: Frame) -> int:
    """The correlation number in a head that may be malformed; 0 where it cannot be decoded, or is too large."""
    if len(head) > HEAD_MAX:
        return 0
    try:
        found = _decode_beginning(head).id
    except DECODE_ERRORS:
        return 0
    return found if isinstance(found, int) and not isinstance(found, bool) and 0 <= found < 2**63 else 0


def request_op(head: Frame) -> str | None:
    """The operation in a head that may be malformed, shortened for an error's sentence."""
    try:
        found = _decode_beginning(head).op
    except DECODE_ERRORS:
        return None
    return found[:40] if isinstance(found, str) else None


def to_error_reply(error: ZBrokerError, correlation_id: int) -> ErrorReply:
    """The reply for an error."""
    return ErrorReply(
        id=correlation_id, code=error.code, message=str(error), hint=error.hint,
        outcome_unknown=error.outcome_unknown, details=error.details,
    )  # fmt: skip


def decode_reply(head: Frame) -> Reply:
    """Decodes the head of a reply. An error is returned as `ErrorReply`, not raised.

    Raises:
        MalformedMessage: it is not a reply of this protocol.
    """
    try:
        return _decode_reply(head)
    except DECODE_ERRORS as error:
        raise MalformedMessage(f"the server's reply is not one of this protocol: {_shorten(error)}") from None


def from_error_reply(reply: ErrorReply) -> ZBrokerError:
    """The exception for an error reply."""
    return error_from_code(
        reply.code, reply.message, reply.details,
        outcome_unknown=reply.outcome_unknown, hint=reply.hint,
    )  # fmt: skip


def body_crc(body: Buffer | None) -> int:
    """Returns the checksum by which a head names the batches behind it. It covers the first batch's own CRC.

    CURVE seals each frame by itself, and libzmq does not notice missing frames. Without this check, a man in the middle
    could join the head of one message to the records of the next.
    """
    return -1 if body is None else crc32c(body[:STAMP_AT])


def has_foreign_body(head: object, body: Buffer | None) -> bool:
    """Whether a head names other batches than those behind it."""
    said = getattr(head, "body_crc", -1)
    return said >= 0 and said != body_crc(body)


def subject(topic: str, partition: int) -> bytes:
    """The subject under which a partition's batches are pushed.

    >>> subject("sales", 0)
    b'sales/0/'
    """
    return f"{topic}/{partition}/".encode()


def decode_push(head: Frame) -> Push:
    """Decodes the head of a pushed batch or beacon.

    Raises:
        MalformedMessage: it is something else, or of a protocol version that is not known here.
    """
    try:
        return _require_version(_decode_push(head))
    except DECODE_ERRORS as error:
        raise MalformedMessage(f"the pushed head is not one of this protocol: {_shorten(error)}") from None


def decode_cluster_change(head: Frame) -> ClusterChange:
    """Decodes the head of a pushed cluster change. Raises as `decode_push` does."""
    try:
        return _require_version(_decode_change(head))
    except DECODE_ERRORS as error:
        raise MalformedMessage(f"the pushed head is not one of this protocol: {_shorten(error)}") from None


def _require_version(pushed: _Pushed) -> _Pushed:
    if pushed.v != PROTOCOL_VERSION:
        raise MalformedMessage(
            f"the pushed head is of protocol version {pushed.v}, and only {PROTOCOL_VERSION} is known"
        )
    return pushed
