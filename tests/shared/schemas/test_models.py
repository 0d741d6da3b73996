"""A topic accepts what its model writes."""

import datetime as dt
import decimal
import json
import uuid

import msgspec
import pytest

from zbroker.client.admin.schema_operations import topic_schema
from zbroker.shared.schemas.checker import checker_of
from zbroker.shared.schemas.fields import column_types
from zbroker.shared.schemas.mistakes import ignored_keywords

VALUES = {
    "took": dt.timedelta(seconds=1.5),
    "early": dt.timedelta(days=-400, seconds=3601),
    "clock": dt.time(8, 30, 0, 5),
    "at": dt.datetime(2026, 3, 3, 9),
    "zoned": dt.datetime(2026, 3, 3, 9, tzinfo=dt.UTC),
    "day": dt.date(2026, 3, 3),
    "price": decimal.Decimal("1E-9"),
    "id": uuid.UUID(int=1),
    "data": b"abc",
}


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
def test_a_struct_fits_its_schema(encoding):
    model = msgspec.defstruct("Cycle", [(name, type(value)) for name, value in VALUES.items()])
    schema = topic_schema(model, encoding)
    encode = getattr(msgspec, encoding).encode
    assert checker_of(schema).misfits([encode(model(**VALUES)), encode(VALUES | {"took": "long"})]) == [1]
    assert ignored_keywords(json.loads(schema.text)) == []


def test_a_pydantic_model_fits_its_schema_with_and_without_aliases():
    pydantic = pytest.importorskip("pydantic")

    class Oven(pydantic.BaseModel, extra="forbid"):
        celsius: float = pydantic.Field(alias="tempC")
        secret: int = pydantic.Field(exclude=True)
        since: dt.date

        @pydantic.computed_field
        def kelvin(self) -> float:
            return self.celsius + 273

        @pydantic.field_serializer("since")
        def as_number(self, since) -> int:
            return since.year

    model = pydantic.create_model("Cycle", oven=(Oven, ...), **{name: (type(one), ...) for name, one in VALUES.items()})
    schema = topic_schema(model, "json")
    cycle = model(oven={"tempC": 1, "secret": 2, "since": "2026-03-03"}, **VALUES)
    for by_alias in (False, True):
        assert checker_of(schema).explain(cycle.model_dump_json(by_alias=by_alias).encode()) is None
    good = cycle.model_dump_json().encode()
    bad = [good.replace(b'"celsius":1.0,', other) for other in (b"", b'"celsius":"n/a",')]
    assert checker_of(schema).misfits(bad) == [0, 1]
    assert column_types(schema).items() >= {"zoned": "time", "oven.tempC": "float"}.items()
    assert ignored_keywords(json.loads(schema.text)) == []
