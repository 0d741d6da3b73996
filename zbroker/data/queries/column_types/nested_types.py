"""The STRUCT, LIST or MAP for a column's JSON: which shape its values have, and the SQL that parses them. Pure."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Literal

from zbroker.data.queries.column_types.fields import CONTAINERS, SQL_TYPES, Field, FieldType, Member, Step, json_as
from zbroker.data.queries.statement import identifier, literal

KEYS_MAX = 200
"""A STRUCT has no more fields. Further keys are data rather than names, and only a MAP has them."""
DEPTH_MAX = 32
"""Deeper values stay JSON, so that one record cannot exhaust Python's stack."""

_RESPELLED_DEPTH_MAX = 4
"""Each level with two spellings nests the SQL further, which DuckDB takes ever longer to bind."""

Kind = Literal["number", "text", "boolean", "list", "object", "unknown"]
"""`unknown` is an empty object, or the items of a list that has several kinds."""

_KINDS: dict[str, Kind] = {
    "UBIGINT": "number",
    "BIGINT": "number",
    "HUGEINT": "number",
    "DOUBLE": "number",
    "VARCHAR": "text",
    "BOOLEAN": "boolean",
}
_ITEM = identifier("\x01item")
"""A lambda's parameter. No column has a control character in its name."""


class Shape:
    """What the values at one path are like.

    Attributes:
        kinds: how many values have each kind.
        has_fractions: whether a number without quotes has a decimal point or an exponent.
    """

    def __init__(self) -> None:
        self.kinds: Counter[Kind] = Counter()
        self.has_fractions = False
        self._has_long_numbers = False
        self._inner: dict[Literal["items", "values"], Shape] = {}
        self._fields: dict[str, Shape] = {}
        self._side_by_side: Counter[str] = Counter()
        """By key in lower case, how many objects have had two spellings of it."""

    @property
    def usual_kind(self) -> Kind:
        """The most common kind. A tie goes to numbers."""
        known = [kind for kind in self.kinds if kind != "unknown"]
        return max(known, key=lambda kind: (self.kinds[kind], kind == "number", kind), default="unknown")

    @property
    def is_mixed(self) -> bool:
        """Whether the values may have several kinds."""
        if self.kinds.keys() == {"object", "unknown"}:  # some objects are empty
            return False
        return len(self.kinds) > 1 or "unknown" in self.kinds

    @property
    def is_wide(self) -> bool:
        """Whether the objects have more keys than a STRUCT."""
        return "values" in self._inner

    @property
    def keys(self) -> Iterable[str]:
        """The keys that a STRUCT has."""
        return self._fields.keys()

    @property
    def only_type(self) -> FieldType | None:
        """The type that holds all values unchanged. None if they are mixed, and `null` if there are none."""
        if self.is_mixed:
            return None
        kind = self.usual_kind
        if kind == "number":
            return "double" if self.has_fractions else "integer"
        if kind == "object" and self.is_wide:
            return "map"
        return "null" if kind == "unknown" else kind

    @property
    def summary(self) -> object:
        """Changes whenever a query might get other types."""
        inner = {step: shape.summary for step, shape in (*self._inner.items(), *self._fields.items())}
        flags = (self.has_fractions, self._has_long_numbers, [member for member, _ in self._members()])
        return set(self.kinds), self.usual_kind, flags, inner

    def add(self, structure: object, count: int, *, has_long_numbers: bool, depth: int = 0) -> None:
        """Adds values, given their `json_structure`."""
        if isinstance(structure, str) or depth == DEPTH_MAX:
            if structure != "NULL":
                self.kinds[_KINDS.get(str(structure), "unknown")] += count
            self.has_fractions |= structure == "DOUBLE"
            self._has_long_numbers |= has_long_numbers and structure == "UBIGINT"
        elif isinstance(structure, list):
            self.kinds["list"] += count
            items = self._inner.setdefault("items", Shape())
            items.add(structure[0], count, has_long_numbers=has_long_numbers, depth=depth + 1)
        elif isinstance(structure, dict):
            self.kinds["object"] += count
            for key, value in structure.items():
                self._shape_of(key).add(value, count, has_long_numbers=has_long_numbers, depth=depth + 1)
            if len(set(map(str.casefold, structure))) < len(structure):
                spellings = Counter(key.casefold() for key in structure if key in self._fields)
                self._side_by_side.update({key: count for key, times in spellings.items() if times > 1})

    def inside(self, container: FieldType | None) -> Iterator[tuple[Step, Shape]]:
        """Yields the steps into the lists or into the objects, each with the shape behind it."""
        if container == "list":
            yield "items", self._inner.get("items", Shape())
        elif container == "map":
            yield "values", _merged([*self._fields.values(), self._inner.get("values", Shape())])
        elif container == "object":
            for member, shapes in self._members():
                yield member, _merged(shapes)

    def sql_type(self, plain: FieldType) -> str:
        """Returns the SQL for a plain type of these values."""
        return "hugeint" if plain == "integer" and self._has_long_numbers and not self.is_mixed else SQL_TYPES[plain]

    def _members(self) -> Iterator[tuple[Member, list[Shape]]]:
        """Yields a STRUCT's fields. Their names ignore letter case, and can neither be empty nor have a NUL."""
        spellings = defaultdict(list)
        for key in self._fields:
            if key and "\0" not in key:
                spellings[key.casefold()].append(key)
        for folded, found in spellings.items():
            counts = {key: self._fields[key].kinds.total() for key in sorted(found)}
            if not are_apart(counts.values(), self._side_by_side[folded]):
                yield Member(min(found), tuple(counts)), [self._fields[key] for key in counts]
                continue
            most_common, *others = sorted(counts, key=counts.__getitem__, reverse=True)
            yield Member(most_common, (most_common,)), [self._fields[most_common]]
            numbered = (f"_{number}" for number in range(2, KEYS_MAX + 2) if f"{folded}_{number}" not in spellings)
            for key, suffix in zip(others, numbered, strict=False):
                yield Member(key + suffix, (key,)), [self._fields[key]]

    def _shape_of(self, key: str) -> Shape:
        if key in self._fields or len(self._fields) < KEYS_MAX:
            return self._fields.setdefault(key, Shape())
        return self._inner.setdefault("values", Shape())

    def merge(self, other: Shape) -> None:
        """Adds the values of another shape."""
        self.kinds += other.kinds
        self.has_fractions |= other.has_fractions
        self._has_long_numbers |= other._has_long_numbers
        self._side_by_side += other._side_by_side
        for step, shape in other._inner.items():
            self._inner.setdefault(step, Shape()).merge(shape)
        for key, shape in other._fields.items():
            self._shape_of(key).merge(shape)


def are_apart(counts: Collection[int], side_by_side: int) -> bool:
    """Returns whether spellings are different fields, as `t` and `T` are if the rarer one mostly comes with the other.

    Args:
        counts: how many records have each spelling.
        side_by_side: how many records have several spellings.
    """
    return 2 * side_by_side > sum(counts) - max(counts, default=0)


def _merged(shapes: list[Shape]) -> Shape:
    if len(shapes) == 1:
        return shapes[0]
    merged = Shape()
    for shape in shapes:
        merged.merge(shape)
    return merged


class NestedType:
    """The type of one field and of all that is inside it.

    Args:
        chosen: returns the type that was chosen for a field, or None. Without a choice, mixed values stay JSON.
    """

    def __init__(self, field: Field, shape: Shape, chosen: Callable[[Field, Shape], FieldType | None]) -> None:
        self.field = field
        self.shape = shape
        self._choice = chosen(field, shape)
        self.type = self._choice or shape.only_type
        self._inside = [NestedType(field.child(step), inner, chosen) for step, inner in shape.inside(self.type)]
        self._steps = [inner.field.path[-1] for inner in self._inside]
        if self.type == "object" and not self._inside:  # a STRUCT needs a field
            self.type = "null"

    def walk(self) -> Iterator[NestedType]:
        """Yields this field, and then all that is inside it."""
        yield self
        for inner in self._inside:
            yield from inner.walk()

    @property
    def sql(self) -> str:
        """The type in SQL."""
        return self._composed([inner.sql for inner in self._inside])

    def parse(self, text: str) -> str:
        """Returns an expression for the values, given an expression for their JSON as text."""
        if self._respelled:
            text = self._with_one_spelling(f"try_cast({text} as json)")
        parsed_as = self._composed([inner._parsed_as for inner in self._inside])
        return self._finish_inside(f"try(from_json({text}, {literal(json.dumps(parsed_as))}))")

    @property
    def _is_converted(self) -> bool:
        """Whether the values are parsed as JSON first, since `from_json` would round them or miss a spelling."""
        return bool(self._respelled) or (self._choice is not None and self._choice not in CONTAINERS)

    @property
    def _parsed_as(self) -> str:
        return "json" if self._is_converted else self._composed([inner._parsed_as for inner in self._inside])

    @property
    def _respelled(self) -> list[Member]:
        if len(self.field.path) > _RESPELLED_DEPTH_MAX:
            return []
        return [step for step in self._steps if isinstance(step, Member) and step.keys != (step.name,)]

    def _composed(self, inner: list[str]) -> str:
        if self.type is None:
            return "json"
        if not inner:
            return self.shape.sql_type(self.type)
        if self._steps == ["items"]:
            return f"{inner[0]}[]"
        if self._steps == ["values"]:
            return f"map(varchar, {inner[0]})"
        fields = (f"{identifier(one.field.name)} {kind}" for one, kind in zip(self._inside, inner, strict=True))
        return f"struct({', '.join(fields)})"

    def _with_one_spelling(self, value: str) -> str:
        pairs = ", ".join(f"{literal(member.name)}, {member.value_in(_ITEM)}" for member in self._respelled)
        return _for_value(value, f"json_merge_patch({_ITEM}, json_object({pairs}))")

    def _finish(self, value: str) -> str:
        """Returns an expression for the values, given an expression of the type `_parsed_as`."""
        if self._respelled:
            return self.parse(value)
        if self._is_converted:
            return json_as(self._choice, value)  # type: ignore[arg-type]
        return self._finish_inside(value)

    def _finish_inside(self, value: str) -> str:
        changed = [inner for inner in self._inside if any(one._is_converted for one in inner.walk())]
        if not changed:
            return value
        if self._steps == ["items"]:
            return f"list_transform({value}, lambda {_ITEM}: {changed[0]._finish(_ITEM)})"
        if self._steps == ["values"]:
            entry = f"{{key: {_ITEM}.key, value: {changed[0]._finish(f'({_ITEM}.value)')}}}"
            return f"map_from_entries(list_transform(map_entries({value}), lambda {_ITEM}: {entry}))"
        names = {inner.field.name: inner for inner in changed}
        updates = (f"{identifier(name)} := {one._finish(f'{_ITEM}[{literal(name)}]')}" for name, one in names.items())
        return _for_value(value, f"struct_update({_ITEM}, {', '.join(updates)})")


def paths_in(field: Field, shape: Shape) -> Iterator[str]:
    """Yields an expression for each innermost field of a column's objects and lists, such as `items[1].qty`."""

    def usual_container(_field: Field, inner: Shape) -> FieldType | None:
        kind = inner.usual_kind
        return kind if kind == "list" or kind == "object" else None

    for nested in NestedType(field, shape, usual_container).walk():
        if nested.field.path and nested.type not in CONTAINERS:
            yield _written(field.column.name) + "".join(map(_written_step, nested.field.path))


def _written_step(step: Step) -> str:
    if isinstance(step, Member):
        return f".{_written(step.name)}"
    return "[1]" if step == "items" else "['KEY']"


def _written(name: str) -> str:
    return name if name.isidentifier() else identifier(name)


def _for_value(value: str, expression: str) -> str:
    """Returns an expression in which `_ITEM` stands for a value, so that it is computed once. A null stays null."""
    return f"list_transform([{value}], lambda {_ITEM}: if({_ITEM} is null, null, {expression}))[1]"
