"""Computes the *holes* of a saved partition: the offsets that it lacks because the cluster could not read them. Pure.

Damage in a log must not keep a backup from saving the records behind it. So the partition's saved files, its *copy*,
skip the unreadable offsets, and the manifest lists them. Each backup asks for them again, since another replica may
have repaired them, and a restore names those that remain. Records that retention has removed before they were saved
make no hole, since nobody can ask for them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from zbroker.backup.manifest import SavedPartition, SavedTopic

Hole = tuple[int, int]
"""The first offset, and the offset behind the last."""


def compacts(settings: dict[str, str | int]) -> bool:
    """Returns whether a topic with these settings is compacted."""
    return settings.get("cleanup", "delete") != "delete"


def uncovered(ranges: Iterable[Hole], covered: Iterable[Hole]) -> list[Hole]:
    """Returns the parts of some ranges that no other range covers. Both are sorted.

    >>> uncovered([(0, 9), (20, 30)], [(0, 2), (4, 25)])
    [(2, 4), (25, 30)]
    """
    found = []
    others = iter(covered)
    other = next(others, None)
    for first, end in ranges:
        while other is not None and other[0] < end and first < end:
            if first < other[0]:
                found.append((first, other[0]))
            first = max(first, other[1])
            if other[1] <= end:
                other = next(others, None)
        if first < end:
            found.append((first, end))
    return found


def holes_of(copy: SavedPartition, *, is_compacted: bool) -> list[Hole]:
    """Returns a copy's holes, as far as its manifest shows them, without offsets that the cluster had removed.

    If the manifest does not list them, they are the gaps between the files. But compaction leaves such gaps too.
    """
    removed = (0, max(copy.start_offset, copy.log_start))
    if is_compacted:
        return uncovered(copy.holes or (), [removed])
    lacking = [(0, copy.end_offset)] if copy.holes is None else copy.holes
    return uncovered(uncovered(lacking, [removed]), ((file.base_offset, file.end_offset) for file in copy.files))


def unsaved_holes(copy: SavedPartition, *, is_compacted: bool) -> list[Hole]:
    """Returns a copy's holes, without the offsets that an old copy has."""
    return uncovered(holes_of(copy, is_compacted=is_compacted), copy.earlier[-1].covers if copy.earlier else ())


def describe_holes(topics: Iterable[SavedTopic]) -> Iterator[str]:
    """Yields a sentence for each hole in some topics."""
    for topic in topics:
        for copy in topic.partitions:
            for first, end in holes_of(copy, is_compacted=compacts(topic.settings)):
                yield (
                    f"the backup lacks offsets {first} to {end - 1} of {topic.name}/{copy.partition}, which the "
                    "cluster could not read; a backup saves them once the cluster reads them again"
                )
