"""Which keys send which kinds of values in a field. One make's objects must not hide another make's numbers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection

from zbroker.data.queries.column_types.mixed_types import DISTINCT_MAX
from zbroker.data.queries.column_types.nested_types import Kind
from zbroker.data.queries.statement import literal

Key = str | None

_PREFERRED: tuple[Kind, ...] = ("number", "text", "boolean", "list", "object")


class Senders:
    """The keys that have sent each kind. A kind with `DISTINCT_MAX` keys counts as sent by all keys."""

    def __init__(self) -> None:
        self._keys: defaultdict[Kind, set[Key]] = defaultdict(set)

    @property
    def summary(self) -> object:
        """Changes whenever a query might get other types."""
        return [len(self._keys[kind]) for kind in _PREFERRED]

    def add(self, kind: Kind, key: Key) -> None:
        """Notes that a key has sent a kind."""
        if len(self._keys[kind]) < DISTINCT_MAX:
            self._keys[kind].add(key)

    def kind_instead_of(self, usual: Collection[Kind], selects: Callable[[str], bool]) -> Kind | None:
        """Returns the kind that a query's keys send, if none of them sends a usual kind.

        Args:
            selects: returns whether the query selects any of a list of keys, which it gets as SQL.
        """

        def is_sent(kind: Kind) -> bool:
            keys = self._keys[kind]
            return len(keys) >= DISTINCT_MAX or (bool(keys) and selects(_as_sql(keys)))

        if any(map(is_sent, usual)):
            return None
        return next((kind for kind in _PREFERRED if is_sent(kind)), None)

    def has_sent(self, kind: Kind) -> str:
        """Returns the condition that a row's key has sent a kind."""
        keys = self._keys[kind]
        if len(keys) >= DISTINCT_MAX:
            return "true"
        return f"list_position({_as_sql(keys)}, _key) is not null"


def _as_sql(keys: Collection[Key]) -> str:
    # A constant cannot have a NUL.
    constants = ("null" if key is None else " || chr(0) || ".join(map(literal, key.split("\0"))) for key in keys)
    return f"[{', '.join(sorted(constants))}]::varchar[]"
