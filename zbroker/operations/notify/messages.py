"""Collects the alarm records that wait for one URL of `zbroker notify`, and lists them in few messages. Pure.

A device may repeat an alarm thousands of times, and nobody wants a message for each. So the `RecordDigest` joins equal
records into a *line* with a count, and a message lists many lines. A line's *source* is its topic and key. A line stays
until a message with it has been delivered, and `settled` tells the reader how many records it may commit. An erasure
removes waiting records too.

An *alarm record* is any record of a topic that the command watches. The command also reports the cluster's *problems*,
which other modules track. Those use `Message`, `key_text` and `make_title` from here.

Keys and values come from any producer, so they must not be able to forge a mail's header or another alarm. They never
reach a title, which becomes such a header, and their line breaks are escaped in a body.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from functools import cache, partial
from itertools import islice
from operator import attrgetter
from typing import Literal, NamedTuple

from msgspec.structs import replace

from zbroker.base.text import command_line, escape_text, format_count
from zbroker.client.records import Record
from zbroker.errors import ZBrokerError
from zbroker.formats.values import readable
from zbroker.operations.notify.alarm_sentences import Cleared, Raised, describe_alarm, local_time, parse_alarm
from zbroker.operations.notify.pacing import BURST
from zbroker.protocol.batch import MAX_INT64
from zbroker.protocol.erasures import Rule
from zbroker.protocol.messages import Erasure, TopicSchema

ITEMS_MAX = 100
"""Problems or different records in one message."""
RECORDS_KEPT = 10_000
"""How many lines may wait for one URL. Beyond that, a key without a line still gets one, up to twice this number, so
that one noisy device cannot hide the others. All other new values are only counted, in one line for each topic."""
VALUE_BYTES_MAX = 500
KEY_BYTES_MAX = 100
PROBLEM_KEY_BYTES_MAX = 64
KEPT_KEY_BYTES_MAX = 1024
"""The longest key that is kept whole while its record waits, so that an erasure can select it."""
LATE_S = 300
"""The age from which a record is listed with its time, so that it is not taken for a new alarm."""
TIMES_MAX = 20
"""How many of equal records keep their times."""


class Message(NamedTuple):
    """A message.

    Attributes:
        items: a text for each problem or record, the most important first.
        stand_in: what is sent if the mail or chat service at the URL refuses even the beginning of the first item. It
            has no key or value.
    """

    title: str
    kind: Literal["info", "success", "warning", "failure"]
    items: Sequence[str]
    stand_in: str = ""

    @property
    def body(self) -> str:
        """The items, each on a new line."""
        return "\n".join(self.items)


def show_bytes(data: bytes, size_max: int) -> str:
    """Returns the beginning of a key or a value as one line of text."""
    text = escape_text(data[:size_max].decode("utf-8", "backslashreplace"))
    if len(data) > size_max:
        text += "..."
    return text


def key_text(key: bytes | None) -> str:
    """Returns the key of a problem, for people. A checksum tells apart long keys that begin alike."""
    if not key:
        return ""
    text = show_bytes(key, PROBLEM_KEY_BYTES_MAX)
    if len(key) > PROBLEM_KEY_BYTES_MAX:
        text += f"{zlib.crc32(key):08x}"
    return text


def as_readable(record: Record, schema: TopicSchema | None) -> Record:
    """Returns a record with JSON in place of a value that its topic's schema has in another encoding."""
    if record.value is None or schema is None:
        return record
    try:
        return replace(record, value=readable(record.value, schema))
    except ZBrokerError as error:  # the alarm must go out all the same
        return replace(record, value=f"(not decoded: {error}) ".encode() + record.value)


class Notice(Record, frozen=True):
    """A text about a topic that is sent like one of its records, but that no erasure reaches.

    For example, it says that some offsets cannot be read, and may have been alarms.
    """


class RecordPlace(NamedTuple):
    """What an erasure selects a record by. `number` is how many records the digest had got before it."""

    number: int
    partition: int
    offset: int
    timestamp: int
    key: bytes | None


class Line(NamedTuple):
    """Equal records.

    Attributes:
        source: the topic and the key.
        value: None for records that are only counted.
        first: how many records the digest had got before the first of these records.
        last: the same for the last of these records.
        offset: the offset of the first record, in `partition`.
        recent: the last records, up to `TIMES_MAX`.
        extremes: of the records before these, the two with the lowest and the highest timestamp. The older records
            are not kept singly, so an erasure removes them all if it selects both of these, and otherwise none.
        first_back: how many records from the end the first record is, as of `next_lines`. A line of records that are
            only counted advises `zbroker consume --last` with this number.
        is_return: whether the key has returned to this value after another value.
        alarm: the value, if a stream app's `.alarm` has written it. It is then shown as a sentence.
    """

    topic: str
    source: str
    value: str | None
    partition: int
    offset: int
    first: int
    last: int
    recent: tuple[RecordPlace, ...]
    extremes: tuple[RecordPlace, ...] = ()
    times: int = 1
    first_back: int = 0
    is_return: bool = False
    alarm: Raised | Cleared | None = None

    @property
    def text(self) -> str:
        """The line in a message."""
        if self.value is None:
            command = command_line("consume", self.topic, last=self.first_back)
            return f"{self.topic}: {self.times:,} more, too many to list. See: {command}"
        repeats = f" ({self.times:,} times)" if self.times > 1 else ""
        return f"{self.source}: {self.value}{repeats}"

    @property
    def timestamps(self) -> list[int]:
        """The timestamps of the last records."""
        return [origin.timestamp for origin in self.recent]

    def repeated(self, origin: RecordPlace) -> Line:
        """Returns the line with one more record."""
        recent, extremes = (*self.recent, origin), self.extremes
        if len(recent) > TIMES_MAX:
            older = sorted((*extremes, recent[0]), key=attrgetter("timestamp"))
            recent, extremes = recent[1:], (older[0], older[-1])
        return self._replace(last=origin.number, recent=recent, extremes=extremes, times=self.times + 1)

    def without(self, is_erased: Callable[[RecordPlace], bool]) -> Line | None:
        """Returns the line without some records, or None if no record is left."""
        recent = tuple(origin for origin in self.recent if not is_erased(origin))
        older = 0 if all(map(is_erased, self.extremes)) else self.times - len(self.recent)
        extremes = self.extremes if older else ()
        if not (recent or older):
            return None
        last = max(origin.number for origin in recent + extremes)
        return self._replace(last=last, recent=recent, extremes=extremes, times=older + len(recent))


class RecordDigest:
    """Records that wait for a URL until a message has named them. Equal records are counted, and memory is bounded.

    A key's last line is always its latest record. If equal records were simply joined, "on, off, on" would be listed
    as "on (2 times)", "off", and the device would seem to be off. So a value that returns gets a second line, which
    moves to the end each time: the lines are "on", "off", "on". The first line keeps its place, so repeats never
    postpone it.

    Attributes:
        added: how many records it has ever got.
    """

    def __init__(self) -> None:
        self.added = 0
        self._lines: dict[str, dict[tuple[str | None, bool], Line]] = {}
        """By source, and then by value and `is_return`."""
        self._kept = 0
        self._last_sources: deque[set[str]] = deque(maxlen=BURST)
        """The sources of the last messages."""

    def __len__(self) -> int:
        return self._kept

    @property
    def settled(self) -> int:
        """How many records were added before the first record that still waits."""
        return min((line.first for lines in self._lines.values() for line in lines.values()), default=self.added)

    @property
    def has_quiet_source(self) -> bool:
        """Whether a record waits whose key was in fewer than half of the last `BURST` messages.

        After `BURST` messages in quick succession, further ones are delayed. Such a key has not caused that, so the
        caller lets the next message go sooner.
        """
        return any(2 * sum(source in named for named in self._last_sources) < BURST for source in self._lines)

    def add(self, records: Iterable[Record]) -> None:
        """Adds records."""
        for record in records:
            source, value = self._place_of(record)
            lines = self._lines.setdefault(source, {})
            is_return = (value, False) in lines and next(reversed(lines)) != (value, False)
            slot = (value, is_return)
            # Records that are only counted have many keys, so no key may stand for them all.
            key = record.key if value is not None and len(record.key or b"") <= KEPT_KEY_BYTES_MAX else None
            offset = MAX_INT64 if isinstance(record, Notice) else record.offset
            origin = RecordPlace(self.added, record.partition, offset, record.timestamp, key)
            if line := lines.pop(slot, None):
                lines[slot] = line.repeated(origin)
            else:
                lines[slot] = Line(
                    record.topic,
                    source,
                    value,
                    record.partition,
                    record.offset,
                    self.added,
                    self.added,
                    (origin,),
                    is_return=is_return,
                    alarm=None if value is None else _alarm_in(record),
                )
                self._kept += 1
            self.added += 1

    def erase(self, topic: str, erasure: Erasure) -> None:
        """Removes a topic's erased records. Never call it between `next_lines` and `on_delivered`."""
        rule_of = cache(partial(Rule, erasure))

        def is_erased(one: RecordPlace) -> bool:
            return rule_of(one.partition).erases(one.offset, -1, one.timestamp, one.key)

        for source, lines in list(self._lines.items()):
            found = [line.without(is_erased) if line.topic == topic else line for line in lines.values()]
            left = sorted(filter(None, found), key=attrgetter("last"))
            self._kept -= len(lines) - len(left)
            self._lines[source] = {(line.value, line.is_return): line for line in left}
            if not left:
                del self._lines[source]

    def _place_of(self, record: Record) -> tuple[str, str | None]:
        source = record.topic
        if record.key:
            source += f" {show_bytes(record.key, KEY_BYTES_MAX)}"
        value = "(no value)"
        if record.value:
            value = show_bytes(record.value, VALUE_BYTES_MAX)
        lines = self._lines.get(source, {})
        kept_max = RECORDS_KEPT if lines else 2 * RECORDS_KEPT
        if (value, False) in lines or self._kept < kept_max:
            return source, value
        return record.topic, None

    def next_lines(self) -> list[Line]:
        """Returns the lines for the next message. Keys take turns, so that a noisy device does not delay the others."""
        ranked = [
            (rank, line)
            for lines in islice(self._lines.values(), ITEMS_MAX)
            for rank, line in enumerate(islice(lines.values(), ITEMS_MAX))
        ]
        ranked.sort(key=lambda pair: pair[0])
        return [line._replace(first_back=self.added - line.first) for _, line in ranked[:ITEMS_MAX]]

    def on_delivered(self, named: Sequence[Line]) -> None:
        """Removes the lines that a message has named. Equal records that have come meanwhile stay."""
        self._last_sources.append({sent.source for sent in named})
        for sent in named:
            lines = self._lines.pop(sent.source)
            slot = (sent.value, sent.is_return)
            line = lines[slot]
            if line.times > sent.times:
                left = line.times - sent.times
                extremes = line.extremes if left > len(line.recent) else ()
                lines[slot] = line._replace(
                    first=sent.last + 1, times=left, recent=line.recent[-left:], extremes=extremes
                )
            else:
                del lines[slot]
                self._kept -= 1
            if lines:
                self._lines[sent.source] = lines


def _alarm_in(record: Record) -> Raised | Cleared | None:
    return parse_alarm(record.value) if record.value and len(record.value) <= VALUE_BYTES_MAX else None


def list_records(cluster: str, lines: Sequence[Line], now: datetime | None = None) -> Message:
    """Returns a message with all the lines. Records that are late at `now` get their times.

    Times are in the zone of `now`, or in this machine's zone if `now` has none.
    """
    count = format_count(sum(line.times for line in lines), "record")
    topics = ", ".join(sorted({line.topic for line in lines}))
    first = lines[0]
    stand_in = f"{first.topic}/{first.partition} offset {first.offset}: a record whose text was refused"
    items = [_describe(line, now) for line in lines]
    return Message(make_title(cluster, f"{count} in {topics}"), "warning", items, stand_in)


def _describe(line: Line, now: datetime | None) -> str:
    if line.alarm is None:
        return line.text + _times_if_late(line, now)
    return line._replace(value=describe_alarm(line.alarm, now.tzinfo if now else None)).text


def _times_if_late(line: Line, now: datetime | None) -> str:
    """Returns a further line with the times of equal records if any of them is late, and else empty text."""
    if now is None or not any(0 < timestamp / 1000 <= now.timestamp() - LATE_S for timestamp in line.timestamps):
        return ""
    if line.times == 1 or line.value is None:  # records that are only counted have nothing in common
        return f"\n  timestamp: {local_time(line.timestamps[-1], now.tzinfo)}"
    times = ", ".join(dict.fromkeys(local_time(timestamp, now.tzinfo) for timestamp in line.timestamps))
    which = f" of the last {len(line.timestamps)}" if line.times > len(line.timestamps) else ""
    return f"\n  timestamps{which}: {times}"


def make_title(cluster: str, summary: str) -> str:
    """Returns a title that begins with the cluster's name."""
    return escape_text(f"zbroker {cluster}: {summary}")
