"""The further parts of a ZeroMQ message, which are those after its key and its value. Pure.

A record keeps each of these parts as a header. This module owns that header's name, the column that tables have for
the parts, and the warning of an output that cannot carry them.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Protocol

from zbroker.base.log_limits import LogLimiter

if TYPE_CHECKING:
    from zbroker.client.records import Headers

FRAME_HEADER = "zmq.frame"
FRAMES = "_frames"
USE_EXPORT = "`zbroker consume --parquet FILE` and `--json` have them"
USE_ARCHIVE = "a bridge to parquet: or to a ZeroMQ socket carries them"


class Message(Protocol):
    """A record or a job."""

    @property
    def topic(self) -> str: ...

    @property
    def headers(self) -> Headers: ...


def further_parts(headers: Headers) -> list[bytes]:
    """Returns the further parts among a record's headers, in their order.

    >>> further_parts((("zmq.frame", b"pixels"), ("unit", b"C"), ("zmq.frame", None)))
    [b'pixels', b'']
    """
    return [content or b"" for name, content in headers if name == FRAME_HEADER]


def parts_column(messages: Iterable[Message]) -> list[list[bytes] | None]:
    """Returns each message's further parts, or None for a message without any."""
    return [(further_parts(message.headers) or None) if message.headers else None for message in messages]


def frames_column(fields: Iterable[object]) -> str:
    """Returns the name of the column for further parts. A field keeps its column, whatever its letter case.

    >>> frames_column(["width"]), frames_column(["_Frames"])
    ('_frames', '__frames')
    """
    return own_column(FRAMES, fields)


def own_column(name: str, fields: Iterable[object]) -> str:
    """Returns a column's name, with further underscores in front while a field has that name."""
    taken = {str(field).casefold() for field in fields}
    while name in taken:
        name = f"_{name}"
    return name


def describe_omission(messages: Iterable[Message], output: str, advice: str) -> str:
    """Returns the warning that an output leaves out further parts. It is empty if no message has such parts."""
    for message in messages:
        if message.headers and further_parts(message.headers):
            return f"messages of {message.topic} have parts after the second, which {output} leaves out; {advice}"
    return ""


class OmittedParts:
    """Warns once that an output leaves out further parts.

    Args:
        output: what the warning calls the output.
        advice: names an output that carries the parts.
    """

    def __init__(self, warn: Callable[[str], None], output: str, advice: str) -> None:
        self._warn = warn
        self._limiter = LogLimiter()
        self._lock = threading.Lock()
        self._output = output
        self._advice = advice

    def check(self, messages: Iterable[Message]) -> None:
        """Warns if these are the first messages with further parts."""
        if not self._limiter.is_repeat() and (sentence := describe_omission(messages, self._output, self._advice)):
            with self._lock:  # a worker's threads meet their first messages together
                if self._limiter.admits():
                    self._warn(sentence)
