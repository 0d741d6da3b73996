"""Words the error message for a record at which an app's function or decoder has raised an exception.

An exception alone, such as `KeyError: 'celsius'`, does not say which of millions of records has caused it. So the
message adds the record's place, key and value, the faulty field, and the last line of the user's own program in the
traceback. The texts go into logs, health findings and the headers of failed records, so each part has a limited length.

An `Origin` is the input record that an event comes from. Its offset is -1 for the result of a window or a timer. Behind
a `.key()`, its value may be a `Partial`: several records of a key, which the previous stage has already aggregated.
"""

from __future__ import annotations

import contextlib
import re
import sysconfig
import traceback
from typing import Any

import msgspec

from zbroker.protocol.messages import OUTCOME_ERROR_MAX
from zbroker.shared.schemas.foreign_values import ADVICE, looks_like
from zbroker.streams.codec import Partial, unpack
from zbroker.streams.events import Origin
from zbroker.streams.malformed import blames_record
from zbroker.streams.task.rejected_keys import shown_key
from zbroker.streams.values import without_mark

VALUE_MAX, CAUSE_MAX = 200, 700
"""The most characters that a message shows of a record's value, and of an exception's text."""
ADVICE_MAX = 400
"""The same for the advice that was attached to the exception with `add_note`."""
CAUSE_MIN = 80
"""If advice would leave fewer characters than this for the exception's text, the advice is left out."""
_LIBRARIES = (__file__.rpartition("streams")[0], sysconfig.get_path("stdlib"), sysconfig.get_path("purelib"), "<frozen")
_INSTALLED = re.compile(r"[/\\](site|dist)-packages[/\\]")
_FOLDERS = re.compile(r".*[/\\]")


def describe_failure(origin: Origin, error: Exception) -> str:
    """Returns a sentence about an event that has raised an exception.

    >>> describe_failure(Origin("in", 0, 7, 0, None, b'{"c": 1}'), KeyError("celsius"))
    'KeyError at topic in, partition 0, offset 7: there is no field or key \\'celsius\\'; the record is {"c": 1}'
    """
    value = f"; the record is {_shown(origin)}" if origin.value is not None and not _combined(origin) else ""
    key = f"; its key is {shown_key(origin.key)!r}" if origin.key and origin.offset >= 0 else ""
    sentence = f"{type(error).__name__} at {origin}: {describe_cause(origin, error)}{value}{key}"
    return sentence.encode(errors="replace").decode()


def describe_for_finding(origin: Origin, error: Exception) -> str:
    """Returns a record's key and its error, as short as a report to the nodes needs them."""
    key = f"key {shown_key(origin.key)!r:.{VALUE_MAX}}: " if origin.key else ""
    return key + describe_error(origin, error, OUTCOME_ERROR_MAX - len(key))


def is_malformed(origin: Origin, error: Exception) -> bool:
    """Returns whether one input record is to blame. A window's result and a partial aggregate stand for many."""
    return blames_record(error) and origin.offset >= 0 and not _combined(origin)


def describe_error(origin: Origin, error: Exception, limit: int) -> str:
    """Returns an exception's type and cause, without the record, in at most `limit` characters."""
    kind = f"{type(error).__name__}: "
    return (kind + describe_cause(origin, error, limit - len(kind)))[:limit]


def describe_cause(origin: Origin, error: Exception, limit: int = 2 * CAUSE_MAX) -> str:
    """Returns an exception's text, made clearer and followed by advice and by the line of the program.

    To fit into `limit` characters, it cuts the text and not the advice.
    """
    text = str(error)
    if type(error) is KeyError and len(error.args) == 1 and text == repr(error.args[0]) and " " not in text:
        text = f"there is no field or key {text}"
        if looks_like(origin.value) == "envelope":
            text += f"; {ADVICE['envelope']}"
    elif isinstance(error, msgspec.ValidationError) and (path := re.search(r" - at `\$(.+)`$", text)):
        with contextlib.suppress(LookupError, TypeError, ValueError, RecursionError, msgspec.DecodeError):
            text += f", which is {_field(origin.value or b'', path[1])!r:.{VALUE_MAX}}"
    elif "[type=needs_python_object" in text:  # pydantic's own advice is meant for authors of core schemas
        text = (
            "pydantic cannot read a field of an arbitrary class from JSON; give the field a BeforeValidator, "
            f"as in Annotated[numpy.ndarray, BeforeValidator(numpy.asarray)]: {text}"
        )
    if records := _combined(origin):
        text = f"the aggregate of {records} records of this key, from this one on, does not fit its window: {text}"
    own = [frame for frame in traceback.extract_tb(error.__traceback__) if not is_library(frame.filename)]
    line = [f"in {frame.name}, {_FOLDERS.sub('', frame.filename)}, line {frame.lineno}" for frame in own[-1:]]
    advice = [_cut(str(note), ADVICE_MAX) for note in getattr(error, "__notes__", ())[-1:]]
    ending = ", ".join(["", *advice, *line])
    if len(ending) + min(len(text), CAUSE_MIN) > limit:
        ending = ", ".join(["", *line])
    room = max(CAUSE_MIN, limit - len(ending))
    return _cut(text, min(CAUSE_MAX, room)) + ending


def _cut(text: str, limit: int) -> str:
    return text if len(text) <= limit else f"{text[: limit - 1]}…"


def is_library(path: str) -> bool:
    """Returns whether a file belongs to Python or to a package, which may be installed outside the environment."""
    return path.startswith(_LIBRARIES) or _INSTALLED.search(path) is not None


def _combined(origin: Origin) -> int:
    """Returns how many records an event stands for if it is a partial aggregate, and else 0."""
    with contextlib.suppress(Exception):  # this may be the very error that is described
        if origin.packed and type(value := unpack(origin.value or b"")) is Partial:
            return value.records
    return 0


def _field(raw: bytes, path: str) -> Any:
    """The value at a path such as `.samples[2].celsius`."""
    value = msgspec.json.decode(without_mark(raw))
    for name, index in re.findall(r"\.([^.\[]+)|\[([^]]*)\]", path):
        value = value[name or int(index)]
    return value


def _shown(origin: Origin) -> str:
    raw = origin.value or b""
    text = raw[: 4 * VALUE_MAX].decode(errors="replace")
    if origin.packed:
        with contextlib.suppress(Exception):  # this may be the very error that is described
            text = repr(unpack(raw))
    if not text.isprintable() or "\ufffd" in text or not text.strip():
        text = repr(raw[:VALUE_MAX])
    return text if len(text) <= VALUE_MAX else f"{text[:VALUE_MAX]}…"
