"""The decoded result of a fetch. It has a module of its own so that pure modules can import it."""

from __future__ import annotations

from typing import NamedTuple

from zbroker.client.records import Record


class Chunk(NamedTuple):
    """The result of one fetch. `size` is in bytes, and `problem` says why the offsets could not be read."""

    records: list[Record]
    next_offset: int
    high_watermark: int
    size: int = 0
    problem: str = ""
