"""Parses the frames of a request to the plain port into a request object, and checks its limits. Pure.

The first frame is a verb, and `_FORMS` shows what follows each. Options are frames such as `max=100`. In the *short
form*, a record is a key and a value. The *long form* adds a frame with its timestamp, and one with its headers. Anybody
can send anything, so whatever the frames contain, only a `ZBrokerError` is raised, whose sentence says what to send.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from urllib.parse import unquote_to_bytes
from zlib import crc32

import msgspec

from zbroker.client.consumer.consumer_settings import default_start
from zbroker.errors import InvalidRequest, MalformedMessage, MessageTooLarge
from zbroker.formats.times import Start, parse_start
from zbroker.gateways.plain.tokens import (
    RECORDS_MAX,
    TIMEOUT_MAX_S,
    TIMEOUT_MIN_S,
    TTL_MAX_S,
    TTL_MIN_S,
    Cursor,
    Lock,
    Revision,
    Ticket,
    Worker,
    parse_token,
)
from zbroker.gateways.reading.ranges import is_in_future
from zbroker.protocol.batch import Headers
from zbroker.protocol.frames import ROUTING_FRAME_MAX, ROUTING_FRAMES_MAX
from zbroker.protocol.timestamps import check_timestamp
from zbroker.shared.topics import check_name

SMALL_REQUEST_BYTES = 8 << 20
"""The port takes a request of this size whatever the nodes' limits are, since it may be for several partitions."""
FRAMES_MAX = 4 * RECORDS_MAX + ROUTING_FRAMES_MAX + 3
HEADERS_MAX = 100_000
"""Of all records of a request."""
NAME_MAX = 255
TIMESTAMP_MIN = 10**12
"""In `from=` and `until=`, a smaller number is an offset."""
LOCK_KEY_BYTES_MAX = 64 << 10
"""The key is part of the lock's token."""
ERROR_BYTES = 1000
"""As much of `error=` as a queue keeps."""
DELAY_MAX_S = 10**9

_FORMS = {
    b"produce": "`produce`, TOPIC or TICKET, and KEY, VALUE for each record",
    b"ticket": "`ticket`, TOPIC",
    b"consume": "`consume`, TOPIC, and any options",
    b"fetch": "`fetch`, CURSOR",
    b"leave": "`leave`, CURSOR or LOCK",
    b"hold": "`hold`, CURSOR or LOCK",
    b"retry": "`retry`, CURSOR, and any options",
    b"reject": "`reject`, CURSOR, and any options",
    b"get": "`get`, TABLE, KEY",
    b"put": "`put`, TICKET, KEY, REVISION, and VALUE unless the key is to be deleted",
    b"lock": "`lock`, TICKET, KEY, and any options",
}
_COUNTS = {b"fetch": (2,), b"leave": (2,), b"hold": (2,), b"get": (3,), b"put": (4, 5), b"lock": (3, 4, 5)}
"""The numbers of frames, where they are fixed."""
_CURSORS: tuple[type[Cursor | Worker], ...] = Cursor, Worker
_HELD: tuple[type[Worker | Lock], ...] = Worker, Lock
_LEFT: tuple[type[Cursor | Worker | Lock], ...] = Cursor, Worker, Lock
_ABOUT = re.compile(rb"([0-9]{1,19})( deleted)?|(deleted)|")

Row = tuple[int | None, bytes | None, bytes | None, Headers]
"""A record to write: its timestamp (None: now), key, value and headers."""


class NewTicket(msgspec.Struct, frozen=True):
    """The request `ticket`."""

    topic: str
    is_long: bool


class Produce(msgspec.Struct, frozen=True):
    """The request `produce`. `size` is the bytes of its frames."""

    topic: str
    ticket: Ticket | None
    rows: list[Row]
    size: int


class Consume(msgspec.Struct, frozen=True):
    """The request `consume`."""

    topic: str
    is_long: bool
    start: Start
    records_max: int
    group: str
    name: str
    timeout: int
    until: Start | None = None


class NewWorker(msgspec.Struct, frozen=True):
    """The request `consume` with `queue=`."""

    topic: str
    queue: str
    name: str
    is_long: bool
    until_empty: bool


class Fetch(msgspec.Struct, frozen=True):
    """The request `fetch`."""

    cursor: Cursor | Worker


class Leave(msgspec.Struct, frozen=True):
    """The request `leave`."""

    token: Cursor | Worker | Lock


class Hold(msgspec.Struct, frozen=True):
    """The request `hold`."""

    token: Worker | Lock


class Fail(msgspec.Struct, frozen=True):
    """The requests `retry` and `reject`. `delay` is in ms; None for the queue's back-off."""

    worker: Worker
    is_final: bool
    delay: int | None
    error: str


class Get(msgspec.Struct, frozen=True):
    """The request `get`."""

    table: str
    key: bytes


class Put(msgspec.Struct, frozen=True):
    """The request `put`."""

    ticket: Ticket
    revision: Revision
    row: Row

    @property
    def topic(self) -> str:
        """The table's name."""
        return self.ticket.topic


class TakeLock(msgspec.Struct, frozen=True):
    """The request `lock`."""

    ticket: Ticket
    key: bytes
    ttl: int
    name: str


Request = NewTicket | Produce | Consume | NewWorker | Fetch | Leave | Hold | Fail | Get | Put | TakeLock


def envelope_length(frames: Sequence[bytes]) -> int:
    """Returns how many frames come before the request, and are repeated in its reply.

    >>> envelope_length([b"id", b"", b"fetch", b"c"]), envelope_length([b"produce", b"t", b"", b"fetch"])
    (2, 0)
    >>> envelope_length([b"lock", b"", b"fetch", b"c"])  # a request id may be any bytes
    2
    """
    for at, frame in enumerate(frames[: ROUTING_FRAMES_MAX + 1]):
        if not frame:
            return at + 1
        if len(frame) > ROUTING_FRAME_MAX or (frame in _FORMS and any(frames[at + 1 : at + 2])):
            break
    return 0


def too_large(size: int, limit: int) -> MessageTooLarge:
    """Returns the error for a request of `size` bytes that is above the port's limit."""
    return MessageTooLarge(
        f"the request has {size} bytes, and the nodes take {limit} (limits: frame); send fewer or smaller records"
    )


def parse_request(frames: Sequence[bytes], now: int) -> Request:
    """Returns the request of the frames behind the envelope. `now` is in ms since the epoch."""
    verb = frames[0] if frames else b""
    size = sum(map(len, frames))
    if verb not in _FORMS:
        raise MalformedMessage(
            f"found {_shown(verb)}, expected {b', '.join(_FORMS).decode()} as the first frame; this is the plain "
            "port, which takes each part of a request as a frame of its own"
        )
    if len(frames) < 2 or (verb in _COUNTS and len(frames) not in _COUNTS[verb]):
        raise MalformedMessage(f"the number of frames is {len(frames)}; send {_FORMS[verb]}")
    if verb == b"produce":
        return _produce(frames[1], frames[2:], size, now)
    if verb == b"fetch":
        return Fetch(parse_token(frames[1], *_CURSORS))
    if verb == b"leave":
        return Leave(parse_token(frames[1], *_LEFT))
    if verb == b"hold":
        return Hold(parse_token(frames[1], *_HELD))
    if verb in (b"retry", b"reject"):
        return _fail(parse_token(frames[1], Worker), frames[2:], is_final=verb == b"reject")
    if verb == b"get":
        return Get(_topic(frames[1]), frames[2])
    if verb == b"put":
        return _put(parse_token(frames[1], Ticket), *frames[2:])
    if verb == b"lock":
        return _lock(parse_token(frames[1], Ticket), frames[2], _options(frames[3:], ("ttl", "name")))
    if verb == b"ticket":
        return NewTicket(_topic(frames[1]), _is_long(_options(frames[2:], ("form",))))
    options = _options(frames[2:], ("from", "max", "until", "group", "queue", "name", "timeout", "form"))
    return _new_worker(_topic(frames[1]), options) if "queue" in options else _consume(_topic(frames[1]), options, now)


def _shown(frame: bytes) -> str:
    return repr(frame[:40].decode(errors="replace"))


def _topic(frame: bytes) -> str:
    return check_name(frame[:1000].decode(errors="replace"))


def _produce(target: bytes, frames: Sequence[bytes], size: int, now: int) -> Produce:
    ticket = parse_token(target, Ticket) if b":" in target else None
    topic = _topic(target) if ticket is None else ticket.topic
    is_long = ticket is not None and ticket.is_long
    width = 4 if is_long else 2
    if len(frames) > width * RECORDS_MAX:
        raise MessageTooLarge(f"a request has at most {RECORDS_MAX:,} records; send them in several requests")
    if not frames or len(frames) % width:
        parts = "ABOUT, KEY, VALUE, HEADERS" if is_long else "KEY, VALUE"
        raise MalformedMessage(
            f"the number of frames for records is {len(frames)}; send {parts} for each record, with an empty frame "
            "for no key"
        )
    rows: list[Row]
    if not is_long:
        rows = [(None, key or None, value, ()) for key, value in zip(frames[::2], frames[1::2], strict=True)]
    elif sum(frame.count(b"&") + 1 for frame in frames[3::4] if frame) > HEADERS_MAX:
        raise MessageTooLarge(f"a request has at most {HEADERS_MAX:,} headers; send fewer records at a time")
    else:
        rows = [_long_row(frames[at : at + width], now) for at in range(0, len(frames), width)]
    return Produce(topic, ticket, rows, size)


def _long_row(frames: Sequence[bytes], now: int) -> Row:
    about, key, value, headers = frames
    found = _ABOUT.fullmatch(about)
    if found is None:
        raise MalformedMessage(
            f"found {_shown(about)} as a record's first frame; send an empty frame, TIMESTAMP in whole milliseconds "
            "since the epoch, `deleted`, or `TIMESTAMP deleted`"
        )
    timestamp = int(found[1]) if found[1] else None
    if timestamp is not None:
        check_timestamp(timestamp, now)
    is_deleted = about.endswith(b"deleted")
    if is_deleted and value:
        raise InvalidRequest("a record with `deleted` has no value; send an empty frame as its VALUE")
    return timestamp, key or None, None if is_deleted else value, _headers(headers)


def _headers(frame: bytes) -> Headers:
    if not frame:
        return ()
    pairs = (pair.partition(b"=") for pair in frame.split(b"&") if pair)
    try:
        return tuple(
            (unquote_to_bytes(name).decode(), unquote_to_bytes(value) if sign else None) for name, sign, value in pairs
        )
    except UnicodeDecodeError:
        raise MalformedMessage("a header's name is not UTF-8; send headers as in `unit=C&note=a%20b`") from None


def _options(frames: Sequence[bytes], names: Sequence[str]) -> dict[str, str]:
    options: dict[str, str] = {}
    for frame in frames:
        name, _, value = frame.decode(errors="surrogateescape").partition("=")
        if name not in names:
            known = ", ".join(f"{name}=" for name in names)
            raise InvalidRequest(f"found the option {_shown(frame)}; the options are {known}, each in its own frame")
        if name in options:
            raise InvalidRequest(f"found {name}= twice; send each option once")
        if not (0 < len(value) <= NAME_MAX and value.isprintable()):
            raise InvalidRequest(f"found {_shown(frame)}; send {name}= with 1 to {NAME_MAX} printable characters")
        options[name] = value
    return options


def _consume(topic: str, options: Mapping[str, str], now: int) -> Consume:
    if "group" not in options and options.keys() & {"name", "timeout"}:
        raise InvalidRequest("name= and timeout= are for members of a group; add group=, or leave them out")
    if options.keys() >= {"group", "until"}:
        raise InvalidRequest("a member of a group reads without an end; leave out until= or group=")
    start = "earliest" if "until" in options else default_start(options.get("group"))
    return Consume(
        topic,
        is_long=_is_long(options),
        start=_place("from", options.get("from", start), now),
        until=_place("until", options["until"], now) if "until" in options else None,
        records_max=_number(options, "max", 100, 1, RECORDS_MAX),
        group=options.get("group", ""),
        name=options.get("name", ""),
        timeout=_number(options, "timeout", 30, TIMEOUT_MIN_S, TIMEOUT_MAX_S),
    )


def _place(name: str, text: str, now: int) -> Start:
    try:
        place = parse_start(text, now)
    except ValueError as problem:
        raise InvalidRequest(f"{name}: {problem}") from None
    if isinstance(place, int) and place >= TIMESTAMP_MIN:
        place = "time", place
    if is_in_future(place, now):
        raise InvalidRequest(
            f"found {name}={text}, which is in the future; send {name}=latest, or a past time (a TIMESTAMP is in ms)"
        )
    return place


def _new_worker(topic: str, options: Mapping[str, str]) -> NewWorker:
    if others := sorted(options.keys() - {"queue", "until", "name", "form"}):
        raise InvalidRequest(
            f"found {others[0]}= with queue=, which takes only until=empty, name= and form=; change a queue's "
            "settings with `zbroker queue declare`"
        )
    if options.get("until", "empty") != "empty":
        raise InvalidRequest(f"found until={options['until']} with queue=; send until=empty, or leave it out")
    return NewWorker(topic, options["queue"], options.get("name", ""), _is_long(options), "until" in options)


def _fail(worker: Worker, frames: Sequence[bytes], *, is_final: bool) -> Fail:
    # Any text is taken as the error, so that a stack trace does not end the worker.
    errors = [frame.removeprefix(b"error=") for frame in frames if frame.startswith(b"error=")]
    others = [frame for frame in frames if not frame.startswith(b"error=")]
    options = _options(others + [b"error=-"] * len(errors), ("error",) if is_final else ("delay", "error"))
    delay = 1000 * _number(options, "delay", 60, 0, DELAY_MAX_S) if "delay" in options else None
    return Fail(worker, is_final, delay, b"".join(errors)[:ERROR_BYTES].decode(errors="replace"))


def _put(ticket: Ticket, key: bytes, text: bytes, value: bytes | None = None) -> Put:
    revision = parse_token(text, Revision, frame="fourth")
    if revision.key_crc != crc32(key):
        raise InvalidRequest("the revision is that of another key; send the second frame of this key's `get`")
    return Put(ticket, revision, (None, key, value, ()))


def _lock(ticket: Ticket, key: bytes, options: Mapping[str, str]) -> TakeLock:
    if len(key) > LOCK_KEY_BYTES_MAX:
        raise MessageTooLarge(f"a lock's key has at most {LOCK_KEY_BYTES_MAX:,} bytes; send a shorter key")
    return TakeLock(ticket, key, _number(options, "ttl", 30, TTL_MIN_S, TTL_MAX_S), options.get("name", ""))


def _is_long(options: Mapping[str, str]) -> bool:
    return _choice(options, "form", "short", "long") == "long"


def _choice(options: Mapping[str, str], name: str, default: str, other: str) -> str:
    value = options.get(name, default)
    if value not in (default, other):
        raise InvalidRequest(f"found {name}={value}; send {name}={default} or {name}={other}")
    return value


def _number(options: Mapping[str, str], name: str, default: int, low: int, high: int) -> int:
    value = options.get(name, str(default))
    if not (value.isascii() and value.isdigit() and low <= int(value) <= high):
        raise InvalidRequest(f"found {name}={value}; send a whole number from {low} to {high}, as in {name}={default}")
    return int(value)
