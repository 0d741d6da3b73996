"""How large a frame to a node may be, and so a topic's `max_batch`. Pure.

A limit reserves no memory: libzmq allocates a frame when the frame arrives.
"""

from __future__ import annotations

FRAME_OVERHEAD = 64 << 10
"""Bytes of a frame that are kept free for everything but the batch's payload."""
FRAME_MAX = 1 << 30
"""The largest `limits: frame`."""
DEFAULT_FRAME_MIN = 8 << 20
"""The default `limits: frame` of a node with little memory."""
DEFAULT_MEMORY = 256 << 20
"""The default `limits: memory`."""


def default_frame(memory: int) -> int:
    """Returns the frame limit of a node whose file sets none: room for a batch of a quarter of its `limits: memory`.

    Half of the memory is for records that wait for the disk, so one such batch never shuts out other producers.

    >>> [default_frame(mib << 20) >> 20 for mib in (16, 128, 256, 8192)]
    [8, 32, 64, 1024]
    """
    return min(max(DEFAULT_FRAME_MIN, memory // 4 + FRAME_OVERHEAD), FRAME_MAX)


DEFAULT_FRAME = default_frame(DEFAULT_MEMORY)
