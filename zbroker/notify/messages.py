"""Messages, and the digest that makes one message of many records. Pure.

Keys and values never reach a title, which becomes a mail's header, and stay on their line in a body.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Literal, NamedTuple

from msgspec.structs import replace

from zbroker._util.text import command_line, escape_text, format_count
from zbroker.formats.values import is_messagepack, plain_text
from zbroker.protocol.messages import TopicSchema

if TYPE_CHECKING:
    from zbroker.client.records import Record

RECORDS_SHOWN = 100
RECORDS_KEPT = 1000
"""Different records that wait for one URL as text. Beyond that, only the first record of a key does."""
VALUE_BYTES_MAX = 500
KEY_BYTES_MAX = 100


class Message(NamedTuple):
    """A message before it is fitted to a service's size.

    Attributes:
        items: a text for each problem or record, the most important first.
        left_out: how many further problems or records there are.
        see_all: the command that shows them all, if there is one.
    """

    title: str
    kind: Literal["info", "success", "warning", "failure"]
    items: Sequence[str]
    left_out: int = 0
    see_all: str = ""

    def body(self, length_max: int) -> str:
        """Returns as many items as fit, at least the first, and counts the others."""
        shown = list(self.items)
        while True:
            lines = list(shown)
            if more := self.left_out + len(self.items) - len(shown):
                lines.append(f"... and {more:,} more. {self.see_all}".rstrip())
            text = "\n".join(lines)
            if len(text) <= length_max or len(shown) <= 1:
                return text
            shown.pop()


def show_bytes(data: bytes, size_max: int) -> str:
    """Returns the beginning of a key or a value as one line of text."""
    text = escape_text(data[:size_max].decode("utf-8", "backslashreplace"))
    if len(data) > size_max:
        text += "..."
    return text


def as_readable(record: Record, schema: TopicSchema | None) -> Record:
    """Returns a record with JSON in place of a value that is MessagePack by its topic's schema."""
    if not record.value or not is_messagepack(record.value, schema):
        return record
    return replace(record, value=plain_text(record.value, schema).encode())


class RecordDigest:
    """Records that wait for a URL. Equal records are counted, and the memory is bounded."""

    def __init__(self) -> None:
        self.count = 0
        self._topics: set[str] = set()
        self._lines: dict[str, dict[str, int]] = {}
        """By topic and key: how often each value has come."""
        self._kept = 0

    def add(self, records: Iterable[Record]) -> None:
        """Adds records."""
        for record in records:
            self.count += 1
            self._topics.add(record.topic)
            source = record.topic
            if record.key:
                source += f" {show_bytes(record.key, KEY_BYTES_MAX)}"
            value = "(no value)"
            if record.value:
                value = show_bytes(record.value, VALUE_BYTES_MAX)
            self._keep(source, value, 1)

    def extend(self, later: RecordDigest) -> None:
        """Adds the records of another digest."""
        self.count += later.count
        self._topics |= later._topics
        for source, values in later._lines.items():
            for value, times in values.items():
                self._keep(source, value, times)

    def _keep(self, source: str, value: str, times: int) -> None:
        values = self._lines.get(source)
        if values is None:
            if len(self._lines) >= RECORDS_SHOWN:
                return
            values = self._lines[source] = {}
        if value in values:
            values[value] += times
        elif not values or self._kept < RECORDS_KEPT:
            values[value] = times
            self._kept += 1

    def message(self, cluster: str) -> Message:
        """Returns the message. Keys take turns in it, so that one noisy device does not hide the others."""
        rows = [
            (turn, source, value, times)
            for source, values in self._lines.items()
            for turn, (value, times) in enumerate(values.items())
        ]
        rows.sort(key=lambda row: row[0])
        items = []
        left_out = self.count
        for _, source, value, times in rows[:RECORDS_SHOWN]:
            left_out -= times
            repeats = f" ({times:,} times)" if times > 1 else ""
            items.append(f"{source}: {value}{repeats}")
        topics = sorted(self._topics)
        title = make_title(cluster, f"{format_count(self.count, 'record')} in {', '.join(topics)}")
        return Message(title, "warning", items, left_out, f"See: {command_line('consume', *topics, last=self.count)}")


def make_title(cluster: str, summary: str) -> str:
    """Returns a title that begins with the cluster's name."""
    return escape_text(f"zbroker {cluster}: {summary}")
