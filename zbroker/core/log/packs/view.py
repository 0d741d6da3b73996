"""Lets a packed segment, `N.pack`, look like the file `N.log` that it was made from.

The *view* here is a wrapper around `Files`, which rebuilds the original batches for each read. Without it, all code
that reads segments would have to know both forms. The segment has the same name, size and bytes, except for the flush
marks, so positions, indexes and checkpoints stay valid. If both files exist, the plain file counts. The view never
unpacks: whoever changes a segment calls `forms.unpack` first.

Each storage request gets a new view, so threads share nothing, and no read error is remembered. Another thread may
exchange the two files at any moment. One of them always exists, so each call tries the plain file, the packed file,
and the plain file again.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

from zbroker.core.log import durable_file, file_names
from zbroker.core.log.file_names import LOG, packed_path
from zbroker.core.log.files import Files
from zbroker.core.log.packs.file import PackedFile


class PackedFiles:
    """A `Files` that shows packed segments as plain files.

    Attributes:
        stored: the files as they are.
        on_read_error: is called with the path if a read fails in another call than `read`. It may end the request.
    """

    def __init__(self, stored: Files, on_read_error: Callable[[str, OSError], None] = lambda *_: None) -> None:
        self.stored = stored
        self.on_read_error = on_read_error
        self._last: PackedFile | None = None
        """A request works through the segments in turn, so only the last table is kept."""
        self._unreadable: dict[str, PackedFile] = {}

    @property
    def packed_view(self) -> PackedFiles:
        """This view. The wrappers around it pass the attribute on, for `view_of`."""
        return self

    def packed(self, path: str) -> PackedFile | None:
        """Returns the packed file of a segment; None if the segment is plain or missing."""
        packed = self._open(path)
        return None if packed is None or self.stored.size(path) >= 0 else packed

    def stored_path(self, path: str) -> str:
        """Returns the path of the file that holds a segment."""
        return path if self.packed(path) is None else packed_path(path)

    def list(self, folder: str) -> list[str]:
        """Returns the names in a folder, with the plain name for each packed segment."""
        return sorted(set(map(file_names.plain_name, self.stored.list(folder))))

    def size(self, path: str) -> int:
        """Returns a file's size. If read errors hide a segment's size, returns its stored size, and its reads fail."""
        size = self.stored.size(path)
        if size >= 0 or not path.endswith(LOG):
            return size
        with contextlib.suppress(FileNotFoundError):
            if (packed := self._open(path)) is not None:
                return self._plain_size(path, packed)
        return self.stored.size(path)

    def _plain_size(self, path: str, packed: PackedFile) -> int:
        if not packed.is_unreadable:
            return packed.size
        self._unreadable[packed.path] = packed
        self.on_read_error(path, packed.read_error())
        return packed.stored_size

    def read(self, path: str, position: int, length: int) -> bytes:
        """Reads from a file, and rebuilds the batches of a packed segment."""
        try:
            return self.stored.read(path, position, length)
        except FileNotFoundError:
            pass
        with contextlib.suppress(FileNotFoundError):
            if (packed := self._open(path)) is not None:
                return packed.read(position, length)
        return self.stored.read(path, position, length)

    def flush(self, path: str) -> None:
        """Flushes a file in the form that it has."""
        try:
            self.stored.flush(path)
        except FileNotFoundError:
            self.stored.flush(self.stored_path(path))

    def rename(self, old: str, new: str) -> None:
        """Renames a stored file or a folder."""
        self._forget(new)
        self.stored.rename(old, new)

    def remove(self, path: str) -> None:
        """Removes a file, or both forms of a segment."""
        if self._open(path) is None:
            self.stored.remove(path)
            return
        self.stored.remove(packed_path(path))
        durable_file.remove(self.stored, path)

    def _open(self, path: str) -> PackedFile | None:
        if not path.endswith(LOG):
            return None
        path = packed_path(path)
        size = self.stored.size(path)
        if size < 0:
            return None
        if self._last is None or (self._last.path, self._last.stored_size) != (path, size):
            self._last = self._unreadable.get(path) or PackedFile(self.stored, path, size)
        return self._last

    def _forget(self, path: str) -> None:
        self._last = None
        self._unreadable.pop(path, None)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.stored, name)


def view_of(files: Files) -> PackedFiles:
    """Returns the view below a request's files, or a new view of other files. Its reads pass no `watch_reads`."""
    return getattr(files, "packed_view", None) or PackedFiles(files)


def remove_packed_form(files: Files, path: str) -> None:
    """Removes the packed file of a segment, if there is any, once the name of its flushed plain file is on disk.

    Raises:
        OSError: both files are still there.
        StorageFailed: a flush failed.
    """
    stored = view_of(files).stored
    if stored.size(packed_path(path)) >= 0 and stored.size(path) >= 0:
        durable_file.remove_replaced(stored, packed_path(path))
