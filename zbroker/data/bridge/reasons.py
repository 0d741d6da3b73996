"""Builds the `Reason` with which a bridge tells its node why it is waiting. Pure.

A reason has a kind, such as `no_answer`, and a place, such as `db:5432`. It goes into findings, which people see who
may not know the bridge's settings, also in notifications. So the place never has a password or a path.
"""

from __future__ import annotations

import re
from functools import cache

from zbroker.base.wait_reasons import ARCHIVE, CLUSTER, DATABASE, OTHER_SIDE, Reason
from zbroker.data.bridge.settings import End
from zbroker.errors import DiskFull, RequestTimedOut, ServersUnreachable, ZBrokerError

_HOST_AND_PORT = re.compile(r"://(?:[^?]*:\*\*\*@|[^/?@]*@)?([^/?#@]+)(?:[/?#]|$)")


@cache
def place_of(end: End) -> str:
    """Returns an end's host and port, or else what it is. Paths are left out, since everybody may read findings.

    >>> place_of(End("sql", "postgresql://ada:p@ss/word@db:5432/plant")), place_of(End("sql", "sqlite:///plant.db"))
    ('db:5432', 'the database')
    """
    if end.kind == "topic":
        return CLUSTER
    if end.kind == "parquet":
        return ARCHIVE
    # The end's text has no password, whereas a parser of URLs may take a part of an odd password for the host.
    found = None if end.address.startswith("ipc:") else _HOST_AND_PORT.search(str(end))
    if found:
        return found[1]
    return DATABASE if end.kind == "sql" else OTHER_SIDE


def takes_nothing(sink: End) -> Reason:
    """Returns the reason for a sink that neither takes records nor fails."""
    if sink.kind == "topic":
        return Reason("topic_takes_nothing", sink.address)
    return Reason("takes_nothing", place_of(sink))


def cluster_reason(error: ZBrokerError) -> Reason:
    """Returns the reason for an error of the cluster."""
    if isinstance(error, ServersUnreachable | RequestTimedOut):
        return Reason("no_answer", CLUSTER)
    if isinstance(error, DiskFull):
        return Reason("full", CLUSTER)
    return Reason("cluster_error", error.code)
