"""Reads a journal without a node, for `zbroker log`. Changes nothing."""

from __future__ import annotations

from typing import Any, cast

from zbroker.core.log import file_names
from zbroker.core.log.files import Files
from zbroker.core.log.journal import frames
from zbroker.core.log.journal.replay import by_segment, fits, unretired
from zbroker.core.log.segment import read_leniently
from zbroker.protocol.batch import read_header


def missing_runs(files: Files, runs: list[frames.Entry]) -> dict[str, list[frames.Entry]]:
    """Returns the entries by which a replay would change segments, by the segments' paths."""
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
    def __init__(self, contents: dict[str, bytes]) -> None:
        self._contents = contents

    def list(self, folder: str) -> list[str]:
        return sorted(path.rpartition("/")[2] for path in self._contents if file_names.parent(path) == folder)

    def size(self, path: str) -> int:
        return len(self._contents[path]) if path in self._contents else -1

    def read(self, path: str, position: int, length: int) -> bytes:
        return self._contents[path][position : position + length]
