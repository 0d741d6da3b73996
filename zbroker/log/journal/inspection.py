"""Reads a journal without a node, for `zbroker log`. Changes nothing."""

from __future__ import annotations

from typing import cast

from zbroker.log import file_names
from zbroker.log.journal import frames
from zbroker.log.journal.replay import unretired
from zbroker.log.segment import read_leniently
from zbroker.log.storage import Files
from zbroker.protocol.batch import read_header


def logs_behind(files: Files, runs: list[frames.Entry]) -> set[str]:
    """Returns the folders of the logs whose segments lack some of the live entries."""
    return {
        run.folder
        for run in unretired(files, runs)
        if files.size(run.path) < 0 or read_leniently(files, run.path, run.position, len(run.data)) != run.data
    }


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
