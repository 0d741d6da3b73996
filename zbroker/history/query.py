"""`zbroker.query`. It loads DuckDB only when it is called."""

from __future__ import annotations

import importlib.util
import logging
import os
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from zbroker._util.extras import missing_extra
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
    verify: bool = False,
    time_zone: str | None = None,
    memory: int | str | None = None,
    key: KeyOption = None,
    timeout: float = 10.0,
) -> duckdb.DuckDBPyRelation:
    """Runs SQL over topics. Each topic is one table of its archived and live records. Requires the extra `query`.

        frame = zbroker.query("select * from readings where celsius > ?", [90], archive="/mnt/nas/plant").df()

    If records are missing from the result, or a field is null because of its type, the `zbroker` logger warns.

    Args:
        sql: one query in DuckDB's SQL.
        parameters: the values for its `?` or `$name`.
        servers: `"host:port"` of one or more nodes, as for `Consumer`.
        archive: the folder or S3 URL that a `parquet:` bridge writes to. Defaults to `ZBROKER_ARCHIVE`. `""` means no
            archive.
        start: include only records at or after this time: a `datetime` (local time if naive), or a `timedelta` (that
            long ago).
        until: include only records before this time, given in the same way.
        all_versions: include all records of a compacted topic, instead of the newest record of each key.
        verify: first read all of the topics' files in the archive, and raise an error if a checksum is wrong.
        time_zone: the zone in which times are read and shown, such as `"Europe/Berlin"`. Defaults to the local zone.
        memory: bytes, or a size such as `"2GiB"`, above which DuckDB uses temporary files. Defaults to 512 MiB.
        key: the path of a key file, as for `Consumer`.
        timeout: seconds that a node has to answer.

    Returns:
        A DuckDB relation, with methods such as `df`, `pl`, `to_arrow_reader` and `fetchall`. It contains the records
            that were committed at the time of the call, whenever and however often you fetch it.

    Raises:
        InvalidRequest: the query or an argument is invalid.
        UnknownTopic: neither the cluster nor the archive has a topic that the query uses.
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
        Selection(_timestamp("start", start), _timestamp("until", until), all_versions, verify),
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
        raise InvalidRequest(missing_extra("a query", "query"))


def _timestamp(name: str, time: object) -> int | None:
    if time is None:
        return None
    if isinstance(time, timedelta):
        time = datetime.now().astimezone() - abs(time)
    if not isinstance(time, datetime):
        raise InvalidRequest(f"{name} is a datetime or a timedelta, not {time!r}")
    return max(0, round(time.timestamp() * 1000))
