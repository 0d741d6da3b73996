"""What pandas and `json.dumps` write, in the deserializers of clients and the types of stream apps."""

from __future__ import annotations

import enum
import importlib
import json
from dataclasses import dataclass, make_dataclass
from decimal import Decimal
from math import inf, nan
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import msgspec
import pytest
from support.tools import missing

from zbroker.client.serializers import deserializer
from zbroker.streams.values import decoder

ENCODE = {"json": lambda value: json.dumps(value).encode(), "msgpack": msgspec.msgpack.encode}


class Pay(enum.IntEnum):
    CARD = 1


@dataclass
class Trip:
    pay: int | None
    fare: float
    flag: str | None = None
    back: Trip | None = None


class Count(msgspec.Struct, tag=True, rename="upper"):
    n: int


class Level(msgspec.Struct, tag=True, rename="upper"):
    n: Any


class Packed(msgspec.Struct, tag=True, array_like=True):
    n: int


class Pair(NamedTuple):
    n: int
    other: Any


class Row(TypedDict):
    n: int


@pytest.mark.parametrize("encoding", ENCODE)
@pytest.mark.parametrize(
    ("kind", "written", "expected"),
    [
        (int, 1e16, 10**16),
        (Trip, {"pay": 1.0, "fare": 2.0, "other": nan}, Trip(1, 2.0)),
        (Trip, {"pay": nan, "fare": nan, "flag": nan}, Trip(None, nan)),
        (
            Trip,
            {"pay": -0.0, "fare": inf, "flag": "1.0", "back": {"pay": 2.0, "fare": 1}},
            Trip(0, inf, "1.0", Trip(2, 1.0)),
        ),
        (dict[str, list[int | None]], {"a": [1.0, nan, 2]}, {"a": [1, None, 2]}),
        (tuple[Pay, Literal[2], int | float], [1.0, 2.0, 3.0], (Pay.CARD, 2, 3.0)),
        (list[Count | Level], [{"type": "Count", "N": 1.0}, {"type": "Level", "N": 1.0}], [Count(1), Level(1.0)]),
        (Packed, ["Packed", 1.0], Packed(1)),
        (Pair, [1.0, [1.0]], Pair(1, [1.0])),
        (Row, {"n": 1.0}, {"n": 1}),
        (Annotated[int, msgspec.Meta(ge=0, title="n")], 1.0, 1),
    ],
)
def test_floats_are_fitted_only_where_the_type_takes_none(encoding, kind, written, expected):
    assert repr(decoder(kind, encoding)(ENCODE[encoding](written))) == repr(expected)


@pytest.mark.parametrize("encoding", ENCODE)
@pytest.mark.parametrize(
    ("kind", "written"),
    [
        *((list[int], [1.0, bad]) for bad in (1.5, "1", True, nan, inf)),
        (list[str], [1.0]),
        (list[bool], [1.0]),
        (Annotated[int, msgspec.Meta(ge=0)], -1.0),
        (Trip | None, nan),
    ],
)
def test_other_misfits_are_still_refused(encoding, kind, written):
    with pytest.raises(msgspec.ValidationError):
        decoder(kind, encoding)(ENCODE[encoding](written))


@pytest.mark.parametrize("form", [b"%b", b"\xef\xbb\xbf%b\0"])
def test_fitting_keeps_all_digits(form):
    found = decoder(tuple[int, Decimal, int | None], "json")(form % b"[9007199254740993.0, 0.10, nan]")
    assert repr(found) == repr((9007199254740993, Decimal("0.10"), None))


def test_a_client_reads_nan_and_infinity():
    values = [nan, inf, -inf, "NaN", 1.0, 2**70]
    assert repr(deserializer("json")(ENCODE["json"](values))) == repr(values)
    with pytest.raises(msgspec.DecodeError):
        deserializer("json")(b"[NaN, oops]")


def test_a_model_takes_nan_for_an_optional_field():
    if importlib.util.find_spec("pydantic") is None:
        missing("pydantic is not installed")
    pydantic = importlib.import_module("pydantic")
    model = pydantic.create_model("Ride", n=(int, ...), stops=(list[int | str | None], ...), fare=(float | None, ...))
    other = pydantic.create_model("Other", name=(str, ...))
    outer = make_dataclass("Outer", [("n", int), ("ride", model)])
    row = {"n": 1.0, "stops": [2, nan], "fare": nan}
    found = [deserializer(model)(ENCODE["json"](row))]
    for encoding, encode in ENCODE.items():
        found += [decoder(kind, encoding)(encode(row)) for kind in (model, model | other)]
        found.append(decoder(outer, encoding)(encode({"n": 1.0, "ride": row})).ride)
    assert set(map(repr, found)) == {"Ride(n=1, stops=[2, None], fare=nan)"}
    with pytest.raises(pydantic.ValidationError):
        deserializer(model)(ENCODE["json"](row | {"n": nan}))
