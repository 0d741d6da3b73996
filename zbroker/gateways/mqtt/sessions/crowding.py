"""Finds the limits that are nearly reached, and names who holds most of each. The node makes findings of that.

At a limit that all clients share, the server refuses clients, or gives up sessions or retained messages. A *crowding*
warns the operator before that: it is a limit of which `CROWDED_PART` is used, with a sentence that names the *culprit*,
the user, host or client that holds most.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from zbroker.gateways.mqtt.holdings import Holder, Holdings, culprit_in, described
from zbroker.gateways.mqtt.sessions.parts import Parts
from zbroker.shared.mqtt.report import Crowding
from zbroker.shared.topics import MIB

CROWDED_PART = 0.75
"""Of a limit."""

_SESSIONS_END = "the largest holder loses absent sessions; `zbroker mqtt forget` deletes them"
_RETAINED_END = "the largest holder loses retained messages; `zbroker mqtt forget` deletes them"
_REFUSAL = "large holders are refused"


class _Use(NamedTuple):
    """A limit. `used` is given if it is not the total of the holdings."""

    name: str
    holdings: Holdings
    limit: int
    consequence: str
    unit: int = 1
    used: int | None = None


def crowdings_of(parts: Parts) -> tuple[Crowding, ...]:
    """Returns the limits of which `CROWDED_PART` is used."""
    found = []
    for name, holdings, limit, consequence, unit, given in _uses(parts):
        used = holdings.total if given is None else given
        if not holdings.total or used < CROWDED_PART * limit:
            continue
        culprit = culprit_in(holdings)
        held = holdings.of(culprit) * used // holdings.total
        clause = (
            f"has {used // unit:,} of {limit // unit:,} {name}, and {held // unit:,} are from {described(culprit)}"
            f"{_example(parts, holdings, culprit)}. At the limit, {consequence}"
        )
        found.append(Crowding(name, clause))
    return tuple(found)


def _uses(parts: Parts) -> Iterator[_Use]:
    limits = parts.limits
    census = parts.changes.census
    subscriptions = parts.subscriptions
    retained = parts.retained.owners
    yield _Use("connections", parts.presence.admission.connected, limits.connections, _REFUSAL)
    yield _Use("saved sessions", census.counts, limits.saved_sessions, _SESSIONS_END)
    yield _Use("MiB of saved sessions", census.sizes, limits.saved_bytes, _SESSIONS_END, MIB)
    yield _Use("subscriptions", subscriptions.counts, limits.subscriptions, _REFUSAL)
    yield _Use(
        "MiB of subscriptions", subscriptions.sizes, limits.subscription_bytes, _REFUSAL, MIB, subscriptions.size
    )
    yield _Use("retained messages", retained.counts, limits.retained_messages, _RETAINED_END)
    yield _Use("MiB of retained messages", retained.sizes, limits.retained_bytes, _RETAINED_END, MIB)


def _example(parts: Parts, holdings: Holdings, culprit: Holder) -> str:
    """Returns a client id or an MQTT topic of the culprit, as a clause, from which to make a call of `forget`."""
    owners = parts.retained.owners
    if holdings is owners.counts or holdings is owners.sizes:
        return f", such as {owners.newest_of(holdings.median())[:200].decode(errors='replace')!r}"
    session = parts.changes.census.most_dispensable(holdings.largest()) if len(culprit) < 3 else None
    return "" if session is None else f", such as client {session.holder[2]!r}"
