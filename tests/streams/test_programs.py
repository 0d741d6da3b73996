"""Mistakes in a program, and the values that it may keep."""

from __future__ import annotations

import dataclasses
import enum
import random
import uuid
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import msgspec
import pytest

from zbroker import SerializationError
from zbroker.streams import App, AppFailed, InvalidApp, State, Stream, codec, count, fold, hopping, session, tumbling
from zbroker.streams.functions import Function
from zbroker.streams.state_store import LocalStoreDamaged
from zbroker.streams.worker.sqlite_store import open_store

MISTAKES: dict[str, Callable[[Stream], Any]] = {
    r"test_programs.py, line \d+ leads nowhere": lambda stream: (stream.filter(bool), stream.to("out")),
    "two pipelines named 'out'": lambda stream: (stream.to("out"), stream.to("out")),
    "has no unit": lambda _: tumbling(60),
    "expected a time zone": lambda _: tumbling("1d", tz="Berlin"),
    "at most the size": lambda _: hopping("1s", "1m"),
    "expected tumbling": lambda stream: stream.window("1m"),
    "named aggregates": lambda stream: stream.aggregate(n=count),
    "the window's start": lambda stream: stream.window(tumbling("1m")).aggregate(start=count()),
    "needs merge=": lambda stream: stream.window(session("1m")).aggregate(n=fold(0, max)),
    "needs a time": lambda stream: stream.join(stream),
    "expected a stream of app": lambda stream: stream.merge(App("other").stream("in")),
    "need the type State": lambda stream: stream.process(lambda value, state: None),
    "directly after": lambda stream: stream.changes(),
    "come back for ever": lambda stream: stream.to("out", on_error="in"),
    "the app name": lambda _: App("../app"),
}


@pytest.mark.parametrize("said", MISTAKES)
def test_a_mistake_is_named_before_anything_runs(said: str) -> None:
    app = App("app")
    with pytest.raises(InvalidApp, match=said):
        (MISTAKES[said](app.stream("in")), app.pipelines())


@pytest.mark.parametrize(
    ("value", "key", "said"),
    [
        ({"at": 1_700_000_000}, "k", "looks like seconds"),
        ({"at": "noon"}, "k", "expected a datetime"),
        ({"at": 0}, None, "no key"),
    ],
)
def test_a_record_that_does_not_fit_is_named(value: Any, key: str | None, said: str) -> None:
    app = App("app")
    app.stream("in", time="at").aggregate(n=count()).to("out")
    with app.simulate() as test, pytest.raises(AppFailed, match=f"offset 0: .*{said}"):
        test.send("in", value, key)


class Colour(enum.StrEnum):
    RED = "red"


class Point(NamedTuple):
    x: int


class Part(msgspec.Struct, frozen=True):
    at: Point


@dataclasses.dataclass
class Price:
    cents: Any

    def __post_init__(self) -> None:
        self.cents = int(self.cents.replace(".", ""))


@pytest.mark.slow
def test_values_come_back_with_their_types_in_another_process() -> None:
    value = [
        {(1, 2): {Part(Point(1))}}, Price("3.50"), Colour.RED, 1 << 80, defaultdict(list, a=[1]),
        datetime(2025, 10, 26, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
        deque([1], 5), Counter("aa"), Decimal("1.10"), b"x",
        datetime(2020, 1, 2, tzinfo=UTC), date(2020, 1, 2), timedelta(1, 2), uuid.UUID(int=5), float("inf"), True,
    ]  # fmt: skip
    packed = codec.pack(value)
    codec._classes.clear()
    assert repr(codec.unpack(packed)) == repr(value)


def test_a_value_that_would_overflow_the_stack_is_refused() -> None:
    nested: Any = None
    for _ in range(250):
        nested = Part(nested)
    with pytest.raises(SerializationError, match="levels"):
        codec.pack(nested)


def test_the_fingerprint_has_the_fields_of_time_and_key_and_no_filter() -> None:
    app = App("app")
    app.stream("in", time="at").key("user").filter(bool).window(session("1m")).aggregate(n=count()).to("out")
    assert [stage.fingerprint for stage in app.pipelines()[0].stages] == [
        "from in with time at",
        "from out.key1 by user | window(gap=1m, grace=1s) n=count()",
    ]


def test_stored_data_cannot_name_an_arbitrary_class() -> None:
    with pytest.raises(SerializationError, match="0 classes"):
        codec._from_extension(0, 2, codec.pack(["subprocess:Popen", {"args": "true"}]))


def test_the_state_type_is_the_same_as_text_and_as_a_class() -> None:
    def function(_value: Any, state: State[dict[str, Part]]) -> None: ...

    as_text = Function(function).state_type
    function.__annotations__["state"] = State[dict[str, Part]]
    assert as_text == Function(function).state_type == "dict[str,Part]"


def test_a_second_owner_on_one_machine_takes_another_file(tmp_path: Path) -> None:
    with closing(open_store(tmp_path, "task")) as frozen, closing(open_store(tmp_path, "task")) as successor:
        frozen.write({b"k": b"old"})
        assert successor.get_many([b"k"]) == {}


@pytest.mark.slow
def test_no_flipped_bit_in_the_local_store_changes_the_state_unnoticed(tmp_path: Path) -> None:
    state = {b"key %d" % number: b"value %d" % number for number in range(300)}
    with closing(open_store(tmp_path, "task")) as store:
        store.write(state)
    (file,) = tmp_path.iterdir()
    whole, rng, noticed = file.read_bytes(), random.Random(0), 0
    for _ in range(100):
        damaged = bytearray(whole)
        damaged[rng.randrange(len(whole))] ^= 1 << rng.randrange(8)
        file.write_bytes(damaged)
        try:
            with closing(open_store(tmp_path, "task")) as store:
                assert store.get_many(list(state)) == state
        except LocalStoreDamaged:
            noticed += 1
    assert noticed > 20
