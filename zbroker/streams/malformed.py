"""Marks the exceptions that a malformed record has caused, to tell them from mistakes in the app's program.

A running app without `on_error` treats the two differently. It sets a record aside that cannot be decoded, or lacks its
key, time or a field, so that one bad device cannot stop it. But it stops at a mistake in the program, which might hit
every record.

The exception's class cannot tell them apart, since a `KeyError` may be either. So the step that refuses a record marks
its exception with an attribute. The exception keeps its class, which programs may rely on.
"""

from __future__ import annotations

_MARK = "__zbroker_malformed__"
_NEVER_THE_RECORD = (OSError, ImportError, NameError, MemoryError)
"""A deserializer or a type's validator may raise these whatever the record is."""


def blame_record(error: Exception) -> Exception:
    """Marks an exception as caused by a malformed record, and returns it."""
    vars(error)[_MARK] = not isinstance(error, _NEVER_THE_RECORD)
    return error


def blames_record(error: Exception) -> bool:
    """Returns whether a malformed record has caused an exception."""
    return bool(vars(error).get(_MARK))
