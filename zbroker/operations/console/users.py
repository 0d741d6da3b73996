"""Builds the console's list of users and their clients. Pure.

Each node knows only the clients that have connected to it, so the nodes' answers are joined. Entries with the same
user, address and client id count as one client. The durations in the result are in seconds.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from msgspec.structs import replace

from zbroker.base.units import format_rate
from zbroker.operations.console.forms import visible
from zbroker.protocol.messages import Client, StatusReply, User
from zbroker.shared.security.rights import grants_of, uses_mqtt


def describe_clients(statuses: Mapping[str, StatusReply | None], users: Iterable[User]) -> dict[str, Any]:
    """The data of the event `clients`.

    Args:
        statuses: by node; None of one that has not answered.
        users: those that the visitor may list. They are shown even if no node has heard of them.
    """
    answers = {node: status for node, status in statuses.items() if status}
    seen: dict[tuple[str, str, str], list[tuple[str, Client]]] = {}
    for node, status in answers.items():
        for one in status.client_list or ():
            seen.setdefault((one.user, one.address, one.name), []).append((node, one))
    clients: list[dict[str, Any]] = [
        {"user": user, "address": address, "name": visible(name)}
        | {"nodes": sorted(node for node, one in found if one.connections)}
        | _last_write(one for _, one in found)
        for (user, address, name), found in sorted(seen.items())
    ]
    known = {user.name: user for user in users}
    own: dict[str, list[list[tuple[str, Client]]]] = {name: [] for name in known}
    for (user, _, _), found in seen.items():
        own.setdefault(user, []).append(found)
    slowed = _slowed(answers.values())
    return {
        "clients": clients,
        "users": [
            {"name": name, "connected": sum(any(one.connections for _, one in found) for found in own[name])}
            | _last_write(one for found in own[name] for _, one in found)
            | _rights(known.get(name))
            | {"slowed": slowed.get(name, [])}
            for name in sorted(own)
        ],
        "uptimes": {node: status.uptime / 1000 for node, status in answers.items()},
        "silent_nodes": sorted(node for node, status in statuses.items() if status is None),
    }


def _last_write(clients: Iterable[Client]) -> dict[str, Any]:
    writes = [(one.wrote_ago / 1000, one.topic) for one in clients if one.wrote_ago is not None]
    ago, topic = min(writes, default=(None, None))
    return {"wrote_ago": ago, "topic": topic}


def _rights(user: User | None) -> dict[str, Any]:
    if user is None:
        return {}
    rate = format_rate(user.rate) if user.rate else None
    shown = {"rights": grants_of(replace(user, rate=0)), "writes": bool(user.write), "rate": rate}
    # Nodes see only the MQTT server's key, so they cannot tell whether such a user is connected.
    return shown | {"mqtt": True} if uses_mqtt(user) else shown


def _slowed(statuses: Iterable[StatusReply]) -> dict[str, list[dict[str, Any]]]:
    """By user: how long ago any node has last held back its writing and its reading."""
    newest_last = sorted((one for status in statuses for one in status.slowed), key=lambda one: -one.ago)
    found: dict[str, list[dict[str, Any]]] = {}
    for (user, direction), ago in sorted({(one.user, one.direction): one.ago for one in newest_last}.items()):
        found.setdefault(user, []).append({"direction": direction, "ago": ago / 1000})
    return found
