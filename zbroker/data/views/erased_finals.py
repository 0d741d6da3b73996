"""Decides which final rows an erasure takes with it: those that rest only on the records of an erased key.

A final row cannot be computed again, and may be the only copy of its data. So in any doubt it stays.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import PartitionHistory
from zbroker.client.periods import EARLIEST, LATEST
from zbroker.client.records import Record
from zbroker.data.queries.expressions import column_of
from zbroker.data.views.erasures import period_of, takes_final_rows
from zbroker.data.views.live_query import LiveQuery
from zbroker.data.views.periods import Periods
from zbroker.data.views.progress import Offsets
from zbroker.protocol.erasures import Rule
from zbroker.protocol.messages import Erasure, Topic


class Counted(NamedTuple):
    """The rows that were written up to some time have no record from these offsets on."""

    offsets: Offsets
    at: int


def find_key_column(query: LiveQuery, split: Sequence[str]) -> str:
    """Returns, in lower case, a column that has the `_key` of all of a row's records; empty if there is none."""
    for name in sorted({"_key", *(node["alias"].casefold() for node in query.nodes if node.get("alias"))}):
        if (origin := query.origin_of(name, split)) and column_of(origin.expression) == "_key":
            return name
    return ""


def find_unmixed_until(client: BatchClient, topic: Topic, erasure: Erasure, counted: Counted) -> int:
    """Returns a time before which no row was written with a record of an erased key that the erasure leaves."""
    if not (erasure.ends and takes_final_rows(erasure)):  # a restore drops the ends
        return EARLIEST
    times = []
    for partition in topic.partitions:
        number = partition.partition
        end = Rule(erasure, number).end
        history = PartitionHistory(client, topic, number)
        # A transaction's markers have offsets too.
        later = (history.record_at(offset) for offset in range(end, history.end))
        first = next((one for one in later if isinstance(one, Record) or one in ("deleted", "unreadable")), None)
        arrival = LATEST if first is None else (isinstance(first, Record) and first.arrival) or EARLIEST
        is_unread = counted.offsets.get((topic.name, topic.topic_id, number), LATEST) <= end
        times.append(max(arrival, counted.at + 1 if is_unread else EARLIEST))
    return min(times)


def sort_final_rows(
    rows: Iterable[tuple[int, Record]],
    column: str,
    erasures: Sequence[tuple[Erasure, int]],
    periods: Periods,
    keyed_from: int,
) -> tuple[dict[bytes, int], bool]:
    """Returns the keys and times of the rows that have to go, and whether other rows may count erased records.

    Args:
        rows: the records of the final rows in the order of their offsets, each with the row's time.
        erasures: each with its `find_unmixed_until`.
        keyed_from: see `FinalRows`.
    """
    rules = [(Rule(one, 0), periods.rows_seeing(period_of(one)), until) for one, until in erasures]
    erased: dict[bytes, int] = {}
    mixed: set[bytes] = set()
    for row_time, record in rows:
        name = record.key or b""
        erased.pop(name, None)
        mixed.discard(name)
        if record.value is None:
            continue
        is_known, key = _key_in(record.value, column) if record.offset >= keyed_from else (False, None)
        for rule, seeing, until in rules:
            if row_time in seeing and (rule.has_key(key) or not is_known):
                if is_known and (record.arrival or LATEST) < until:
                    erased[name] = row_time
                else:
                    mixed.add(name)
    return erased, bool(mixed - erased.keys())


def _key_in(row: bytes, column: str) -> tuple[bool, bytes | None]:
    r"""Returns whether a row tells its records' key, and that key. `\x` may stand for a byte that is no text."""
    try:
        key = next(cell for name, cell in json.loads(row).items() if name.casefold() == column)
    except (ValueError, RecursionError, AttributeError, StopIteration):
        return False, None
    if isinstance(key, str) and "\\x" not in key:
        return True, key.encode()
    return key is None, None
