"""Tells systemd that a node has started, as sd_notify(3) describes."""

from __future__ import annotations

import os
import socket

from zbroker.broker.interfaces import ReportEvent

SEND_TIMEOUT_S = 5.0


def report_ready(report: ReportEvent) -> None:
    """Ends the start of a unit with `Type=notify`. Does nothing under any other supervisor.

    systemd delays a reload until then. It also kills a node that takes too long, so the caller must not have waited
    for the disk or for other nodes.
    """
    address = os.environ.pop("NOTIFY_SOCKET", "")  # services must not inherit it
    if not address:
        return
    if address.startswith("@"):
        address = "\0" + address[1:]
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
            connection.settimeout(SEND_TIMEOUT_S)
            connection.sendto(b"READY=1", address)
    except OSError as error:
        report("systemd_not_told", error=str(error))
