"""Turns the rows of a view into problems, for `zbroker notify --view`. Pure.

The view's SQL selects what is wrong, such as the freezers that are too warm. Each row is a problem for as long as it
exists. Its key says which problem it is, so new values cause no new message. That is why a view with *numbered* rows is
refused: their keys are only positions in the result, and do not stay with their rows.

If the view, or a view that it reads, is not up to date, its rows neither begin nor end a problem.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from zbroker.formats.row_versions import VIEW_HEADER
from zbroker.operations.notify.messages import key_text, show_bytes
from zbroker.operations.notify.problems import (
    ALARM,
    NOT_CURRENT,
    TOO_MANY_ROWS,
    UNREADABLE,
    Observation,
    Problem,
    ProblemId,
    combine,
    observe_topic,
)
from zbroker.operations.notify.reporting_nodes import MEMORY_S
from zbroker.operations.notify.tracker import SENTENCE_KEPT

if TYPE_CHECKING:
    from zbroker.client.records import ClusterDescription, Record

ROWS_MAX = 1000
"""More rows are one problem, since their messages would bury all others."""
FIELD_MAX = 100
MISSING = "the view has not run yet; start its `zbroker view run`, send its first records, or correct the name"
NO_VIEW = "it is no view with one partition; name the topic of a `zbroker view run`, or send its records with --topic"
NUMBERED = (
    "its rows are numbered, so a key does not stay with its row; run the view with --key-field for each column that "
    "identifies a row"
)

_NUMBERED_KEY = re.compile(r"all|.+#[0-9]+")
_PLAIN = re.compile(r"[\w.:/+-]+")


class Look(NamedTuple):
    """What one reading of a view has found.

    Attributes:
        outdated: the view itself or one that it reads, if that is not current; else empty.
        refusal: why its rows cannot be used, or empty.
    """

    rows: Sequence[Record] = ()
    outdated: str = ""
    refusal: str = ""


def refusal_of(rows: Sequence[Record], *, is_noted_as_numbered: bool) -> str:
    """Returns why rows cannot be alarms, or an empty text. Only a user of the view's group can read its note."""
    sample = rows[:ROWS_MAX]
    if not all(VIEW_HEADER in dict(row.headers) for row in sample):
        return NO_VIEW
    return NUMBERED if is_noted_as_numbered or any(map(_is_numbered, sample)) else ""


def _is_numbered(row: Record) -> bool:
    key = row.key.decode(errors="replace")
    return bool(_NUMBERED_KEY.fullmatch(key)) and key not in _fields_of(row).values()


def observe_view(view: str, look: Look, cluster: ClusterDescription) -> Observation:
    """Returns the problems of a view, whose cluster has a majority."""
    if look.refusal == MISSING and _is_failing(view, cluster):  # the finding has the cause
        return Observation({}, lambda _name: False)
    readability = observe_topic(view, look.refusal)
    if look.refusal:
        return readability
    if look.outdated:
        return combine([readability, _observe_outdated(view, look.outdated, cluster)])
    covered = {UNREADABLE, TOO_MANY_ROWS}
    # A node that has just started has not missed the worker yet.
    if all(node.uptime is None or node.uptime >= MEMORY_S["view_failing"] for node in cluster.nodes):
        covered.add(NOT_CURRENT)
    if len(look.rows) > ROWS_MAX:
        sentence = f"the view {view} has {len(look.rows):,} rows, and only up to {ROWS_MAX:,} are reported one by one"
        problems = {ProblemId(TOO_MANY_ROWS, view): Problem(sentence)}
    else:
        covered.add(ALARM)
        problems = {
            ProblemId(ALARM, view, key_text(row.key)): Problem(_describe(view, row), unhealthy=False)
            for row in look.rows
        }
    return Observation(problems, lambda name: name.subject == view and name.code in covered)


def _observe_outdated(view: str, cause: str, cluster: ClusterDescription) -> Observation:
    """Returns the problem of a view that is not current, unless a finding has it, with its cause."""
    problems = {}
    if not _is_failing(cause, cluster):
        alarms = "its alarms" if cause == view else f"the alarms of {view}"
        sentence = f"the view {cause} is not up to date, so {alarms} neither begin nor end. Start its worker, or see "
        problems[ProblemId(NOT_CURRENT, view)] = Problem(sentence + "why it fails in its log")
    return Observation(problems, lambda _name: False)


def _is_failing(view: str, cluster: ClusterDescription) -> bool:
    return any((one.code, one.subject, one.unhealthy) == ("view_failing", view, True) for one in cluster.findings)


def _describe(view: str, row: Record) -> str:
    """Returns a row's fields as one line. A line that is cut begins with the key, whose field may be lost."""
    fields = ", ".join(f"{name}={_show(value)}" for name, value in _fields_of(row).items())
    sentence = f"{view}: {fields or show_bytes(row.value, SENTENCE_KEPT)}"
    if len(sentence) > SENTENCE_KEPT:
        sentence = _cut(f"{view}: {key_text(row.key)}: {fields}", SENTENCE_KEPT)
    return sentence


def _fields_of(row: Record) -> dict[str, Any]:
    try:
        fields = json.loads(row.value)
    except (ValueError, RecursionError):
        return {}
    return fields if isinstance(fields, dict) else {}


def _show(value: object) -> str:
    """Returns a value as JSON, or without quotes if it is one word."""
    is_plain = isinstance(value, str) and _PLAIN.fullmatch(value)
    return _cut(str(value) if is_plain else json.dumps(value, ensure_ascii=False), FIELD_MAX)


def _cut(text: str, length_max: int) -> str:
    return text if len(text) <= length_max else f"{text[: length_max - 3]}..."
