"""Encodes and decodes the lines by which a service's process reports to the node that has started it.

The node reads the process's standard output, and recognizes these lines by a mark at their beginning. They say whether
a bridge moves records or waits, what is wrong with a server's certificate, and that the process is alive.
"""

from __future__ import annotations

from typing import NamedTuple

from zbroker.base.wait_reasons import UNKNOWN, Reason

NAME_VARIABLE = "ZBROKER_SERVICE"
"""Has the service's name."""
FAILING_WINDOW_S = 300.0
"""A run of this length ends a service's failure."""
BRIEF_RUN_S = 10.0
RECOVERED_S = 30.0
"""If the last `FAILING_ENDS` runs were shorter than `BRIEF_RUN_S`, as with a wrong password, this length is enough."""
FAILING_ENDS = 3
"""So many ends are a failure, unless the service has recovered in between."""
REPORTS_VARIABLE = "ZBROKER_SERVICE_REPORTS"
"""Is set if the node reads the process's standard output, and wants reports."""
MARK = b"\x1ezbroker-bridge "
CERTIFICATE_MARK = b"\x1ezbroker-certificate "
SIGN_OF_LIFE = b"\x1ezbroker-alive"
"""A process that has written this line has to repeat it."""
HUNG_S = 60.0
"""After so long without its next sign of life, a process is restarted."""
WAITING_MAX_S = 300
"""A wait of this length is a finding. The restart of a database or a NAS takes less."""
CAUSE_MAX = 400
"""Characters of a wait's cause."""


class Wait(NamedTuple):
    """For how long a bridge has tried in vain, and why.

    Attributes:
        cause: the error's own text, which may have anything in it. Only administrators see it.
        reason: the same for findings and notifications.
    """

    seconds: int
    cause: str
    reason: Reason = UNKNOWN


class Report(NamedTuple):
    """What a bridge says of itself. `has_moved` counts since its last report, and `wait` is None if it works.

    Attributes:
        reads, writes: its topic or pattern in the node's cluster; empty if that end is something else.
    """

    bridge: str
    has_moved: bool
    wait: Wait | None
    group: str = ""
    reads: str = ""
    writes: str = ""


def encode_report(
    bridge: str, *, has_moved: bool, wait: Wait | None = None, group: str = "", reads: str = "", writes: str = ""
) -> bytes:
    """Returns the line of a `Report`."""
    fields = [bridge, "", "", group, "", "", reads, writes]
    if wait is not None:
        fields = [bridge, str(wait.seconds), wait.cause[:CAUSE_MAX], group, *wait.reason, reads, writes]
    text = "\t".join(" ".join(field.split()) for field in fields).rstrip("\t")
    return b"%b%b %b\n" % (MARK, b"moved" if has_moved else b"exists", text.encode(errors="replace"))


def decode_report(line: bytes) -> Report | None:
    """Returns the report in a line; None for any other line.

    >>> decode_report(encode_report("hall 1", has_moved=True).rstrip()), decode_report(b"hello")
    (Report(bridge='hall 1', has_moved=True, wait=None, group='', reads='', writes=''), None)
    """
    if not line.startswith(MARK):
        return None
    event, _, text = line.removeprefix(MARK).decode(errors="replace").partition(" ")
    # A line may have fewer fields, and a newer process may write more.
    bridge, seconds, cause, group, kind, place, reads, writes, *_ = text.split("\t") + [""] * 7
    wait = None
    if seconds.isdecimal() and len(seconds) < 12:
        wait = Wait(int(seconds), cause, Reason(kind, place))
    return Report(bridge, event == "moved", wait, group, reads, writes)


def encode_certificate_report(problem: str) -> bytes:
    """Returns the line with a clause about a server's certificate. The clause is empty if all is well."""
    return b"%b%b\n" % (CERTIFICATE_MARK, problem.encode())


def decode_certificate_report(line: bytes) -> str | None:
    """Returns the clause in a line, behind a gateway's signs of life; None for any other line."""
    line = line.lstrip(b".")
    if not line.startswith(CERTIFICATE_MARK):
        return None
    return line.removeprefix(CERTIFICATE_MARK)[:CAUSE_MAX].decode(errors="replace").strip()
