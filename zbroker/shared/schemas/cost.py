"""Estimates how long `jsonschema_rs` takes for a value at worst, and refuses schemas that have no such bound.

The check of one value cannot be divided, and it runs on the node's only thread. The estimates are in microseconds,
and come from the slowest inputs that were found for each keyword. Usual values take far less.

A slow check would thus hold up all clients. So there are two guards. `Analysis` refuses a schema that is too large or
has no bound, and builds a tree of `Cost` objects that mirrors its subschemas. Before a large value is checked,
`Cost.exceeds` walks the value along that tree, so that the caller can refuse a value that would take too long.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from itertools import chain
from typing import Any

from zbroker.errors import InvalidSchema

SUBSCHEMAS_MAX = 1000
"""The most subschemas, with each `$ref` counted as what it stands for."""
DEPTH_MAX = 32
PATTERNS_MAX = 32
LARGE_NUMBERS_MAX = 32
MIXED_LIST_MAX = 100
PATTERN_STATES_MAX = 1000
"""About how many characters the patterns may have together, with counted repetitions written out."""

STEP_US = 0.1
"""For one keyword, or one name or constant in it."""
COMPARISON_US = 0.3
"""The library compares an integer with a fraction exactly, and so does it for large numbers."""
CONSTANT_US = 3.0
DIVISION_US = 2.0
FORMAT_CHARACTER_US = 0.05
STATE_CHARACTER_US = 0.07
UNICODE_CLASS_STATES = 60

DRAFTS = frozenset(
    (
        "json-schema.org/draft-04/schema",
        "json-schema.org/draft-06/schema",
        "json-schema.org/draft-07/schema",
        "json-schema.org/draft/2019-09/schema",
        "json-schema.org/draft/2020-12/schema",
    )
)
COSTLY_KEYWORDS = {
    "$dynamicRef": "use $ref",
    "$recursiveRef": "write the levels out",
    "contentMediaType": "leave it out",
    "unevaluatedItems": "use items",
    "unevaluatedProperties": "use additionalProperties",
    "uniqueItems": "leave it out, or use a list in place of a set",
}
"""The keywords that are refused, each with the way out."""

_SAME_VALUE = ("allOf", "anyOf", "oneOf", "not", "if", "then", "else")
_SAME_VALUE_BY_NAME = ("dependentSchemas", "dependencies")
_EACH_ITEM = ("items", "prefixItems", "additionalItems", "contains")
_BOUNDS = ("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum")
_READ_TEXT = ("format", "contentEncoding", "minLength", "maxLength")
ANNOTATIONS = frozenset(("title", "description", "unit", "default", "examples", "$comment", "$defs", "definitions"))
_REFERENCE = re.compile(r"#/(\$defs|definitions)/([^/~%]+)")
_PATTERN_PART = re.compile(r"\\[pP]\{[^}]*\}|\\.|\[\^?(?:\\.|[^\]\\])*\]|\{[\s0-9,]+\}|\(\?[a-zA-Z-]+[:)]|.", re.S)


class Cost:
    """What one subschema costs.

    Attributes:
        visit: µs for each value.
        number: µs for a number of ordinary size.
        character: µs for each character of a string.
        same: the subschemas for the value itself.
        items: the subschemas for each item of an array.
        members: the subschemas for each value of an object.
        names: the subschemas for each name of an object.
        properties: the subschema for each named value of an object.
    """

    def __init__(self) -> None:
        self.visit = STEP_US
        self.number = 0.0
        self.character = 0.0
        self.same: list[Cost] = []
        self.items: list[Cost] = []
        self.members: list[Cost] = []
        self.names: list[Cost] = []
        self.properties: dict[str, Cost] = {}

    def per_byte(self) -> float:
        """Returns the most µs for each byte of a value, whatever the value has."""
        own = self.visit + max(self.number, self.character)
        in_array = sum(cost.per_byte() for cost in self.items)
        in_object = sum(cost.per_byte() for cost in (*self.members, *self.names))
        in_object += max((cost.per_byte() for cost in self.properties.values()), default=0)
        return own + sum(cost.per_byte() for cost in self.same) + max(in_array, in_object)

    def exceeds(self, value: Any, limit: float) -> bool:
        """Returns whether the check of a decoded value may take more than `limit` µs. Finding that out takes less."""
        for part in self._parts([value]):
            limit -= part
            if limit < 0:
                return True
        return False

    def _parts(self, values: list[Any]) -> Iterator[float]:
        """Yields the costs of all values to which this subschema applies, each before the work that it stands for."""
        if not values:
            return
        yield self.visit * len(values)
        if self.number:
            yield self.number * sum(_weight(value) for value in values if type(value) in (int, float))
        if self.character:
            yield self.character * sum(len(value) for value in values if type(value) in (str, bytes))
        for cost in self.same:
            yield from cost._parts(values)
        if self.items:
            items = list(chain.from_iterable(value for value in values if type(value) in (list, tuple)))
            for cost in self.items:
                yield from cost._parts(items)
        if self.properties or self.members or self.names:
            yield from self._parts_of_objects([value for value in values if type(value) is dict])

    def _parts_of_objects(self, objects: list[dict[Any, Any]]) -> Iterator[float]:
        yield STEP_US * (sum(map(len, objects)) + len(objects) * len(self.properties))
        for name, cost in self.properties.items():
            yield from cost._parts([each[name] for each in objects if name in each])
        for cost in self.members:
            yield from cost._parts([member for each in objects for member in each.values()])
        for cost in self.names:
            yield from cost._parts([str(name) for each in objects for name in each])


def check_draft(document: dict[str, Any]) -> None:
    """Raises `InvalidSchema` if `$schema` names anything but a draft that the library has built in."""
    named = document.get("$schema")
    if named is not None and str(named).partition("://")[2].removesuffix("#") not in DRAFTS:
        raise InvalidSchema(f"$schema is {str(named)[:100]!r}; name draft 4, 6, 7, 2019-09 or 2020-12, or leave it out")


def check_literals(document: dict[str, Any]) -> None:
    """Raises `InvalidSchema` for what is slow to compile: the library compares a list's items with each other."""
    large_numbers = 0
    values: list[Any] = [document]
    while values:
        value = values.pop()
        if isinstance(value, dict):
            values += value.values()
        elif isinstance(value, list):
            if sum(1 for item in value if isinstance(item, list | dict)) > MIXED_LIST_MAX:
                raise InvalidSchema(f"a list in the schema has more than {MIXED_LIST_MAX} objects; describe less")
            values += value
        elif _weight(value) > 1:
            large_numbers += 1
    if large_numbers > LARGE_NUMBERS_MAX:
        raise InvalidSchema(f"the schema has more than {LARGE_NUMBERS_MAX} huge or tiny numbers; leave such bounds out")


def resolve(document: dict[str, Any], reference: Any) -> Any:
    """Returns the subschema that a `$ref` names. Raises `InvalidSchema`."""
    found = _REFERENCE.fullmatch(str(reference))
    definitions = found and document.get(found[1])
    if found is None or not isinstance(definitions, dict) or found[2] not in definitions:
        raise InvalidSchema(
            f"$ref is {str(reference)[:100]!r}, which is none of the schema's own definitions; nodes read no files "
            "or URLs, so put the subschema under $defs, and refer to '#/$defs/NAME'"
        )
    return definitions[found[2]]


class Analysis:
    """Goes through a schema, and raises `InvalidSchema` for what a node does not take.

    Attributes:
        subschemas: the subschemas that are objects and can apply to a value, each once.
    """

    def __init__(self, document: dict[str, Any]) -> None:
        self.subschemas: dict[int, dict[str, Any]] = {}
        self._document = document
        self._path: list[object] = []
        self._count = 0
        self._patterns = 0
        self._pattern_states = 0
        self._own_costs: dict[int, Cost] = {}
        self.cost = self._cost_of(document)

    def _cost_of(self, schema: Any) -> Cost:
        self._count += 1
        if self._count > SUBSCHEMAS_MAX:
            raise InvalidSchema(
                f"the schema has more than {SUBSCHEMAS_MAX:,} subschemas, with each $ref written out; describe less"
            )
        cost = Cost()
        if not isinstance(schema, dict):
            return cost
        if any(schema is outer for outer in self._path):
            raise InvalidSchema("a $ref is recursive, so a check would have no bound; write the levels out")
        if len(self._path) >= DEPTH_MAX:
            raise InvalidSchema(f"the schema has more than {DEPTH_MAX} levels; describe less")
        if id(schema) not in self.subschemas:
            self._check_keywords(schema)
            self.subschemas[id(schema)] = schema
            self._own_costs[id(schema)] = _cost_of_keywords(schema)
        own = self._own_costs[id(schema)]
        cost.visit = own.visit
        cost.number = own.number
        cost.character = own.character
        if "pattern" in schema:
            cost.character += self._pattern_cost(schema["pattern"])
        self._count += 3 * len(schema.keys() & {"anyOf", "oneOf"})  # `Checker` wraps each in three more
        self._path.append(schema)
        self._add_subschemas(cost, schema)
        self._path.pop()
        return cost

    def _check_keywords(self, schema: dict[str, Any]) -> None:
        for keyword, advice in COSTLY_KEYWORDS.items():
            if keyword in schema and (keyword != "uniqueItems" or schema[keyword]):
                raise InvalidSchema(f"{keyword} can take too long to check; {advice}")
        if schema.get("format") == "regex":
            raise InvalidSchema("the format 'regex' can take too long to check; leave it out")
        for keyword in ("$id", "id", "$schema"):
            if keyword in schema and schema is not self._document:
                raise InvalidSchema(f"a subschema has {keyword}, which only the whole schema may have; leave it out")

    def _add_subschemas(self, cost: Cost, schema: dict[str, Any]) -> None:
        same = _listed(schema, _SAME_VALUE)
        for keyword in _SAME_VALUE_BY_NAME:
            same += _named(schema, keyword).values()
        if "$ref" in schema:
            same.append(resolve(self._document, schema["$ref"]))
        cost.same = list(map(self._cost_of, same))
        cost.items = list(map(self._cost_of, _listed(schema, _EACH_ITEM)))
        cost.members = list(map(self._cost_of, _listed(schema, ("additionalProperties",))))
        cost.names = list(map(self._cost_of, _listed(schema, ("propertyNames",))))
        cost.properties = {name: self._cost_of(inner) for name, inner in _named(schema, "properties").items()}
        for pattern, inner in _named(schema, "patternProperties").items():
            matching = Cost()
            matching.character = self._pattern_cost(pattern)
            cost.names.append(matching)
            cost.members.append(self._cost_of(inner))

    def _pattern_cost(self, pattern: Any) -> float:
        """Returns a pattern's µs for each character, and counts the pattern against the limits."""
        states = pattern_states(str(pattern))
        self._patterns += 1
        self._pattern_states += states
        if self._patterns > PATTERNS_MAX:
            raise InvalidSchema(f"the schema has more than {PATTERNS_MAX} patterns; use enum or format for some")
        if self._pattern_states > PATTERN_STATES_MAX:
            raise InvalidSchema(
                f"with {str(pattern)[:100]!r}, the schema's patterns are too large; "
                "use + and maxLength in place of counts such as {1,500}"
            )
        return STATE_CHARACTER_US * states


def pattern_states(pattern: str) -> int:
    """Returns about how many states a pattern's automaton has. More than `PATTERN_STATES_MAX` are not counted.

    >>> pattern_states("[a-z]+"), pattern_states("(ab){2,10}c")
    (2, 31)
    """
    too_many = PATTERN_STATES_MAX + 1
    if len(pattern) > PATTERN_STATES_MAX:
        return too_many
    groups = [0]
    last = 0
    for part in _PATTERN_PART.findall(pattern):
        if part.startswith("(?"):
            raise InvalidSchema(f"the pattern {pattern[:100]!r} has flags, which JSON Schema lacks; use classes: [aA]")
        if part == "(":
            groups.append(1)
            continue
        if part.startswith("{") and len(part) > 1:
            counts = [1, *map(int, re.findall("[0-9]+", part))]
            groups[-1] += last * (max(counts) - 1)
            last *= max(counts)
        elif part == ")" and len(groups) > 1:
            last = groups.pop()
            groups[-1] += last
        else:
            last = 1 + UNICODE_CLASS_STATES * part.lower().count("\\p") + part.count("\\u")
            last += len(part.encode()) - len(part)
            groups[-1] += last
        if groups[-1] > PATTERN_STATES_MAX:
            return too_many
    return sum(groups)


def _cost_of_keywords(schema: dict[str, Any]) -> Cost:
    """Returns the cost of a subschema without its pattern and its own subschemas."""
    cost = Cost()
    names = [*_listed(schema, ("required",))]
    for keyword in ("dependentRequired", "dependencies"):
        for name, others in _named(schema, keyword).items():
            names.append(name)
            if isinstance(others, list):
                names += others
    cost.visit += STEP_US * (len(schema.keys() - ANNOTATIONS) + len(names))
    cost.number += COMPARISON_US * sum(_weight(schema[keyword]) for keyword in _BOUNDS if keyword in schema)
    if "multipleOf" in schema:
        cost.number += DIVISION_US * _weight(schema["multipleOf"])
    cost.character += FORMAT_CHARACTER_US * sum(1 for keyword in _READ_TEXT if keyword in schema)
    constants = _listed(schema, ("enum",))
    if "const" in schema:
        constants.append(schema["const"])
    for constant in constants:
        if isinstance(constant, list | dict):
            raise InvalidSchema("an array or object in enum or const can take too long to check; describe its parts")
        cost.visit += STEP_US / 4
        if type(constant) in (int, float):
            cost.number += CONSTANT_US * _weight(constant)
    return cost


def _weight(number: Any) -> float:
    """Returns how many times as long a number takes as one of ordinary size."""
    bits = 0
    if type(number) is int:
        bits = number.bit_length()
    elif type(number) is float:
        bits = abs(math.frexp(number)[1])
    if bits <= 53:
        return 1
    return bits / 8


def _listed(schema: dict[str, Any], keywords: tuple[str, ...]) -> list[Any]:
    """Returns the values of some keywords, with the items of a list in place of the list."""
    found = []
    for keyword in keywords:
        if isinstance(schema.get(keyword), list):
            found += schema[keyword]
        elif keyword in schema:
            found.append(schema[keyword])
    return found


def _named(schema: dict[str, Any], keyword: str) -> dict[str, Any]:
    found = schema.get(keyword)
    return found if isinstance(found, dict) else {}
