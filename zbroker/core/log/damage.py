"""Merges and subtracts ranges of damaged offsets, and makes the errors that readers get for them.

A range is (first offset, offset after the last). Recovery, reads and compaction find such ranges. The log remembers a
range until its records are deleted, repaired from another replica, or found readable again. A reader's error names
the range, so that the reader can continue behind it.
"""

from __future__ import annotations

from collections.abc import Iterable

from zbroker.errors import DataDamaged


def merge_ranges(ranges: Iterable[tuple[int, int]], start: int = 0, end: int = 1 << 62) -> list[tuple[int, int]]:
    """The ranges in order, cut to what lies between `start` and `end`. Those that touch or overlap become one.

    >>> merge_ranges([(5, 7), (0, 2), (6, 9)])
    [(0, 2), (5, 9)]
    >>> merge_ranges([(0, 2), (5, 9)], start=2, end=7)
    [(5, 7)]
    """
    merged: list[tuple[int, int]] = []
    for first, behind in sorted((max(first, start), min(behind, end)) for first, behind in ranges):
        if first >= behind:
            continue
        if merged and first <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(behind, merged[-1][1]))
        else:
            merged.append((first, behind))
    return merged


def subtract_ranges(ranges: Iterable[tuple[int, int]], others: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Returns the parts of the ranges that are in none of the others.

    >>> subtract_ranges([(0, 9)], [(2, 4), (8, 12)])
    [(0, 2), (4, 8)]
    """
    left = merge_ranges(ranges)
    for first, behind in others:
        left = merge_ranges(left, end=first) + merge_ranges(left, start=behind)
    return left


def damaged_error(first: int, behind: int) -> DataDamaged:
    """The error for a range of offsets that cannot be read."""
    return DataDamaged(
        f"the records at offsets {first} to {behind - 1} are damaged on disk; reading can continue at {behind}",
        first=first, next=behind,
    )  # fmt: skip


def damaged_error_at(offset: int, ranges: Iterable[tuple[int, int]]) -> DataDamaged | None:
    """The error for a read from an offset, None where the offset is in none of the damaged ranges."""
    return next((damaged_error(first, behind) for first, behind in ranges if first <= offset < behind), None)
