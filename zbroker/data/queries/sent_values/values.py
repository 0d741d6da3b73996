"""Defines `Value`, the rewriter's description of one expression: its SQL, its type, and what else is known. Pure.

The rewriter works from the leaves of an expression upwards. Each step gets its operands as `Value`s, and asks them for
the SQL of the aspect that it needs: `number()` for a calculation, `text` for a text function, `key` for equality,
`sort_keys` for an order. The answers follow the rule for untidy JSON, whether the expression is a sent value or has a
native type. For a tidy DOUBLE column, `number()` is the column itself. For a field with 20 and "n/a", it is SQL that
gives 20 and null.

The rule applies only where `type_may_vary`: to fields, and to what is computed from them without a cast. Literals and
columns such as `_offset` keep DuckDB's behaviour.

A `Value` never changes. But asking for an aspect that leaves values out, as `number()` does, is recorded in the
`SourceField` from which the value comes. After the rewriting, these records tell which left-out values to count for the
user, and which members of objects to check for typos.

`Value.parts` has SQL for each aspect of a value. `n` is the number that the value is or spells, and `k` is its kind.
`t` is its text, but null if that is just the spelling of `n`, whereas `text` is the spelling of any value. So 17 and
"17" both have the `n` 17 and a null `t`, and "n/a" has a null `n` and the `t` "n/a". Two values are equal if their `n`
and `t` are. `packed` is the struct of all three, and `present` is null only if the value is. `let(sql, body)` computes
`sql` once, and hands it to `body` as a variable.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from zbroker.data.archive.traits import DIGITS
from zbroker.data.queries.sent_values import parts
from zbroker.data.queries.sent_values.parts import SENT, Kind, Parts, let, when
from zbroker.errors import InvalidRequest
from zbroker.formats.record_table import EXACT_IN_FLOAT

NULL_TYPE = '"NULL"'
UNKNOWN_TYPE = "?"
INTEGERS = frozenset(
    f"{sign}{size}" for sign in ("", "U") for size in ("TINYINT", "SMALLINT", "INTEGER", "BIGINT", "HUGEINT")
)
FLOATS = ("DOUBLE", "FLOAT")

ANY_KIND = frozenset(Kind)
NUMBERS = frozenset({Kind.NUMBER})
TEXTS = frozenset({Kind.TEXT})
BOOLEANS = frozenset({Kind.BOOLEAN})
CONTAINERS = frozenset({Kind.LIST, Kind.OBJECT})

_DECIMAL = re.compile(r"DECIMAL\(\d+,\d+\)")

Step = str | int | None
"""A member's name, an item's position, or None for all items."""


class NeedsCast(InvalidRequest):
    """The rule has no answer unless the query names a type."""


class Takes(enum.Enum):
    """The kinds of use that leave some of a field's values out. Each has its own test and explanation in a note.

    - `NUMBERS`: a calculation such as `v + 1`, which takes numbers and texts that spell one.
    - `COMPARED_NUMBERS`: a comparison such as `v > 1`. It takes the same values, and only its note differs.
    - `SUMMANDS`: an aggregate such as `sum(v)`, which also takes booleans.
    - `CAST_NUMBERS`: a cast to a number, which takes whatever that cast can convert.
    - `TEXTS`: a comparison such as `v < 'b'`, which takes no numbers.
    - `TIMES`: a use as a time, which takes texts in ISO 8601.
    - `LISTS`: a use of its items, which takes lists.
    - `FACTORS`: a product with a decimal, which takes numbers of up to 19 whole digits.
    """

    NUMBERS = enum.auto()
    COMPARED_NUMBERS = enum.auto()
    SUMMANDS = enum.auto()
    CAST_NUMBERS = enum.auto()
    TEXTS = enum.auto()
    TIMES = enum.auto()
    LISTS = enum.auto()
    FACTORS = enum.auto()


@dataclass(eq=False)
class SourceField:
    """A topic's field or something inside it, and what one query does with it.

    Attributes:
        name: the name of the column under which queries see the field.
        is_long: whether its column holds whole numbers that a double would round.
        path: the steps from the field to this member or item; empty for the field itself.
        takes: the query's uses that leave some of its values out.
        compared: the texts that the query compares it with. The user knows of these, so no note counts them.
        steps: the members and items that the query reads from it.
        spellings: fields whose names differ only in letter case, such as `temp` and `Temp`, are read as one column.
            This has the `SourceField` of that merged column, by the name whose value is preferred.
    """

    topic: str
    name: str
    path: tuple[Step, ...] = ()
    is_long: bool = False
    takes: set[Takes] = field(default_factory=set)
    compared: set[str] = field(default_factory=set)
    steps: dict[Step, SourceField] = field(default_factory=dict)
    spellings: dict[str, SourceField] = field(default_factory=dict)

    @property
    def label(self) -> str:
        """The name in a message, such as `items[].price`."""
        return self.name + "".join(f".{one}" if isinstance(one, str) else f"[{one or ''}]" for one in self.path)

    def after(self, step: Step) -> SourceField:
        """Returns what a step leads to."""
        return self.steps.setdefault(step, SourceField(self.topic, self.name, (*self.path, step)))

    def spelt(self, name: str) -> SourceField:
        """Returns the origin of the column that merges this field with those whose names differ in letter case."""
        return self.spellings.setdefault(name, SourceField(self.topic, name))

    def family(self) -> Iterable[SourceField]:
        """Yields this origin, and then all inside it."""
        yield self
        for inner in (*self.steps.values(), *self.spellings.values()):
            yield from inner.family()


@dataclass(frozen=True, eq=False)
class Value:
    """An expression in the rewritten query.

    Attributes:
        typed: its type, or a function that finds the type of its SQL.
        constant: a literal's text.
        origin: the field whose values it has unchanged. For a list, the origin of its items.
        is_from_field: whether a field's stored type may have decided its type. A cast ends that.
        is_field_text: whether it comes from a field's cast to text, and so may spell a NaN that was sent. A cast back,
            as in `v::text::double`, then has to make that NaN null, since no calculation may take it.
        is_exact: whether the user has asked for decimals in it, as by a cast. Its product with a field is then a
            decimal, and not a double.
        is_padded: whether it is a decimal that has got further places in case a field has fractions, as a field's
            product with a decimal does. `Binder` has the result's needless places removed.
        has_digits: whether it is a VARCHAR whose digits sort as numbers.
        known_kinds: its possible kinds, if its type does not tell them.
        known_parts: SQL for its parts that is shorter than taking its own SQL apart.
        add_column: is set for a column of a table in FROM, and for some values that are computed from such columns. It
            takes SQL and a type, adds that SQL to the table as a hidden column, and returns the column's name. So `a.b`
            is parsed from JSON once a row, however often the query uses it.
        row: the members of `(a, b)`.
        terms: the operands of a long calculation, each with the operator before it. The next operator in `a + b + c +
            …` extends this list instead of repeating the SQL so far (`arithmetic.continued`).
        unfiltered: the same double before NaN and infinity were made null, for `isnan` and its like.
    """

    sql: str
    typed: str | Callable[[str], str]
    constant: str | None = None
    origin: SourceField | None = None
    is_from_field: bool = False
    is_field_text: bool = False
    is_exact: bool = False
    is_padded: bool = False
    has_digits: bool = False
    known_kinds: frozenset[Kind] | None = None
    known_parts: Parts | None = None
    add_column: Callable[[str, str], str] | None = None
    row: tuple[Value, ...] = ()
    terms: tuple[tuple[str, str], ...] = ()
    unfiltered: str | None = None

    @cached_property
    def type(self) -> str:
        """DuckDB's name of its type, or `UNKNOWN_TYPE` if DuckDB refuses the expression."""
        return self.typed if isinstance(self.typed, str) else self.typed(self.sql)

    @cached_property
    def kinds(self) -> frozenset[Kind]:
        """The kinds that its values may have; none for a null, and for types that JSON lacks."""
        if self.known_kinds is not None:
            return self.known_kinds
        if self.type in INTEGERS or self.type in FLOATS or self.is_decimal:
            return NUMBERS
        return {SENT: ANY_KIND, "VARCHAR": TEXTS, "BOOLEAN": BOOLEANS}.get(self.type, frozenset())

    @property
    def is_sent(self) -> bool:
        """Whether it has the type `SENT`."""
        return self.type == SENT

    @property
    def is_null(self) -> bool:
        """Whether it is a null without a type."""
        return self.type == NULL_TYPE

    @property
    def is_decimal(self) -> bool:
        """Whether it is a DECIMAL."""
        return _DECIMAL.fullmatch(self.type) is not None

    @property
    def is_time(self) -> bool:
        """Whether it is a date, a time or an interval."""
        return self.type.startswith(("DATE", "TIME", "INTERVAL")) and not self.is_list

    @property
    def is_list(self) -> bool:
        """Whether it is one of DuckDB's lists."""
        return self.type.endswith("[]")

    @property
    def type_may_vary(self) -> bool:
        """Whether other records could have given it another type, so that it has to follow the rule."""
        return self.is_sent or (self.is_from_field and bool(self.kinds))

    @property
    def is_native_number(self) -> bool:
        """Whether it has one of DuckDB's numeric types."""
        return self.kinds == NUMBERS and not self.is_sent

    @property
    def has_field_doubles(self) -> bool:
        """Whether it is a field's double, or a list of them. DuckDB would spell 4 as 4.0."""
        return self.is_from_field and self.type in ("DOUBLE", "DOUBLE[]")

    @property
    def needs_rank(self) -> bool:
        """Whether DuckDB's own order of it may differ from the rule's."""
        return self.is_sent or self.has_digits

    @cached_property
    def parts(self) -> Parts:
        """Its parts. A type that JSON lacks counts as its text."""
        if self.known_parts is not None:
            return self.known_parts
        if self.is_sent:
            return parts.parts_of(self.sql, parts.of_packed)
        if self.type in INTEGERS:
            return parts.parts_of(self.sql, parts.of_integer)
        if self.kinds == NUMBERS:
            return parts.parts_of(self.sql if self.type == "DOUBLE" else f"{self.sql}::double", parts.of_double)
        if self.kinds == BOOLEANS:
            return parts.parts_of(self.sql, parts.of_boolean)
        text = self.sql if self.type == "VARCHAR" else f"{self.sql}::varchar"
        return parts.parts_of(text, parts.of_container if self.kinds == CONTAINERS else parts.of_text)

    @property
    def sent(self) -> Value:
        """The same value with the type `SENT`."""
        if self.is_sent:
            return self
        return self.but(sql=f"({self.parts.packed})", typed=SENT, known_kinds=self.kinds, known_parts=self.parts)

    @property
    def present(self) -> str:
        """Something that is null if and only if the value is."""
        return f"({self.parts.present})" if self.known_parts else self.sql

    @property
    def text(self) -> str:
        """Its spelling."""
        return f"({self.parts.text})" if self.is_sent or (self.type_may_vary and self.type != "VARCHAR") else self.sql

    @property
    def spelt(self) -> str:
        """The operand for a function that turns it into text by itself, and would misspell 4.0 or a struct."""
        return self.text if self.is_sent or self.type == "DOUBLE" else self.sql

    @property
    def truth(self) -> str:
        """Its SQL as a condition. A number is true unless it is 0, and a text is cast."""
        if not self.type_may_vary or (not self.is_sent and self.kinds in (BOOLEANS, NUMBERS)):
            return self.sql
        return f"coalesce(({self.parts.n}) <> 0, try_cast({self.parts.t} as boolean))"

    @property
    def key(self) -> str:
        """Something that is equal for equal values, whatever their types."""
        return f"({when(f'{self.present} is not null', f'row({self.parts.n}, {self.parts.t})')})"

    @property
    def double(self) -> str:
        """Its number, even if that is a NaN or an infinity."""
        return f"coalesce({self.parts.n}, {when(self._is_number, f'try_cast({self.parts.t} as double)')})"

    @property
    def _is_number(self) -> str:
        """Whether it was sent as a number. One with too many digits for a double may be stored as text."""
        is_huge = let(self.parts.t, parts.has_too_many_digits)
        return f"(({self.parts.k}) = {Kind.NUMBER:d} or coalesce({is_huge}, false))"

    @property
    def sort_number(self) -> str:
        """The number as which it sorts. Unlike a calculation, sorting also takes "01067"."""
        if self.kinds.isdisjoint(TEXTS):
            return f"({self.parts.n})"
        text = self.parts.t if self.is_sent else self.sql
        digits = let(text, lambda t: parts.number_in(t, DIGITS))
        return f"coalesce({self.parts.n}, {digits})" if self.is_sent else f"({digits})"

    @property
    def sort_keys(self) -> list[str]:
        """The keys that sort it in both directions, if nulls come last."""
        is_short = self.is_sent and self.parts.n.isidentifier() and self.parts.t.isidentifier()
        whole = parts.whole_in(self.parts.t, self.parts.n) if is_short else self.parts.whole
        long = when(f"abs({self.parts.n}) >= {EXACT_IN_FLOAT}", whole)
        return [self.sort_number, f"({long})", f"({self.parts.t})" if self.is_sent else self.sql]

    def rank(self, *, is_max: bool, keeps_all: bool = False) -> str:
        """Returns its *rank*: a struct that DuckDB's own `min` or `max` compares in the rule's order.

        DuckDB compares structs member by member. `f` lets numbers win over texts, `n` is the number, `l` tells apart
        whole numbers that a double would round, and `v` is the value itself. So `max(x)` is the `v` of the greatest
        rank. Among 9, "10" and "n/a", that is "10".

        Args:
            is_max: whether the greatest rank wins, and not the least.
            keeps_all: whether a NaN and an infinity have a rank too, as sorting needs.
        """
        number, long, _ = self.sort_keys
        is_first = f"{number} is {'not null' if is_max else 'null'}"
        struct = f"struct_pack(f := {is_first}, n := {number}, l := {long}, v := {self.sql})"
        has_rank = f"{self.present} is not null"
        if self.needs_rank and not keeps_all:
            has_rank = f"({self.parts.n}) is not null or not {self._is_number}"
        return f"({when(has_rank, struct)})"

    def number(self, takes: Takes = Takes.NUMBERS) -> Value:
        """Returns it as one of DuckDB's numbers, which is null for a value of another kind. Records this use."""
        if self.is_native_number or not self.type_may_vary:
            return self
        self.record_use(takes)
        return Value(f"({self.parts.n})", "DOUBLE", is_from_field=True)

    def time(self, sql_type: str = "TIMESTAMPTZ") -> str:
        """Returns its SQL as a time, which is null for a value that is no time. Records this use."""
        self.record_use(Takes.TIMES)
        return time_in(self.text, sql_type)

    def record_use(self, takes: Takes) -> None:
        """Records that an operation takes only some of the field's values."""
        if self.origin is not None:
            self.origin.takes.add(takes)

    def but(self, **changes: Any) -> Value:
        """Returns the value with other attributes."""
        return replace(self, **changes)

    def elsewhere(self, sql: str) -> Value:
        """Returns another expression that has the same values, such as a subquery's column."""
        return self.but(
            sql=sql,
            typed=self.type,
            constant=None,
            known_parts=None,
            add_column=None,
            row=(),
            terms=(),
            unfiltered=None,
        )

    def in_list(self, sql: str) -> Value:
        """Returns a list whose items are like this value."""
        return Value(sql, f"{self.type}[]", origin=self.origin, is_from_field=self.is_from_field)

    def item(self, sql: str) -> Value:
        """Returns an item of this list."""
        return Value(sql, self.type.removesuffix("[]"), origin=self.origin, is_from_field=self.is_from_field)

    @property
    def storable(self) -> Value:
        """The value in a form that can be the item of a list or a struct.

        An item keeps its SQL type, but loses `known_kinds` and `has_digits`. A VARCHAR that holds JSON, or digits that
        sort as numbers, would become an ordinary text. So such a value gets the type `SENT`.
        """
        return self.sent if self.has_digits or self.kinds == CONTAINERS else self


def of_parts(found: Parts, kinds: frozenset[Kind] = ANY_KIND, origin: SourceField | None = None) -> Value:
    """Returns a value of the type `SENT`."""
    return Value(f"({found.packed})", SENT, origin=origin, is_from_field=True, known_kinds=kinds, known_parts=found)


def time_in(text: str, sql_type: str = "TIMESTAMPTZ") -> str:
    """Returns the time in a text, or null. A cast alone would also take "epoch" and the version "1-2-3"."""
    if sql_type.startswith(("TIMESTAMP", "DATE")):
        return let(text, lambda t: when(rf"regexp_matches({t}, '^\d{{4}}[-/]')", f"try_cast({t} as timestamptz)"))
    return f"try_cast({text} as {sql_type})"
