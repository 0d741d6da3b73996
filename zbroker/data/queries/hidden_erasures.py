"""Builds the SQL filter that hides erased rows which an archive's files still have.

An erasure deletes the records of some keys or times for good. The archive's files are rewritten only later, by the
bridge that owns them, and until then no query may show those rows. `ErasedRows` decides which rows of a file an erasure
reaches, and returns them as a `Hit`. This module turns the hits into a `where` clause.

All files of one partition and generation share one condition for each erasure, which keeps the SQL short. Keys are
compared in hex, since they may be any bytes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

from zbroker.client.periods import EARLIEST, LATEST
from zbroker.data.archive.erased_rows import ErasedRows, Hit
from zbroker.data.archive.files import DataFile
from zbroker.data.queries.statement import literal


def without_erased(rows: str, erased: Mapping[int, ErasedRows], files: Iterable[DataFile]) -> str:
    """Returns the query for the rows of some files without the erased rows.

    Args:
        erased: by partition.
    """
    runs: defaultdict[tuple[int, int, str], list[tuple[DataFile, Hit]]] = defaultdict(list)
    for file in files:
        for hit in erased[file.partition].hits(file) if file.partition in erased else ():
            runs[file.partition, file.generation, hit.mark].append((file, hit))
    if not runs:
        return rows
    return f"select * from ({rows}) where ({' or '.join(map(_condition, runs.values()))}) is not true"


def _condition(run: list[tuple[DataFile, Hit]]) -> str:
    """Returns the condition for one erasure in some files of one generation, in their order."""
    first, hit = run[0]
    conditions = [
        f"_partition = {first.partition} and _generation = {first.generation}",
        f"_offset >= {first.first} and _offset < {min(hit.end, run[-1][0].end)}",
    ]
    if hit.period.since > EARLIEST:
        conditions.append(f"epoch_ms(_timestamp) >= {hit.period.since}")
    if hit.period.until < LATEST:
        conditions.append(f"epoch_ms(_timestamp) < {hit.period.until}")
    if hit.keys is not None:
        keys = {key for _, one in run for key in one.keys or ()}
        by_text = _is_among("encode(_key)", [key.encode() for key in keys if isinstance(key, str)])
        by_bytes = _is_among("_raw_key", [key for key in keys if isinstance(key, bytes)])
        conditions.append(f"if(_raw_key is null, {by_text}, {by_bytes})")
    return f"({' and '.join(conditions)})"


def _is_among(column: str, keys: list[bytes]) -> str:
    return f"hex({column}) in ({', '.join(literal(key.hex().upper()) for key in sorted(keys))})" if keys else "false"
