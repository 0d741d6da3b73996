"""Implements `zbroker query --follow`: runs a query again whenever its result may have changed.

It uses the same local copies as a view, but writes no topic. The query runs when records have changed, and every second
if it depends on the clock. A result is yielded only if its fingerprint differs from that of the previous one. After
each run, the follower sleeps for long enough to stay within a view's share of the CPU.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator

import duckdb

from zbroker.client.cluster_wait import is_cluster_away
from zbroker.client.periods import ALWAYS
from zbroker.data.archive.store import ArchiveError
from zbroker.data.columns.parts import ColumnsDamaged
from zbroker.data.queries.expressions import may_read_clock
from zbroker.data.queries.session import explaining_errors
from zbroker.data.queries.statement import identifier
from zbroker.data.views.definition import Definition
from zbroker.data.views.feeds import DAMAGES_MAX, LOOK_S, Feeds
from zbroker.data.views.live_query import InputIsEmpty, LiveQuery, visible_at
from zbroker.data.views.schedule import CLOCK_S, pause_after, retry_pause
from zbroker.errors import ZBrokerError
from zbroker.formats.times import now_ms


class Follower:
    """One query. Only `stop` may be called from another thread.

    Args:
        definition: without periods or keys.
        warn: gets the warnings about the query, and why it waits.
    """

    def __init__(self, feeds: Feeds, definition: Definition, warn: Callable[[str], None]) -> None:
        self._feeds = feeds
        self._definition = definition
        self._warn = warn
        self._query = LiveQuery(feeds, definition.sql, definition.time_zone, definition.archive, warn)
        self._follows_clock = may_read_clock(definition.sql) or definition.has_moving_start
        self._is_stopping = False
        self._ran_at = -math.inf
        self._waits_for = ""

    def results(self) -> Iterator[duckdb.DuckDBPyRelation]:
        """Yields each new result, stored so that it can be fetched in any way. An outage only makes it wait."""
        self._query.open()
        shown = None
        pause = 0.0
        damages = 0
        while not self._is_stopping:
            self._feeds.bell.clear()
            cpu_before = time.thread_time()
            is_first = shown is None
            try:
                with explaining_errors():
                    found = self._run_if_due()
            except (ColumnsDamaged, ArchiveError) as error:
                damages += 1
                if damages > DAMAGES_MAX or not self._feeds.is_damage(error):
                    raise
                self._ran_at = -math.inf
            except (InputIsEmpty, ZBrokerError) as error:
                if isinstance(error, ZBrokerError) and not is_cluster_away(error):
                    raise
                self._say_waiting(error)
                pause = retry_pause(pause, 0) if isinstance(error, ZBrokerError) else 0.0
                time.sleep(pause)
            else:
                pause = 0.0
                damages = 0 if found else damages
                if found is not None and found[1] != shown:
                    shown = found[1]
                    yield found[0]
            self._feeds.tidy()
            if self._query.complete() == ALWAYS:
                time.sleep(0 if is_first else pause_after(time.thread_time() - cpu_before))
                self._wait()

    def stop(self) -> None:
        """Has `results` end soon."""
        self._is_stopping = True
        self._feeds.bell.set()
        self._feeds.cache.interrupt()

    def _run_if_due(self) -> tuple[duckdb.DuckDBPyRelation, object] | None:
        """Returns the result and its fingerprint, or None if the result cannot have changed."""
        query = self._query
        visible = visible_at(self._definition, now_ms())
        for name in query.inputs:
            query.ask(name, visible.since)
        for feed in query.feeds:
            self._feeds.read(feed)
        query.fill()
        if query.complete() != ALWAYS or not (query.has_news or time.monotonic() >= self._next_run()):
            return None
        for _, reader in query.inputs.values():
            reader.take_news()
        self._ran_at = time.monotonic()
        result = query.bind(list(query.inputs) if visible != ALWAYS else [], visible, afresh=True)
        self._waits_for = ""
        return self._stored(result)

    def _stored(self, result: duckdb.DuckDBPyRelation) -> tuple[duckdb.DuckDBPyRelation, object]:
        connection = self._query.connection
        numbers = range(1, len(result.columns) + 1)
        table = '"zbroker result"'
        connection.execute(f"drop table if exists {table}")
        result.project(", ".join(f"#{number} as c{number}" for number in numbers)).create(table)
        # The order counts only if the query asks for one.
        is_ordered = any(node.get("type") == "ORDER_MODIFIER" and node["orders"] for node in self._query.nodes)
        cells = ", ".join([*(f"c{number}::varchar" for number in numbers), "rowid::varchar" if is_ordered else "''"])
        digest = connection.execute(f"select sum(hash(to_json([{cells}]))) from {table}").fetchall()
        names = ", ".join(f"c{number} as {identifier(name)}" for number, name in enumerate(result.columns, 1))
        return connection.sql(f"select {names} from {table}"), (result.columns, digest)

    def _next_run(self) -> float:
        is_ticking = self._follows_clock or self._ran_at == -math.inf
        return self._ran_at + CLOCK_S if is_ticking else math.inf

    def _wait(self) -> None:
        due_at = min(self._feeds.due_at(self._query.feeds), self._next_run())
        self._feeds.bell.wait(max(0, min(due_at - time.monotonic(), LOOK_S)))

    def _say_waiting(self, error: Exception) -> None:
        reason = str(error) if isinstance(error, InputIsEmpty) else f"waiting for the cluster: {error}"
        if reason != self._waits_for:
            self._warn(reason)
        self._waits_for = reason
