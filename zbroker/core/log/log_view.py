"""Declares what a log's parts, such as its checkpointer, reader, retention and cleaner, may use of the `Log`.

`Log` imports its parts, so they cannot import it without a cycle. They are typed against the protocols here instead.
Each part owns its own state, reads that of the log, and asks the log for what only the log may do.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, Protocol

from zbroker.core.log.events import LogFailed
from zbroker.core.log.lost_offsets import LostOffsets
from zbroker.core.log.producer_state import ProducerStates
from zbroker.core.log.segment import Segment
from zbroker.core.log.settings import LogSettings
from zbroker.core.log.storage import StorageRequest
from zbroker.errors import NotReady, StorageFailed, ZBrokerError
from zbroker.protocol.erasures import Rules

LogState = Literal["closed", "opening", "open", "closing", "failed"]


class ReadRetriesView(Protocol):
    """What the other parts use of `ReadRetries`, which documents it."""

    unreadable: list[tuple[int, int]]

    def on_unreadable(self, ranges: Sequence[tuple[int, int]], cause: str) -> ZBrokerError:
        """Notes offsets that the disk fails to read, and returns the error for their readers."""

    def on_read(self, offset: int) -> None:
        """Notes that the disk has delivered the bytes at an offset."""

    def refusal_at(self, offset: int) -> ZBrokerError | None:
        """Returns the error for a read that is not worth a try."""


class LogView(Protocol):
    """What the parts use of `Log`, which documents it."""

    folder: str
    settings: LogSettings
    state: LogState
    segments: list[Segment]
    damaged: list[tuple[int, int]]
    producers: ProducerStates
    start_offset: int
    removed_until: int | None
    end_offset: int
    last_epoch: int
    written_offset: int
    written_run_time: int
    size: int
    lost: LostOffsets | None
    full: bool
    limit_error: ZBrokerError | None

    @property
    def read_retries(self) -> ReadRetriesView:
        """What waits for the disk to read again."""

    def erasures_from(self, offset: int) -> Rules:
        """Returns the erasures whose records the segments may still have, from an offset on."""

    @property
    def first_offset(self) -> int:
        """Where the first segment begins."""

    @property
    def is_truncating(self) -> bool:
        """Whether a truncation, or a move of the log start offset, waits or is under way."""

    def end_of_epoch(self, epoch: int) -> tuple[int, int]:
        """Returns the largest known epoch up to the given one, and the offset at which it ends."""

    def submit(self, request: StorageRequest) -> None:
        """Submits a request to the storage."""

    def proceed(self) -> None:
        """Starts the next requests."""

    def request_checkpoint(self) -> None:
        """Saves a checkpoint soon."""

    def replace_segments(self, gone: set[int], new: Sequence[Segment] = ()) -> None:
        """Removes segments, and puts new ones in their place."""

    def fail(self, error: OSError | ZBrokerError) -> LogFailed:
        """Lets the log fail for good."""


def not_open_error(state: LogState) -> ZBrokerError:
    """The error for a request to a log that is not open."""
    if state == "failed":
        return StorageFailed("the disk failed, and the log is not used any more")
    return NotReady(f"the log is {state}")
