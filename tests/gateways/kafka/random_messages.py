"""Messages that fit their schema, with the values that handlers least expect."""

from __future__ import annotations

import random
import re
from collections.abc import Sequence
from typing import Any

from gateways.kafka.kafka_clients import batch

from zbroker.gateways.kafka import wire


def random_message(name: str, version: int, dice: random.Random, words: Sequence[str]) -> dict[str, Any]:
    common = {each["name"]: each["fields"] for each in wire.schema(name).get("commonStructs", ())}

    def struct(fields):
        return {re.sub(r"(?<=[a-z])(?=[A-Z])", "_", each["name"]).lower(): field(each) for each in fields}

    def field(found):
        is_nullable = wire._includes(found.get("nullableVersions", "none"), version)
        return None if is_nullable and dice.random() < 0.4 else value(found["type"], found)

    def value(kind, found):
        if kind.startswith("[]"):
            return [value(kind[2:], found) for _ in range(dice.randrange(3))]
        if kind.startswith("int"):
            top = 2 ** (int(kind[3:]) - 1)
            return dice.choice([-top, -2, -1, -1, 0, 0, 0, 1, 1, 2, 2, 4, top - 1])
        simple = {
            "bool": [False, True],
            "string": words,
            "uuid": ["", "ab" * 16],
            "bytes": [b"", bytes(10), b"\xff" * 200],
            "records": [[], [b"junk"], [batch(b"a")]],
        }
        return dice.choice(simple[kind]) if kind in simple else struct(found.get("fields") or common[kind])

    return struct(wire.schema(name)["fields"])
