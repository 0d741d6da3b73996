"""Lists the Parquet files of a folder that is to be loaded, with the fields that their folders' names give them.

Spark, DuckDB and others write a table as many *parts*. With Hive's partitioning, a column may be only in the paths: all
rows of `site=north/year=2026/0.parquet` have the site "north" and the year 2026. Such a field becomes a number only if
all its values are integers or null, so that it has the same type in all parts.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

import pyarrow as pa
import pyarrow.dataset as ds
import pyarrow.parquet as pq

from zbroker.formats.parquet_file import BadParquet, FolderFields
from zbroker.formats.parquet_tables import data_files

_INTEGER = re.compile(r"0|-?[1-9][0-9]{0,17}")
"""An id such as 007 stays text, as in DuckDB."""
_NULL = "NULL"
_OLD_DUCKDB = re.compile(r"DuckDB($| version v(0|1\.[0-4])\.)")
"""The writers that call a null's folder `NULL`. For all others, that is a text."""


class Part(NamedTuple):
    """A file of a folder."""

    path: Path
    fields: FolderFields


def list_parts(folder: Path) -> list[Part]:
    """Returns a folder's files by name, with 2 before 10. Names that begin with `.` or `_` are left out."""
    root = folder.resolve()
    try:
        # With a schema, pyarrow opens no file. So each file's errors can name that file later.
        found = ds.dataset(root, schema=pa.schema([]), format="parquet").files
        files = data_files(root, list(map(Path, found)))
        paths = sorted((file.relative_to(root) for file in files), key=_natural_order)
        fields = [_fields_in(path) for path in paths]
    except (pa.ArrowException, OSError) as error:
        raise BadParquet(f"the folder cannot be listed ({error})") from None
    if not paths:
        raise BadParquet("the folder has no Parquet files; names that begin with . or _ do not count")
    texts = {name for own in fields for name, value in own.items() if not _is_integer_or_null(value)}
    numbers = {name for own in fields for name, value in own.items() if value not in (None, _NULL)} - texts
    return [Part(folder / path, _typed(own, numbers, root / path)) for path, own in zip(paths, fields, strict=True)]


def _typed(fields: dict[str, str | None], numbers: set[str], file: Path) -> FolderFields:
    """Returns a file's fields with their numbers and nulls. Among numbers, every DuckDB reads `NULL` as null."""
    typed: dict[str, str | int | None] = {}
    for name, text in fields.items():
        if text is None or (text == _NULL and (name in numbers or _is_of_old_duckdb(file))):
            typed[name] = None
        else:
            typed[name] = int(text) if name in numbers else text
    return typed


def _is_of_old_duckdb(file: Path) -> bool:
    try:
        return bool(_OLD_DUCKDB.match(pq.read_metadata(file).created_by or ""))
    except (pa.ArrowException, OSError):  # the load names the file and its fault
        return False


def _fields_in(path: Path) -> dict[str, str | None]:
    names = [unquote(name.partition("=")[0]) for name in path.parent.parts if "=" in name]
    partitioning = ds.HivePartitioning(pa.schema(dict.fromkeys(names, pa.string())))
    values = ds.get_partition_keys(partitioning.parse(f"/{path.as_posix()}"))
    return {name: values.get(name) for name in names}


def _is_integer_or_null(text: str | None) -> bool:
    return text is None or text == _NULL or bool(_INTEGER.fullmatch(text))


def _natural_order(path: Path) -> tuple[list[list[str | int]], str]:
    pieces = (re.split("([0-9]+)", name) for name in path.parts)
    return [[int(piece) if at % 2 else piece for at, piece in enumerate(name)] for name in pieces], path.as_posix()
