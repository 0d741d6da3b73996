"""The frames of replies. Pure."""

from __future__ import annotations

from urllib.parse import quote

from zbroker.client.records import Record
from zbroker.errors import InternalError, UnknownTopic, ZBrokerError

Frames = list[bytes]


def is_final(error: ZBrokerError) -> bool:
    """Returns whether a client should stop instead of repeating its request."""
    if isinstance(error, InternalError):  # another node may do
        return False
    return not error.retriable or isinstance(error, UnknownTopic)


def refusal(error: ZBrokerError) -> Frames:
    """Returns `error` or `again`."""
    sentence = str(error)
    if isinstance(error, UnknownTopic) and "create" not in sentence:
        sentence += "; correct the name, or create the topic with `zbroker topic create`"
    return [b"error" if is_final(error) else b"again", error.code.encode(), sentence.encode(errors="replace")]


def warning(token: bytes, code: str, sentence: str) -> Frames:
    """Returns a `warning`, after which the client goes on with the token."""
    return [b"warning", token, code.encode(), sentence.encode(errors="replace")]


def record_frames(record: Record, is_long: bool) -> tuple[bytes, ...]:
    """Returns the frames of a record that was read."""
    about = b"%d %d %d" % (record.partition, record.offset, record.timestamp)
    if record.value is None:
        about += b" deleted"
    frames = about, record.key or b"", record.value or b""
    if not is_long:
        return frames
    pairs = (quote(name) if value is None else f"{quote(name)}={quote(value)}" for name, value in record.headers)
    return *frames, "&".join(pairs).encode()
