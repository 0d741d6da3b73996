"""Lets `zbroker log` see the records that are only in a node's journal, without changing any file.

The journal has copies, called *entries*, of recent writes whose segments may not be flushed. After a power failure,
acknowledged batches may therefore be missing from the segments until the node starts and replays the journal. A command
that read only the segments would miss these records, or report them as damage.

The code that shows and verifies logs reads through `Files`. So this module gives it two substitutes for real files:

- `as_replayed` shows a data folder as it will be after the replay. Reads return the segments' bytes with the missing
  entries laid over them. If a segment has 100 bytes, and an entry has 40 bytes for position 100, the segment seems to
  have 140.
- `as_segments` shows only a journal's own entries, as if they were segment files. That is how a journal is read by
  itself, for example one that was set aside as damaged.

A *run* here is entries that continue each other in one segment, joined into one `Entry` by `frames.read`.
"""

from __future__ import annotations

from typing import Any, cast

from zbroker.core.log import file_names
from zbroker.core.log.files import Files
from zbroker.core.log.journal import frames
from zbroker.core.log.journal.replay import by_segment, fits, unretired
from zbroker.core.log.segment import read_leniently
from zbroker.protocol.batch import read_header


def missing_runs(files: Files, runs: list[frames.Entry]) -> dict[str, list[frames.Entry]]:
    """Returns the runs that a replay would write, by their segment's path, for the segments that it would change.

    That leaves out logs that are replayed already, segments that have all these bytes, and segments into which the runs
    do not fit, because the segment is missing, packed or replaced.
    """
    return {
        path: own
        for path, own in by_segment(unretired(files, runs)).items()
        if fits(files, path, own)
        and any(read_leniently(files, path, run.position, len(run.data)) != run.data for run in own)
    }


def as_replayed(files: Files, missing: dict[str, list[frames.Entry]]) -> Files:
    """Returns the same files, which read as they would after a replay of the `missing_runs`."""
    return cast("Files", _Replayed(files, missing))


class _Replayed:
    """Lays runs over the stored files in `size` and `read`, and passes all other calls on."""

    def __init__(self, files: Files, missing: dict[str, list[frames.Entry]]) -> None:
        self._files = files
        self._missing = missing

    def __getattr__(self, name: str) -> Any:
        return getattr(self._files, name)

    def size(self, path: str) -> int:
        ends = [run.position + len(run.data) for run in self._missing.get(path, ())]
        return max([self._files.size(path), *ends])

    def read(self, path: str, position: int, length: int) -> bytes:
        stored = self._files.read(path, position, length)
        if path not in self._missing:
            return stored
        end = min(position + length, self.size(path))
        data = bytearray(stored.ljust(end - position, b"\0"))
        for run in self._missing[path]:
            first = max(position, run.position)
            behind = min(end, run.position + len(run.data))
            if first < behind:
                data[first - position : behind - position] = run.data[first - run.position : behind - run.position]
        return bytes(data)


def as_segments(runs: list[frames.Entry]) -> Files:
    """Returns read-only files in which each run of entries is a segment in the folder of its log."""
    segments = {}
    for run in runs:
        base = read_header(run.data).base_offset
        segments[file_names.path(run.folder, base, file_names.LOG)] = run.data
    return cast("Files", _Segments(segments))


class _Segments:
    """Files in memory, by path. They have only the methods of `Files` that a reader of segments needs."""

    def __init__(self, contents: dict[str, bytes]) -> None:
        self._contents = contents

    def list(self, folder: str) -> list[str]:
        return sorted(path.rpartition("/")[2] for path in self._contents if file_names.parent(path) == folder)

    def size(self, path: str) -> int:
        return len(self._contents[path]) if path in self._contents else -1

    def read(self, path: str, position: int, length: int) -> bytes:
        return self._contents[path][position : position + length]
