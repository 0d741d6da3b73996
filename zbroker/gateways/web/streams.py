"""Produces one client's stream of server-sent events, with an event for each record.

An event's id is the bookmark behind its record. A browser sends the last id back when it reconnects, and so continues
without a loss. Missing records are reported by an event `gap`, and no id beyond a gap is sent before that event.

A *tail* fetches the newest records of a partition once for all streams of one user. A stream fetches only what the
tails do not have: its beginning, and whatever it has fallen behind by. For each partition it has a *lane*, which here
is its position, or *cursor*, together with the tail. A lane takes records from the tail only while it is *in step*: its
position was checked against the log since the tail last met a gap. Otherwise the same offset might mean another record.

While the cluster is away, the stream waits, because `EventSource` gives up after an error status.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from time import monotonic

import msgspec

from zbroker.client.topic_patterns import is_pattern, matches
from zbroker.errors import InvalidRequest, TopicRestoring, UnknownTopic, ZBrokerError, clone_error
from zbroker.gateways.reading.partitions import FETCH_BYTES, for_each
from zbroker.gateways.reading.positions import NONE, Gap
from zbroker.gateways.reading.reading import aside
from zbroker.gateways.reading.spans import Span
from zbroker.gateways.web.availability import Reason
from zbroker.gateways.web.cursors import Cursor, locate, partitions_of
from zbroker.gateways.web.login import Login
from zbroker.gateways.web.pages import Source
from zbroker.gateways.web.parameters import Choices
from zbroker.gateways.web.shared_keys import merge_rank
from zbroker.gateways.web.snapshots import Snapshots
from zbroker.gateways.web.tails import RETRY_S, gathering_pause
from zbroker.protocol.messages import MetadataReply, Topic, TopicSchema

Write = Callable[[bytes], Awaitable[None]]

PARTITIONS_MAX = 256
"""The most partitions of one stream. An event's id has a position for each, and has to fit into a request's header."""
WRITE_BYTES = 256 << 10
"""A stream writes when it has so much, and reads on only once the connection has taken it."""
READ_RECORDS_MAX = 2000
INLINE_BYTES_MAX = 16 << 10
"""Of records that are filtered on the event loop, where that is quicker than asking a thread."""
RECONNECT_MS = 1000
LAG_MAX_S = 2.0
"""A stream is current if it sends a record within this time."""


def event(name: str, data: object) -> bytes:
    """Returns an event that is no record."""
    return b"event: %b\ndata: %b\n\n" % (name.encode(), msgspec.json.encode(data))


def _repeat_if_away(error: ZBrokerError, repeat: Callable[[], None]) -> None:
    """Has `repeat` called soon if an error ends once the cluster is back or the metadata are newer. Else raises it."""
    if not error.retriable:
        raise error
    asyncio.get_running_loop().call_later(RETRY_S, repeat)


class _Lane:
    """A stream's cursor in one partition, beside that partition's tail.

    Attributes:
        generation: the tail's generation in which the cursor's position was last found to be in the log.
    """

    def __init__(self, login: Login, cursor: Cursor, on_news: Callable[[_Lane], None]) -> None:
        self.cursor = cursor
        self.generation = NONE
        self._login = login
        self._listener = partial(on_news, self)
        self.tail = login.follow(cursor.reader.topic, cursor.reader.partition, self._listener)

    def close(self) -> None:
        self._login.unfollow(self.cursor.reader.topic, self.cursor.reader.partition, self.tail, self._listener)

    def update(self, topic: Topic) -> None:
        """Takes the topic's present description, whose schema may be new."""
        self.cursor.reader.topic = topic
        self.tail.reader.topic = topic

    def has_reached(self, offset: int) -> bool:
        """Returns whether the stream has all wanted records before an offset."""
        return self.cursor.is_finished or (self.is_in_step() and self.cursor.position.offset >= offset)

    def is_in_step(self) -> bool:
        """Returns whether the cursor's offsets mean the same records as the tail's."""
        if not self.cursor.is_located or self.cursor.progress.snapshot_end != NONE:
            return False
        if self.cursor.position == self.tail.position:
            self.generation = self.tail.generation
        return self.generation == self.tail.generation


class Stream:
    """Follows topics, given by names and patterns, for one client. `close` ends it."""

    def __init__(self, login: Login, names: list[str], choices: Choices) -> None:
        self._login = login
        self._names = names
        self._choices = choices
        self._bookmark = choices.bookmark
        self._snapshots = Snapshots(login, choices)
        self._is_open = False
        self._lanes: dict[tuple[str, int], _Lane] = {}
        """By topic id and partition."""
        self._planned_for: MetadataReply | None = None
        self._with_news: dict[_Lane, None] = {}
        self._woken = asyncio.Event()
        self._output = bytearray()
        self._is_id_due = False
        self._is_catching_up = True
        login.watchers[self._woken.set] = None

    def close(self) -> None:
        """Leaves the tails."""
        del self._login.watchers[self._woken.set]
        while self._lanes:
            self._lanes.popitem()[1].close()

    def send_id_soon(self) -> None:
        """Has the id sent without a record. A filter may pass none for days, while retention deletes the position."""
        self._is_id_due = True
        self._woken.set()

    async def open(self) -> None:
        """Finds the topics and where the stream begins. It can be called again after the cluster was away."""
        await self._login.refresh()
        is_new = not self._bookmark.has_begun
        given_id = self._bookmark.format()
        gaps = await self._plan()
        if is_new:
            await self._locate_new()
            self._choices.pin_latest()
            self._unpin_if_located()
            self._bookmark.has_begun = True
        elif self._bookmark.passed_from is not None:  # no id may have the positions that have passed records
            await for_each([lane.cursor for lane in self._lanes.values()], Cursor.locate)
        elif self._choices.until is not None:  # or its end would look as if the client had all records
            missing = [name for name in self._names if self._bookmark.has(name) and name not in self._login.topics]
            gaps += [Gap(name, None, "topic_deleted", f"topic {name!r} was deleted") for name in missing]
            # Resumed last values can move the end of a partition that looks finished.
            cursors = [lane.cursor for lane in self._lanes.values()]
            await for_each([cursor for cursor in cursors if self._snapshots.is_wanted(cursor.progress)], Cursor.locate)
        # An id that lies behind a gap must not reach the client before the gap does.
        first_id = given_id if gaps else self._bookmark.format()
        self._output += b"id: %b\nretry: %d\n\n" % (first_id, RECONNECT_MS)
        self._add_gaps(gaps)
        self._is_open = True

    def _unpin_if_located(self) -> None:
        if self._bookmark.opened_at is not None and all(lane.cursor.is_located for lane in self._lanes.values()):
            self._bookmark.opened_at = None

    async def why_not_current(self, write: Write) -> Reason | None:
        """Returns None if all partitions serve, and the records that they had at this call have been written."""
        was_open = self._is_open
        topics = [topic for topic in self._login.topics.values() if matches(self._names, topic.name)]
        readers = [lane.cursor.reader for lane in self._lanes.values()]
        partitions = [(reader.topic, reader.partition) for reader in readers]
        reason, ends, failing_views = await self._login.availability.check(partitions)
        if reason is not None:
            return reason
        is_missing = any(not is_pattern(name) and name not in self._login.topics for name in self._names)
        if is_missing or any(topic.restoring or topic.name in failing_views for topic in topics):
            return "unavailable"
        if not was_open:
            return "catching_up"
        deadline = monotonic() + LAG_MAX_S
        while not all(lane.has_reached(ends.get(place, 0)) for place, lane in self._lanes.items()):
            if monotonic() > deadline:
                return "catching_up"
            await asyncio.sleep(RETRY_S)
        await self._flush(write)
        return None

    async def _locate_new(self) -> None:
        cursors = [lane.cursor for lane in self._lanes.values()]
        try:
            # A partition without a leader is located when it has one, and does not keep the others waiting.
            led = [cursor for cursor in cursors if cursor.reader.topic.partitions[cursor.reader.partition].leader]
            await locate(led if self._choices.last is None else cursors, self._choices)
        except ZBrokerError:
            if self._choices.last is not None:
                for cursor in cursors:
                    cursor.progress.position = None
            raise

    async def run(self, write: Write) -> None:
        """Sends events until the stream has reached its end or its limit. Raises `ZBrokerError` if it cannot go on."""
        while not self._is_finished():
            if self._is_id_due:
                self._is_id_due = False
                self._output += b"id: %b\n\n" % self._bookmark.format()
            await self._flush(write)
            if not self._is_catching_up:
                await asyncio.sleep(gathering_pause(len(self._login.watchers)))
            await self._woken.wait()
            self._woken.clear()
            try:
                await self._take_news(write)
            except ZBrokerError:
                await self._flush(write)
                raise
        self._bookmark.is_finished = True
        self._output += b"id: %b\n%b" % (self._bookmark.format(), event("end", {}))
        await self._flush(write)

    def _is_finished(self) -> bool:
        if self._is_at_limit():
            return True
        return self._choices.until is not None and all(lane.cursor.is_finished for lane in self._lanes.values())

    def _is_at_limit(self) -> bool:
        return self._choices.limit is not None and self._bookmark.sent >= self._choices.limit

    async def _flush(self, write: Write) -> None:
        if self._output:
            data = bytes(self._output)
            self._output.clear()
            await write(data)

    # Topics ---

    async def _plan(self) -> list[Gap]:
        """Gives each partition that the stream covers now a lane. Returns the gaps that this causes."""
        metadata = self._login.metadata
        topics = await self._readable_topics()
        numbers = {topic.name: partitions_of(topic, self._choices) for topic in topics}
        count = sum(len(topic.partitions) for topic in topics)
        if count > PARTITIONS_MAX:
            raise InvalidRequest(f"these topics have {count} partitions, and a stream covers at most {PARTITIONS_MAX}")
        gaps = await self._drop_lanes(topics)
        for topic in topics:
            gaps += self._bookmark.attach(topic)
            for number in numbers[topic.name]:
                if (topic.topic_id, number) not in self._lanes:
                    cursor = Cursor(self._login, topic, number, self._choices, self._snapshots)
                    lane = _Lane(self._login, cursor, self._on_news)
                    self._lanes[topic.topic_id, number] = lane
                    self._on_news(lane)
                self._lanes[topic.topic_id, number].update(topic)
        self._bookmark.forget_others(list(numbers), PARTITIONS_MAX)
        self._planned_for = metadata
        return gaps

    async def _readable_topics(self) -> list[Topic]:
        """Returns the topics to follow. A pattern stands only for those that the user may read."""
        login = self._login
        for name in self._names:
            if not is_pattern(name) and name not in login.topics:
                await self._check_missing(name)
        candidates = [topic for topic in login.topics.values() if matches(self._names, topic.name)]
        followed = {topic_id for topic_id, _ in self._lanes}
        refused = set()

        async def probe(topic: Topic) -> None:
            if refusal := await login.read_refusal(topic):
                if topic.name in self._names:
                    raise clone_error(refusal)
                refused.add(topic.name)

        for topic in candidates:
            if topic.restoring and self._must_wait_for(topic):
                raise TopicRestoring(f"topic {topic.name!r} is being restored")
        # Any other topic that is being restored joins the stream later, as a new topic does.
        candidates = [topic for topic in candidates if not topic.restoring]
        await for_each([topic for topic in candidates if topic.topic_id not in followed], probe)
        return [topic for topic in candidates if topic.name not in refused]

    def _must_wait_for(self, topic: Topic) -> bool:
        """Returns whether the stream would end without a topic's records, or lose its chosen start in the topic."""
        return self._choices.until is not None or (topic.name in self._names and not self._bookmark.has_begun)

    async def _check_missing(self, name: str) -> None:
        """Raises `Forbidden` for a topic that the user may not see, and `UnknownTopic` if a new stream names it."""
        try:
            await self._login.client.find(name)
        except UnknownTopic:
            if not self._bookmark.has_begun:
                raise
        else:
            await self._login.refresh()

    async def _drop_lanes(self, topics: list[Topic]) -> list[Gap]:
        """Closes the lanes of the topics that are gone."""
        topic_ids = {topic.topic_id for topic in topics}
        gone = {place: lane for place, lane in self._lanes.items() if place[0] not in topic_ids}
        names = sorted({lane.cursor.reader.topic.name for lane in gone.values()} - self._login.topics.keys())
        for name in names:
            await self._check_missing(name)
        for place, lane in gone.items():
            del self._lanes[place]
            self._with_news.pop(lane, None)
            self._snapshots.release(lane.cursor.progress)
            lane.close()
        detail = "topic {!r} was deleted; the stream waits for a new topic of that name"
        return [Gap(name, None, "topic_deleted", detail.format(name)) for name in names]

    # Records ---

    def _on_news(self, lane: _Lane) -> None:
        self._with_news[lane] = None
        self._woken.set()

    async def _take_news(self, write: Write) -> None:
        if self._login.error is not None:
            raise clone_error(self._login.error)
        if self._planned_for is not self._login.metadata:
            try:
                self._add_gaps(await self._plan())
            except ZBrokerError as error:
                _repeat_if_away(error, self._woken.set)
        lanes = sorted(self._with_news, key=lambda lane: lane.cursor.progress.snapshot_end == NONE)
        self._with_news.clear()
        self._is_catching_up = False
        for lane in lanes:
            if lane.tail.refusal is not None:
                raise clone_error(lane.tail.refusal)
            if not (lane.cursor.is_finished or self._is_at_limit()) and (span := await self._next_span(lane)):
                if lane.cursor.progress in self._snapshots.to_merge:
                    self._add_gaps(span.gaps)
                    await self._merge_last_values(write)
                else:
                    await self._send(lane.cursor, span, write)

    async def _merge_last_values(self, write: Write) -> None:
        """Sends last values in a page's order, so that a key's newest value comes last."""
        lanes = [lane for lane in self._lanes.values() if lane.cursor.progress in self._snapshots.to_merge]
        for lane in lanes:
            self._on_news(lane)
        sources = [Source(lane.cursor) for lane in lanes]
        while sources := [source for source in sources if source.entries or await self._refill(source)]:
            if self._is_at_limit():
                return
            entry = min(sources, key=lambda source: merge_rank(source.entries[0])).take()
            if self._choices.limit is not None:
                self._bookmark.sent += 1
            self._output += b"id: %b\ndata: %b\n\n" % (self._bookmark.format(), entry.json)
            if len(self._output) >= WRITE_BYTES:
                await self._flush(write)
                await asyncio.sleep(0)  # a write to a quick client lets no other request run

    async def _refill(self, source: Source) -> bool:
        """Reads a partition's next last values, and returns whether there are any."""
        if source.cursor.progress in self._snapshots.to_merge:
            gaps: list[Gap] = []
            await source.read(READ_RECORDS_MAX, FETCH_BYTES, gaps)
            self._add_gaps(gaps)
        return bool(source.entries)

    async def _next_span(self, lane: _Lane) -> Span | None:
        """Returns the wanted records that follow a lane's position, if there are any now."""
        tail = lane.tail
        cursor = lane.cursor
        if lane.is_in_step() and tail.position is not None:
            if cursor.position.offset >= tail.position.offset:
                return None
            if span := tail.span_from(cursor.position.offset):
                return await self._selected(cursor.within_end(span), cursor.reader.topic.schema)
        if not tail.is_ready:  # a fetch would wait for the timeout, and the other partitions with it
            return None
        try:
            return await self._fetch(lane)
        except ZBrokerError as error:
            _repeat_if_away(error, partial(self._on_news_if_open, lane))
            return None

    async def _fetch(self, lane: _Lane) -> Span:
        """Reads without the tail, which also checks the lane's position."""
        cursor = lane.cursor
        generation = lane.tail.generation
        await cursor.locate()
        self._unpin_if_located()
        was_in_step = lane.is_in_step()
        async with self._login.fetches:
            span = await cursor.read(READ_RECORDS_MAX)
        if cursor.progress.snapshot_end == NONE:
            lane.generation = generation
        if span.position != cursor.position or not was_in_step:
            self._is_catching_up = True
            self._on_news(lane)
        return span

    def _on_news_if_open(self, lane: _Lane) -> None:
        if lane in self._lanes.values():
            self._on_news(lane)

    async def _selected(self, span: Span, schema: TopicSchema | None) -> Span:
        selection = self._choices.selection
        is_encoded = not selection.as_text and all(entry.schema == schema for entry in span.entries)
        if selection.takes_all and is_encoded:
            return span
        if sum(len(entry.json) for entry in span.entries) <= INLINE_BYTES_MAX:
            return selection.select(span, schema)
        return await aside(partial(selection.select, span, schema))

    async def _send(self, cursor: Cursor, span: Span, write: Write) -> None:
        bookmark = self._bookmark
        if span.entries:
            self._add_gaps(span.gaps)
            before, behind = bookmark.format_around(cursor.progress)
            head = bookmark.format_head()
            for entry in span.entries:
                if self._choices.limit is not None:
                    if self._is_at_limit():
                        return
                    bookmark.sent += 1
                    head = bookmark.format_head()
                    cursor.move_to(entry.position)
                self._output += b"id: %b%b%b%b\ndata: %b\n\n" % (head, before, entry.position_text, behind, entry.json)
                if len(self._output) >= WRITE_BYTES:
                    await self._flush(write)
            cursor.move_to(span.position)
        else:
            cursor.move_to(span.position)
            self._add_gaps(span.gaps)

    def _add_gaps(self, gaps: Sequence[Gap]) -> None:
        """Adds events for gaps that the bookmark is behind. Only the last has an id, so that none can be missed."""
        for gap in gaps[:-1]:
            self._output += event("gap", gap)
        if gaps:
            self._output += b"id: %b\n%b" % (self._bookmark.format(), event("gap", gaps[-1]))
