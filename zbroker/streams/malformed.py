"""Tells a record's fault from the program's. A running app without `on_error` stops only at the program's.

The step that refuses a record marks its exception. The exception keeps its class, which programs may rely on.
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
