"""What `zbroker mqtt status` shows, from the group and the table. Pure."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from zbroker.client.records import GroupDescription, Record
from zbroker.gateways.mqtt import snapshot
from zbroker.gateways.mqtt.snapshot import (
    RETAINED_PREFIX,
    SESSION_PREFIX,
    SHARE_PREFIX,
    TWINS_KEY,
    SavedSession,
    SavedTwins,
    Twin,
    owner_in,
)


class SessionStatus(msgspec.Struct, frozen=True):
    """A saved session or shared subscription, as of its last save.

    Attributes:
        is_connected: None for a shared subscription.
        backlog: the messages that are listed as waiting, or are not acknowledged.
        has_more: whether further messages wait in the log.
        will: the MQTT topic of its will, if it has one.
        host: from where its client has last connected, if that is known.
    """

    user: str
    client: str
    is_connected: bool | None
    is_persistent: bool
    subscriptions: list[str]
    backlog: int
    has_more: bool
    will: str | None
    host: str | None = None


class Status(msgspec.Struct, frozen=True):
    """The nodes whose servers are active and stand by, and what the snapshot has.

    Attributes:
        duplicate_clients: the client ids that two devices have lately used.
    """

    active: str | None
    standbys: list[str]
    retained: int
    sessions: list[SessionStatus]
    duplicate_clients: list[Twin] = []


def status_of(group: GroupDescription | None, records: Iterable[Record]) -> Status:
    """Returns the status, given the group `_mqtt` if it exists, and the table's records."""
    members = () if group is None else group.members
    active = next((member.instance or member.client for member in members if member.assignment), None)
    standbys = sorted(member.instance or member.client for member in members if not member.assignment)
    retained = 0
    sessions = []
    twins: list[Twin] = []
    for record in records:
        retained += record.key.startswith(RETAINED_PREFIX)
        is_session = record.key.startswith((SESSION_PREFIX, SHARE_PREFIX))
        if is_session and (saved := snapshot.decode(record.value, SavedSession)) is not None:
            sessions.append(_session_status(record.key, saved, has_server=active is not None))
        elif record.key == TWINS_KEY and (listed := snapshot.decode(record.value, SavedTwins)) is not None:
            twins = listed.twins
    sessions.sort(key=lambda session: (session.user, session.client))
    return Status(active, standbys, retained, sessions, twins)


def _session_status(key: bytes, saved: SavedSession, *, has_server: bool) -> SessionStatus:
    user, client = owner_in(key)
    return SessionStatus(
        user=user,
        client=client.decode(errors="replace"),
        is_connected=None if key.startswith(SHARE_PREFIX) else has_server and saved.absent_since is None,
        is_persistent=bool(saved.expiry),
        subscriptions=[subscription.filter.decode(errors="replace") for subscription in saved.subscriptions],
        backlog=sum(len(offsets) for _, offsets in saved.backlog) + sum(bool(one.qos) for one in saved.in_flight),
        has_more=bool(saved.behind),
        will=None if saved.will is None else saved.will.topic.decode(errors="replace"),
        host=saved.host or None,
    )
