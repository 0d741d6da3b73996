"""Limits how many columns the records of one key may add to an SQL table. Pure.

A device that sends ever new field names would use up the columns. Records without a key have no limit, since they may
come from any number of devices.

A key's share is the smaller of two numbers: half of the most columns that a table can have, and three quarters of the
columns that others have left free. With a limit of 1,600 and 1,200 columns from others, its share is 300.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

from zbroker.data.bridge.sql.rows import Misfit


class Shares:
    """How many columns each key has added to a table.

    Args:
        keys: by the name of a column that no schema declared, the key for which it was added.
        columns: the columns that the table has. A column that has been dropped does not count.
        width_max: the most columns of a table.
    """

    def __init__(self, keys: Mapping[str, str], columns: Collection[str], width_max: int) -> None:
        self._width_max = width_max
        self._free = width_max - len(columns)
        self._added = Counter(key for name, key in keys.items() if name in columns)

    def check(self, key: str, names: list[str]) -> None:
        """Raises `Misfit` if a record with this key may not add these columns."""
        added = self._added[key]
        # The second term leaves columns for others even in a table that is wide already.
        share = min(self._width_max // 2, (self._free + added) * 3 // 4)
        if added + len(names) > share:
            raise Misfit(
                f"the field {names[0]!r} needs a new column, and one key may add at most {share} to this table; "
                "declare the fields in the topic's schema, or add their columns yourself"
            )
