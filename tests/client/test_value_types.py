"""Type checkers take the type of a record's value from the deserializer."""

import gc
import pickle
import runpy
from pathlib import Path
from typing import Generic, TypeVar, get_args

import msgspec
import pytest

from zbroker import AsyncConsumer, Consumer, Job, QueueWorker, Record

PROGRAM = Path(__file__).with_name("typed_program.py")
FIELDS = ("rides", 0, 7, 1000, None, 74, ())


def test_the_annotations_work_at_run_time():
    program = runpy.run_path(str(PROGRAM))
    assert program["OwnRecord"](*FIELDS, source="cab").value == 74
    assert program["RideConsumer"].__annotations__ == {"last": Record[program["Ride"]] | None}


@pytest.mark.parametrize("base", [Record, Job, Consumer, AsyncConsumer, QueueWorker])
def test_a_subclass_may_have_its_own_parameters(base):
    T = TypeVar("T")

    class GenericFirst(Generic[T], base):
        pass

    class GenericLast(base, Generic[T]):
        pass

    class PassesOn(base[T]):
        pass

    for subclass in (GenericFirst, GenericLast, PassesOn):
        assert get_args(subclass[int]) == (int,)


def test_a_record_with_a_type_is_an_ordinary_record():
    record = Record[int](*FIELDS)
    assert record == Record(*FIELDS) == pickle.loads(pickle.dumps(record))
    assert not gc.is_tracked(record)
    assert not hasattr(record, "__dict__")
    for kind in (Record, Record[int]):
        assert msgspec.json.decode(msgspec.json.encode(record), type=kind) == record
