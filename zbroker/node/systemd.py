"""Tells systemd that a node has started or reloaded, as sd_notify(3) describes."""

from __future__ import annotations

import os
import socket
from datetime import datetime

from zbroker.core.broker.interfaces import ReportEvent

SEND_TIMEOUT_S = 5.0
STATUS_LENGTH_MAX = 900
"""systemd ignores a message of more than 4096 bytes."""


def report_ready(report: ReportEvent) -> ReportEvent:
    """Ends the start of a unit with `Type=notify`. Does nothing under any other supervisor.

    systemd delays a reload until then. It also kills a node that takes too long, so the caller must not have waited
    for the disk or for other nodes.

    Returns:
        A `report` that also shows each reload's result as the unit's status. A deployment waits for that result, and
        the log's level or destination may hide it.
    """
    address = os.environ.pop("NOTIFY_SOCKET", "")  # services must not inherit it
    _send(address, "READY=1\nSTATUS=started", SEND_TIMEOUT_S, report)

    def show(status: str) -> None:
        line = " ".join(status.split())[:STATUS_LENGTH_MAX]
        _send(address, f"STATUS={datetime.now().astimezone()}: {line}", 0, report)  # the reactor must not block

    def report_with_status(event: str, /, **facts: object) -> None:
        report(event, **facts)
        if event == "services_reloaded":
            show("reloaded `services:`")
        elif event == "services_not_reloaded":
            show(f"nothing was reloaded: {facts['error']}")

    return report_with_status


def _send(address: str, message: str, timeout_s: float, report: ReportEvent) -> None:
    if not address:
        return
    if address.startswith("@"):
        address = "\0" + address[1:]
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
            connection.settimeout(timeout_s)
            connection.sendto(message.encode(errors="replace"), address)
    except OSError as error:
        report("systemd_not_told", error=str(error))
