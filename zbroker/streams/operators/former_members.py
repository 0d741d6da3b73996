"""The members of an aggregate as formats 3 and 4 stored them: in `Rows`, and not in the accumulators."""

from __future__ import annotations

from zbroker.streams.codec import pack, unpack
from zbroker.streams.operators.columns import Accumulators, Aggregates
from zbroker.streams.operators.corrections import Rows
from zbroker.streams.operators.distinct_sets import DistinctSets
from zbroker.streams.state_store import StateStore


class FormerMembers(Rows):
    """Lets `App.state` show state that no worker has converted yet (`task.former_windows`)."""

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
