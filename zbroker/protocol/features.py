"""Feature levels: what the nodes of a cluster may write and send, so that nodes of several versions can run together.

A cluster begins at `BASE_LEVEL`, and an upgrade does not change its level. The level rises when a client first sends a
request that needs it, and only if every node knows it. Until then nothing of a higher level is stored or sent, so that
the upgrade can be undone.

*To add a request, a record, a message between nodes or a field of one*: give it a row in `ADDED`, with a level above
that of the last release. A field needs a default that means what the older version did. What nodes decide by
themselves has to look at `ClusterState.feature_level` first.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

BASE_LEVEL = 2
"""What every release knows."""

ADDED: dict[str, int] = {}
"""The level of everything that was added since: of a struct by its name, and of a field as `Struct.field`."""

FEATURE_LEVEL = max(ADDED.values(), default=BASE_LEVEL)
"""The newest feature level that this version understands."""


def level_of(value: object) -> int:
    """The feature level that a value needs, with all that is inside it; 0 if there is nothing of `ADDED` in it."""
    if not ADDED:
        return 0
    inner: Iterable[object] = ()
    level = 0
    if isinstance(value, msgspec.Struct):
        name = type(value).__name__
        inner = msgspec.structs.astuple(value)
        level = ADDED.get(name, 0)
        for field in msgspec.structs.fields(value):
            added = ADDED.get(f"{name}.{field.name}", 0)
            if added > level and getattr(value, field.name) != _default(field):
                level = added
    elif isinstance(value, dict):
        inner = value.values()
    elif isinstance(value, list | tuple):
        inner = value
    return max((level, *map(level_of, inner)))


def _default(field: msgspec.structs.FieldInfo) -> object:
    return field.default_factory() if callable(field.default_factory) else field.default
