"""`zbroker.query`. It loads DuckDB only when it is called."""

from __future__ import annotations

import importlib.util
import logging
import os
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from zbroker.client.admin.batch_client import BatchClient
from zbroker.errors import InvalidRequest
from zbroker.history.locations import check_location
from zbroker.security.keys import KeyOption
from zbroker.units import parse_size

if TYPE_CHECKING:
    import duckdb


def query(
    sql: str,
    parameters: Sequence[Any] | Mapping[str, Any] | None = None,
    *,
    servers: str | Iterable[str] | None = None,
    archive: str | os.PathLike[str] | None = None,
    start: datetime | timedelta | None = None,
    until: datetime | timedelta | None = None,
    all_versions: bool = False,
    time_zone: str | None = None,
    memory: int | str | None = None,
    key: KeyOption = None,
    timeout: float = 10.0,
) -> duckdb.DuckDBPyRelation:
    """Runs SQL over topics, each as one table of its archived and its live records. Needs the extra `query`.

        frame = zbroker.query("select * from readings where celsius > ?", [90], archive="/mnt/nas/plant").df()

    What is missing from the result, or null because of its type, is logged as a warning of the logger `zbroker`.

    Args:
        sql: one query in DuckDB's SQL.
        parameters: the values for its `?` or `$name`.
        servers, key: as for `Consumer`.
        archive: the folder or S3 URL of a bridge to `parquet:`; that in `ZBROKER_ARCHIVE` if left out. `""` is none.
        start, until: only records from this time on, or before it: a `datetime` (naive: local time), or a `timedelta`
            (so long ago).
        all_versions: a compacted topic has all its records, instead of the newest of each key.
        time_zone: in which times are read and shown, such as `"Europe/Berlin"`; the local zone if left out.
        memory: bytes, or a size such as `"2GiB"`, above which DuckDB uses temporary files; 512 MiB if left out.
        timeout: seconds that a node has to answer.

    Returns:
        DuckDB's relation, with methods such as `df`, `pl`, `to_arrow_reader` and `fetchall`. It has the records that
        were committed at the call, however late and however often it is fetched.

    Raises:
        InvalidRequest: the query or an argument is wrong.
        UnknownTopic: neither the cluster nor the archive has a topic.
        ServersUnreachable: no node answers, and there is no archive.
    """
    check_extra()
    from zbroker.history.session import QuerySession
    from zbroker.history.topic_table import Selection

    location = os.environ.get("ZBROKER_ARCHIVE", "") if archive is None else os.fspath(archive)
    try:
        if location:
            check_location(location)
        limit = None if memory is None else parse_size(memory)
    except ValueError as problem:
        raise InvalidRequest(str(problem)) from None
    session = QuerySession(
        location or None,
        Selection(_timestamp("start", start), _timestamp("until", until), all_versions),
        time_zone=time_zone,
        memory=limit,
        note=lambda note: logging.getLogger("zbroker").warning("%s", note),
        on_progress=lambda _text, _done, _total: None,
    )
    try:
        with BatchClient(servers, timeout, key=key) as client:
            return session.run(client, sql, parameters)
    except BaseException:
        session.close()
        raise


def check_extra() -> None:
    """Raises `InvalidRequest` if a library is missing."""
    if not all(map(importlib.util.find_spec, ("duckdb", "pyarrow"))):
        raise InvalidRequest("queries need the extra `query`; in zbroker's folder, run `pip install '.[query]'`")


def _timestamp(name: str, time: object) -> int | None:
    if time is None:
        return None
    if isinstance(time, timedelta):
        time = datetime.now().astimezone() - abs(time)
    if not isinstance(time, datetime):
        raise InvalidRequest(f"{name} is a datetime or a timedelta, not {time!r}")
    return max(0, round(time.timestamp() * 1000))
