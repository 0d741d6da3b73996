"""Collects which keys' records an app's pipeline or a bridge has processed, and which have failed. Pure.

A *sender* here is a source of records, such as a device, and is known by its key. If only a few keys fail, those
devices probably send bad data. If all fail, the program is probably wrong. A sample of the keys' hashes goes into the
next report to the nodes (`outcomes`), which decide that. The sample has the lowest hashes, so that a key that sends
often counts no more than any other.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from zlib import crc32

from zbroker.protocol.messages import OUTCOME_KEYS_MAX, KeyOutcomes

RECORDS_MAX = 5000
"""The most records of each outcome whose keys are noted between two reports, so that the cost has a limit."""
KEY_SHOWN = 100


class KeyTally:
    """The keys of one pipeline's or bridge's latest records. One thread notes them, and another calls `take`.

    Attributes:
        room: how many more processed records it looks at before the next report.
    """

    def __init__(self) -> None:
        self.room = RECORDS_MAX
        self._processed: list[int] = []
        self._failed: list[int] = []
        self._last_key = b""
        self._other_malformed = 0
        self._other_raised = 0

    def on_processed(self, keys: Iterable[bytes | None]) -> None:
        """Notes the keys of records that were not set aside. It leaves the keys unread for which it has no room."""
        noted = list(islice(keys, max(0, self.room)))
        self.room -= len(noted)
        self._processed.extend(map(crc32, filter(None, noted)))

    def on_failed(self, key: bytes | None, *, has_raised: bool = False) -> None:
        """Notes a record that was set aside. `key` is None if the record has none, or is not itself to blame."""
        if key:
            self._last_key = key
            if len(self._failed) < RECORDS_MAX:
                self._failed.append(crc32(key))
        elif has_raised:
            self._other_raised += 1
        else:
            self._other_malformed += 1

    def take(self) -> KeyOutcomes:
        """Returns the keys since the last call, and the counts since the start."""
        processed, self._processed = self._processed, []
        failed, self._failed = self._failed, []
        self.room = RECORDS_MAX
        failing = set(failed)
        # The lowest hashes are a fair sample, however often each key sends.
        sample = sorted(failing.union(processed))[:OUTCOME_KEYS_MAX]
        return KeyOutcomes(
            processed=[key for key in sample if key not in failing],
            failed=[key for key in sample if key in failing],
            last_key=self._last_key[:KEY_SHOWN].decode(errors="replace") if failing else "",
            other_malformed=self._other_malformed,
            other_raised=self._other_raised,
        )
