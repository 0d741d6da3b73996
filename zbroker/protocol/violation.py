"""Why a value does not fit a schema: the details `field` and `cause` of a refusal.

This module is outside `zbroker.shared.schemas`, which nodes and producers import only when they need to check a value.
"""

from __future__ import annotations

from typing import NamedTuple


class Violation(NamedTuple):
    """Why a value does not fit. `field` is a path such as `oven.celsius`, or empty for the value as a whole."""

    field: str
    cause: str

    def __str__(self) -> str:
        if not self.field:
            return self.cause
        return f"field {self.field!r}: {self.cause}"
