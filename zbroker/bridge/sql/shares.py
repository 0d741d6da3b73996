"""How many of a table's columns the records of one key may add. Pure.

A device that sends ever new field names would use up the columns, and each change of the table makes all other records
wait. So both are limited for each key. Records without a key have no limit, since they may come from any number of
devices.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import NamedTuple

from zbroker.bridge.sql.rows import Misfit

CHANGES_MAX = 100
"""The most records of one key that add columns. That many changes of a table take a few seconds."""


class Cause(NamedTuple):
    """The record for which a column was added: its key, and its place in the topic."""

    key: str
    place: str


class Shares:
    """What each key has added to a table.

    Args:
        causes: by the name of a column that no schema declared. A column that has been dropped does not count.
        columns: the columns that the table has.
        width_max: the most columns of a table.
        limits_changes: False in a retry, for which no other records wait.
    """

    def __init__(
        self, causes: Mapping[str, Cause], columns: Collection[str], width_max: int, *, limits_changes: bool = True
    ) -> None:
        self._width_max = width_max
        self._free = width_max - len(columns)
        self._limits_changes = limits_changes
        self._places: defaultdict[str, list[str]] = defaultdict(list)
        """For each key, one place for each of its columns."""
        for name, cause in causes.items():
            if name in columns:
                self._places[cause.key].append(cause.place)

    def check(self, key: str, names: list[str]) -> None:
        """Raises `Misfit` if a record with this key may not add these columns."""
        places = self._places.get(key, [])
        room = self._free + len(places)
        # The second term leaves columns for others even in a table that is wide already.
        share = min(self._width_max // 2, room * 3 // 4)
        need = f"the field {names[0]!r} needs a new column"
        if len(places) + len(names) > share:
            raise Misfit(
                f"{need}, and one key may add at most {share} to this table; "
                "declare the fields in the topic's schema, or add their columns yourself"
            )
        if self._limits_changes and len(set(places)) >= CHANGES_MAX:
            raise Misfit(
                f"{need}, and {CHANGES_MAX} records with this key have added columns already; "
                "if these fields are intended, --retry adds them"
            )
