"""Converts the ledger of `zbroker notify`, which has the last message about each problem, to and from its stored form.

The stored form is a list of pairs: a problem's id, and a serial number, whether the problem is open, and a text. Copies
of version 0.28 share the list, and would discard it if an item had a further field. So the other fields of an `Entry`
are stored where those copies accept them:

* The two times follow the sentence in the text. That ending is a stored format, which is never shown and cannot change.
* The count of jobs and the key are JSON in a second item. That item is not open, so no copy sends anything for it. It
  counts only while it has the entry's serial number, since a copy of 0.28 replaces an entry and leaves the second item.

An entry for 20 dead jobs of the queue `mail` is stored as::

    [["queue_dead_jobs", "mail", ""], [7, true, "SENTENCE (since 2027-01-10 09:00:00 UTC; reported at 1799571720)"]]
    [["details", "mail", "queue_dead_jobs"], [7, false, "[20,\\"\\"]"]]
"""

from __future__ import annotations

import contextlib
import re
from typing import NamedTuple

import msgspec

from zbroker.operations.notify.problems import ProblemId
from zbroker.operations.notify.tracker import Entry, Ledger

_DETAILS = "details"
_WITH_TIMES = re.compile(r"(.*) \(since ([^;]*); reported at (\d+)\)", re.DOTALL)


class StoredEntry(NamedTuple):
    """An item of the stored list, without its id."""

    serial: int
    is_open: bool
    text: str = ""


StoredItem = tuple[ProblemId, StoredEntry]


def to_stored(ledger: Ledger) -> list[StoredItem]:
    """Returns the stored form of a ledger."""
    items = []
    for name, entry in ledger.items():
        times = "" if entry.reported_at is None else f" (since {entry.since}; reported at {entry.reported_at})"
        items.append((name, StoredEntry(entry.serial, entry.is_open, entry.sentence + times)))
        if entry.failed_jobs or entry.refused_key:
            details = msgspec.json.encode((entry.failed_jobs, entry.refused_key)).decode()
            items.append((_details_id(name), StoredEntry(entry.serial, False, details)))
    return items


def from_stored(items: list[StoredItem]) -> Ledger:
    """Returns the ledger that any version has stored."""
    stored = dict(items)
    return {name: _entry(one, stored.get(_details_id(name))) for name, one in items if name.code != _DETAILS}


def _entry(stored: StoredEntry, details: StoredEntry | None) -> Entry:
    entry = Entry(*stored)
    if times := _WITH_TIMES.fullmatch(stored.text):
        entry = entry._replace(sentence=times[1], since=times[2], reported_at=int(times[3]))
    if stored.is_open and details is not None and details.serial == stored.serial:
        with contextlib.suppress(msgspec.DecodeError):  # at worst, the problem is reported once more
            failed_jobs, refused_key = msgspec.json.decode(details.text, type=tuple[int, str])
            entry = entry._replace(failed_jobs=failed_jobs, refused_key=refused_key)
    return entry


def _details_id(name: ProblemId) -> ProblemId:
    return ProblemId(_DETAILS, name.subject, name.code)
