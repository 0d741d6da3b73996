"""Implements `zbroker.query`, which runs SQL over topics from Python.

This module checks and converts the arguments, and `QuerySession` does the work. DuckDB and pyarrow are optional and
slow to import, so they are loaded only when the function is called.
"""

from __future__ import annotations

import importlib.util
import logging
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from zbroker.base.extras import missing_extra
from zbroker.base.units import parse_size, to_milliseconds
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.python_values import from_pandas, to_python
from zbroker.data.archive.locations import check_location
from zbroker.errors import InvalidRequest
from zbroker.formats.times import now_ms, parse_time
from zbroker.formats.zones import parse_zone
from zbroker.shared.security.keys import KeyOption

if TYPE_CHECKING:
    import duckdb

    from zbroker.data.queries.basis import Basis


def query(
    sql: str,
    parameters: Sequence[Any] | Mapping[str, Any] | None = None,
    *,
    servers: str | Iterable[str] | None = None,
    archive: str | os.PathLike[str] | None = None,
    start: datetime | timedelta | str | None = None,
    until: datetime | timedelta | str | None = None,
    all_versions: bool = False,
    verify: bool = False,
    time_zone: str | None = None,
    memory: int | str | None = None,
    key: KeyOption = None,
    timeout: float = 10.0,
    on_basis: Callable[[Basis], object] | None = None,
) -> duckdb.DuckDBPyRelation:
    """Runs an SQL query on topics, and returns the result. Requires the package's `query` extra.

        frame = zbroker.query("select * from readings where celsius > ?", [90], archive="/mnt/nas/plant").df()

    Each topic is one table, which contains both the archived records and the records in the cluster. A warning is
    written to the `zbroker` logger if records are missing from the result, or if a field is null because its value has
    the wrong type.

    Args:
        sql: one query in DuckDB's SQL.
        parameters: the values for the query's `?` or `$name` placeholders.
        servers: `"host:port"` of one or more nodes, as for `Consumer`.
        archive: the folder or S3 URL that a `parquet:` bridge writes to. Defaults to `ZBROKER_ARCHIVE`. `""` means no
            archive.
        start: include only records at or after this time: a `datetime` (local time if naive), a `timedelta` (that long
            ago), or a string in the format of the `--from` flag, such as `"-1h"` or `"2026-03-03"`. A string is
            interpreted in `time_zone`. After a duration, records more than a year ahead are left out with a warning,
            unless you pass `until`.
        until: include only records before this time, given in the same way.
        all_versions: include replaced records. By default, a query sees the newest record of each key of a compacted
            topic, and the newest version of each window's result.
        verify: before the query runs, check all of the topics' files in the archive. By default, only the parts that
            the query reads are checked.
        time_zone: the zone in which times are read and shown, such as `"Europe/Berlin"`. Defaults to the local zone.
        memory: DuckDB's memory limit, in bytes or as a size such as `"2GiB"`. Above the limit, DuckDB uses temporary
            files. Defaults to 512 MiB.
        key: the path of a key file, as for `Consumer`.
        timeout: seconds to wait for a node's answer.
        on_basis: a function that is called once, before `query` returns, with what the answer rests on. Its argument
            has `summary` (one line of text), `time_zone`, `notes` and `topics`. Each of the topics has `topic`,
            `records`, `first` and `last` (timestamps in ms), `unreadable`, `misfits`, `gaps` and `is_live`.

    Returns:
        A DuckDB relation, with methods such as `df`, `pl`, `to_arrow_reader` and `fetchall`. It contains the records
            that were committed at the time of the call, even if you fetch the result later or more than once. If a
            damaged file is found while you fetch the result, DuckDB raises one of its own exceptions.

    Raises:
        InvalidRequest: the query or an argument is invalid.
        UnknownTopic: neither the cluster nor the archive has a topic that the query uses.
        ServersUnreachable: no node answers, and there is no archive.
    """
    check_extra()
    from zbroker.data.queries.session import QuerySession
    from zbroker.data.queries.topic_table import Selection

    location = os.environ.get("ZBROKER_ARCHIVE", "") if archive is None else os.fspath(archive)
    try:
        if location:
            check_location(location)
        limit = None if memory is None else parse_size(memory)
    except ValueError as problem:
        raise InvalidRequest(str(problem)) from None
    since = _timestamp("start", start, time_zone)
    is_recent = isinstance(start, timedelta) or (isinstance(start, str) and start.startswith("-"))
    session = QuerySession(
        location or None,
        Selection(since, _timestamp("until", until, time_zone), all_versions, verify, is_recent),
        time_zone=time_zone,
        memory=limit,
        note=lambda note: logging.getLogger("zbroker").warning("%s", note),
        on_progress=lambda _text, _done, _total: None,
    )
    try:
        with BatchClient(servers, timeout, key=key) as client:
            result = session.run(client, sql, _plain_parameters(parameters))
        if on_basis is not None:
            on_basis(session.find_basis())
    except BaseException:
        session.close()
        raise
    return result


def check_extra(who: str = "a query") -> None:
    """Raises `InvalidRequest` if a library is missing."""
    if not all(map(importlib.util.find_spec, ("duckdb", "fsspec", "pyarrow"))):
        raise InvalidRequest(missing_extra(who, "query"))


def _plain_parameters(parameters: object) -> list[Any] | dict[str, Any] | None:
    """Returns the parameters as Python's own values, because DuckDB refuses most of NumPy's numbers."""
    if parameters is None:
        return None
    if isinstance(parameters, Mapping):
        return {name: _plain_value(value) for name, value in parameters.items()}
    if not isinstance(parameters, Iterable):
        raise InvalidRequest(f"parameters is a list or a dict; for one placeholder, pass [{parameters!r}]")
    return list(map(_plain_value, parameters))


def _plain_value(value: object) -> Any:
    if isinstance(value, tuple):
        return tuple(map(_plain_value, value))
    return list(map(_plain_value, value)) if isinstance(value, list) else to_python(value)


def _timestamp(name: str, moment: object, time_zone: str | None) -> int | None:
    if moment is None or (name, moment) == ("start", "earliest"):
        return None
    if isinstance(moment, str):
        try:
            return parse_time(moment, now_ms(), parse_zone(time_zone or "local"))
        except ValueError as problem:
            raise InvalidRequest(f"{name}: {problem}") from None
    if isinstance(moment, timedelta):
        moment = datetime.now().astimezone() - abs(moment)
    plain = from_pandas(moment)
    if not isinstance(plain, datetime):
        raise InvalidRequest(f"{name} is a datetime, a timedelta or a text such as '-1h', not {moment!r}")
    return max(0, to_milliseconds(plain))
