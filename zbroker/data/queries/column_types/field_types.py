"""Gives each nested or mixed field the type that a query asks of it.

No single type suits all SQL: `avg(celsius)` must ignore "n/a", `group by id` must keep "A-17", and `select tags` must
stay JSON text while `len(tags)` counts elements. So the query is bound to empty tables with other types. These trials
show what it does with a field, through any alias or subquery.
"""

from __future__ import annotations

import functools
import itertools
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Literal, cast

import duckdb

from zbroker.data.queries.column_types import other_values, typed_rows
from zbroker.data.queries.column_types.fields import CONTAINERS, Field, FieldType, Member, PlainType
from zbroker.data.queries.column_types.mixed_types import Census, Use, Wanted, wanted_for
from zbroker.data.queries.column_types.named_fields import NamedFields
from zbroker.data.queries.column_types.nested_types import Kind, NestedType, Shape
from zbroker.data.queries.column_types.plan_uses import Plan, UnreadablePlan
from zbroker.data.queries.column_types.typed_rows import Input
from zbroker.data.queries.expressions import arguments_of, function_of
from zbroker.data.queries.statement import Node, identifier, nodes_in

Choice = dict[Field, FieldType]

GUESSES_MAX = 10
STARTS_MAX = 50

_RARE_CONTAINERS: tuple[Literal["list", "object"], ...] = ("list", "object")
_NUMBERS = ("integer", "double", "unsigned")
_WANTED: dict[str, Wanted] = {
    "integer": "numbers",
    "double": "numbers",
    "unsigned": "numbers",
    "boolean": "boolean",
    "json": "json",
    "text": "text",
}
_WANTED_FOR_KIND: dict[Kind, Wanted] = {
    "number": "numbers",
    "boolean": "boolean",
    "text": "text",
    "list": "json",
    "object": "json",
}


class FieldTypes:
    """The choice for one query.

    Args:
        try_bind: binds the query to some inputs, and returns its error, or None.
        read_plan: returns what the plan shows for the inputs that were bound last.

    Attributes:
        choice: the fields that do not keep their stored types.
        notes: what the user has to know about the choice.
    """

    def __init__(
        self,
        connection: duckdb.DuckDBPyConnection,
        nodes: Sequence[Node],
        named: NamedFields,
        try_bind: Callable[[Mapping[str, Input]], str | None],
        read_plan: Callable[[], Plan],
    ) -> None:
        self.choice: Choice = {}
        self.notes: list[str] = []
        self._connection = connection
        self._nodes = nodes
        self._named = named
        self._try_bind = try_bind
        self._read_plan = read_plan
        self._errors: dict[frozenset[tuple[Field, FieldType]], str | None] = {}
        self._json = [field for field in named.fields if field.column.type == "json"]
        self._mixed = [field for field in named.mixed if field not in self._json and not self._is_declared(field)]

    def choose(self) -> dict[str, Input]:
        """Returns the inputs with the chosen types."""
        if (self._json or self._mixed) and self._make_valid():
            self.notes += self._lists_as_text()
            for field in self._mixed_fields():
                self._suit_uses(field)
        self.choice = {field: chosen for field, chosen in self.choice.items() if chosen != "stored"}
        self.notes += self._renamed_members()
        inputs = dict(self._named.inputs)
        for field, chosen in self._outermost(self.choice):
            if isinstance(chosen, NestedType):
                inputs[field.topic] = typed_rows.with_nested_type(inputs[field.topic], chosen)
            elif chosen == "json":
                inputs[field.topic] = typed_rows.with_json_type(inputs[field.topic], field.column)
            else:
                inputs[field.topic] = typed_rows.with_plain_type(
                    inputs[field.topic], field.column, cast("PlainType", chosen)
                )
        return inputs

    def other_values_in_misfits(self, field: Field, typed: str) -> other_values.OtherValues:
        """Returns what an outermost mixed field leaves out, given the rows as the query sees them."""
        found = other_values.in_misfits(field, self.choice.get(field, "stored"), typed)
        return self._without_other_makes(field, found)

    def other_values_in_json(self, stored: Mapping[str, Input]) -> Iterator[other_values.OtherValues]:
        """Yields what the mixed fields inside objects and lists leave out."""
        for nested in self._nested(self.choice):
            field = nested.field
            is_only_extracted_from = self.choice.get(field) == "json" and not self._named.may_show(field)
            chosen = "json" if is_only_extracted_from else nested.type
            if nested.shape.is_mixed and chosen is not None:
                found = other_values.in_json(field, chosen, stored[field.topic].rows)
                if found is not None:
                    yield self._without_other_makes(field, found)

    def _without_other_makes(self, field: Field, found: other_values.OtherValues) -> other_values.OtherValues:
        """Drops the keys that never send the object into which the query looks. They simply lack its fields.

        A key with text there stays, since that text may be the object's JSON, or an error in its place. So does a key
        with lists, if `->>` may be meant for these.
        """
        has_objects = self._kind(field) in ("object", "map", "json") and "object" in self._shape(field).kinds
        if not has_objects or self._named.may_show(field):
            return found
        senders = self._named.surveys[field.topic].senders(field)
        kinds: list[Kind] = ["object", "text", "list"] if self._named.is_extracted_from(field) else ["object", "text"]
        condition = " or ".join(map(senders.has_sent, kinds))
        return found._replace(rows=f"from ({found.rows}) where {condition}", holds="objects")

    def _renamed_members(self) -> Iterator[str]:
        for field in (nested.field for nested in self._nested(self.choice)):
            member = field.path[-1] if field.path else None
            if not isinstance(member, Member) or member.name in member.keys:
                continue
            if self._named.may_be_inside(field.topic, member.keys[0]):
                yield f"the field {member.keys[0]!r} of {field.topic} is in {field.label!r}"

    # Types with which the query is valid ---

    def _make_valid(self) -> bool:
        """Chooses types with which the query is valid, and returns whether there are any."""
        start = next((choice for choice in self._starts() if self._binds(choice)), None)
        if start is None:
            self.choice = self._choice_for_error()
            return False
        self.choice = start
        decided: set[Field] = set()
        while field := next((one for one in self._open_fields() if one not in decided), None):
            decided.add(field)
            found = next(filter(self._binds, self._candidates(field)), None)
            if found is None:
                self.choice = self._choice_for_error()
                return False
            self.choice = found
        return True

    def _starts(self) -> Iterator[Choice]:
        """Yields first guesses. Once the query is valid, each field can be tried by itself."""
        yield {}
        yield self._typed
        mixed = [*self._mixed, *self._mixed_inside(self._typed)]
        yield self._typed | dict.fromkeys(mixed, "null")
        yield dict.fromkeys([*self._json, *self._mixed], "null")
        for field in self._json:
            yield self._typed | {field: "stored"}
        without_values = [field for field in self._json if not self._shape(field).kinds]
        for count in range(1, len(without_values) + 1):  # a list in a period without records looks like an object
            for lists in itertools.islice(itertools.combinations(without_values, count), GUESSES_MAX):
                yield self._typed | dict.fromkeys(lists, "list")
        yield from itertools.islice(self._with_rare_containers(self._typed | dict.fromkeys(mixed, "null")), STARTS_MAX)

    def _with_rare_containers(self, start: Choice) -> Iterator[Choice]:
        """Yields choices in which ever more of the open fields have their lists or objects.

        DuckDB takes an element of a null for text, so `avg(power[1])` is valid only with the list itself.
        """
        choices = [start]
        for choice in choices:
            shapes = {field: self._shape(field) for field in self._mixed}
            shapes |= {one.field: one.shape for one in self._nested(choice)}
            for field, container in itertools.product(shapes, _RARE_CONTAINERS):
                if choice.get(field) == "null" and container in shapes[field].kinds:
                    *_, further = self._with_type(field, container, choice)
                    if further not in choices:
                        choices.append(further)
                        yield further

    def _choice_for_error(self) -> Choice:
        """Returns the types with which DuckDB's error names the query's own mistake."""
        looked_into = filter(self._named.is_only_looked_into, self._mixed)
        objects: Choice = {field: "object" for field in looked_into if "object" in self._shape(field).kinds}
        typed = self._typed | objects
        error = self._error({}) or ""
        # A null stands in for any type, except for the list that `unnest` takes.
        is_beside_the_fields = error == self._error(dict.fromkeys(typed, "null")) and "UNNEST" not in error
        return {} if is_beside_the_fields else typed

    @functools.cached_property
    def _typed(self) -> Choice:
        shapes = {field: self._shape(field) for field in self._json}
        return {field: self._container(field, shape, shape.usual_kind) for field, shape in shapes.items()}

    def _open_fields(self) -> list[Field]:
        return [*self._json, *self._mixed, *self._mixed_inside(self.choice)]

    def _candidates(self, field: Field) -> Iterator[Choice]:
        """Yields the present choice with each type for a field, the preferred first."""
        looks_inside = not self._binds(self.choice | {field: "opaque"})
        if field in self._json and not looks_inside:
            yield self.choice | {field: "stored"}
        if field in self._json:
            yield from self._unless_text_is_meant(field, self._typed[field])
        elif not looks_inside and (self._is_read_as_json(field) or self._shows_own_containers(field)):
            yield self.choice | {field: "json"}  # `air.tags[1]` would be valid too, but count from 0 and keep quotes
        # Text has letters where a list has elements, so a valid query does not show which of the two it means.
        needs_elements = looks_inside and not self._binds(self.choice | {field: "marked"})
        if (
            needs_elements
            and (field not in self._json or self._shape(field).is_mixed)
            and self._census(field).is_mostly("list")
        ):
            yield from self._unless_text_is_meant(field, "list")
        shape = self._shape(field)
        usual = self._usual_type(field, shape) if field.path else "stored"
        for wanted in (usual, self._numbers(field), "text", "boolean"):
            yield from self._with_type(field, wanted)
        for container in ("list", "object"):
            if not shape.kinds or shape.kinds.keys() & {container, "unknown"}:
                yield from self._with_type(field, container)
        if shape.is_wide:  # otherwise a mistyped key would be null instead of an error
            yield from self._with_type(field, "map")

    def _is_read_as_json(self, field: Field) -> bool:
        """Returns whether `->>` or the like looks into the objects or lists of a mixed field."""
        if not self._named.is_extracted_from(field):
            return False
        shape = self._shape(field)
        is_text = self._usual_type(field, shape) == "text" if field.path else field.column.type == "text"
        if is_text or (field.path and not self._named.is_only_looked_into(field)):  # text may itself be JSON
            return False
        return bool(shape.kinds.keys() & {"object", "list"})

    def _shows_own_containers(self, field: Field) -> bool:
        """Returns whether only the selected keys send objects or lists in a field inside JSON.

        Such a field is JSON rather than a STRUCT, so that a comparison with a number can still take its numbers.
        """
        return bool(field.path) and self._own_kind(field, self._shape(field)) in _RARE_CONTAINERS

    def _unless_text_is_meant(self, field: Field, container: FieldType) -> Iterator[Choice]:
        """Yields the choices with a container, unless the query searches the field's JSON as text."""
        as_text: Choice = self.choice | {field: "text"}
        for choice in filter(self._binds, self._with_type(field, container)):
            if not self._binds(as_text) or (
                not self._searches_json and self._converted_words(choice) <= self._converted_words(as_text)
            ):
                yield choice

    def _converted_words(self, choice: Choice) -> int:
        self._try_bind(self._stand_ins(choice))
        try:
            return self._read_plan().converted_words
        except UnreadablePlan:
            return 0

    def _with_type(self, field: Field, wanted: FieldType, start: Choice | None = None) -> Iterator[Choice]:
        """Yields a choice, by default the present one, with a type; then the same with the mixed fields inside open."""
        choice = (self.choice if start is None else start) | {field: wanted}
        yield choice
        if wanted in CONTAINERS:
            left_open: Choice = dict.fromkeys(self._mixed_inside(choice), "null")
            yield left_open | choice

    def _lists_as_text(self) -> Iterator[str]:
        for field in self._json:
            is_taken_for_text = self._kind(field) == "json" and not self._binds(self.choice | {field: "opaque"})
            if is_taken_for_text and self._shape(field).usual_kind == "list":
                yield f"the list {field.label!r} of {field.topic} is JSON text here, as the SQL asks"

    @property
    def _searches_json(self) -> bool:
        """Whether the query looks for a constant with JSON's quotes, as `contains(tags, '"red"')` does."""
        searches = [arguments_of(node) for node in self._nodes if function_of(node) == "contains"]
        return any('"' in node.get("literal", {}).get("text", "") for node in nodes_in(searches))

    # Types that suit the uses of mixed fields ---

    def _mixed_fields(self) -> Iterator[Field]:
        """Yields the mixed fields of plain values, but none that has meanwhile become a variant with another field."""
        for field in self._open_fields():
            is_mixed = bool(field.path) or field in self._named.mixed
            is_handled = not field.path and self._named.is_named(field.topic, "_misfits")
            if is_mixed and not is_handled and self._kind(field) in _WANTED:
                yield field

    def _suit_uses(self, field: Field) -> None:
        usual = _WANTED[self._kind(field)]
        held = [kind for kind, wanted in _WANTED_FOR_KIND.items() if wanted == usual]
        if not field.path and (own := self._kind_of_selected_keys(field, held)):
            usual = _WANTED_FOR_KIND[own]
        try:
            group, uses = self._with_partners(field)
        except UnreadablePlan as error:
            self.notes.append(
                f"{error}, so the mixed field {field.label!r} of {field.topic} keeps only its most common kind of "
                "values here; to choose the kind, declare the field with `zbroker schema set`"
            )
            return
        if uses and uses["sorts"] and group == [field] and self._selects_only_states(field):
            del uses["sorts"]  # the other keys' numbers would leave only nulls to sort
        has_fractions = functools.partial(self._has_fractions, group)
        for wanted in wanted_for(uses or (), usual, functools.partial(self._census, field), has_fractions):
            choice = self.choice | self._types_for(wanted, group)
            if self._binds(choice):
                self.choice = choice
                return

    def _selects_only_states(self, field: Field) -> bool:
        """Returns whether the selected keys send texts or booleans in a field, but no numbers."""
        return self._kind_of_selected_keys(field, ["number"]) in ("text", "boolean")

    def _with_partners(self, field: Field) -> tuple[list[Field], Counter[Use] | None]:
        """Returns a field and the columns that it is joined or united with, and the uses of them all.

        A variant equals no number of another type, so such columns need one type. Two columns meet if fewer casts
        are needed once both have the marked type.
        """
        group = [field]
        uses = self._uses(group)
        others = [one for one in self._plain_fields() if one != field]
        while uses and uses["converts"] and not (uses["calculates"] or uses["picks"]):
            for other in others:
                alone, together = self._uses([other]), self._uses([*group, other])
                if alone and together is not None and together["converts"] < uses["converts"] + alone["converts"]:
                    others.remove(other)
                    group.append(other)
                    uses = together
                    break
            else:
                break
        return group, uses

    def _plain_fields(self) -> list[Field]:
        """Returns the named fields of numbers, and the named mixed fields, at any depth."""
        inside = [one.field for one in self._nested(self.choice) if one.field.path and self._is_named(one.field)]
        fields = [*self._named.fields, *inside]
        mixed = list(self._mixed_fields())
        return [one for one in fields if one in mixed or self._kind(one) in _NUMBERS or "variant" in self._kind(one)]

    def _types_for(self, wanted: Wanted, group: list[Field]) -> Choice:
        field = group[0]
        if wanted == "variant" and any(self._kind(one) == "text" for one in group[1:]):
            wanted = "text"
        match wanted:
            case "variant":
                return dict.fromkeys(group, "double variant" if self._has_fractions(group) else "integer variant")
            case "text":
                return dict.fromkeys(group, "text")
            case "numbers":
                return {field: self._numbers(field)}
            case "json":
                return {field: "stored" if field in self._json else "json"}
        return {field: wanted}

    def _uses(self, marked: list[Field]) -> Counter[Use] | None:
        """Returns what the query does with some fields. None if it is invalid for numbers, or needs integers."""
        if self._try_bind(self._stand_ins(self.choice | dict.fromkeys(marked, "marked"))) is not None:
            return None
        return self._read_plan().uses

    # What is known of a field ---

    def _is_declared(self, field: Field) -> bool:
        """Returns whether the schema fixes a field's type. `json` also stands for several types."""
        return self._named.inputs[field.topic].table.declared.get(field.column.field, "json") != "json"

    def _is_named(self, field: Field) -> bool:
        return self._named.may_be_inside(field.topic, field.name)

    def _is_open(self, field: Field, shape: Shape) -> bool:
        """Returns whether the query decides the type of a field inside JSON."""
        return (shape.is_mixed or shape.is_wide) and self._is_named(field)

    def _kind(self, field: Field) -> str:
        """Returns the name of a field's present type."""
        if field.path:
            return next((one.type for one in self._nested(self.choice) if one.field == field), None) or "json"
        chosen = self.choice.get(field, "stored")
        return field.column.type if chosen == "stored" else chosen

    def _numbers(self, field: Field, shape: Shape | None = None) -> FieldType:
        """Returns the type for a field's numbers. The later rules turn an outermost field's doubles into integers."""
        if field.path:
            has_fractions = (shape or self._shape(field)).has_fractions or self._census(field).has_fractions
            return "double" if has_fractions else "integer"
        if field.column.type == "unsigned":
            return "stored"
        return "integer" if field.column.type == "integer" else "double"  # a double would round such integers

    def _usual_type(self, field: Field, shape: Shape) -> FieldType:
        """Returns the type of a mixed field inside JSON, unless the query asks for another type."""
        kind = self._own_kind(field, shape) or self._usual_kind(field, shape)
        if kind == "number":
            return self._numbers(field, shape)
        if kind == "list" or kind == "object":
            return self._container(field, shape, kind)
        return "boolean" if kind == "boolean" else "text"

    def _usual_kind(self, field: Field, shape: Shape) -> Kind:
        """Returns the kind that a mixed field inside JSON has among all keys."""
        kind = shape.usual_kind
        if shape.kinds.keys() & {"number", "unknown"} and kind != "number":
            census = self._census(field)
            if census.is_mostly("number") and not (kind == "text" and census.may_be_codes):
                return "number"
        return kind

    def _own_kind(self, field: Field, shape: Shape) -> Kind | None:
        """Returns the kind that the selected keys send inside JSON, if they never send the usual kind."""
        usual = self._usual_kind(field, shape)
        return self._kind_of_selected_keys(field, [usual]) if shape.is_mixed and usual != "unknown" else None

    def _kind_of_selected_keys(self, field: Field, usual: Collection[Kind]) -> Kind | None:
        """Returns the kind of the values that the query selects, if the usual kinds would give only nulls."""
        keys = self._named.keys[field.topic]
        if not keys.is_limited or "text" in usual:  # text holds every value
            return None
        own = self._named.surveys[field.topic].senders(field).kind_instead_of(usual, keys.selects)
        return None if own == "text" and self._named.is_parsed(field) else own

    def _container(self, field: Field, shape: Shape, kind: Kind) -> FieldType:
        """Returns the type for a field's lists or objects. Of ever new keys, a STRUCT has only the first."""
        if kind == "list":
            return "list"
        has_named_key = any(self._named.may_be_inside(field.topic, key) for key in shape.keys)
        return "map" if shape.is_wide and not has_named_key else "object"

    def _has_fractions(self, fields: list[Field]) -> bool:
        return any(self._census(field).has_fractions for field in fields)

    def _census(self, field: Field) -> Census:
        return self._named.surveys[field.topic].census(field)

    def _shape(self, field: Field) -> Shape:
        if field.path:
            return next(one.shape for one in self._nested(self.choice) if one.field == field)
        return self._named.surveys[field.topic].shape(field)

    def _outermost(self, choice: Choice) -> Iterator[tuple[Field, FieldType | NestedType]]:
        def chosen_for(field: Field, shape: Shape) -> FieldType | None:
            if field not in choice and not self._is_open(field, shape):
                return None
            chosen = choice.get(field) or self._usual_type(field, shape)
            return None if chosen == "json" else chosen

        for field, chosen in choice.items():
            if not field.path and chosen != "stored":
                yield field, NestedType(field, self._shape(field), chosen_for) if chosen in CONTAINERS else chosen

    def _nested(self, choice: Choice) -> Iterator[NestedType]:
        for _, chosen in self._outermost(choice):
            if isinstance(chosen, NestedType):
                yield from chosen.walk()

    def _mixed_inside(self, choice: Choice) -> list[Field]:
        inside = (one for one in self._nested(choice) if one.field.path)
        return [one.field for one in inside if self._is_open(one.field, one.shape)]

    # Trials ---

    def _binds(self, choice: Choice) -> bool:
        return self._error(choice) is None

    def _error(self, choice: Choice) -> str | None:
        key = frozenset((field, chosen) for field, chosen in choice.items() if chosen != "stored")
        if key not in self._errors:
            self._errors[key] = self._try_bind(self._stand_ins(choice))
        return self._errors[key]

    def _stand_ins(self, choice: Choice) -> dict[str, Input]:
        inputs = dict(self._empty_inputs)
        for field, chosen in self._outermost(choice):
            inputs[field.topic] = typed_rows.with_stand_in(inputs[field.topic], field.column, chosen)
        return inputs

    @functools.cached_property
    def _empty_inputs(self) -> dict[str, Input]:
        empty = {}
        for topic, source in self._named.inputs.items():
            table = f"temp.main.{identifier(f'no rows of {topic}')}"  # no topic's name has a space
            self._connection.execute(f"create or replace temp table {table} as from ({source.rows}) limit 0")
            empty[topic] = source._replace(rows=f"from {table}")
        return empty
