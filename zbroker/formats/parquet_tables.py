"""Recognises the folders of Delta, Iceberg and Hudi tables, and refuses those whose files are not the table's rows.

These formats keep replaced and uncommitted files beside the others, and only their logs tell them apart. This module
never chooses among the files. It reads just enough of a log to prove that all of them *count*, which means that their
rows are the table's current rows, and refuses if it cannot. Otherwise, `zbroker produce --parquet FOLDER` would
silently load rows that were deleted or replaced.
"""

from __future__ import annotations

import gzip
import re
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import unquote

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq

from zbroker.formats.parquet_file import BadParquet

_DELTA_COMMIT = re.compile(r"([0-9]{20})\.json")
_DELTA_CHECKPOINT = re.compile(r"([0-9]{20})\.checkpoint\.(?:.+\.)?(?:parquet|json)")
_ICEBERG_METADATA = re.compile(r"(?:v([0-9]+)|([0-9]+)-[-0-9a-f]{36})(?:\.gz)?\.metadata\.json(?:\.gz)?")
_HUDI_INSTANT = re.compile(r"([0-9]+)(?:_[0-9]+)?\.(commit|deltacommit|replacecommit)")
"""A completed write. From Hudi 1.0 on, the time of its completion follows the time of its start."""


class _Format(NamedTuple):
    """A table format. Each function takes the folder that may be a table's root.

    Attributes:
        all_count: also takes the folder to load, and the table's files in it.
        export: returns how to save the table's rows as plain Parquet.
    """

    name: str
    is_table: Callable[[Path], bool]
    all_count: Callable[[Path, Path, list[Path]], bool]
    export: Callable[[Path], str]


def data_files(folder: Path, files: list[Path]) -> list[Path]:
    """Returns a folder's files without those of a table's log. All paths are absolute.

    A table may be the folder, lie in it, or contain it.

    Raises:
        BadParquet: a table's log does not show that all its files count.
    """
    below: dict[Path, list[Path]] = defaultdict(list)
    for file in files:
        for parent in file.parents:
            below[parent].append(file)
    of_logs: set[Path] = set()
    for root, own in below.items():
        for table_format in _FORMATS:
            if table_format.is_table(root):
                of_logs.update(below.get(root / "metadata", ()) if table_format is _ICEBERG else ())
                _check(table_format, root, folder, [file for file in own if file not in of_logs])
    return [file for file in files if file not in of_logs]


def _check(table_format: _Format, root: Path, folder: Path, files: list[Path]) -> None:
    try:
        if table_format.all_count(root, folder, files):
            return
        problem = "does not show that all rows of its files count"
    except (OSError, EOFError, ValueError, zlib.error, pa.ArrowException) as error:
        problem = f"cannot be read ({error})"
    raise BadParquet(
        f"the log of the {table_format.name} table {root} {problem}, so replaced or deleted rows might be loaded; "
        f"export the table {table_format.export(root)}, and load rows.parquet"
    )


# Delta ---


class _DeltaFile(msgspec.Struct, rename="camel"):
    """A file that an action names by a URI. A deletion vector marks some of its rows as deleted."""

    path: str
    deletion_vector: Any = None


class _DeltaAction(msgspec.Struct):
    add: _DeltaFile | None = None
    remove: _DeltaFile | None = None
    sidecar: _DeltaFile | None = None


def _all_count_in_delta(root: Path, folder: Path, files: list[Path]) -> bool:
    present: dict[str, _DeltaFile] = {}
    for actions in _delta_versions(root / "_delta_log"):
        # A version's actions have no order, and it may remove a file to add it with another deletion vector.
        for action in actions:
            if action.remove:
                present.pop(unquote(action.remove.path), None)
        present |= {unquote(action.add.path): action.add for action in actions if action.add}
    if any(":/" in name or name.startswith("/") for name in present):  # a shallow clone has its files elsewhere
        return False
    in_folder = {root / name: file for name, file in present.items() if (root / name).is_relative_to(folder)}
    return in_folder.keys() == set(files) and not any(file.deletion_vector for file in in_folder.values())


def _delta_versions(log: Path) -> Iterator[list[_DeltaAction]]:
    """Yields the actions of the newest checkpoint, and those of each later commit. A missing commit is an error."""
    paths = sorted(log.iterdir())
    checkpoints = {path: int(found[1]) for path in paths if (found := _DELTA_CHECKPOINT.fullmatch(path.name))}
    commits = [int(found[1]) for path in paths if (found := _DELTA_COMMIT.fullmatch(path.name))]
    start = max(checkpoints.values(), default=-1)
    actions = [action for path, version in checkpoints.items() if version == start for action in _delta_actions(path)]
    sidecars = [log / "_sidecars" / Path(unquote(action.sidecar.path)).name for action in actions if action.sidecar]
    yield actions + [action for path in sidecars for action in _delta_actions(path)]
    for version in range(start + 1, max(commits, default=-1) + 1):
        yield _delta_actions(log / f"{version:020}.json")


def _delta_actions(path: Path) -> list[_DeltaAction]:
    if path.suffix == ".json":
        return msgspec.json.Decoder(_DeltaAction).decode_lines(path.read_bytes())
    with pq.ParquetFile(path) as file:
        rows = file.read(["add.path", "add.deletionVector", "sidecar.path"]).to_pylist()
    return msgspec.convert(rows, list[_DeltaAction])


# Iceberg ---


class _IcebergSnapshot(msgspec.Struct, rename="kebab"):
    snapshot_id: int
    summary: dict[str, str] = {}


class _IcebergMetadata(msgspec.Struct, rename="kebab"):
    current_snapshot_id: int | None = None
    snapshots: list[_IcebergSnapshot] = []


def _iceberg_metadata(root: Path) -> Path | None:
    """Returns the metadata file with the highest version, or None if the folder is no Iceberg table."""
    versions = {
        path: int(found[1] or found[2])
        for path in sorted((root / "metadata").glob("*.metadata.json*"))
        if (found := _ICEBERG_METADATA.fullmatch(path.name))
    }
    return max(versions, key=versions.__getitem__, default=None)


def _all_count_in_iceberg(root: Path, _folder: Path, _files: list[Path]) -> bool:
    """Compares the table's files with the totals of its snapshot. The lists of the files themselves are in Avro."""
    path = _iceberg_metadata(root)
    assert path is not None
    content = path.read_bytes()
    metadata = msgspec.json.decode(gzip.decompress(content) if ".gz" in path.name else content, type=_IcebergMetadata)
    summary = next((one.summary for one in metadata.snapshots if one.snapshot_id == metadata.current_snapshot_id), {})
    sizes = [file.stat().st_size for file in root.rglob("[!._]*.parquet") if file.parent != path.parent]
    return (
        summary.get("total-delete-files") == "0"
        and summary.get("total-data-files") == str(len(sizes))
        and summary.get("total-files-size") == str(sum(sizes))
    )


# Hudi ---


def _all_count_in_hudi(root: Path, _folder: Path, files: list[Path]) -> bool:
    """Goes by names: a file is called ID_TOKEN_INSTANT.parquet, and replaces the earlier files with its id."""
    log = root / ".hoodie"
    names = [path.name for path in (*log.iterdir(), *log.glob("timeline/*"))]
    instants = {found[1]: found[2] for found in map(_HUDI_INSTANT.fullmatch, names) if found}
    groups = {(file.parent, file.name.partition("_")[0]) for file in files}
    return (
        set(instants.values()) == {"commit"}  # the other kinds write changes into hidden files, or drop whole files
        and len(groups) == len(files)
        and all(file.stem.rpartition("_")[2] in instants for file in files)
    )


_DELTA = _Format(
    "Delta",
    lambda root: (root / "_delta_log").is_dir(),
    _all_count_in_delta,
    lambda root: f"in Python with `polars.scan_delta({str(root)!r}).sink_parquet('rows.parquet')`",
)
_ICEBERG = _Format(
    "Iceberg",
    lambda root: _iceberg_metadata(root) is not None,
    _all_count_in_iceberg,
    lambda root: f"in Python with `polars.scan_iceberg({str(_iceberg_metadata(root))!r}).sink_parquet('rows.parquet')`",
)
_HUDI = _Format(
    "Hudi",
    lambda root: (root / ".hoodie").is_dir(),
    _all_count_in_hudi,
    lambda root: f"in PySpark with `spark.read.format('hudi').load({str(root)!r}).write.parquet('rows.parquet')`",
)
_FORMATS = (_DELTA, _ICEBERG, _HUDI)
