"""The epoch table of a log: at which offset each leader epoch begins.

It answers where an epoch ended, by which a follower finds out how far its log agrees with the leader's before it
truncates (KIP-101, KIP-279, KIP-320). Epochs without records are kept, too: a follower that forgot one could accept
batches of a leader that has been replaced. Never touches a file.

For example, if the leader's table has the entries (3, 0) and (5, 80), epoch 3 ends at offset 80. A follower whose
records of epoch 3 go on to offset 100 has to truncate to 80.
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import pairwise

import msgspec

from zbroker.core.log import durable_file

MAGIC = b"ZBEP"
_decode = msgspec.msgpack.Decoder(list[tuple[int, int]]).decode


class LeaderEpochs:
    """Entries of (epoch, start offset): epochs rise from entry to entry, start offsets never fall."""

    __slots__ = ("entries",)

    def __init__(self, entries: list[tuple[int, int]] | None = None) -> None:
        self.entries: list[tuple[int, int]] = entries if entries is not None else []

    @property
    def last_epoch(self) -> int:
        """The newest epoch, -1 where there is none."""
        return self.entries[-1][0] if self.entries else -1

    def assign(self, epoch: int, offset: int) -> None:
        """Adds a new epoch, which begins at the log's end."""
        if self.entries:
            last, start = self.entries[-1]
            assert epoch > last, f"epoch {epoch} after {last}"
            assert offset >= start, f"epoch {epoch} at {offset} after {last} at {start}"
        self.entries.append((epoch, offset))

    def learn_from_batch(self, epoch: int, offset: int) -> None:
        """Adds the epoch of a batch on disk. Entries that contradict the batch are removed. Batches come in order."""
        entries = self.entries
        at = bisect_right(entries, offset, key=_start)
        while at and entries[at - 1][0] > epoch:
            at -= 1
            del entries[at]
        if not at or entries[at - 1][0] < epoch:
            while at < len(entries) and entries[at][0] <= epoch:
                del entries[at]
            entries.insert(at, (epoch, offset))

    def epoch_at(self, offset: int) -> int:
        """The epoch of the record at an offset, -1 where none is known."""
        at = bisect_right(self.entries, offset, key=_start)
        return self.entries[at - 1][0] if at else -1

    def start_of(self, epoch: int) -> int:
        """The offset at which an epoch begins, which the table must have."""
        return dict(self.entries)[epoch]

    def between(self, first: int, last: int) -> list[tuple[int, int]]:
        """The epochs that begin at an offset from `first` to `last`, both included."""
        if not self.entries or self.entries[-1][1] < first:
            return []
        return [entry for entry in self.entries if first <= entry[1] <= last]

    def of_records(self, first: int, behind: int) -> list[tuple[int, int]]:
        """Returns the epochs of the offsets from `first` to below `behind`, each with the first such offset."""
        starts = [(epoch, max(start, first)) for epoch, start in self.entries if start < behind]
        return [entry for entry, following in pairwise([*starts, (-1, behind)]) if entry[1] < following[1]]

    def end_of(self, epoch: int, log_end: int) -> tuple[int, int]:
        """The largest known epoch up to the given one, and the offset at which it ends.

        Where all known epochs are larger: -1, and the offset at which the first of them begins.
        """
        at = bisect_right(self.entries, epoch, key=_epoch)
        end = self.entries[at][1] if at < len(self.entries) else log_end
        return (self.entries[at - 1][0] if at else -1), end

    def truncate(self, offset: int) -> None:
        """Forgets the epochs that begin at or after an offset."""
        while self.entries and self.entries[-1][1] >= offset:
            self.entries.pop()

    def limit_to(self, end: int) -> None:
        """Lets epochs whose records were lost in a crash begin at the log's end."""
        self.entries = [(epoch, min(start, end)) for epoch, start in self.entries]

    def encode(self) -> bytes:
        """The epoch file's bytes."""
        return durable_file.encode(MAGIC, msgspec.msgpack.encode(self.entries))


def decode(body: bytes) -> LeaderEpochs | None:
    """The table in a file's body, None where epochs or offsets fall.

    Raises:
        msgspec.MsgspecError: the body is malformed.
    """
    entries = _decode(body)
    rising = all(a[0] < b[0] and a[1] <= b[1] for a, b in pairwise(entries))
    return LeaderEpochs(entries) if rising else None


def _start(entry: tuple[int, int]) -> int:
    return entry[1]


def _epoch(entry: tuple[int, int]) -> int:
    return entry[0]
