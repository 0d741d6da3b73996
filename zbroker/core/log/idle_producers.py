"""Stores what a partition remembers of idle producers in little memory: about 60 bytes for a producer with one batch.

To recognise duplicates, a partition remembers each producer's last batches (`BatchMetadata`) for days. Each run of a
short program is a new producer, so a script that runs every few seconds leaves very many that never write again. As
Python objects they would take far more memory, and would be encoded again for each *producer snapshot*, the file in
which the log saves this state.

So `producer_state` moves idle producers into *blocks* of some hundreds. A block has their batches as MessagePack bytes,
exactly as the snapshot's file has them, so saving a snapshot only joins the blocks' bytes. A block never changes, so
another thread can save it while the log goes on. If one of its producers is needed again, `producer_state` decodes the
whole block, and removes it here.

A producer may have more batches in memory than a snapshot saves. They are needed for a *rollback*, which takes the
state back to an earlier offset when the log is truncated. A block keeps them separately. The module is pure.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left, insort
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain

import msgspec

from zbroker.core.log.batch_metadata import BatchMetadata

Batches = dict[int, list[BatchMetadata]]
"""Remembered batches by producer id, oldest first."""

ID_LISTS = 61
"""Into how many sorted lists the ids are divided, so that adding one moves few others."""

_encode = msgspec.msgpack.encode
_decode = msgspec.msgpack.Decoder(Batches).decode


class IdleBlock:
    """The encoded batches of some idle producers.

    Args:
        to_save: given a producer's batches, returns the last few, which belong into a snapshot.

    Attributes:
        ids: the producers' ids, sorted.
        pairs: each id and its batches to save, encoded as the keys and values of a MessagePack map, without its head.
        oldest_run_time, newest_run_time: the range of the run times of the producers' last batches. It tells without
            decoding whether none, some or all of the producers have expired.
        written_offset: how far the log was written when the block was made. All of its batches lie below this offset.
    """

    __slots__ = ("_earlier", "ids", "newest_run_time", "oldest_run_time", "pairs", "written_offset")

    def __init__(
        self, batches: Batches, to_save: Callable[[list[BatchMetadata]], list[BatchMetadata]], written_offset: int
    ) -> None:
        saved = {producer: to_save(entries) for producer, entries in batches.items()}
        earlier = {producer: entries[: -len(saved[producer])] for producer, entries in batches.items()}
        # The array copies the numbers. A reference to a batch's own int object would keep Python's allocator from
        # freeing the whole arena, of one MiB, in which that object lies.
        run_times = array("q", (entries[-1].run_time for entries in batches.values()))
        self.ids = array("q", sorted(batches))
        self.pairs = _encode_pairs(saved)
        self.oldest_run_time, self.newest_run_time = min(run_times), max(run_times)
        self.written_offset = written_offset
        self._earlier = _encode({producer: entries for producer, entries in earlier.items() if entries})
        """The batches before those to save, which a rollback may need."""

    def saved_batches(self) -> Batches:
        """Returns the batches that a snapshot has."""
        return _decode(_join_map(len(self.ids), [self.pairs]))

    def all_batches(self) -> Batches:
        """Returns the batches from which the block was made."""
        batches = self.saved_batches()
        for producer, entries in _decode(self._earlier).items():
            batches[producer][:0] = entries
        return batches


class IdleProducers:
    """The blocks of one partition. No producer is in two of them."""

    __slots__ = ("_ids", "blocks")

    def __init__(self) -> None:
        self.blocks: tuple[IdleBlock, ...] = ()
        self._ids: dict[int, array[int]] = {}
        """The ids of all blocks, in sorted lists by `id % ID_LISTS`. One search here shows that a producer is new,
        which would otherwise take a search in each block."""

    def __len__(self) -> int:
        return sum(map(len, self._ids.values()))

    def add(self, block: IdleBlock) -> None:
        """Adds a block."""
        self.blocks += (block,)
        for producer in block.ids:
            insort(self._ids.setdefault(producer % ID_LISTS, array("q")), producer)

    def remove(self, block: IdleBlock) -> None:
        """Removes a block."""
        self.blocks = tuple(each for each in self.blocks if each is not block)
        for producer in block.ids:
            ids = self._ids[producer % ID_LISTS]
            del ids[bisect_left(ids, producer)]

    def block_of(self, producer: int) -> IdleBlock | None:
        """Returns the block that has a producer, if there is one."""
        if not _has(self._ids.get(producer % ID_LISTS, ()), producer):
            return None
        return _find_block(self.blocks, producer)

    def beside(self, others: Batches) -> Mapping[int, list[BatchMetadata]]:
        """Returns the producers for a snapshot: those that are idle now, and `others`, which are not in any block."""
        return SavedProducers(self.blocks, others) if self.blocks else others


class SavedProducers(Mapping[int, list[BatchMetadata]]):
    """A snapshot's producers, as one mapping over blocks and ordinary lists of batches.

    Reading them in order decodes one block at a time, and saving them decodes none.
    """

    def __init__(self, blocks: Sequence[IdleBlock], others: Batches) -> None:
        self._blocks = blocks
        self._others = others
        self._last_decoded: Batches = {}

    def __len__(self) -> int:
        return len(self._others) + sum(len(block.ids) for block in self._blocks)

    def __iter__(self) -> Iterator[int]:
        return chain(*(block.ids for block in self._blocks), self._others)

    def __getitem__(self, producer: int) -> list[BatchMetadata]:
        if producer in self._others:
            return self._others[producer]
        if producer not in self._last_decoded and (block := _find_block(self._blocks, producer)) is not None:
            self._last_decoded = block.saved_batches()
        return self._last_decoded[producer]

    def encoded(self) -> msgspec.Raw:
        """Returns the producers as a MessagePack map."""
        pairs = [*(block.pairs for block in self._blocks), _encode_pairs(self._others)]
        return msgspec.Raw(_join_map(len(self), pairs))


def _has(sorted_ids: Sequence[int], producer: int) -> bool:
    at = bisect_left(sorted_ids, producer)
    return at < len(sorted_ids) and sorted_ids[at] == producer


def _find_block(blocks: Sequence[IdleBlock], producer: int) -> IdleBlock | None:
    return next((block for block in blocks if _has(block.ids, producer)), None)


def _encode_pairs(batches: Batches) -> bytes:
    return b"".join(map(_encode, chain.from_iterable(batches.items())))


def _join_map(count: int, pairs: list[bytes]) -> bytes:
    """Returns a MessagePack "map 32" of `count` encoded pairs."""
    return b"".join([struct.pack(">BI", 0xDF, count), *pairs])
