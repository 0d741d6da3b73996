"""A schema, and values of which one in a hundred does not fit."""

from __future__ import annotations

import json

SCHEMA = {
    "type": "object",
    "properties": {"n": {"type": "integer"}, "celsius": {"type": "number", "title": "Oven", "unit": "°C"}},
    "required": ["n"],
}


def reading(number, celsius=21.5):
    return json.dumps({"n": number, "celsius": celsius}).encode()


def readings(first, end):
    return [reading(number, "n/a") if number % 100 == 37 else reading(number) for number in range(first, end)]


def good(values):
    return [value for value in values if b"n/a" not in value]


def bad(values):
    return [value for value in values if b"n/a" in value]
