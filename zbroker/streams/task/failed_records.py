"""Defines the headers of a record that an app has set aside in a topic for errors, and splits them off again.

If a record makes a function raise, the app can write it to such a topic and go on. The headers tell people where the
record came from and why it has failed. They also let `zbroker app retry` give the record back to the very task and
input that it failed in, after the program is corrected.

They follow the record's own headers, in this order. Versions up to 0.7.2 wrote only the first two rows of the table,
and the last.

====================================================== ==================================================
`zbroker.topic`, `zbroker.partition`, `zbroker.offset` the input record, unless a window or timer was due
`zbroker.error`                                        the exception
`zbroker.app`, `zbroker.pipeline`                      where it was raised
`zbroker.retry`                                        a `ReturnAddress` in JSON
`zbroker.truncated`                                    the value's size, if only its beginning fits
====================================================== ==================================================
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from zbroker.client.records import Headers
from zbroker.streams.events import Origin

ERROR, APP, PIPELINE = "zbroker.error", "zbroker.app", "zbroker.pipeline"
RETRY, TRUNCATED = "zbroker.retry", "zbroker.truncated"
_PLACE = ("zbroker.topic", "zbroker.partition", "zbroker.offset")
_DIGITS_MAX = 40
"""A real partition and offset have fewer digits together. Anybody can write headers, and `int` refuses huge numbers."""


class InputEvent(msgspec.Struct, array_like=True):
    """A record in the form in which a task processes it. `input` is the name of the task's input that it came from."""

    input: str
    key: bytes | None
    time: int
    origin: Origin


class ReturnAddress(msgspec.Struct, omit_defaults=True):
    """The task that has set a record aside, and what the record itself does not say of its `InputEvent`.

    Attributes:
        life: the task's `Progress.life`, a random name that changes when the task is reset.
        input: empty if the event cannot be given again.
        times: the timestamp and the append time of a record of the application's topic.
        event: the whole encoded `InputEvent`, if it came from an earlier stage.
    """

    stage: str
    task: int
    life: str
    input: str = ""
    times: tuple[int, int] = (0, 0)
    event: bytes = b""


class FailedHeaders(NamedTuple):
    """The headers of a failed record: its `own`, its place in the input, and those from `zbroker.error` on."""

    own: Headers
    place: tuple[str, int, int] | None
    added: dict[str, bytes]


def place_headers(origin: Origin) -> Headers:
    """Returns a record's own headers, and those that name its place."""
    if origin.offset < 0:
        return origin.headers
    place = (origin.topic, origin.partition, origin.offset)
    return (*origin.headers, *((name, str(value).encode()) for name, value in zip(_PLACE, place, strict=True)))


def split_headers(headers: Headers) -> FailedHeaders | None:
    """Returns the parts of a failed record's headers; None if no app has set the record aside."""
    names = [name for name, _ in headers]
    if ERROR not in names:
        return None
    end = len(names) - 1 - names[::-1].index(ERROR)  # the record may have been set aside before, by something else
    added = {name: value or b"" for name, value in headers[end:]}
    place = None
    if tuple(names[max(0, end - len(_PLACE)) : end]) == _PLACE:
        end -= len(_PLACE)
        topic, partition, offset = (value or b"" for _, value in headers[end : end + len(_PLACE)])
        if not (partition.isdigit() and offset.isdigit() and len(partition + offset) < _DIGITS_MAX):
            return None
        place = (topic.decode(errors="replace"), int(partition), int(offset))
    is_from_bridge = APP not in added and names[end - 1 : end] == ["zbroker.timestamp"]
    return None if is_from_bridge else FailedHeaders(tuple(headers[:end]), place, added)
