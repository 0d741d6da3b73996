"""Finds a column's *traits*: the irregular kinds of values that a query has to take care of. Pure.

A field's stored type does not tell everything. A column of doubles that has only whole numbers can be shown as
integers, and a field without misfits can be read from its column alone. To find that out, a query would have to scan
the values. So the traits are determined when records are converted, and are kept with the result.

A query is faster without a trait, but has the same answer with it. So a trait may be claimed in vain, and must never be
missed. The traits of several files or tables are the union of their own.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Collection, Mapping

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from zbroker.data.archive.columns import Layout
from zbroker.formats.record_table import EXACT_IN_FLOAT

DIGITS = r"-?\d+(\.\d+)?"
"""The texts that sort as numbers."""


class Trait(enum.IntFlag):
    """A kind of irregular value in a column.

    Attributes:
        MISFITS: a value of the field is in `_misfits`.
        FRACTIONS: a number in the column is no exact BIGINT.
        DIGITS: a text in the column sorts as a number.
        NOT_FINITE: a number in the column is a NaN or an infinity.
    """

    MISFITS = 1
    FRACTIONS = 2
    DIGITS = 4
    NOT_FINITE = 8


NO_TRAITS = Trait(0)
ALL_TRAITS = ~NO_TRAITS

Traits = Mapping[str, Trait]
"""By field. A field that is not listed has none."""


def traits_of(part: pa.Table, layout: Layout, with_misfits: Collection[str] = ()) -> dict[str, Trait]:
    """Returns the traits of converted records.

    Args:
        with_misfits: the fields that have a value in `_misfits`.
    """
    traits = dict.fromkeys(with_misfits, Trait.MISFITS)
    names = set(part.column_names)
    for column in layout.columns:
        if column.name in names and (found := _trait_of(part[column.name], column.type)):
            traits[column.field] = traits.get(column.field, NO_TRAITS) | found
    return traits


def not_finite_in(file: pq.FileMetaData, doubles: Collection[str]) -> set[str]:
    """Returns which of some columns may have a NaN or an infinity. A column with a NaN has no statistics."""
    found = set()
    groups = list(map(file.row_group, range(file.num_row_groups)))
    for number in range(file.num_columns):
        if (name := file.schema.column(number).path) in doubles:
            for known in (group.column(number).statistics for group in groups):
                if known is None or (known.has_min_max and (math.isinf(known.min) or math.isinf(known.max))):
                    found.add(name)
    return found


def united(*several: Traits) -> dict[str, Trait]:
    """Returns the traits of several tables together."""
    traits: dict[str, Trait] = {}
    for one in several:
        for field, found in one.items():
            traits[field] = traits.get(field, NO_TRAITS) | found
    return traits


def _trait_of(values: pa.ChunkedArray, column_type: str) -> Trait:
    match column_type:
        case "double" if pc.all(pc.is_finite(values)).as_py() is False:
            return Trait.FRACTIONS | Trait.NOT_FINITE
        case "double":
            is_large = pc.greater(pc.abs(values), float(EXACT_IN_FLOAT))
            found, trait = pc.or_(pc.not_equal(values, pc.trunc(values)), is_large), Trait.FRACTIONS
        case "unsigned":
            found, trait = pc.greater_equal(values, pa.scalar(2**63, pa.uint64())), Trait.FRACTIONS
        case "text":
            found, trait = pc.match_substring_regex(pc.unique(values), f"^{DIGITS}$"), Trait.DIGITS
        case _:
            return NO_TRAITS
    return trait if pc.any(found).as_py() else NO_TRAITS
