"""Records as a leader has sent them. Batches stay encoded, and only a record that is wanted is decoded."""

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

_decode_rows = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_decode_record = msgspec.msgpack.Decoder(PayloadRecord | None).decode


class Gap(msgspec.Struct, gc=False):
    """A range without records, which ends before `stop`. If `stop` is the requested offset, call `record` again.

    Attributes:
        epoch: the leader epoch just before `stop`, or -1.
        error: why there are records that cannot be read; empty if they are erased or compacted.
    """

    stop: int
    epoch: int
    error: str = ""


class TooManyHeaders(Gap):
    """The record is intact, but decoding its headers would hold up the node. Its job is dead, not lost."""


class Chunk:
    """The records from the offset `first` up to `stop`.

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
                ledger.budget -= headers // 50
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
        """Finds the rows around an offset. A large batch is split one piece at a time."""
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
            ledger.budget -= 5 + header.uncompressed_length // 2000
        piece = (offset - header.base_offset) // CHUNK_RECORDS
        ledger.budget -= min(header.span, CHUNK_RECORDS) // 5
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
