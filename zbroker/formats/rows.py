"""Defines what the readers of CSV, JSON Lines and Parquet share: their options, their results and their errors. Pure.

`zbroker produce` gives a reader the `ReadOptions`, and gets `Rows`: many records at a time, as parallel lists. A row
that cannot become a record is a *problem*, a message under its line number, so that the caller can stop there or skip
it. `BadInput` is for a fault after which nothing more can be read.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from unicodedata import normalize

from zbroker.client.records import Headers
from zbroker.formats.key_templates import KeyTemplate
from zbroker.protocol.messages import TopicSchema

SHOWN_MAX = 40
DIGITS_AS_ZEROS = bytes.maketrans(b"123456789", b"0" * 9)
"""Gives the shape of numbers and times, of which a column has few."""


class BadInput(ValueError):
    """The input cannot be read from a line on."""

    def __init__(self, line: int, problem: str) -> None:
        super().__init__(f"line {line}: {problem}")
        self.line = line
        self.problem = problem


@dataclass(frozen=True)
class ReadOptions:
    """The options of `produce` that say how a file is read."""

    key_field: str | None = None
    key_template: KeyTemplate | None = None
    time_fields: tuple[str, ...] = ()
    time_format: str | None = None
    time_zone: str | None = None
    in_order: bool = False
    encoding: str | None = None
    delimiter: str | None = None
    decimal: str | None = None
    header_line: int | None = None
    text_fields: tuple[str, ...] = ()
    number_fields: tuple[str, ...] = ()
    columns: tuple[str, ...] | None = None
    skip_rows: int | None = None
    schema: TopicSchema | None = None
    """The topic's schema, which has the types of the columns that no option names."""
    may_grow: bool = False
    """Whether a last row that has no end, such as one with an open quote, is left for a later reading."""
    column_types: str = ""
    """From an earlier reading, as `CsvReader.column_types` gives them. Options and the schema come first."""
    loaded_lines: int = 0
    """The lines that earlier readings have loaded. Their notes on the encoding and the layout are not repeated."""
    keeps_key_spelling: Callable[[], bool] = field(default=lambda: False)
    """Returns whether a key such as `1.0` stays as the input spells it."""

    @property
    def key_names(self) -> tuple[str, ...]:
        """The fields that make up a row's key."""
        return self.key_template.names if self.key_template else tuple(filter(None, [self.key_field]))

    def keeps_spelling(self) -> bool:
        """Returns whether a field such as `1.0` goes into the key as the input spells it."""
        return self.key_template is None and self.keeps_key_spelling()

    def keys_of(
        self, columns: Sequence[Sequence[bytes | None]], lines: Sequence[int], problems: dict[int, str]
    ) -> Sequence[bytes | None] | None:
        """Returns the rows' keys, given a column for each of `key_names`."""
        if self.key_template:
            return self.key_template.fill(columns, lines, problems)
        return columns[0] if columns else None


@dataclass
class Rows:
    """Some rows as records. `problems` has the lines of the rows that are left out, and why."""

    lines: Sequence[int] = ()
    values: Sequence[bytes] = ()
    keys: Sequence[bytes | None] | None = None
    times: Sequence[int] | None = None
    problems: dict[int, str] = field(default_factory=dict)
    headers: dict[int, Headers] = field(default_factory=dict)
    """By line, for the rows that have headers. The parts from `split` do not repeat them."""

    def refuse_large(self, what: str, limit: int) -> None:
        """Adds a problem for each value with more than `limit` bytes. `what` is the message's word for a row."""
        if self.values and max(map(len, self.values)) > limit:
            problem = f"the {what} is too large: the topic takes at most {limit:,} bytes (max_batch)"
            self.problems |= {
                n: problem for n, value in zip(self.lines, self.values, strict=True) if len(value) > limit
            }

    def split(self) -> Iterator[Rows]:
        """Yields the runs of good rows and each problem separately, in the order of their lines."""
        start = 0
        for line in (*sorted(self.problems), None):
            end = len(self.lines) if line is None else bisect_left(self.lines, line)
            if start < end:
                part = slice(start, end)
                keys = self.keys and self.keys[part]
                times = self.times and self.times[part]
                yield Rows(self.lines[part], self.values[part], keys, times)
            if line is not None:
                yield Rows(problems={line: self.problems[line]})
                start = bisect_right(self.lines, line)

    def by_line(self, lines: Sequence[int]) -> Iterator[Rows]:
        """Yields these rows with real line numbers, given that they are numbered by indexes into `lines`.

        A line of JSON can have several objects, so good and bad objects can share a number, and are yielded separately.
        """
        if not self.problems:
            yield replace(self, lines=lines)
            return
        for part in self.split():
            problems = {lines[at]: problem for at, problem in part.problems.items()}
            yield replace(part, lines=[lines[at] for at in part.lines], problems=problems)


Note = Callable[[str], None]
"""Tells the user what was assumed."""


def shown(text: str) -> str:
    """A user's text in a message."""
    return repr(text if len(text) <= SHOWN_MAX else text[:SHOWN_MAX] + "…")


def folded(name: str) -> str:
    """A name without what people do not see as a difference."""
    return normalize("NFC", " ".join(name.split())).casefold()


def find_field(wanted: str, names: Sequence[str]) -> str:
    """The name that is meant: the same, or the only one that differs in letter case or spaces.

    >>> find_field("time", ["Sensor", "TIME"])
    'TIME'
    """
    found = [wanted] if wanted in names else [name for name in names if folded(name) == folded(wanted)]
    if len(found) != 1:
        listed = ", ".join(map(shown, (found or names)[:20])) or "none"
        raise ValueError(f"found no field {wanted!r}; {'it could be' if found else 'the fields are'} {listed}")
    return found[0]
