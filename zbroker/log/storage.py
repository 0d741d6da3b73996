"""The storage port: what a log asks of its disk.

A log submits requests to a `Storage`, which runs them over `Files` and returns a completion for each. Behind the port,
a node has threads and real files, and a simulation has simulated time and a simulated disk.

A request's lane says what may overtake it. One log has at most one request on `write` and one of its own maintenance on
`flush` outstanding; reads are independent of each other.

========== ===================================================================================================
write      appends, new epochs, truncation, recovery: what must be ordered with appends
flush      what runs beside writes: flushes, checkpoints, deleted segments
read       reads and searches
compaction slices of a compaction: there are many, and nothing waits for them
metadata   every request of the metadata log, which never waits for other logs' flushes
========== ===================================================================================================
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal, Protocol

import msgspec

from zbroker.errors import StorageFailed, ZBrokerError
from zbroker.protocol.batch import Buffer

Lane = Literal["write", "flush", "read", "compaction", "metadata"]
DiskEvidence = Literal["flushes", "writes", "work", "nothing"]
"""What a completed request shows of the disk: `flushes`, that the disk can flush; `writes`, only that the operating
system takes data; `work`, only that a long request has ended."""


class Files(Protocol):
    """Blocking file operations below a data folder. Paths are relative to it, with `/` between their parts.

    All raise the operating system's `OSError`.
    """

    def list(self, folder: str) -> list[str]:
        """The names in a folder, sorted; none if there is no such folder."""
        ...

    def size(self, path: str) -> int:
        """A file's size in bytes, -1 if there is no such file."""
        ...

    def read(self, path: str, position: int, length: int) -> bytes:
        """Up to `length` bytes; fewer only where the file ends."""
        ...

    def write(self, path: str, position: int, buffers: Sequence[Buffer]) -> None:
        """Writes the buffers back to back from a position on. Creates the file if there is none."""
        ...

    def flush(self, path: str) -> None:
        """Returns once the file's bytes and its size are on the disk itself."""
        ...

    def flush_folder(self, folder: str) -> None:
        """Returns once the names in the folder are on the disk itself."""
        ...

    def truncate(self, path: str, length: int) -> None:
        """Sets a file's length: cuts it, or fills it up with zeros."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Renames a file or folder, and atomically replaces a file with the new name."""
        ...

    def remove(self, path: str) -> None:
        """Removes a file."""
        ...

    def make_folder(self, folder: str) -> None:
        """Creates a folder and those above it, if they are not there."""
        ...

    def remove_empty_folder(self, folder: str) -> None:
        """Removes a folder, and fails if anything is in it."""
        ...

    def remove_folder(self, folder: str) -> None:
        """Removes a folder with everything in it. Only the deletion of a topic does this."""
        ...


class StorageRequest(msgspec.Struct, eq=False, kw_only=True):
    """Work for a storage, which a subclass does in `run`.

    Attributes:
        owner: the folder of the log that submits it, which gets the completion.
        lane: see the module.
    """

    owner: str
    lane: Lane

    @property
    def may_run_inline(self) -> bool:
        """Whether the reactor may run this itself (`run_inline`): a small write that rarely waits for the disk."""
        return False

    @property
    def disk_evidence(self) -> DiskEvidence:
        """What it shows of the disk that this is done.

        On a healthy disk, all requests are done within moments, except `work`, which takes longer the larger the log.
        """
        return "flushes"

    def run_inline(self, files: Files) -> None:
        """Does the work on the reactor, if `may_run_inline`.

        Raises:
            OSError: it failed. `run` has to be called then, which does it again or cleans up and reports why.
        """
        raise NotImplementedError

    def run(self, files: Files) -> Any:
        """Does the work, and returns `Completion.result`."""
        raise NotImplementedError


class Completion(msgspec.Struct, eq=False):
    """A request that is done, with its result or its error."""

    request: StorageRequest
    result: Any = None
    error: OSError | ZBrokerError | None = None


class Storage(Protocol):
    """Runs requests, and later hands each completion to `Log.on_event` of the request's owner."""

    def submit(self, request: StorageRequest) -> None:
        """Never blocks, and never completes the request before it returns."""
        ...

    def write_now(self, folder: str, base: int, position: int, batch: Buffer) -> bool:
        """Writes a small batch into an existing segment, without a flush, unless that might have to wait.

        Returns False if the batch is not written, or only in part. The log then submits a `Write` of the same bytes.
        """
        ...


def execute(files: Files, request: StorageRequest) -> Completion:
    """Runs a request. Whatever goes wrong becomes the completion's error: the log waits for a completion."""
    try:
        return Completion(request, request.run(files))
    except (OSError, ZBrokerError) as error:
        return Completion(request, None, error)
    except Exception as error:
        failed = StorageFailed(f"{type(request).__name__} of {request.owner} failed: {error!r}")
        return Completion(request, None, failed)
