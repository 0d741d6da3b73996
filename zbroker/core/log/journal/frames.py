"""Lays out the journal's file, decides where the next frame goes, and reads the file after a crash.

The journal lets one flush cover small writes of many logs. An *entry* is a copy of one such write, and a *frame* has
the entries that are flushed together. An entry is *live*, and would be replayed into its segment after a crash, until
that segment is flushed and the entry is *retired*, by a later frame or by the file's removal.

The file has a fixed size, and is filled with blank sectors in advance, so that a flush need not change its size. It is
a *ring*: frames follow each other, and begin again at the file's start when the next does not fit. Each pass through
the file is a *lap*. A frame has its own number, and the number of the first frame that is still live. So if the intact
frame with the highest number is 9, and names 7, frames 7 to 9 are replayed, and all others are ignored.

Each frame begins on a new page, so that a torn write cannot harm the frame before it. Its further sectors begin with a
zero byte, so that no record's content can pass for the beginning of a frame.

Each sector ends with its own CRC-32C, which is seeded with the file's size. A torn write mixes old and new sectors,
and leaves each sector intact. So a wrong CRC shows damage even in the last frame, and also that the file was shortened.

A frame's layout, little-endian: 4 B magic, u64 number, u64 number of the first live frame, u32 length of the body,
u32 CRC-32C of the 24 bytes before it and the body; then the body, which is a MessagePack array of entries.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

import msgspec

from zbroker.core.log import file_names, inventory
from zbroker.core.log.files import Files
from zbroker.core.log.segment import read_leniently
from zbroker.core.log.torn_writes import SECTOR
from zbroker.core.log.unused_space import PAGE, round_up_to_page
from zbroker.protocol.batch import crc32c

FOLDER = "journal"
NAME = "frames"
PATH = f"{FOLDER}/{NAME}"
DAMAGE_MARKER = f"{FOLDER}/damaged"
"""An empty file which records that the journal was found damaged. It raises the finding until all logs are replayed and
the journal itself can be set aside."""
REPLAYED = ".replayed"
"""The suffix of an empty file which says that one log is replayed, while the journal stays for other logs."""
PLACEHOLDER = b"no frames\n"
"""What is left of a removed journal. If the data folder is copied over an older copy, this replaces the old frames."""

_MAGIC = b"ZBJF"
_HEAD = struct.Struct("<4sQQI")
_CRC = struct.Struct("<I")
_BODY_AT = _HEAD.size + _CRC.size
_SECTOR_CONTENT = SECTOR - _CRC.size
_ENTRY_OVERHEAD = 32
"""The most bytes that an entry needs beside its folder and its data."""


class Entry(msgspec.Struct, array_like=True, gc=False):
    """A copy of whole batches, which belong at byte `position` of the segment with base offset `base` in `folder`."""

    folder: str
    base: int
    position: int
    data: bytes

    @property
    def path(self) -> str:
        """The segment's path."""
        return file_names.path(self.folder, self.base, file_names.LOG)


def entry_size(folder: str, data_size: int) -> int:
    """Returns the most bytes that an entry takes in a frame's body."""
    return _ENTRY_OVERHEAD + len(folder) + data_size


_decode_entries = msgspec.msgpack.Decoder(list[Entry]).decode


class RingPosition(NamedTuple):
    """A frame's number, and how many bytes of the ring were used before it, in all laps together."""

    number: int
    distance: int


class Ring:
    """Decides where the next frame lies. `head` is never more than the file's size ahead of `tail`.

    Attributes:
        head: the place of the next frame.
        tail: the place of the frame at which a replay would begin. It moves only once a frame on disk says so.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self.head = RingPosition(0, 0)
        self.tail = self.head

    @property
    def is_half_full(self) -> bool:
        """Whether live frames take half of the ring."""
        return self.head.distance - self.tail.distance >= self._size // 2

    @property
    def is_nearly_full(self) -> bool:
        """Whether live frames take three quarters of the ring."""
        return self.head.distance - self.tail.distance >= self._size * 3 // 4

    def has_room(self, body: int) -> bool:
        """Returns whether there is room for entries of so many bytes, and for the empty frame that will retire them."""
        length = _frame_length(body)
        return self._start_of(length) + length + PAGE - self.tail.distance <= self._size

    def add(self, entries: list[Entry], first_live: RingPosition) -> tuple[int, bytes]:
        """Returns the next frame's position in the file, and its bytes."""
        frame = _encode(self.head.number, first_live.number, entries, self._size)
        start = self._start_of(len(frame))
        self.head = RingPosition(self.head.number + 1, start + len(frame))
        assert self.head.distance - self.tail.distance <= self._size, "a live frame would be overwritten"
        return start % self._size, frame

    def _start_of(self, length: int) -> int:
        left_in_lap = self._size - self.head.distance % self._size
        return self.head.distance if length <= left_in_lap else self.head.distance + left_in_lap


def _frame_length(body_length: int) -> int:
    further_sectors = len(range(_SECTOR_CONTENT, _BODY_AT + body_length, _SECTOR_CONTENT - 1))
    return round_up_to_page((1 + further_sectors) * SECTOR)


def blank(length: int, file_size: int) -> bytes:
    """Returns sectors that belong to no frame."""
    return _sector(b"", file_size) * (length // SECTOR)


def _sector(content: bytes, file_size: int) -> bytes:
    content = content.ljust(_SECTOR_CONTENT, b"\0")
    return content + _CRC.pack(crc32c(content, file_size))


def _encode(number: int, first_live: int, entries: list[Entry], file_size: int) -> bytes:
    body = msgspec.msgpack.encode(entries)
    head = _HEAD.pack(_MAGIC, number, first_live, len(body))
    content = head + _CRC.pack(crc32c(body, crc32c(head))) + body
    step = _SECTOR_CONTENT - 1
    # Lists of sectors would keep megabytes in Python's allocator after a large frame.
    frame = bytearray(_sector(content[:_SECTOR_CONTENT], file_size))
    for at in range(_SECTOR_CONTENT, len(content), step):
        frame += _sector(b"\0" + content[at : at + step], file_size)
    # The system would have to read a page that is written only in part.
    frame += blank(-len(frame) % PAGE, file_size)
    return bytes(frame)


class Contents(NamedTuple):
    """What a journal's file has.

    Attributes:
        runs: the live entries. Entries that continue each other in a segment are joined.
        is_damaged: the file or a live frame is missing, or a sector is unreadable or has changed.
        torn: the positions of an incomplete last frame; empty if there is none.
    """

    runs: list[Entry]
    is_damaged: bool
    torn: range


def is_absent(files: Files) -> bool:
    """Returns whether a data folder has no journal, and has not lost a journal either."""
    size = files.size(PATH)
    return size == len(PLACEHOLDER) or (size < PAGE and not inventory.is_listed(files, FOLDER))


def read(files: Files, path: str = PATH) -> Contents:
    """Reads a journal's file."""
    size = files.size(path)
    data = read_leniently(files, path, 0, size) if size >= PAGE else b""
    size = len(data)
    if size < PAGE:
        return Contents([], path != PATH or not is_absent(files), range(0))
    bodies: dict[int, bytes] = {}
    broken: dict[int, range] = {}
    live = range(0)
    for position in range(0, size - PAGE + 1, PAGE):
        magic, number, first_live, length = _HEAD.unpack_from(data, position)
        if magic != _MAGIC:
            continue
        place = range(position, min(size, position + _frame_length(length)))
        body = _intact_body(data[position : place.stop], length)
        if body is None:
            broken[number] = place
            continue
        bodies[number] = body
        if number >= live.stop:
            live = range(first_live, number + 1)
    intact = [bodies[number] for number in live if number in bodies]
    # A frame is begun only after the frame before it is flushed.
    is_damaged = len(intact) < len(live) or live.stop + 1 in broken or _has_bad_sector(data)
    return Contents(_join_entries(intact), is_damaged, broken.get(live.stop, range(0)))


def _has_bad_sector(data: bytes) -> bool:
    sectors = (data[at : at + SECTOR] for at in range(0, len(data), SECTOR))
    return any(sector != _sector(sector[:_SECTOR_CONTENT], len(data)) for sector in sectors)


def _intact_body(frame: bytes, length: int) -> bytes | None:
    further = [frame[at + 1 : at + _SECTOR_CONTENT] for at in range(SECTOR, len(frame), SECTOR)]
    body = b"".join([frame[_BODY_AT:_SECTOR_CONTENT], *further])[:length]
    (crc,) = _CRC.unpack_from(frame, _HEAD.size)
    return body if crc32c(body, crc32c(frame[: _HEAD.size])) == crc else None


def _join_entries(bodies: list[bytes]) -> list[Entry]:
    by_end: dict[tuple[str, int, int], bytearray] = {}
    for body in bodies:
        for entry in _decode_entries(body):
            run = by_end.pop((entry.folder, entry.base, entry.position), bytearray())
            run += entry.data
            by_end[entry.folder, entry.base, entry.position + len(entry.data)] = run
    return [Entry(folder, base, end - len(run), bytes(run)) for (folder, base, end), run in by_end.items()]
