"""Gets the parts that a query needs of one partition's log, and waits until all of them are there.

`PartitionFiles` takes cached Parquet files or converts records, one step at a time. A single query needs all of its
offsets before it can run, so this module repeats those steps. It waits for a new leader that is not ready yet, for up
to the client's timeout after the last successful step.

DuckDB computes the result later, when the connection to the cluster may be closed and nothing can be converted again.
So cached files are checked for damage now, and are kept open against deletion.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.periods import ALWAYS, Period
from zbroker.data.archive.live_partition import LivePartition
from zbroker.data.columns.folder import ColumnFolder
from zbroker.data.columns.partition_files import PartitionFiles
from zbroker.data.columns.parts import ColumnsDamaged
from zbroker.data.columns.union import Cut, cuts_of
from zbroker.errors import NotReady

_RETRY_S = 0.05
"""The pause before a leader that was not ready is asked again."""


def read_parts(
    folder: ColumnFolder,
    client: BatchClient,
    log: LivePartition,
    offsets: range,
    generation: int,
    period: Period,
    *,
    uses_raw: bool,
    on_progress: Callable[[int], None],
) -> list[Cut]:
    """Returns the cuts with the records of some offsets of `log.reads`, and adds the gaps among them to `log`.

    Args:
        period: other records may be left out.
        uses_raw: whether the query may read the column `_raw`.
        on_progress: gets the offset that has been reached.
    """
    history = log.history
    files = PartitionFiles(
        folder, client, history.topic, history.partition, generation=generation, on_progress=on_progress
    )

    def fill(wanted: range) -> None:
        deadline = time.monotonic() + client.timeout
        # An earlier record can replace its key's record of the period, and any batch can show a compaction.
        read = ALWAYS if history.compacts else period
        while files.missing(wanted, read):
            try:
                for part in files.convert(wanted, read):
                    # Damage that is found now marks the part. `follow` then drops it, and it is converted again.
                    if part.is_adopted and part.may_have(read):
                        with contextlib.suppress(ColumnsDamaged):
                            part.verify(raw=uses_raw)
            except NotReady:
                if time.monotonic() > deadline:
                    raise
                time.sleep(_RETRY_S)
            else:
                deadline = time.monotonic() + client.timeout
            files.follow(start, log.end)

    start = min(history.start, offsets.start)  # if the log has moved on since, the read fails and is repeated
    files.follow(start, log.end)
    fill(offsets)
    if files.removed and not log.add_compacted_gap(files.removed, generation) and offsets.stop == log.end:
        # Compaction may have removed a record because of a record that was written during the read.
        offsets = range(offsets.start, max(log.end, min(files.compacted_below or files.stable_end, files.stable_end)))
        fill(offsets)
    for damaged, header in files.damaged:
        log.add_damage_gap(damaged, generation, header)
    cuts = cuts_of(files.parts, {history.partition: offsets})
    for cut in cuts:
        cut.part.hold()
    return cuts
