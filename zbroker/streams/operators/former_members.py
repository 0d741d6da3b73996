"""Lets `App.state` show aggregates whose state still has format 3 or 4.

An aggregate's *members* are the results of an earlier window that may still be corrected. Today they are added to the
accumulators at once (`members`). Those formats kept them in rows of their own instead, and added them only for a
result. A worker converts such state when it starts (`task.former_windows`), but `App.state` may read it before that. It
would then show totals that lack the members, so this module adds them to a copy of the accumulators.
"""

from __future__ import annotations

from zbroker.streams.codec import pack, unpack
from zbroker.streams.operators.columns import Accumulators, Aggregates
from zbroker.streams.operators.corrections import CorrectableRows
from zbroker.streams.operators.distinct_sets import DistinctSets
from zbroker.streams.state_store import StateStore


class FormerMembers(CorrectableRows):
    """The members that one aggregate has stored in the old format, by key and time."""

    def __init__(self, store: StateStore, prefix: bytes, aggregates: Aggregates) -> None:
        super().__init__(store, prefix + b"m")
        self._aggregates = aggregates
        self._sets = DistinctSets(store, prefix)

    def on_top_of(self, kept: Accumulators, key: bytes, earliest: int, end: int) -> Accumulators:
        """Returns accumulators with a key's members between two times too."""
        rows = self.between(key, earliest, end) if self.exist else []
        if not rows:
            return kept
        whole: Accumulators = unpack(pack(kept)) if kept else self._aggregates.initial()
        self._aggregates.add_rows(whole, [unpack(member) for _, _, members in rows for member in members])
        for aggregate, accumulator in zip(self._aggregates.all, whole, strict=False):
            if aggregate.is_set:
                self._sets.count_once(accumulator)
        return whole
