"""Warns if a bridge's group has a member that delivers elsewhere. The two share the partitions, so each lacks records.

A bridge names its destination in its `client_id`, which the group's description shows. It only warns, since two
addresses may lead to one place, and two programs may be meant to share the work.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import socket
import threading
from collections.abc import Iterable, Iterator

from zbroker.client.admin.admin import Admin
from zbroker.client.network.backoff import Backoff
from zbroker.client.part_names import BRIDGE, BRIDGE_READER_PREFIX
from zbroker.client.records import MemberDescription
from zbroker.client.topic_patterns import matches
from zbroker.data.archive.locations import is_s3
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.settings import BridgeSettings
from zbroker.errors import ZBrokerError

FIRST_PAUSE_S = 0.25
LONGEST_PAUSE_S = 60.0
"""Pauses between two looks double up to this. A member that joins later finds this bridge at its own first look."""
CLIENT_ID_MAX = 255

_USER = re.compile(r"(?<=://)[^/@]*@")
_ON_THIS_MACHINE = re.compile(r"ipc://|:///|://(localhost|127\.[0-9.]+|\[::1\]|0\.0\.0\.0|\[::\]|\*)[:/]")
_SQLITE_FILE = re.compile(r"sql:sqlite[+\w]*:///(.*)", re.DOTALL)


def client_id_of(settings: BridgeSettings) -> str:
    """Returns the name under which a bridge reads. It has no password."""
    if settings.group is None:
        return BRIDGE
    name = f"{BRIDGE_READER_PREFIX}{_destination(settings)}".encode(errors="backslashreplace")
    if len(name) > CLIENT_ID_MAX:
        digest = hashlib.sha256(name).hexdigest()[:8].encode()
        name = name[: CLIENT_ID_MAX - len(digest)] + digest
    return name.decode(errors="ignore")


def describe_copy(settings: BridgeSettings) -> str:
    """Returns the name of a bridge's table, mirror or archive in findings. It has no password."""
    return client_id_of(settings).removeprefix(BRIDGE_READER_PREFIX).removeprefix("table ").removeprefix("topic:")


def _destination(settings: BridgeSettings) -> str:
    place = _USER.sub("", str(settings.sink))
    if settings.sink.kind == "sql":
        place = place.partition("?")[0]
        if file := _SQLITE_FILE.fullmatch(place):
            place = f"sql:sqlite:///{os.path.realpath(file[1])}"
    if settings.sink.kind == "parquet" and not is_s3(settings.sink.address):
        place = f"parquet:{os.path.abspath(settings.sink.address)}"
    if _ON_THIS_MACHINE.search(place):
        place += f" on {socket.gethostname()}"
    if settings.table is not None:
        return f"table {settings.table} of {place}"
    if cluster := settings.to_servers or os.path.basename(settings.to_key or ""):
        return f"{place} at {cluster}"
    return place


def rivals(settings: BridgeSettings, members: Iterable[MemberDescription]) -> set[str]:
    """Returns the clients that take partitions of the bridge's source and deliver elsewhere."""
    source = settings.source.address
    own = client_id_of(settings)

    def reads_the_source(member: MemberDescription) -> bool:
        topics = [*member.topics, *(tp.topic for tp in member.target)]
        return matches(member.topics, source) or any(matches([source], topic) for topic in topics)

    return {member.client for member in members if member.client != own and reads_the_source(member)}


@contextlib.contextmanager
def watching_group(job: BridgeRun, admin: Admin) -> Iterator[None]:
    """Looks at the group's members from a thread, so that a slow coordinator does not hold up records."""
    ended = threading.Event()
    if job.settings.group is not None:
        arguments = (job, admin, job.settings.group, ended)
        threading.Thread(target=_watch, args=arguments, name="zbroker-bridge-group", daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def _watch(job: BridgeRun, admin: Admin, group: str, ended: threading.Event) -> None:
    known: set[str] = set()
    pauses = Backoff(lambda: 0.0, FIRST_PAUSE_S, LONGEST_PAUSE_S, growth=2.0)
    while True:
        try:
            found = rivals(job.settings, admin.describe_group(group).members)
        except ZBrokerError:
            found = known  # the reader reports what is wrong with the cluster
        if ended.is_set():
            return
        for client in sorted(found - known):
            job.warn(
                f"the group {group!r} shares the partitions between this bridge and {client!r}, so each gets only a "
                "part of the records; if both are to get all records, give each its own --group"
            )
        known = found
        if ended.wait(pauses.next()):
            return
