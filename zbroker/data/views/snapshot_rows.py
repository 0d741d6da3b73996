"""Keeps the older rows of a compacted topic's copy in a snapshot file, which other processes can start from.

A view's topic may have a long log, and every new process would have to convert all of it. A *snapshot* is a Parquet
file in the machine's state folder with each key's newest value before some offset. `KeyedCopy` takes the snapshot, and
puts only the later records into its own table. The file cannot be changed, so the rows that later records replace are
listed by offset in a small table, and are left out of queries.

For example, the snapshot ends at offset 1000, and has the key `a` at offset 700. When `a` gets a new record at offset
1003, offset 700 is hidden. A new snapshot is written once there are many later records, or once compaction has passed
the snapshot's end, after which new readers may no longer use it.
"""

from __future__ import annotations

from collections.abc import Iterator

import pyarrow as pa

from zbroker.data.archive.columns import ARRIVAL, Layout
from zbroker.data.archive.traits import Trait
from zbroker.data.columns.pieces import OWN_TYPES
from zbroker.data.columns.snapshots import Snapshot, Snapshots, SnapshotSummary
from zbroker.data.columns.summary import Fingerprint, Stored
from zbroker.data.columns.union import select_parts
from zbroker.data.queries.statement import identifier
from zbroker.data.queries.topic_table import TopicTable
from zbroker.data.queries.view_columns import sample_offsets
from zbroker.data.views.topic_copy import CopyContext

GROUP_ROWS = 32_768
"""How many rows are handed to the file's writer at a time, which bounds the memory."""
GROWTH = 8
"""A new snapshot waits until the later records amount to 1/`GROWTH` of the old one's rows, which spares the disk."""
SHORT_FILES = 16
"""A snapshot also waits for the records of so many of the smallest shared files. Fewer records are converted in less
than half a second."""


class SnapshotRows:
    """One copy's snapshot, and the offsets that are hidden in it. The topic has one partition.

    Attributes:
        snapshot: None while the copy has all rows in its own table.
        later: how many records the copy has converted since a snapshot was last taken or due.
    """

    def __init__(self, context: CopyContext) -> None:
        self.snapshot: Snapshot | None = None
        self.later = 0
        self._end = 0
        """The offset up to which that snapshot reaches, or would have."""
        self._context = context
        self._connection = context.cache.connection
        self._snapshots = Snapshots(context.cache.columns, context.client, context.topic, raw=context.raw)
        self._hidden = context.cache.new_table_name()
        self._has_hidden = False

    def take(self, table: TopicTable) -> Snapshot | None:
        """Looks for a shared snapshot, and gives an empty table its columns."""
        self._use(self._snapshots.take())
        if self.snapshot is not None:
            summary = self.snapshot.summary
            self._end = summary.end
            table.add_columns({column.field: column.type for column, _ in summary.columns})
            table.traits = {field: Trait(found) for field, found in summary.traits.items()}
            table.null_fields = set(summary.null_fields)
            table.foreign_format = summary.foreign_format
            table.part_bytes = summary.part_bytes
            table.has_rows = table.has_removable_rows = table.is_table = True
        return self.snapshot

    def holds(self) -> bool:
        """Returns whether the log still continues the snapshot. There must be one."""
        assert self.snapshot is not None
        return self._snapshots.holds(self.snapshot.summary)

    def is_due(self, compacted_below: int) -> bool:
        """Returns whether to write a snapshot: new readers cannot use the old one, or would convert too much."""
        if self.snapshot is not None and compacted_below > self._end:
            return True
        rows = self.snapshot.summary.records if self.snapshot else 0
        return self.later >= max(SHORT_FILES * self._context.cache.columns.records_min, rows // GROWTH)

    def select(self, layout: Layout) -> str:
        """Returns the query for the records that are not hidden. There must be a snapshot."""
        assert self.snapshot is not None
        condition = f"_offset not in (from {self._hidden})" if self._has_hidden else "true"
        return f"select * from ({select_parts([self.snapshot], layout)}) where {condition}"

    def select_samples(self, layout: Layout) -> str:
        """Returns the query for the records that stand for all in `find_types`. There must be a snapshot."""
        assert self.snapshot is not None
        samples = ", ".join(map(str, self.snapshot.summary.samples))
        return f"select * from ({select_parts([self.snapshot], layout)}) where _offset in ({samples})"

    def hide(self, offsets: str) -> None:
        """Hides the rows among the offsets that a query gives."""
        if self.snapshot is not None:
            sql = f"insert into {self._hidden} from ({offsets}) where _offset < {self.snapshot.summary.end}"
            self._has_hidden |= self._connection.execute(sql).fetchall() != [(0,)]

    def write(self, table: TopicTable, records: str, offsets: range, last: Fingerprint) -> bool:
        """Replaces the snapshot, and returns whether there was room for that.

        Args:
            records: the query for each key's last record among the offsets, in their order.
        """
        self.later, self._end = 0, offsets.stop
        rows = f"from ({records}) where not _tombstone or _offset = {last.offset}"
        columns = table.layout.columns
        items = ["count(*)", "epoch_ms(min(_timestamp))", "epoch_ms(max(_timestamp))"]
        declared = {*table.sql_types, *table.declared}
        items += [f"count({identifier(column.name)})" for column in columns if column.field not in declared]
        [(count, oldest, newest, *values)] = self._connection.execute(f"select {', '.join(items)} {rows}").fetchall()
        summary = SnapshotSummary(
            first=offsets.start, end=offsets.stop, last=last, records=count, oldest=oldest, newest=newest, size=0,
            large_size=0, samples=sample_offsets(self._connection, rows),
            columns=tuple((Stored(column.field, column.type), count) for column in columns),
            fields=tuple(column.field for column in columns), has_more_fields=False,
            traits={field: int(found) for field, found in (table.traits or {}).items()},
            null_fields=frozenset(table.null_fields), foreign_format=table.foreign_format, part_bytes=table.part_bytes,
            has_rows=True, has_removable_rows=True, is_table=True, has_updates=table.has_updates,
        )  # fmt: skip
        # A column that only replaced values had would outlast them, from one snapshot to the next.
        if (snapshot := self._snapshots.write(self._groups(table.layout, rows), summary, shares=all(values))) is None:
            return False
        self._use(snapshot)
        return True

    def drop(self) -> None:
        """Frees everything."""
        self.snapshot = None
        self._connection.execute(f"drop table if exists {self._hidden}")

    def _use(self, snapshot: Snapshot | None) -> None:
        self.snapshot = snapshot
        if snapshot is not None:
            snapshot.hold()
            self._connection.execute(f"create or replace table {self._hidden} (place bigint)")
            self._has_hidden = False

    def _groups(self, layout: Layout, rows: str) -> Iterator[pa.Table]:
        names = {name: name for name in OWN_TYPES} | {ARRIVAL: layout.arrival}
        names |= {Stored(column.field, column.type).name: column.name for column in layout.columns}
        items = ", ".join(f"{identifier(name)} as {identifier(stored)}" for stored, name in names.items())
        for batch in self._connection.sql(f"select {items} {rows}").to_arrow_reader(GROUP_ROWS):
            yield pa.Table.from_batches([batch])
