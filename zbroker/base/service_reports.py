"""Defines how a service's process reports to the node that has started it, and when a service counts as failing.

A process can be in trouble without ending: a bridge may wait for its database for hours. So it writes *reports* to its
standard output, which the node reads. A report is a line that begins with a *mark*, a prefix that ordinary output does
not have. It says whether a bridge moves records or waits, what is wrong with a server's certificate, or that the
process is alive.

A bridge's report has the word `moved` or `exists`, and then these fields between tabs: the bridge's name, the seconds
and the cause of its wait, its group, the kind and the place of the wait's `Reason`, and the topics that it reads and
writes. Empty fields at the end are left out. Here, the bridge `hall` has moved nothing, and has waited for 45 seconds
(<RS> is the byte 0x1E):

    <RS>zbroker-bridge exists hall<TAB>45<TAB>connection refused

A service that should always run is *failing* once its process has ended `FAILING_ENDS` times without a recovery in
between. It has *recovered* when one process has run for `FAILING_WINDOW_S`, or for only `RECOVERED_S` if the last
processes all ended within `BRIEF_RUN_S`. So after three crashes at the start, 30 seconds without a crash end the
failure. After three crashes that each took a minute, five minutes do. `node.services.history` applies this rule. The
constants are here because the broker and `zbroker notify` need them too.
"""

from __future__ import annotations

from typing import NamedTuple

from zbroker.base.wait_reasons import UNKNOWN, Reason

NAME_VARIABLE = "ZBROKER_SERVICE"
"""The environment variable in which a service's process finds the service's name."""
FAILING_WINDOW_S = 300.0
"""A service has recovered once a process has run for this long. Its earlier ends no longer count."""
BRIEF_RUN_S = 10.0
"""A process that ends sooner has failed at its start, as with a wrong password."""
RECOVERED_S = 30.0
"""Replaces `FAILING_WINDOW_S` if the last ends, up to `FAILING_ENDS` of them, all came within `BRIEF_RUN_S`."""
FAILING_ENDS = 3
"""A service is failing once its process has ended so many times without a recovery in between."""
REPORTS_VARIABLE = "ZBROKER_SERVICE_REPORTS"
"""The environment variable that the node sets if it reads the process's standard output, and wants reports."""
MARK = b"\x1ezbroker-bridge "
CERTIFICATE_MARK = b"\x1ezbroker-certificate "
SIGN_OF_LIFE = b"\x1ezbroker-alive"
"""A process that has written this line once has to repeat it within each `HUNG_S`."""
HUNG_S = 60.0
"""After so long without its next sign of life, a process is restarted."""
WAITING_MAX_S = 300
"""A bridge that has waited for this long causes a finding. The restart of a database or a NAS takes less."""
CAUSE_MAX = 400
"""The length at which a wait's cause, or a certificate's problem, is cut off."""


class Wait(NamedTuple):
    """For how long a bridge has tried in vain, and why.

    Attributes:
        cause: the error's own text, which may have anything in it. Only administrators see it.
        reason: the cause as one of a few fixed sentences, which is safe to show in findings and notifications.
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
    """Returns the certificate's problem in a line; None for any other line.

    A gateway writes dots without a newline as its signs of life, so the line may begin with some.
    """
    line = line.lstrip(b".")
    if not line.startswith(CERTIFICATE_MARK):
        return None
    return line.removeprefix(CERTIFICATE_MARK)[:CAUSE_MAX].decode(errors="replace").strip()
