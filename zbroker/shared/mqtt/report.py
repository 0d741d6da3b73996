"""What an MQTT server tells its node: whether it serves, and its metrics. A report is also its sign of life."""

from __future__ import annotations

import msgspec

from zbroker.base.counts import Counts, MetricTable

METRIC_PREFIX = "zbroker_mqtt_"
METRICS: MetricTable = {
    "up": ("1 while the server runs", ""),
    "serving": ("1 while it accepts clients, itself or for the active server", ""),
    "active": ("1 on the active server", ""),
    "connections": ("clients that are connected to the active server", ""),
    "relayed_connections": ("connections that a standby passes on", ""),
    "sessions": ("saved sessions", ""),
    "subscriptions": ("subscriptions", ""),
    "retained_messages": ("retained messages", ""),
    "cpu_seconds_total": ("CPU time; it can use one core", ""),
    "received_messages_total": ("messages from clients that were committed", ""),
    "delivered_messages_total": ("messages that were sent to subscribers", ""),
    "dropped_messages_total": ("messages that were not stored, not retained or not delivered", "cause"),
    "given_up_total": ("sessions and retained messages that have made room at a limit", "kind"),
    "refused_connections_total": ("connections that were refused, or closed for a fault", "cause"),
}
"""Help text and label, by the name after `METRIC_PREFIX`."""


class Crowding(msgspec.Struct, frozen=True):
    """A limit that is nearly reached."""

    limit: str
    """What is limited, such as `saved sessions`."""
    clause: str
    """How much is used and by whom. It follows the words `the MQTT server`."""


class Denial(msgspec.Struct, frozen=True):
    """A user that has lately sent forbidden messages."""

    user: str
    topic: str
    """The MQTT topic of the latest."""
    messages: int
    stored: int
    """How many of them went to the topic for forbidden messages."""


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a running MQTT server."""

    is_serving: bool = False
    """Whether a client that connects here is accepted now, by this server or by the active one."""
    is_active: bool = False
    problem: str = ""
    """Why it does not serve, as a clause, such as `the topic mqtt does not exist`."""
    command: str = ""
    """The command that helps, if there is one."""
    counts: Counts = {}
    """The metrics of `METRICS`, but for the first three."""
    crowdings: tuple[Crowding, ...] = ()
    denials: tuple[Denial, ...] = ()


def encode_report(report: Report) -> bytes:
    """Returns a report as a line for the pipe to the node."""
    return msgspec.json.encode(report) + b"\n"


def decode_report(line: bytes) -> Report | None:
    """Returns the report in a line, behind any dots. None if the line has none, or was cut short."""
    try:
        return msgspec.json.decode(line.lstrip(b"."), type=Report)
    except msgspec.MsgspecError:
        return None


def counts_of(report: Report | None) -> Counts:
    """Returns all metrics of a server. None stands for a server that does not run."""
    state = report or Report()
    flags = {"up": report is not None, "serving": state.is_serving, "active": state.is_active}
    return state.counts | {name: {"": float(flag)} for name, flag in flags.items()}
