"""The storage port: what a log asks of its disk.

A log submits requests to a `Storage`, which runs them over `Files` and returns a completion for each. Behind the port,
a node has threads and real files, and a simulation has simulated time and a simulated disk.

A request's lane says what may overtake it. One log has at most one request on `write` and one of its own maintenance on
`flush` outstanding; reads are independent of each other.

========== ===================================================================================================
write      appends, new epochs, truncation, recovery: what must be ordered with appends
flush      what runs beside writes: flushes, checkpoints, deleted segments
read       reads and searches
times      slices of time maps, which must not keep reads waiting
compaction slices of a compaction: there are many, and nothing waits for them
pack       slices of a segment that are read and encoded as packs
metadata   every request of the metadata log, which never waits for other logs' flushes
========== ===================================================================================================
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal, Protocol, TypeVar, cast

import msgspec

from zbroker.core.log import file_names, os_errors
from zbroker.core.log.files import Files
from zbroker.core.log.packs.view import PackedFiles
from zbroker.errors import LimitReached, StorageFailed, ZBrokerError
from zbroker.protocol.batch import Buffer

_Result = TypeVar("_Result")

Lane = Literal["write", "flush", "read", "times", "compaction", "pack", "metadata"]
DiskEvidence = Literal["flushes", "writes", "work", "nothing"]
"""What a completed request shows of the disk: `flushes`, that the disk can flush; `writes`, only that the operating
system takes data; `work`, only that a long request has ended."""


class ReadFailed(Exception):
    """Ends a request at a read error. It is no `OSError`, so that code which skips bad blocks does not catch it."""


class _WatchedFiles:
    def __init__(self, files: Files, on_error: Callable[[str, OSError], None]) -> None:
        self._files = files
        self._on_error = on_error

    def read(self, path: str, position: int, length: int) -> bytes:
        try:
            return self._files.read(path, position, length)
        except OSError as error:
            if os_errors.is_read_error(error):
                self._on_error(path, error)
            raise

    def __getattr__(self, name: str) -> Any:
        return getattr(self._files, name)


class _WatchedLookups:
    def __init__(self, files: Files, optional: str | None) -> None:
        self._files = files
        self._optional = optional

    def list(self, folder: str) -> list[str]:
        return self._look_up(self._files.list, folder)

    def size(self, path: str) -> int:
        return self._look_up(self._files.size, path)

    def _look_up(self, call: Callable[[str], _Result], path: str) -> _Result:
        try:
            return call(path)
        except OSError as error:
            if os_errors.is_read_error(error) and path != self._optional:
                raise read_failed(path, error) from error
            raise

    def __getattr__(self, name: str) -> Any:
        return getattr(self._files, name)


def watch_lookups(files: Files, *, optional: str | None) -> Files:
    """Returns the same files, which raise `ReadFailed` if the disk fails to read a folder or an inode.

    Only a request that can be repeated from any point may use them.

    Args:
        optional: the path of a file whose errors the caller handles.
    """
    return cast("Files", _WatchedLookups(files, optional))


def watch_reads(files: Files, on_error: Callable[[str, OSError], None]) -> Files:
    """Returns the same files, which call `on_error` with the path before they raise a read error."""
    return cast("Files", _WatchedFiles(files, on_error))


def without_bad_blocks(files: Files) -> Files:
    """Returns the same files, which raise `ReadFailed` for a read error."""
    return watch_reads(files, _end_request)


def _end_request(path: str, error: OSError) -> None:
    if not path.endswith(file_names.INDEX):  # an index is rebuilt, and nothing is lost with it
        raise read_failed(path, error) from error


def read_failed(path: str, error: OSError) -> ReadFailed:
    """Returns the exception for a read error, with the advice for the operator."""
    if str(error.filename).endswith(file_names.PACK) and path.endswith(file_names.LOG):
        path = file_names.packed_path(path)
    return ReadFailed(
        f"the disk fails to read {path} ({error.strerror}); the file may be intact, so keep it, and check the disk "
        "with `dmesg`. If the error stays, see docs/guides/disks.md"
    )


class StorageRequest(msgspec.Struct, eq=False, kw_only=True):
    """Work for a storage, which a subclass does in `run`.

    Attributes:
        owner: the folder of the log that submits it, which gets the completion.
        lane: see the module.
        accepts_bad_blocks: the request skips what the disk fails to read. Otherwise a read error ends the request.
        failed_reads: how often that has happened (`read_retries`).
        skipped_error: describes the last read error that it has skipped. If there is one, no damage is certain.
    """

    owner: str
    lane: Lane
    accepts_bad_blocks: bool = False
    failed_reads: int = 0
    skipped_error: str = ""

    def note_skipped(self, path: str, error: OSError) -> None:
        """Notes a read error that does not end the request."""
        if not path.endswith(file_names.INDEX):
            self.skipped_error = str(read_failed(path, error))

    @property
    def may_run_inline(self) -> bool:
        """Whether the reactor may run this itself (`run_inline`): a small write that rarely waits for the disk."""
        return False

    @property
    def shares_flushes(self) -> bool:
        """Whether the request consists of short steps with a flush after each, which many logs can take together."""
        return False

    @property
    def may_cut_segments(self) -> bool:
        """Whether the request may cut, replace or remove batches. It then waits until the journal has none of them."""
        return True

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
    """A request that is done, with its result or its error.

    Attributes:
        is_read_error: the error is a `LimitReached` for a read that has failed. The request can be repeated.
    """

    request: StorageRequest
    result: Any = None
    error: OSError | ZBrokerError | None = None
    is_read_error: bool = False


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
    """Runs a request, which sees packed segments as plain files.

    Whatever goes wrong becomes the completion's error: the log waits for a completion.
    """
    on_read_error = request.note_skipped if request.accepts_bad_blocks else _end_request
    files = watch_reads(PackedFiles(files, on_read_error), on_read_error)
    try:
        return Completion(request, request.run(files))
    except ReadFailed as error:
        return Completion(request, None, LimitReached(str(error)), is_read_error=True)
    except (OSError, ZBrokerError) as error:
        return Completion(request, None, error)
    except Exception as error:
        failed = StorageFailed(f"{type(request).__name__} of {request.owner} failed: {error!r}")
        return Completion(request, None, failed)
