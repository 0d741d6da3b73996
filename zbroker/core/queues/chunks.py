"""Holds the batches of one fetch from a partition's leader, and decodes single records of them on demand.

A queue's coordinator needs a job's record to see its key and delay, and to hand it to a worker. It fetches many records
at once and caches them as a `Chunk`, but often wants only a few, such as one job that is retried. It also runs on the
node's event loop, where decoding a large batch at once would hold up all other requests. So batches stay encoded, and
the work is done in three stages, each only when it is needed:

1. The batch with the wanted offset is *opened*, which decompresses it.
2. The batch is cut into *pieces* of `CHUNK_RECORDS` records, at most one more piece in a call. The piece with the
   offset is split into *rows*, which are records that are still encoded.
3. The one row is decoded.

Each stage subtracts its estimated cost from `Ledger.budget`, the microseconds for which the coordinator may still work
before it lets the event loop go on.

An offset without a usable record gives a `Gap`, and no exception, so that one bad record cannot block the queue. For
example, a chunk has one batch with the offsets 0 to 9,999, and a piece has 4,096 records:

    record(9000) -> Gap(stop=9000)    the first piece is cut; call again
    record(9000) -> Gap(stop=9000)    the second piece is cut; call again
    record(9000) -> the record        the third piece is cut, and split into rows
    record(9001) -> Gap(stop=9002)    this record was removed by compaction; go on at 9002
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator

import msgspec

from zbroker.core.queues.ledger import Ledger
from zbroker.errors import CorruptBatch, InvalidBatch, InvalidRecord, UnsupportedAttribute
from zbroker.protocol.batch import DECODE_ERRORS, BatchHeader, Buffer, PayloadRecord, iter_batches
from zbroker.protocol.chunks import HEADERS_MAX, count_headers
from zbroker.protocol.compacted_batch import CHUNK_RECORDS, iter_pieces
from zbroker.protocol.strings import convert_record, decode_with_strings

BATCH_BYTES = 400
"""What a batch takes in memory besides its bytes."""

# What the work costs in the ledger's budget. These are rough estimates, which only decide when a step ends. A cost that
# is too low lets a step hold up the node for longer, and one that is too high makes more and shorter steps.
OPEN_BATCH_US = 5
"""The fixed cost of opening a batch, in microseconds."""
BYTES_OPENED_PER_US = 2000
"""Decompressing takes time in proportion to the batch's uncompressed size."""
ROWS_SPLIT_PER_US = 5
"""Splitting a piece has to find the end of each of its records."""
HEADERS_COUNTED_PER_US = 50
"""Counting a record's headers is much cheaper than decoding them, which is charged a microsecond each."""

_decode_rows = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_decode_record = msgspec.msgpack.Decoder(PayloadRecord | None).decode


class Gap(msgspec.Struct, gc=False):
    """Says that there is no usable record from the requested offset to before `stop`.

    If `stop` is the requested offset itself, the record is not reached yet: call `Chunk.record` again.

    Attributes:
        epoch: the leader epoch just before `stop`, or -1.
        error: why there are records that cannot be read; empty if they are erased or compacted.
    """

    stop: int
    epoch: int
    error: str = ""


class TooManyHeaders(Gap):
    """The gap for an intact record whose headers are so many that decoding them would hold up the node.

    The record still exists, so its job becomes a dead job, and does not count as lost.
    """


class Chunk:
    """The records of one partition from the offset `first` to before `stop`.

    Unless the chunk stands for unreadable records, its last batch ends exactly at `stop`. So an offset that it lacks
    has no record in the log either. At most one batch is open, and only one piece of it is kept as rows.

    Attributes:
        epoch: the leader epoch just before `stop`, or -1.
        size: the approximate size in memory, in bytes.
        header: the header of the batch that contains the record returned last.
        used_at: the monotonic time of the last use, in ms.
    """

    header: BatchHeader

    def __init__(self, data: Buffer, first: int, stop: int, epoch: int, error: str = "") -> None:
        """
        Args:
            error: why none of the records can be read.

        Raises:
            ZBrokerError: the data are not intact batches.
        """
        self.first = first
        self.stop = stop
        self.epoch = epoch
        self._data = memoryview(data)
        self._error = error
        self._batches = list(iter_batches(data))
        self._stops = [header.next_offset for _, header in self._batches]
        if not error and self._stops[-1:] != [stop]:  # else what is missing would pass for compacted
            raise CorruptBatch(f"the chunk does not reach offset {stop}")
        self.size = BATCH_BYTES + sum(header.uncompressed_size + BATCH_BYTES for _, header in self._batches)
        self.used_at = 0
        self._open = -1
        self._pieces: list[Buffer] = []
        self._more_pieces: Iterator[Buffer] = iter(())
        self._rows: list[msgspec.Raw] = []
        self._rows_first = 0

    def record(self, offset: int, ledger: Ledger) -> PayloadRecord | Gap:
        """Returns the record or the gap at an offset, and charges the work to the ledger's budget."""
        if not 0 <= offset - self._rows_first < len(self._rows) and (gap := self._seek(offset, ledger)) is not None:
            return gap
        row = self._rows[offset - self._rows_first]
        try:
            if len(row) > HEADERS_MAX and (headers := count_headers(row)) > HEADERS_MAX:
                ledger.budget -= headers // HEADERS_COUNTED_PER_US
                why = f"the record has {headers:,} headers, and a job may have at most {HEADERS_MAX:,}"
                return TooManyHeaders(offset + 1, self.header.leader_epoch, why)
            record: PayloadRecord | None = decode_with_strings(_decode_record, row, convert_record)
        except (InvalidBatch, *DECODE_ERRORS) as error:
            return Gap(offset + 1, self.header.leader_epoch, f"the record at offset {offset} is malformed: {error}")
        if record is None:
            return Gap(offset + 1, self.header.leader_epoch)
        ledger.budget -= len(record.headers)
        return record

    def _seek(self, offset: int, ledger: Ledger) -> Gap | None:
        """Makes `_rows` the piece that has an offset, and returns None. Returns a gap if it cannot, or not yet."""
        index = bisect_right(self._stops, offset)
        if index == len(self._stops):
            return Gap(self.stop, self.epoch, self._error)
        at, header = self._batches[index]
        if offset < header.base_offset:
            return Gap(header.base_offset, -1)
        if index != self._open:
            self._open = index
            self.header = header
            self._rows = []
            self._pieces = []
            self._more_pieces = iter_pieces(self._data[at : at + header.size], header)
            ledger.budget -= OPEN_BATCH_US + header.uncompressed_length // BYTES_OPENED_PER_US
        piece = (offset - header.base_offset) // CHUNK_RECORDS
        ledger.budget -= min(header.span, CHUNK_RECORDS) // ROWS_SPLIT_PER_US
        try:
            if piece >= len(self._pieces):
                self._pieces.append(next(self._more_pieces))
                if piece >= len(self._pieces):
                    return Gap(offset, -1)
            self._rows = _decode_rows(self._pieces[piece])
        except (InvalidRecord, UnsupportedAttribute, *DECODE_ERRORS) as error:
            self._open = -1
            self._rows = []
            return Gap(header.next_offset, header.leader_epoch, str(error))
        self._rows_first = header.base_offset + piece * CHUNK_RECORDS
        return None
