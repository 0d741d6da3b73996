"""Tells which keys have begun to send values that a view's SQL leaves out, for the finding `view_failing`.

Only the beginning is news. On a topic that many kinds of devices share, some keys always send text in a field that
others use for numbers, and a warning about each such value would never end.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import NamedTuple

import duckdb

from zbroker.data.queries.column_types.other_values import OtherValues
from zbroker.data.queries.left_out import KEY_LENGTH_SHOWN, KEYS_SHOWN
from zbroker.data.queries.scope import Scope
from zbroker.data.views.feed import Feed
from zbroker.data.views.topic_copy import TopicCopy

SHOWN_MS = 3_600_000
SENDERS_MAX = 10_000
"""So many senders are remembered. A forgotten sender counts as new again."""


class _Sender(NamedTuple):
    topic: str
    field: str
    key: str | None


class OtherValueSenders:
    """The keys whose values one query leaves out. Times are in ms since the epoch."""

    def __init__(self, connection: duckdb.DuckDBPyConnection) -> None:
        self._connection = connection
        self._began: dict[_Sender, int] = {}
        """When each sender's first value was left out. The newest entry is the last."""
        self._recent: list[_Sender] = []
        self._searched: dict[str, tuple[TopicCopy | None, dict[int, int]]] = {}
        """By topic, the copy and the offsets up to which it was searched."""

    def search(self, fields: Iterable[tuple[OtherValues, Scope]], feeds: Mapping[str, Feed], now: int) -> None:
        """Finds the senders among the records that are new since the last call."""
        # After a restart, the records' own times keep old values from raising the warning again.
        began = str(now) if self._searched else f"least(epoch_ms(min(_timestamp)), {now})"
        for field, scope in fields:
            rows, parameters = scope.narrowed(f"from ({field.rows}) where {self._is_new(feeds[field.topic])}")
            keys = f"select left(_key, {KEY_LENGTH_SHOWN}), {began} from ({rows}) group by 1"
            sql = f"{keys} order by 1 limit {SENDERS_MAX}"
            for key, time in self._connection.execute(sql, parameters).fetchall():
                self._add(_Sender(field.topic, field.label, key), time)
        for oldest in list(islice(self._began, max(0, len(self._began) - SENDERS_MAX))):
            del self._began[oldest]
        self._searched = {topic: (feed.copy, feed.positions) for topic, feed in feeds.items()}

    def describe(self, now: int) -> str:
        """Returns the warning about the senders that have begun within the last hour; empty if there are none."""
        self._recent = [one for one in self._recent if one in self._began and now < self._began[one] + SHOWN_MS]
        keys = defaultdict(list)
        for topic, field, key in self._recent:
            keys[topic, field].append(key)
        places = [f"the field {field!r} of {topic}, sent {_with(found)}" for (topic, field), found in keys.items()]
        return f"values of another type are left out of {'; and of '.join(places)}" if places else ""

    def _add(self, sender: _Sender, began: int) -> None:
        if sender not in self._began:
            self._began[sender] = began
            self._recent.append(sender)

    def _is_new(self, feed: Feed) -> str:
        """Returns the condition that a record has not been searched."""
        copy, offsets = self._searched.get(feed.topic.name, (None, {}))
        if copy is not feed.copy or not offsets:
            return "true"
        return " and ".join(f"(_partition <> {number} or _offset >= {offset})" for number, offset in offsets.items())


def _with(keys: list[str | None]) -> str:
    named = [key for key in keys if key is not None]
    if not named:
        return "without a key"
    more = " and others" if len(named) > KEYS_SHOWN else ""
    return f"with the key{'s' * (len(named) > 1)} {', '.join(named[:KEYS_SHOWN])}{more}"
