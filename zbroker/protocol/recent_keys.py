"""Decides whether only a few devices are to blame for the failed records of a pipeline or a bridge. Pure.

If most records fail, the program may be broken. But one broken device that sends very often has the same effect, and
needs another remedy. So this module counts record keys and not records. Each key stands for one *sender*, such as a
device, which gains no weight by repeating itself. A key *fails* from a failed record on, until one of its records is
processed at least `RECOVERY_MS` after its last failure.

`few_fail` blames a few senders, and not the program, if there are several keys, and at most half of them fail, both
among all remembered keys and among the *latest* keys: those that were most recently processed or began to fail. During
the first `START_MS`, while only few keys are known, these proportions are not required. In either case, some record
must itself have been to blame (`last_failed`).

Nodes ask this about records that were set aside, and a bridge about the messages that it has dropped. Times are
monotonic ms.
"""

from __future__ import annotations

from typing import NamedTuple

from zbroker.protocol.messages import KeyOutcomes

KEYS_MAX = 200
KEPT_MS = 3_600_000
"""For how long a silent key counts. Good devices may report far more seldom than a broken one."""
RECOVERY_MS = 10_000
"""A record that is processed this soon after a failure of its key does not clear the key."""
LATEST_MS = 10_000
LATEST_MIN = 9
"""The latest keys are those of the `LATEST_MS` before the last report, or the `LATEST_MIN` newest if that is more."""
START_MS = 5000
"""For how long after the first key other workers and other senders get to be heard."""


class _State(NamedTuple):
    fails: bool
    since: int
    """When the key was last processed, or when it began to fail."""
    heard_at: int


class RecentKeys:
    """The most recent keys of one pipeline or bridge, from all its workers.

    Attributes:
        last_failed: the key of the last record that was itself to blame; empty if there was none.
    """

    def __init__(self) -> None:
        self.last_failed = ""
        self._states: dict[int, _State] = {}
        """By the key's hash, in the order in which they were last heard of."""
        self._first_at: int | None = None
        self._last_at = 0

    def add(self, keys: KeyOutcomes, now: int) -> None:
        """Takes the keys of a report."""
        self.last_failed = keys.last_key or self.last_failed
        if not (keys.processed or keys.failed):
            return
        if self._first_at is None:
            self._first_at = now
        self._last_at = now
        states = self._states
        for key in keys.processed:
            old = states.pop(key, None)
            still_fails = old is not None and old.fails and now < old.heard_at + RECOVERY_MS
            states[key] = old if old is not None and still_fails else _State(False, now, now)
        for key in keys.failed:
            old = states.pop(key, None)
            since = old.since if old is not None and old.fails else now
            states[key] = _State(True, since, now)
        for key in list(states)[:-KEYS_MAX]:
            del states[key]

    def for_next_program(self) -> RecentKeys:
        """Returns the keys to begin with when the program is replaced: only those that do not fail.

        They count until they fail, since good devices may be slower to report than a broken one.
        """
        keys = RecentKeys()
        keys._states = {key: state for key, state in self._states.items() if not state.fails}
        return keys

    def few_fail(self, now: int) -> bool:
        """Returns whether at most half of the keys fail, of all keys and of the latest keys."""
        if self._first_at is None or not self.last_failed:
            return False
        states = [state for state in self._states.values() if state.heard_at > self._last_at - KEPT_MS]
        if now < self._first_at + START_MS and len(states) < LATEST_MIN:
            return True
        # Without the second test, a failure of all senders would hide behind the keys from before it.
        states.sort(key=lambda state: state.since, reverse=True)
        recent = sum(state.since > self._last_at - LATEST_MS for state in states)
        latest = states[: max(recent, LATEST_MIN)]
        return len(states) > 1 and not _most_fail(states) and not _most_fail(latest)


def _most_fail(states: list[_State]) -> bool:
    return 2 * sum(state.fails for state in states) > len(states)
