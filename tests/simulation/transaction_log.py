"""What readers may see of one partition, worked out from its committed batches and from nothing that a node keeps."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass, field

from zbroker.protocol import markers
from zbroker.protocol.batch import BatchHeader, decode_records, read_header


@dataclass(slots=True, eq=False)
class Run:
    """A producer's transactional batches between two of its markers.

    Attributes:
        after: the decision of the marker before them, -1 for none.
        marker: the committed marker that ends them.
    """

    producer_id: int
    after: int
    batches: list[Batch] = field(default_factory=list)
    marker: BatchHeader | None = None

    def __str__(self) -> str:
        return f"the transaction of producer {self.producer_id} from offset {self.batches[0].header.base_offset} on"


@dataclass(slots=True, eq=False)
class Batch:
    """A batch as it was first written. `records`: offsets, keys and values."""

    header: BatchHeader
    records: list[tuple[int, bytes | None, bytes]]
    run: Run | None = None

    @classmethod
    def decode(cls, data: bytes) -> Batch:
        header = read_header(data)
        decoded = () if header.is_control else decode_records(data, 0, markers.plain_header(header))
        numbered = enumerate(decoded, header.base_offset)
        return cls(header, [(offset, record[1], record[2] or b"") for offset, record in numbered if record is not None])


class TransactionLog:
    """One partition's committed batches, which neither compaction nor retention takes from here.

    Attributes:
        written: every batch that any disk ever had, by offset and leader epoch.
        open: the runs without a committed marker, by producer id.
        start: the highest start of the log that any node has had.
    """

    def __init__(self, folder: str) -> None:
        self.folder = folder
        self.written: dict[tuple[int, int], Batch] = {}
        self.start = 0
        self._written_markers: dict[int, list[BatchHeader]] = {}
        self.clear()

    def clear(self) -> None:
        """Nothing is committed."""
        self.batches: list[Batch] = []
        self.runs: list[Run] = []
        self.open: dict[int, Run] = {}
        self.decisions: dict[int, int] = {}
        self.marker_offsets: dict[int, int] = {}

    def on_written(self, batch: Batch) -> None:
        header = batch.header
        self.written[header.base_offset, header.leader_epoch] = batch
        if header.is_marker:
            self._written_markers.setdefault(header.producer_id, []).append(header)

    def on_committed(self, batch: Batch) -> Run | None:
        """Takes the next batch. Returns the run that it joins or ends."""
        self.batches.append(batch)
        header, producer = batch.header, batch.header.producer_id
        if header.is_marker:
            self.decisions[producer] = max(header.base_sequence, self.decisions.get(producer, -1))
            self.marker_offsets[producer] = header.base_offset
            run = self.open.pop(producer, None)
            if run is not None:
                run.marker = header
            return run
        if header.is_transactional:
            if producer not in self.open:
                self.open[producer] = Run(producer, self.decisions.get(producer, -1))
                self.runs.append(self.open[producer])
            batch.run = self.open[producer]
            batch.run.batches.append(batch)
        return batch.run

    def outcome(self, run: Run) -> bool | None:
        """Whether a run is committed; None while it is open.

        A marker counts once a disk has it, since it tells a decision that is committed.
        """
        marker = run.marker or min(
            (each for each in self._written_markers.get(run.producer_id, ()) if each.base_sequence > run.after),
            key=lambda each: each.base_sequence, default=None,
        )  # fmt: skip
        return None if marker is None else markers.read_marker(marker).commit

    def is_shown(self, batch: Batch) -> bool:
        """Whether committed readers get a batch's records."""
        return batch.run is None or self.outcome(batch.run) is True

    def stable_range(self, high_watermark: int, start: int) -> tuple[int, int]:
        """The least and the most that the last stable offset may be, in a log with this start and high watermark."""
        held = [run for run in self.runs if run.marker is None or run.marker.base_offset >= high_watermark]
        undecided = [run for run in held if self.outcome(run) is None]
        return _first_offset(held, high_watermark, start), _first_offset(undecided, high_watermark, start)

    def between(self, first: int, end: int) -> list[Batch]:
        """The batches that have an offset of a range."""
        at = bisect_right(self.batches, first, key=lambda batch: batch.header.next_offset)
        return self.batches[at : bisect_right(self.batches, end - 1, lo=at, key=lambda batch: batch.header.base_offset)]

    def records(self, first: int, end: int, *, committed: bool = True) -> dict[int, tuple[bytes | None, bytes]]:
        """Keys and values by offset, as a committed or an uncommitted reader gets them without compaction."""
        return {
            offset: (key, value)
            for batch in self.between(first, end)
            if not committed or self.is_shown(batch)
            for offset, key, value in batch.records
            if first <= offset < end
        }

    def may_be_compacted(self, offset: int, key: bytes | None) -> bool:
        """Whether the record is aborted, or a later one of its key is shown."""
        own, *later = self.between(offset, 1 << 62)
        if own.run is not None and self.outcome(own.run) is False:
            return True
        return any(
            at > offset and other == key and self.is_shown(batch)
            for batch in (own, *later)
            for at, other, _ in batch.records
        )


def _first_offset(runs: Iterable[Run], end: int, start: int) -> int:
    """The first offset of some runs that is still in the log, or the end."""
    kept = (batch.header for run in runs for batch in run.batches if batch.header.next_offset > start)
    return min([end, *(max(header.base_offset, start) for header in kept)])
