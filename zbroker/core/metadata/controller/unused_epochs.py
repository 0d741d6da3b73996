"""Chooses the leader epoch of a partition whose replicas have all restarted. Pure.

All nodes may have been put back to disk images, which leaves no trace in the cluster. Readers may then know epochs that
the metadata have forgotten. If such an epoch were used again, other records would pass for those that were read.

So the epoch jumps to the clock, which makes it higher than the forgotten epochs. It then skips a random number of
epochs, because a machine without a clock battery shows the same time at each start from an image. If the result is too
low, the leader notices the reader's epoch (`broker.requests.fetch_handler`). If it is equal by chance, the reader
notices the other record (`client.positions`).

For example, an ordinary election would begin epoch 8. If the clock is 1,000,000 s past `EPOCH_CLOCK_START`, and the
random number is 4,321, the epoch is 1,004,321.
"""

from __future__ import annotations

EPOCH_CLOCK_START = 1_767_225_600
"""Leader epochs that follow the clock count the seconds since this time, the beginning of 2026."""
SKIPPING_END = 2**31 - 2**24
"""No epochs are skipped from this epoch on, so that room for later elections is left."""
RANDOM_EPOCHS = 10_000
"""The most leader epochs that are skipped at random. That leaves room for 200,000 starts."""
SKIPPED_MIN = 100
"""The fewest leader epochs that are skipped, so that a coordinator can tell such a restart from ordinary elections."""


def unused_epoch(lowest: int, seconds: int, token: int) -> int:
    """Returns a leader epoch that another start from the same disks is unlikely to have used.

    Args:
        lowest: the epoch that an ordinary election would begin.
        seconds: the controller's clock, in seconds since 1970.
        token: the newest disk token of a restarted replica, which is partly random.
    """
    by_clock = seconds - EPOCH_CLOCK_START
    if by_clock < SKIPPING_END:
        lowest = max(lowest, by_clock)
    if lowest >= SKIPPING_END:
        return lowest
    return lowest + max(SKIPPED_MIN, token % RANDOM_EPOCHS)
