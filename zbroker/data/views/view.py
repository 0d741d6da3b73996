"""One view: which records it needs, and the steps from new records to written rows."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable
from typing import NamedTuple

import duckdb

from zbroker.base.log_limits import LogLimiter
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.periods import ALWAYS, EARLIEST, Period
from zbroker.client.producer.producer import Producer
from zbroker.data.queries.expressions import may_read_clock
from zbroker.data.queries.json_rows import distinct_names
from zbroker.data.queries.session import explaining_errors
from zbroker.data.queries.statement import syntax_tree
from zbroker.data.views import result, rules, split_check
from zbroker.data.views.cache import limiting_time
from zbroker.data.views.calendar import Calendar
from zbroker.data.views.default_key import grouped_columns
from zbroker.data.views.definition import Definition
from zbroker.data.views.feed import SLICE_S, Feed
from zbroker.data.views.feeds import LOOK_S, Feeds
from zbroker.data.views.late_records import LateRecords
from zbroker.data.views.live_query import InputIsEmpty, LiveQuery
from zbroker.data.views.output import Output, create_topic
from zbroker.data.views.progress import Offsets, Progress, Topics, offsets_of
from zbroker.data.views.result import Rows
from zbroker.data.views.schedule import CLOCK_S, Schedule, widened
from zbroker.errors import InvalidRequest, MessageTooLarge, TopicChanged, UnknownTopic
from zbroker.formats.decimals import headers_for_fields
from zbroker.formats.times import now_ms
from zbroker.protocol import messages

RECHECK_S = 60.0
"""How often a view whose periods differ from the plain query is checked again, and a late record is logged."""
LOSS_SHOWN_S = 86_400.0


class Replaced(Exception):
    """A newer worker writes the view."""


class Messages(NamedTuple):
    """Where a view's lines for the log go."""

    say: Callable[[str], None]
    warn: Callable[[str], None]


class View:
    """One view. The worker calls `plan`, reads the feeds, and calls `refresh`.

    Attributes:
        is_proven: whether this definition has worked before. Until then, an error means that the view is refused.
        is_current: whether the last `refresh` has left nothing to do but to repeat failed periods.
        is_waiting: whether the view waits for a topic's first records.
    """

    def __init__(
        self,
        name: str,
        definition: Definition,
        feeds: Feeds,
        new_producer: Callable[[], Producer],
        messages: Messages,
    ) -> None:
        self.name = name
        self.query = LiveQuery(feeds, definition.sql, definition.time_zone, definition.archive, messages.warn)
        self.is_proven = False
        self.is_current = False
        self.is_waiting = False
        self._definition = definition
        self._feeds = feeds
        self._new_producer = new_producer
        self._messages = messages
        self._calendar = Calendar(self.query.connection, definition.each) if definition.each else None
        self._schedule = self._new_schedule()
        self._progress = Progress(feeds.client, name, definition)
        self._output: Output | None = None
        self._limited: list[str] = []
        self._since = EARLIEST
        self._restored_floor = EARLIEST
        self._may_have_lost_periods = False
        """Whether the topic may have rows of periods whose records are all newer than a restored backup."""
        self._bound: tuple[duckdb.DuckDBPyRelation, Rows] | None = None
        self._follows_clock = may_read_clock(definition.sql) or (definition.has_moving_start and not definition.each)
        self._ticked_at = self._looked_at = self._checked_at = -math.inf
        self._checked_in: Period | None = None
        self._has_news_to_check = True
        self._awaited: tuple[Offsets, set[Period]] | None = None
        """Offsets that are done once some periods are."""
        self._unread_while_replaced: Offsets = {}
        self._counted: Offsets = {}
        """The records below these offsets are in the rows, or have been counted as late."""
        self._may_have_late_records = False
        self._has_unreported_records = False
        self._late: dict[str, LateRecords] = {}
        """By topic, since the last day without a late record."""
        self._late_log = LogLimiter(RECHECK_S)
        self._difference: str | None = None
        self._strays: dict[Period, str] = {}
        self._losses: dict[str, tuple[float, str]] = {}
        """For records that expired unread, and for late records: when the view last found any, and its sentence."""
        self._written_before = 0

    @property
    def error(self) -> Exception | None:
        """Why a period's rows are not up to date."""
        return self._schedule.error

    @property
    def doubt(self) -> str:
        """Why rows may be wrong although the view follows its input; empty if there is no such reason."""
        own = self._difference or next(iter(self._strays.values()), "; ".join(self._recent_losses().values()))
        return "; ".join(filter(None, (own, self.query.doubt)))

    @property
    def written(self) -> int:
        """How many records the view has written since it last took its topic over."""
        return 0 if self._output is None else self._output.written

    def due_at(self) -> float:
        """Returns when the view has something to do, unless records arrive earlier."""
        inputs = self.query.inputs.values()
        if not self.is_current or any(reader.spans or reader.is_reset for _, reader in inputs):
            return -math.inf
        times = [self._feeds.due_at(self.query.feeds), self._schedule.retry_at or math.inf]
        if self._follows_clock and not self.is_waiting:
            times.append(self._ticked_at + CLOCK_S)
        if self._output is not None:
            times.append(self._progress.commit_at())
        return min(times)

    def plan(self) -> list[Feed]:
        """Returns the feeds to read, and tells them which records are needed."""
        self.is_current = False
        definition = self._definition
        if not self.query.inputs:
            self.query.topics_among([])  # a syntax error does not wait for the cluster
            self._progress.look()
            self.is_proven |= self._progress.is_stored
            self.query.open()
        try:
            sources = self._check_sources()
            self._progress.check_group(self.query.inputs)
        except InvalidRequest:
            self.query.close()  # the next attempt looks the topics up again
            raise
        is_limited = definition.each or definition.start
        self._limited = [one.name for one in sources if is_limited and not rules.is_whole(definition, one)]
        now = now_ms()
        since = definition.since(now)
        if since < self._since:  # the machine's clock was set back, so some periods are not final after all
            self._start_over()
        self._since = since
        urgent = None
        if self._calendar is not None and self.is_proven:
            urgent = widened(self._calendar.period_at(now), definition.margin)
        for name in self.query.inputs:
            self.query.ask(name, *((self._since, urgent) if name in self._limited else ()))
        return self.query.feeds

    def refresh(self) -> None:
        """Brings rows up to date for a short while."""
        try:
            if time.monotonic() >= self._looked_at + LOOK_S or self._progress.is_taken:
                self._look()
            self._check_sources()  # a new retention may have deleted records since the plan
            self._take_changes()
            complete = self.query.complete()
            if complete == ALWAYS:
                self._refresh_all()
            elif self.is_proven and self._schedule.ready(now_ms(), complete, time.monotonic()):
                self._refresh_ahead(complete)
        except BaseException:
            self._looked_at = -math.inf
            raise

    def finish(self) -> None:
        """Stores the progress, and waits until readers see all rows."""
        if self._output is not None:
            self._progress.look()
            if not self._progress.is_taken:
                self._progress.commit(self._topics(self._output))
                self._output.wait_for_readers()

    def close(self) -> None:
        """Stops writing, until the next `refresh` takes the topic over again."""
        if self._output is not None:
            self._output.close()
            self._output = None
            self._schedule.touch_all()

    # What has changed ---

    def _check_sources(self) -> list[rules.Source]:
        sources = [rules.source_of(feed.topic, is_archived=bool(feed.archive)) for feed in self.query.feeds]
        rules.check_sources(self.name, self._definition, sources)
        return sources

    def _new_schedule(self) -> Schedule:
        if self._calendar is not None:
            return Schedule(self._calendar.period_at, self._definition.margin)
        schedule = Schedule(lambda _timestamp: ALWAYS, 0)
        schedule.touch(0, 0)
        return schedule

    def _take_changes(self) -> None:
        split = self._split_feeds()
        is_reset = any(reader.is_reset for feed, reader in self.query.inputs.values() if feed in split)
        restored_floor = self._progress.final_rows.restored_floor(split or self.query.feeds)
        if is_reset or restored_floor < self._restored_floor:  # the floor falls if the view's topic is replaced too
            self._start_over()
        self._restored_floor = restored_floor
        if split:
            self._raise_floor(max(self._since, restored_floor, *(feed.floor for feed in split)))
        open_from = self._schedule.open_from()
        for feed, reader in self.query.inputs.values():
            if feed in split:
                for oldest, newest in sorted(reader.spans.values(), reverse=True):
                    self._may_have_late_records |= oldest < open_from
                    self._schedule.touch(oldest, newest)
            elif reader.spans or reader.is_reset:
                self._schedule.touch_all()
            reader.spans.clear()
            reader.is_reset = False
        if self._follows_clock and time.monotonic() >= self._ticked_at + CLOCK_S:
            self._ticked_at = time.monotonic()
            self._schedule.touch_all()

    def _split_feeds(self) -> list[Feed]:
        return [self.query.inputs[name][0] for name in self._limited] if self._calendar else []

    def _topics(self, output: Output) -> Topics:
        return Topics(self.query.feeds, self._split_feeds(), output.topic.topic_id, output.end_offsets)

    def _start_over(self) -> None:
        """Forgets the periods, and has those computed again that have records in the copies."""
        self.close()
        self._schedule = self._new_schedule()
        self._awaited = None
        self._strays.clear()
        for feed, reader in self.query.inputs.values():
            if feed.copy is not None:
                reader.add(feed.copy.all_spans())

    def _raise_floor(self, floor: int) -> None:
        schedule = self._schedule
        before = schedule.open_from()
        schedule.raise_floor(floor)
        if schedule.open_from() > before:
            self._strays = {period: text for period, text in self._strays.items() if not schedule.is_final(period)}
            if self._output is not None:
                self._output.forget_before(schedule.open_from())

    def _report_lost_and_late(self) -> None:
        """Tells of records that no row will ever count."""
        progress = self._progress
        open_from = self._schedule.open_from()
        if self._calendar is None or open_from == EARLIEST:
            return
        for feed in self._split_feeds():
            name = feed.topic.name
            starts = offsets_of([feed], at_start=True)
            if lost := {place: start for place, start in starts.items() if progress.done.get(place, start) < start}:
                progress.done |= lost
                first = self._calendar.describe(progress.refreshed_at) if progress.refreshed_at else "its start"
                loss = (
                    f"records of {name} expired or passed --from before the view had counted them, so rows before "
                    f"{self._calendar.describe(open_from)} may be incomplete; the view was last up to date at {first}"
                )
                self._losses["expired"] = (time.monotonic(), loss)
        if self._may_have_late_records:
            self._may_have_late_records = False
            for feed in self._split_feeds():
                self._count_late_records(feed, open_from)
        if self._has_unreported_records and self._late_log.admits(now=time.monotonic()):
            self._has_unreported_records = False
            ignored = " and ".join(late.describe(name, self._calendar.describe) for name, late in self._late.items())
            self._losses["late"] = (
                time.monotonic(),
                f"ignored {ignored}, because the rows before {self._calendar.describe(open_from)} are final",
            )

    def _count_late_records(self, feed: Feed, open_from: int) -> None:
        assert feed.copy is not None
        ends = offsets_of([feed])
        starts = {place[2]: self._counted.get(place, end) for place, end in ends.items()}
        self._counted |= ends
        if (late := feed.copy.find_older(open_from, starts)) is None:
            return
        if "late" not in self._recent_losses() and not self._has_unreported_records:
            self._late.clear()
        earlier = self._late.get(feed.topic.name)
        self._late[feed.topic.name] = late if earlier is None else earlier.plus(late)
        self._has_unreported_records = True

    def _recent_losses(self) -> dict[str, str]:
        return {kind: text for kind, (at, text) in self._losses.items() if time.monotonic() < at + LOSS_SHOWN_S}

    # Who writes the topic ---

    def _look(self) -> None:
        """Notices a newer worker, and a topic that was deleted or restored."""
        progress = self._progress
        progress.look()
        if progress.is_taken:
            self.close()
            # Beside other views the process goes on, and this view returns if the newer worker does not follow.
            unread = self._unread_while_replaced
            self._unread_while_replaced = offsets_of(self.query.feeds)
            if not any(progress.committed.get(place, end) < end for place, end in unread.items()):
                raise Replaced(f"a newer worker has taken over the view {self.name}; run each view only once")
            progress.turn = None
            progress.done = {}
        self._unread_while_replaced = {}
        if self._output is not None:
            try:
                topic = find_topic(self._feeds.client, self.name)
                if topic.topic_id != self._output.topic.topic_id:
                    raise TopicChanged(self.name)
                rules.check_output(topic, self._definition)
            except (UnknownTopic, TopicChanged):
                self.close()
        self._looked_at = time.monotonic()

    def _find_or_create_topic(self) -> messages.Topic:
        """Returns the view's topic. Raises `UnknownTopic` or `TopicChanged` if the topic is gone with an input."""
        client = self._feeds.client
        with contextlib.suppress(UnknownTopic):
            return find_topic(client, self.name)
        # The copies outlive a lost cluster, and a topic in the new cluster would block its restore.
        for feed in self.query.feeds:
            if find_topic(client, feed.topic.name).topic_id != feed.topic.topic_id:
                raise TopicChanged(f"topic {feed.topic.name!r} was replaced")
        return create_topic(client, self.name)

    def _take_over(self, rows: Rows, since: int) -> Output:
        """Returns the output, after fencing the earlier worker if that has not been done yet."""
        if self._output is not None and self._output.layout == rows.layout:
            return self._output
        self.close()
        self._look()
        client = self._feeds.client
        topic = self._find_or_create_topic()
        rules.check_output(topic, self._definition)
        client.check_write_right(self.name)
        output = Output(self._feeds.cache, self.query.connection, client, topic, rows.layout)
        try:
            output.take_over(self._new_producer, since if self._progress.is_stored else EARLIEST, self._final_before())
            if not self._counted:
                self._resume(output)
            self._progress.take_turn(self._topics(output))
        except BaseException:
            output.close()
            raise
        self._output = output
        self._may_have_lost_periods = any(feed.topic.restored_from for feed in self._split_feeds())
        self.is_proven = True
        return output

    def _resume(self, output: Output) -> None:
        """Takes over how far the last worker has counted, and logs the restores that it has not seen."""
        restored = self._progress.newly_restored(self.query.feeds)
        if restored and any(output.end_offsets()):
            for feed in restored:
                self._messages.warn(feed.describe_replacement())
        # The offsets in a restored topic are those of the backup, and the view may have counted later records.
        self._counted = offsets_of(self.query.feeds) | self._progress.committed | offsets_of(restored)

    def _final_before(self) -> int:
        """Returns the time before which rows with periods cannot be computed again."""
        if self._calendar is not None:
            return self._schedule.open_from()
        return max(self._since, self._restored_floor, *(feed.floor for feed in self.query.feeds))

    # Runs ---

    def _refresh_all(self) -> None:
        schedule = self._schedule
        if self._output is not None and not schedule.due and not self._is_check_due():
            self._delete_lost_periods(self._output)
            self.is_current = True
            self._store_progress(self._output)
            return
        try:
            rows = self._bind()
        except InputIsEmpty as empty:
            if not self.is_waiting:
                self._find_or_create_topic()  # its readers can start meanwhile
                self._messages.say(str(empty))
            self.is_waiting = self.is_current = True
            return
        self.is_waiting = False
        if not self.is_proven:
            if self.query.mistake:
                raise InvalidRequest(self.query.mistake)
            self._check_split(rows)
        with explaining_errors():
            self.query.find_left_out(Period(self._since, ALWAYS.until))
        if self._awaited is None:
            self._awaited = (offsets_of(self.query.feeds), set(schedule.due))
        self._run_periods(rows, ALWAYS)
        if self._output is None and not schedule.due:
            self._take_over(rows, schedule.open_from())
        self.is_current = not schedule.ready(now_ms(), ALWAYS, time.monotonic())
        if self._output is not None:
            self._delete_lost_periods(self._output)
            self._store_progress(self._output)
            if self.is_current and self._is_check_due():
                self._check_split(rows)

    def _refresh_ahead(self, complete: Period) -> None:
        """Computes the present period while the copies still lack older records."""
        try:
            rows = self._bind()
        except (InputIsEmpty, InvalidRequest):
            return  # the older records may bring a missing column
        self._run_periods(rows, complete)

    def _bind(self) -> Rows:
        with limiting_time(self.query.connection):
            choice = self.query.choice
            bound = self.query.bind(self._limited, Period(self._since, ALWAYS.until))
            if self._bound is None or self._bound[0] is not bound:
                if self._bound is not None and (self._bound[0].columns, choice) != (bound.columns, self.query.choice):
                    self._schedule.touch_all()  # as after a new field with `select *`, or a new kind of value
                self._bound = (bound, result.rows_of(bound, self._definition, self._grouped_columns(bound)))
        return self._bound[1]

    def _grouped_columns(self, bound: duckdb.DuckDBPyRelation) -> list[str]:
        if self._definition.key_fields or not self.query.nodes:
            return []
        select = syntax_tree(self.query.connection, self._definition.sql)["statements"][0]["node"]
        return grouped_columns(select, distinct_names(bound.columns), self._feeds.cache.aggregates)

    def _run_periods(self, rows: Rows, complete: Period) -> None:
        deadline = time.monotonic() + SLICE_S
        for runs, period in enumerate(self._schedule.ready(now_ms(), complete, time.monotonic())):
            began = time.monotonic()
            # The present period comes first and may be due in every turn, so it must not use up the turn.
            if runs >= 2 and began > deadline:
                return
            try:
                self._compute(rows, period)
            except InvalidRequest as error:
                if not self.is_proven:
                    raise
                self._fail(period, error, began)
                continue
            try:
                self._write(rows, period)
            except MessageTooLarge as error:
                self._fail(period, error, began)
                continue
            self._schedule.finish(period)
            self._has_news_to_check = True
            if self._awaited is not None:
                self._awaited[1].discard(period)

    def _compute(self, rows: Rows, period: Period) -> None:
        """Fills the table `fresh` with a period's rows."""
        connection = self.query.connection
        seen = widened(period, self._definition.margin)
        with limiting_time(connection):
            self.query.limit(seen & Period(self._since, ALWAYS.until))
            result.store(connection, rows, "fresh")
            result.check_keys(connection, rows, "fresh", period)
            if self._calendar is None:
                return
            # The margins give rows of the neighbouring periods, which those periods' own runs write.
            allowed = Period(self._calendar.period_at(seen.since).since, seen.until)
            self._strays.pop(period, None)
            if stray := result.find_stray(connection, "fresh", allowed):
                self._strays[period] = (
                    f"a row is left out, because its {rows.time_field} is not in the {self._definition.each} of its "
                    f"records; let the result's first date or time follow _timestamp: {stray}"
                )

    def _write(self, rows: Rows, period: Period) -> None:
        with explaining_errors():
            output = self._take_over(rows, period.since)
            try:
                output.write("fresh", period, self._final_before(), headers_for_fields(rows.decimals))
            except MessageTooLarge:
                raise  # the transaction was aborted
            except BaseException:
                self.close()  # it is not known which rows the topic has now
                raise
            self.query.connection.execute("drop table fresh")

    def _delete_lost_periods(self, output: Output) -> None:
        """Deletes the rows of the periods that a restore has left without records. The copies must be complete."""
        if not self._may_have_lost_periods:
            return
        with explaining_errors():
            try:
                first_offset = self._progress.final_rows.first_offset
                output.delete_outside(self._schedule.periods, first_offset, self._final_before())
            except BaseException:
                self.close()  # it is not known which rows the topic has now
                raise
        self._may_have_lost_periods = False

    def _fail(self, period: Period, error: Exception, began: float) -> None:
        if self._calendar is not None:
            error = InvalidRequest(
                f"in the {self._definition.each} from {self._calendar.describe(period.since)}: {error}"
            )
        now = time.monotonic()
        self._schedule.fail(period, error, now - began, now)

    def _store_progress(self, output: Output) -> None:
        """Commits the offsets whose rows are written, even if newer records keep some period due."""
        self._report_lost_and_late()
        progress = self._progress
        due = self._schedule.due
        done = progress.done
        if self._awaited is None or self._awaited[1].isdisjoint(due):
            if not due:
                done = offsets_of(self.query.feeds)
            elif self._awaited is not None:
                done = self._awaited[0]
            self._awaited = None
            if done != progress.done or self.written != self._written_before or not progress.refreshed_at:
                progress.refreshed_at = now_ms()
            self._written_before = self.written
        starts = offsets_of(self.query.feeds, at_start=True)  # a topic may have been replaced meanwhile
        progress.done = {place: done.get(place, start) for place, start in starts.items()}
        # Records that are in the rows are not late when their period becomes final.
        ends = offsets_of(self.query.feeds)
        self._counted = {place: max(self._counted.get(place, end), progress.done[place]) for place, end in ends.items()}
        if time.monotonic() >= progress.commit_at() or progress.final_rows.is_behind(self._split_feeds()):
            self._look()  # a commit would overwrite a newer worker's note
            if output is self._output:
                progress.commit(self._topics(output))

    def _is_check_due(self) -> bool:
        if self._calendar is None or not self._has_news_to_check:
            return False
        is_repeated = self._difference is not None and time.monotonic() >= self._checked_at + RECHECK_S
        return is_repeated or self._checked_in != self._calendar.period_at(now_ms())

    def _check_split(self, rows: Rows) -> None:
        """Compares the last periods with the plain query. A difference refuses a view that is not proven."""
        if self._calendar is None:
            return
        periods = self._schedule.latest(split_check.PERIODS, now_ms())
        try:
            with limiting_time(self.query.connection):
                difference = split_check.find_difference(self.query, rows, periods, self._definition.margin)
        except InvalidRequest as error:
            if not self.is_proven:
                raise
            difference = None if self.error else f"the periods could not be compared with the plain query: {error}"
        if difference and not self.is_proven:
            raise InvalidRequest(difference)
        self._difference = difference
        self._has_news_to_check = False
        self._checked_at = time.monotonic()
        self._checked_in = self._calendar.period_at(now_ms())
