"""How a bridge that runs as a service tells its node that it has moved messages: by marked lines in its output."""

from __future__ import annotations

NAME_VARIABLE = "ZBROKER_SERVICE"
"""Has the service's name."""
REPORTS_VARIABLE = "ZBROKER_SERVICE_REPORTS"
"""Is set if the node reads the process's standard output, and wants reports."""
MARK = b"\x1ezbroker-bridge "


def encode_report(bridge: str, *, has_moved: bool) -> bytes:
    """Returns the line which says that a bridge has moved messages, or only that it exists."""
    name = " ".join(bridge.split()).encode(errors="replace")
    return b"%b%b %b\n" % (MARK, b"moved" if has_moved else b"exists", name)


def decode_report(line: bytes) -> tuple[str, bool] | None:
    """Returns a report's bridge and whether it has moved messages; None for any other line.

    >>> decode_report(encode_report("hall 1", has_moved=True).rstrip()), decode_report(b"hello")
    (('hall 1', True), None)
    """
    if not line.startswith(MARK):
        return None
    event, _, name = line.removeprefix(MARK).partition(b" ")
    return name.decode(errors="replace"), event == b"moved"
