"""A batch's appender: whatever is put in, by whomever, whatever comes between, is in one batch, once, at its index."""

from __future__ import annotations

import contextlib
import gc
import itertools
import json
import math
import random
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from decimal import Decimal
from time import monotonic
from types import FrameType
from typing import Any

import pytest
from client.tracing import traced_by
from hypothesis import example, given
from hypothesis import strategies as st

from zbroker import Producer
from zbroker.client.producer import accumulator as accumulating
from zbroker.client.producer.accumulator import CLOCK_REFRESH, Accumulator
from zbroker.client.producer.batch_appender import (
    COARSE_CLOCK_BYTES,
    EXACT_CLOCK_RECORDS,
    BatchAppender,
    PreparedRecords,
)
from zbroker.client.producer.delivery import Delivery, ProducerBatch
from zbroker.client.producer.producer_loop import run_callbacks
from zbroker.client.serializers import make_serializer
from zbroker.errors import (
    BufferFull,
    ClientClosed,
    InvalidRequest,
    InvalidTimestamp,
    InvalidTopic,
    MessageTooLarge,
    SerializationError,
    UnknownPartition,
)

START = 1_700_000_000.0
LIMIT = 1 << 20


class Clock:
    """Both clocks, and what happens at the next look at the wall's."""

    def __init__(self) -> None:
        self.now = 0.0
        self.interrupts: Callable[[], None] | None = None

    def wall(self) -> float:
        interrupts, self.interrupts = self.interrupts, None
        if interrupts is not None:
            interrupts()
        return START + self.now


def an_accumulator(clock: Clock, **options: Any) -> Accumulator:
    """A buffer whose topic `t` has one partition."""
    options = {"batch_bytes": 1 << 19, "buffer_bytes": 1 << 24, "linger": 1.0, **options}
    made = Accumulator(
        **options, delivery_timeout=60.0, record_max=LIMIT,
        clock=lambda: clock.now, wall_clock=clock.wall,
    )  # fmt: skip
    with made.lock:
        made.batches_of("t")
    made.set_partitions("t", 1, LIMIT)
    return made


def append(accumulator: Accumulator, value: bytes | None, **options: Any) -> Delivery:
    """By the way that takes the lock."""
    return accumulator.append(
        "t", value, options.get("key"), None, options.get("timestamp"), options.get("headers", ()),
        None, block=0,
    )  # fmt: skip


def a_producer(clock: Clock, serializer: Any = None, **options: Any) -> Producer:
    """A producer without a thread, over a buffer whose topic `t` has one partition."""
    producer = Producer(serializer=serializer)
    producer._connection.start = lambda: None  # type: ignore[method-assign]
    producer._accumulator = accumulator = an_accumulator(clock, **options)
    producer._appenders, producer._topics = (
        accumulator.keyless_appenders,
        accumulator.unlocked_topics,
    )
    return producer


def sealed(accumulator: Accumulator) -> list[ProducerBatch]:
    """Every batch there is, sealed."""
    accumulator.expedite_all()
    accumulator.seal_due(0.0, lambda _batch: True)
    return list(accumulator.sealed)


def content(batch: ProducerBatch, index: int) -> tuple[Any, ...]:
    """A sealed batch's record: value, key, headers."""
    return (
        batch.values[index], batch.keys and batch.keys[index], batch.headers[index] if batch.headers else ()
    )  # fmt: skip


# What is put in ---


PLAIN = st.binary(max_size=12)
SINGLE = st.tuples(PLAIN, st.none() | st.binary(max_size=4), st.none() | st.integers(1, 2_000_000_000_000))
HEADERS = st.just(()) | st.just((("h", b"1"),))
ROWS = st.builds(
    lambda values, with_keys, headers, timestamp: PreparedRecords(
        values, [b"k"] * len(values) if with_keys else None, headers, timestamp,
        sum(16 + len(value or b"") for value in values),
        len(values[0] or b"") if None not in values and len(set(map(len, values))) == 1 else -1,
    ),
    st.lists(st.none() | PLAIN, min_size=1, max_size=4), st.booleans(), HEADERS,
    st.none() | st.just(1_600_000_000_000),
)  # fmt: skip


@pytest.mark.slow
@example(given_to=[(b"a", None, None), (b"bb", None, None)])
@given(given_to=st.lists(SINGLE | ROWS, min_size=1, max_size=12))
def test_a_pen_puts_in_whatever_it_is_given(given_to: list[Any]) -> None:
    clock = Clock()
    batch = ProducerBatch(an_accumulator(clock), "t", 0, limit=LIMIT, opened_at=0.0, wall_clock=clock.wall)
    batch.appender = BatchAppender(batch)
    expected: list[tuple[Any, ...]] = []
    for record in given_to:
        delivery = (
            batch.appender.append(*record, None, ())
            if isinstance(record, tuple)
            else batch.appender.append_prepared(record)
        )
        assert delivery._index == len(expected)
        now = int((START + clock.now) * 1000)
        if isinstance(record, PreparedRecords):
            keys = record.keys or [None] * len(record.values)
            stamp = record.timestamp or now
            expected += [(value, key, record.headers, stamp) for value, key in zip(record.values, keys, strict=True)]
        else:
            value, key, stamp = record
            expected.append((value, key, (), stamp or now))
        clock.now += 0.001
    batch.seal()
    batch.done = True
    found = [(*content(batch, at), batch.metadata(at).timestamp) for at in range(batch.count)]
    assert found == expected
    assert batch.all_metadata() == [batch.metadata(at) for at in range(batch.count)]
    lengths = {None if value is None else len(value) for value, *_ in expected}
    assert batch.keys is not None or batch.mixed_lengths or (len(lengths) == 1 and None not in lengths)
    counted = sum(16 + len(value or b"") for value, *_ in expected)
    assert batch.size >= counted


@pytest.mark.parametrize("serializer", [None, "json"])
@pytest.mark.parametrize("batch_bytes", [300, 100_000])
@pytest.mark.parametrize("topic", ["t", "not-known-yet"])
def test_records_are_the_same_with_and_without_the_lock(serializer, batch_bytes, topic, monkeypatch) -> None:
    def outcome() -> list[Any]:
        rng, told = random.Random(1), []
        producer = a_producer(Clock(), serializer, batch_bytes=batch_bytes)
        producer._accumulator.set_partitions("t", 3, LIMIT)
        for number in range(600):
            producer.send(
                topic,
                rng.choice([b"bytes", "text", "Zürich", "", bytearray(b"x"), None]),
                key=rng.choice([None, b"", b"k", "oven-1", "Öfen", memoryview(b"m")]),
                timestamp=rng.choice([None, None, 0, 1_600_000_000_000 + number, datetime(2026, 3, 2, tzinfo=UTC)]),
                headers=rng.choice([(), None, {}, {"unit": "K"}, [("ö", None), ["ö", b""]], iter([("h", b"1")])]),
                partition=rng.choice([None, None, 0, 2, type("Number", (int,), {})(1)]),
                on_delivery=rng.choice([None, lambda metadata, _, number=number: told.append((number, metadata))]),
            )
        batches = sealed(producer._accumulator)
        for batch in batches:
            batch.encode(0, 1, with_crc=True)
            batch.base_offset = 7
            run_callbacks(producer._accumulator, batch)
        assert len(told) > 200
        return [told, [(batch.partition, batch.chosen_partitions, batch.encoded) for batch in batches]]

    without_lock = outcome()
    monkeypatch.setattr(accumulating, "LOCK_FREE", False)
    assert outcome() == without_lock


def test_the_usual_send_takes_no_lock() -> None:
    producer = a_producer(Clock(), "json")
    producer.send("t", {"celsius": 180}, key="oven-1")
    producer._accumulator.lock = None
    delivery = producer.send("t", {"celsius": 181}, key="oven-1", timestamp=1_600_000_000_000, on_delivery=void2)
    assert content(delivery._batch, delivery._index) == (b'{"celsius":181}', b"oven-1", ())
    delivery = producer.send("t", 182, partition=0, headers={"unit": "C"})
    delivery._batch.seal()
    assert content(delivery._batch, delivery._index) == (b"182", None, (("unit", b"C"),))


def calls_of(send: Callable[[], Any]) -> list[str]:
    """The Python functions that a send calls once its batch is warm, and `crc32`."""
    calls = []

    def note(frame: FrameType, event: str, function: Any) -> None:
        if event == "call" and "zbroker" in frame.f_globals["__name__"]:
            calls.append(frame.f_code.co_name)
        elif event == "c_call" and function.__name__ == "crc32":
            calls.append("crc32")

    for _ in range(EXACT_CLOCK_RECORDS + 1):
        send()
    gc.disable()
    sys.setprofile(note)
    try:
        send()
    finally:
        sys.setprofile(None)
        gc.enable()
    return calls


@pytest.mark.parametrize("serializer", ["json", "msgpack"])
@pytest.mark.parametrize(
    ("partitions", "options", "expected"),
    [
        (1, {}, ["send", "append"]),
        (3, {}, ["send", "crc32", "append"]),
        (3, {"partition": 2}, ["send", "append"]),
        (1, {"headers": [("unit", b"C")]}, ["send", "checked_headers", "append"]),
    ],
)
def test_the_usual_send_makes_few_calls(serializer, partitions, options, expected) -> None:
    producer = a_producer(Clock(), serializer)
    producer._accumulator.set_partitions("t", partitions, LIMIT)
    assert calls_of(lambda: producer.send("t", {"celsius": 180}, key="oven-1", **options)) == expected


@pytest.mark.parametrize("serializer", ["json", "msgpack", json.dumps, lambda value: value])
@pytest.mark.parametrize(
    "value", [None, 0, "", b"x", math.nan, 1 << 70, {1: 2}, {(1, 2): 3}, "\ud800", {"a": {object}}, Decimal("1.0")]
)
def test_a_send_has_the_bytes_or_the_error_of_its_serializer(serializer, value) -> None:
    def outcome(serialize: Callable[[Any], Any]) -> Any:
        try:
            return serialize(value)
        except SerializationError as error:
            return str(error), type(error.__cause__)

    producer = a_producer(Clock(), serializer)
    producer.send("t", None)
    sent = outcome(lambda value: producer.send("t", value)._batch.values[1])
    assert sent == outcome(make_serializer(serializer, "value"))


def test_headers_are_noted_only_where_they_change() -> None:
    producer = a_producer(Clock())
    one, other = (("h", b"1"),), (("h", b"22"),)
    for headers in (one, list(one), dict(one), None, [], other):
        batch = producer.send("t", b"", headers=headers)._batch
    producer.send_many("t", [b"", b""], headers=other)
    producer.send_many("t", [b""])
    producer.send("t", b"", headers=one)
    assert batch.header_marks == {0: one, 3: (), 5: other, 8: (), 9: one}
    assert sealed(producer._accumulator) == [batch]
    assert batch.headers == [one, one, one, (), (), other, other, other, (), one]
    assert batch.size == sum(accumulating.record_size(b"", None, headers) for headers in batch.headers)


def test_headers_are_copied_and_count_towards_the_size_of_a_record() -> None:
    producer = a_producer(Clock())
    producer.send("t", b"first")
    headers = [("h", bytearray(b"1"))]
    delivery = producer.send("t", b"second", headers=headers)
    headers[0][1].extend(bytes(LIMIT))
    producer._max_block = 0.0
    with pytest.raises(MessageTooLarge):
        producer.send("t", b"third", headers=headers)
    assert sealed(producer._accumulator) == [delivery._batch]
    assert delivery._batch.headers == [(), (("h", b"1"),)]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"value": 5}, SerializationError),
        ({"key": 5}, SerializationError),
        ({"key": "\ud800"}, SerializationError),
        ({"timestamp": 1_700_000_000}, InvalidTimestamp),
        ({"timestamp": 1_700_000_000_000_000}, InvalidTimestamp),
        ({"timestamp": 1_700_000_000_000.0}, InvalidRequest),
        ({"topic": ["t"]}, InvalidTopic),
        ({"topic": ["t"], "partition": 0}, InvalidTopic),
        ({"partition": -1}, InvalidRequest),
        ({"partition": False}, InvalidRequest),
        ({"partition": 0.0}, InvalidRequest),
        ({"partition": 1}, UnknownPartition),
        ({"partition": 1 << 70}, UnknownPartition),
        ({"headers": [("h", b"1"), ("h", 5)]}, SerializationError),
        ({"headers": "h"}, SerializationError),
    ],
)
def test_a_refused_record_leaves_the_open_batch_unchanged(arguments, error) -> None:
    producer = a_producer(Clock())
    producer.send("t", b"first")
    with pytest.raises(error):
        producer.send(**{"topic": "t", "value": b"refused"} | arguments)
    assert producer.send("t", b"second")._index == 1


def test_a_full_batch_is_followed_by_another() -> None:
    producer = a_producer(Clock(), batch_bytes=1000)
    deliveries = [producer.send("t", b"%03d" % n, b"k" if n % 3 else None) for n in range(200)]
    batches = sealed(producer._accumulator)
    assert len(batches) > 3
    assert [batch.values[at] for batch in batches for at in range(batch.count)] == [b"%03d" % n for n in range(200)]
    assert [one._batch.values[one._index] for one in deliveries] == [b"%03d" % n for n in range(200)]
    assert all(batch.size <= 1000 for batch in batches)


def test_the_buffer_is_bounded_and_comes_back() -> None:
    producer = a_producer(Clock(), batch_bytes=1000, buffer_bytes=10_000)
    producer._max_block = 0.0
    with pytest.raises(BufferFull):
        producer.send_many("t", [bytes(34)] * 1000)
    with pytest.raises(BufferFull):
        [producer.send("t", bytes(34)) for _ in range(1000)]
    accumulator = producer._accumulator
    batches = sealed(accumulator)
    held = sum(batch.count * 50 for batch in batches)
    assert 8000 < held <= 10_000
    accumulator.finish(batches)
    assert accumulator.free_bytes == 10_000
    assert not accumulator.incomplete


def test_what_a_batch_takes_of_the_buffer_is_never_less_than_is_in_it() -> None:
    producer = a_producer(Clock())
    for count in range(1, 3 * EXACT_CLOCK_RECORDS):
        batch = producer.send("t", bytes(100))._batch
        assert batch.size >= count * 116
        assert batch.size <= count * 116 + COARSE_CLOCK_BYTES


@pytest.mark.parametrize("key", [None, b"k"])
def test_what_is_finished_is_let_go_without_the_collector(key: bytes | None) -> None:
    producer = a_producer(Clock())
    accumulator = producer._accumulator
    value = random.randbytes(100)
    before = sys.getrefcount(value)
    gc.disable()
    try:
        batch = weakref.ref(producer.send("t", value, key)._batch)
        producer.send("t", value, key)
        accumulator.finish(sealed(accumulator))
        accumulator.sealed.clear()
        assert sys.getrefcount(value) == before
        producer.send("t", b"opens the next", key)
        assert batch() is None
    finally:
        gc.enable()


# What comes between ---


def test_a_second_sender_that_comes_between_gets_another_batch() -> None:
    clock = Clock()
    producer = a_producer(clock)
    producer.send("t", b"before")
    inner: list[Delivery] = []
    clock.interrupts = lambda: inner.append(producer.send("t", b"inner"))
    outer = producer.send("t", b"outer")
    after = producer.send("t", b"after")
    batches = sealed(producer._accumulator)
    assert [batch.values for batch in batches] == [[b"before"], [b"inner", b"outer", b"after"]]
    for delivery, value in ((inner[0], b"inner"), (outer, b"outer"), (after, b"after")):
        assert delivery._batch.values[delivery._index] == value


@pytest.mark.parametrize("set_hook", [sys.settrace, sys.setprofile])
@pytest.mark.parametrize("options", [{}, {"key": b"k"}, {"partition": 0}, {"headers": {"h": b"1"}}, None])
def test_another_thread_may_send_wherever_a_debugger_stops_an_appender(set_hook, options) -> None:
    """The other thread takes the lock if there are no `options`."""

    def try_at(nth: int) -> bool:
        producer = a_producer(Clock())
        made = {b"before": producer.send("t", b"before")}
        events = itertools.count(1)

        def send_inner():
            if options is None:
                return append(producer._accumulator, b"inner")
            return producer.send("t", b"inner", **options)

        def hook(frame, _event, _argument):
            if frame.f_code.co_filename.endswith("batch_appender.py") and next(events) == nth:
                in_time(lambda: made.update({b"inner": send_inner()}))
            return hook

        set_hook(hook)
        try:
            made[b"outer"] = producer.send("t", b"outer")
        finally:
            set_hook(None)
        made[b"after"] = producer.send("t", b"after")
        values = [value for batch in sealed(producer._accumulator) for value in batch.values]
        assert sorted(values) == sorted(made)
        assert (values[0], values[-1]) == (b"before", b"after")
        assert [delivery._batch.values[delivery._index] for delivery in made.values()] == list(made)
        return b"inner" in made

    nth = 1
    while try_at(nth):
        nth += 1
    assert nth > 4


@pytest.mark.parametrize("key", [None, b"k"])
def test_a_batch_sealed_while_its_pen_is_at_work_waits_for_nobody(key: bytes | None) -> None:
    """A signal's handler may flush in the midst of a `send`."""
    clock = Clock()
    producer = a_producer(clock)
    accumulator = producer._accumulator
    producer.send("t", b"before", key)
    clock.interrupts = lambda: void(sealed(accumulator))
    late = producer.send("t", b"late", key)
    assert [batch.values for batch in accumulator.sealed] == [[b"before"]]
    assert [batch.values for batch in sealed(accumulator)] == [[b"before"], [b"late"]]
    assert late._batch.values[late._index] == b"late"


@pytest.mark.parametrize("interrupts", [False, True])
def test_a_timestamp_and_a_callback_stay_with_their_record_wherever_the_batch_is_sealed(interrupts) -> None:
    own = 1_800_000_000_000

    def try_at(nth: int) -> bool:
        producer = a_producer(Clock())
        accumulator, lines, told = producer._accumulator, itertools.count(1), []
        producer.send("t", b"before")

        def hook(frame, _event, _argument):
            if frame.f_code.co_qualname == "BatchAppender.append" and next(lines) == nth:
                if interrupts:
                    raise KeyboardInterrupt
                sealed(accumulator)
            return hook

        sys.settrace(hook)
        try:
            with contextlib.suppress(KeyboardInterrupt):
                producer.send("t", b"own", "k", timestamp=own, on_delivery=lambda data, _: told.append(data.timestamp))
        finally:
            sys.settrace(None)
        producer.send("t", b"after")
        records = []
        for batch in sealed(accumulator):
            records += zip(batch.values, batch.timestamps(), strict=True)
            run_callbacks(accumulator, batch)
        assert told == [own] or (interrupts and not told)
        assert records == [(b"before", START * 1000), *[(b"own", own)] * len(told), (b"after", START * 1000)]
        return next(lines) > nth

    nth = 1
    while try_at(nth):
        nth += 1
    assert nth > 15


@pytest.mark.parametrize("interrupts", [False, True])
@pytest.mark.parametrize("first_headers", [(), (("first", None),)])
def test_headers_stay_with_their_record_wherever_the_batch_is_sealed(interrupts, first_headers) -> None:
    records = [(b"first", first_headers), (b"before", ()), (b"own", (("h", b"1"),)), (b"after", ())]

    def try_at(nth: int) -> bool:
        producer, lines = a_producer(Clock()), itertools.count(1)

        def hook(frame, _event, _argument):
            if frame.f_code.co_filename.endswith("batch_appender.py") and next(lines) == nth:
                if interrupts:
                    raise KeyboardInterrupt
                sealed(producer._accumulator)
            return hook

        for value, headers in records:
            with contextlib.suppress(KeyboardInterrupt), traced_by(hook if value == b"own" else None):
                producer.send("t", value, headers=headers)
        found = []
        for batch in sealed(producer._accumulator):
            batch.encode(0, 1, with_crc=True)
            batch.decode()
            found += zip(batch.values, batch.headers, strict=True)
        assert found == records or (interrupts and found == [*records[:2], records[3]])
        return next(lines) > nth

    nth = 1
    while try_at(nth):
        nth += 1
    assert nth > 25


class Sealing(list[Any]):
    """Values that are sealed as soon as another one is in."""

    batch: ProducerBatch
    accumulator: Accumulator

    def append(self, value: Any) -> None:
        super().append(value)
        with self.accumulator.lock:
            self.accumulator._seal(self.batch)


@pytest.mark.parametrize("key", [None, b"k"])
def test_a_record_that_was_in_when_its_batch_was_sealed_is_not_sent_again(
    key: bytes | None,
) -> None:
    producer = a_producer(Clock())
    accumulator = producer._accumulator
    batch = append(accumulator, b"not looked at here")._batch
    values = batch.values = Sealing()
    values.batch, values.accumulator = batch, accumulator
    batch.appender = BatchAppender(batch)
    accumulator._publish_appender(accumulator.topics["t"], 0)
    delivery = producer.send("t", b"once", key)
    assert (delivery._batch, delivery._index) == (batch, 0)
    everything = [value for one in sealed(accumulator) for value in one.values]
    assert everything.count(b"once") == 1


def test_an_interrupted_pen_loses_nothing() -> None:
    clock = Clock()
    producer = a_producer(clock)
    producer.send("t", b"before")

    def interrupt() -> None:
        raise KeyboardInterrupt

    clock.interrupts = interrupt
    with pytest.raises(KeyboardInterrupt):
        producer.send("t", b"interrupted", b"key")
    after = producer.send("t", b"after")
    assert [batch.values for batch in sealed(producer._accumulator)] == [[b"before"], [b"after"]]
    assert after._index == 0


class Between:
    """Acts once, where the nth call of the client's begins or ends: there a signal's handler may come.

    Garbage is not collected meanwhile: it would run destructors of other tests, and what is raised in those reaches
    nobody.
    """

    def __init__(self, nth: int, action: Callable[[], None]) -> None:
        self.came = False
        self._left = nth
        self._action = action

    def __enter__(self) -> Between:
        gc.disable()
        sys.setprofile(self._look)
        return self

    def __exit__(self, *_: object) -> None:
        sys.setprofile(None)
        gc.enable()

    def _look(self, frame: FrameType, event: str, _what: Any) -> None:
        if event in ("call", "c_return") and "client/" in frame.f_code.co_filename:
            self._left -= 1
            if not self._left:
                self.came = True
                self._action()


def in_time(action: Callable[[], None]) -> None:
    """Has a thread act that may come to wait for ever."""
    raised: list[BaseException] = []

    def act() -> None:
        try:
            action()
        except BaseException as error:
            raised.append(error)

    thread = threading.Thread(target=act, daemon=True)
    thread.start()
    thread.join(30)
    assert not thread.is_alive(), "it waits for ever"
    if raised:
        raise raised[0]


@pytest.mark.parametrize("topic", ["t", "new"])
@pytest.mark.parametrize("batch_bytes", [40, 1000], ids=["one a batch", "several"])
@pytest.mark.parametrize("opened", [False, True])
def test_a_handler_may_send_wherever_it_comes_between(topic: str, batch_bytes: int, opened: bool) -> None:
    def try_at(nth: int) -> bool:
        accumulator = an_accumulator(Clock(), batch_bytes=batch_bytes)
        made: dict[bytes, Delivery] = {}

        def put(value: bytes) -> None:
            made[value] = accumulator.append(topic, value, None, 0, None, (), void2, block=0)

        if opened:
            put(b"before")
        with Between(nth, lambda: put(b"inner")) as between:
            put(b"outer")
        put(b"after")
        batches = sealed(accumulator)
        values = [value for batch in batches for value in batch.values]
        assert sorted(values) == sorted(made)
        assert values[-1] == b"after"
        assert not opened or values[0] == b"before"
        for value, delivery in made.items():
            batch, index = delivery._batch, delivery._index
            assert batch.values[index] == value
            assert index in batch.callbacks
            assert topic == "t" or (batch.chosen_partitions is not None and index in batch.chosen_partitions)
        assert set(batches) == set(accumulator.incomplete)
        accumulator.finish(batches)
        assert accumulator.free_bytes == accumulator.buffer_bytes
        return between.came

    def try_everywhere() -> None:
        nth = 1
        while try_at(nth):
            nth += 1
        assert nth > 10

    in_time(try_everywhere)


@pytest.mark.parametrize("batch_bytes", [40, 1000], ids=["one a batch", "several"])
@pytest.mark.parametrize("opened", [False, True])
def test_a_send_may_be_interrupted_wherever_it_is(batch_bytes: int, opened: bool) -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    nth, came = 0, True
    while came:
        nth += 1
        accumulator = an_accumulator(Clock(), batch_bytes=batch_bytes)
        if opened:
            append(accumulator, b"before")
        try:
            with Between(nth, interrupt) as between:
                append(accumulator, b"interrupted")
        except KeyboardInterrupt:
            pass
        came = between.came
        append(accumulator, b"after")
        batches = sealed(accumulator)
        values = [value for batch in batches for value in batch.values]
        assert values.count(b"interrupted") <= 1
        kept = [value for value in values if value != b"interrupted"]
        assert kept == ([b"before", b"after"] if opened else [b"after"])
        assert set(batches) == set(accumulator.incomplete)
        accumulator.finish(batches)
        assert accumulator.free_bytes == accumulator.buffer_bytes
    assert nth > 10


def test_a_handler_does_not_wait_for_the_send_that_it_interrupts() -> None:
    clock = Clock()
    producer = a_producer(clock, batch_bytes=1000, buffer_bytes=1000)
    before = producer.send("t", b"before")
    raised: list[BaseException] = []

    def wait() -> None:
        for call in (before.result, producer.flush, lambda: producer.send("u", bytes(990), "key")):
            try:
                call()
            except (InvalidRequest, BufferFull) as error:
                raised.append(error)

    def send() -> None:
        clock.interrupts = wait
        producer.send("t", None)  # a tombstone takes the lock

    in_time(send)
    assert [type(error) for error in raised] == [InvalidRequest, InvalidRequest, BufferFull]
    assert all("signal's handler" in str(error) for error in raised)


def test_who_comes_when_everything_is_finished_does_not_wait_for_room() -> None:
    accumulator = an_accumulator(Clock(), batch_bytes=1000, buffer_bytes=1000)
    append(accumulator, b"x")
    told: list[int] = []
    accumulator.call_when_free(lambda: told.append(1))
    assert not told
    accumulator.finish(sealed(accumulator))
    assert told == [1]
    accumulator.wait_for_free_bytes(monotonic() + 0.2)
    accumulator.call_when_free(lambda: told.append(2))
    assert told == [1, 2]
    append(accumulator, b"y")
    with pytest.raises(BufferFull):
        accumulator.wait_for_free_bytes(monotonic())
    accumulator.close("closed")
    accumulator.wait_for_free_bytes(monotonic() + 0.2)
    accumulator.call_when_free(lambda: told.append(3))
    assert told == [1, 2, 3]


def test_a_record_is_not_given_up_with_one_that_has_waited_long() -> None:
    """While nothing can go a batch stays open, but not for so long that it expires around who has just come."""
    clock = Clock()
    accumulator = an_accumulator(clock)
    least = 60.0
    for _ in range(600):
        batch = append(accumulator, b"")._batch
        least = min(least, batch.deadline - clock.now)
        clock.now += 1
        accumulator.seal_due(clock.now, lambda _batch: False)
        due = accumulator.oldest_deadline()
        assert due is None or due > clock.now, "the thread would not sleep"
    assert least >= 60 * 7 / 8
    assert len(accumulator.sealed) <= 600 / (60 / 8)


def test_a_closed_producer_takes_nothing() -> None:
    producer = a_producer(Clock())
    producer.send("t", b"before")
    producer._accumulator.close("closed")
    producer._closed_reason = "closed"
    for key in (None, b"k"):
        with pytest.raises(ClientClosed):
            producer.send("t", b"after", key)


def test_without_a_gil_every_record_takes_the_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accumulating, "LOCK_FREE", False)
    producer = a_producer(Clock(), batch_bytes=200)
    for n in range(50):
        producer.send("t", b"%d" % n, b"k" if n % 2 else None)
        assert all(appender is accumulating.closed_appender for appender in producer._topics["t"].appenders)
        assert all(appender is accumulating.closed_appender for appender in producer._appenders.values())
    values = [value for batch in sealed(producer._accumulator) for value in batch.values]
    assert values == [b"%d" % n for n in range(50)]


@pytest.fixture
def hasty() -> Iterator[None]:
    """Threads that take turns as often as can be."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(before)


@pytest.mark.slow
@pytest.mark.usefixtures("hasty")
def test_threads_that_send_and_seal_at_once_lose_and_double_nothing() -> None:
    producer = a_producer(Clock(), batch_bytes=4000)
    accumulator = producer._accumulator
    accumulator.free_bytes = 1 << 40
    made: list[list[tuple[tuple[Any, ...], Delivery]]] = [[] for _ in range(4)]
    groups: list[Any] = []

    def send(number: int) -> None:
        rng = random.Random(number)
        for count in range(3000):
            value, key = b"%d" % (count % 7), rng.choice((None, None, b"k%d" % number))
            made[number].append(((value, key, ()), producer.send("t", value, key)))
            if count % 500 == 0:
                groups.append(producer.send_many("t", [b"many"] * 100))

    running = [threading.Thread(target=send, args=(number,)) for number in range(4)]
    for thread in running:
        thread.start()
    while any(thread.is_alive() for thread in running):
        sealed(accumulator)
    batches = sealed(accumulator)
    places: set[tuple[ProducerBatch, int]] = set()
    for expected, delivery in (pair for one in made for pair in one):
        assert content(delivery._batch, delivery._index) == expected
        places.add((delivery._batch, delivery._index))
    for group in groups:
        for batch, first, positions in group._parts:
            for at in range(first, first + len(positions)):
                assert content(batch, at) == (b"many", None, ())
                places.add((batch, at))
    assert len(places) == 4 * 3000 + 24 * 100 == sum(batch.count for batch in batches)


# Timestamps ---


def deltas(batch: ProducerBatch) -> list[int]:
    return [timestamp - int(START * 1000) for timestamp in batch.timestamps()]


def stamps(producer: Producer, count: int, clock: Clock, pause: float) -> list[int]:
    """How old, in ms, each record's timestamp is that is sent after a pause."""
    sent = []
    for _ in range(count):
        clock.now += pause
        sent.append((producer.send("t", bytes(100)), int((START + clock.now) * 1000)))
    for batch in sealed(producer._accumulator):
        batch.done = True
    return [now - delivery.result(0).timestamp for delivery, now in sent]


def test_the_first_records_of_a_batch_bear_the_clocks_time() -> None:
    clock = Clock()
    ages = stamps(a_producer(clock), EXACT_CLOCK_RECORDS, clock, 0.003)
    assert set(ages) == {0}


def test_the_clock_is_read_every_few_records_of_many() -> None:
    clock = Clock()
    ages = stamps(a_producer(clock), 4000, clock, 0.0001)
    assert min(ages) == 0
    assert max(ages) <= COARSE_CLOCK_BYTES // 100 * 0.1 + 1


def test_a_pause_makes_no_timestamp_old() -> None:
    clock = Clock()
    producer = a_producer(clock)
    accumulator = producer._accumulator
    for _ in range(EXACT_CLOCK_RECORDS + 2):
        producer.send("t", b"x")
    wanted = accumulator.seal_due(clock.now, lambda _batch: False)
    assert wanted is not None
    assert wanted <= clock.now + CLOCK_REFRESH
    clock.now += 0.2
    wanted = accumulator.seal_due(clock.now, lambda _batch: False)
    assert wanted is not None
    assert wanted <= clock.now + CLOCK_REFRESH
    delivery = producer.send("t", b"y")
    (batch,) = sealed(accumulator)
    assert deltas(batch)[delivery._index] == 200
    assert deltas(batch)[delivery._index - 1] == 0


def test_a_clock_that_is_set_back_changes_nothing() -> None:
    clock = Clock()
    producer = a_producer(clock)
    clock.now = 10.0
    producer.send("t", b"first")
    clock.now = 12.0
    producer.send("t", b"second")
    clock.now = 5.0
    producer.send("t", b"third")
    producer.send("t", b"fourth", timestamp=int(START * 1000))
    producer.send("t", b"fifth")
    (batch,) = sealed(producer._accumulator)
    assert deltas(batch) == [10_000, 12_000, 12_000, 0, 12_000]


def test_a_timestamp_of_ones_own_is_that_records_alone() -> None:
    clock = Clock()
    producer = a_producer(clock)
    producer.send("t", b"now")
    producer.send("t", b"then", timestamp=int(START * 1000) - 7)
    producer.send("t", b"now")
    producer.send("t", b"later", timestamp=int(START * 1000) + 7)
    producer.send("t", b"now", b"key")
    for _ in range(EXACT_CLOCK_RECORDS):
        producer.send("t", b"now")
    producer.send("t", b"then", timestamp=int(START * 1000) - 7)
    producer.send("t", b"now")
    (batch,) = sealed(producer._accumulator)
    assert deltas(batch) == [0, -7, 0, 7, 0, *[0] * EXACT_CLOCK_RECORDS, -7, 0]


def void(_what: Any) -> None:
    """Nothing of it is wanted."""


def void2(_metadata: Any, _error: Any) -> None:
    """Nobody wants to know."""


@pytest.mark.parametrize("keyed", [False, True])
def test_many_records_go_into_batches_that_the_topic_takes(keyed: bool) -> None:
    producer = a_producer(Clock())
    producer._accumulator.set_partitions("t", 2, 4000)
    values = [b"%04d" % n + bytes(96) for n in range(1000)]
    group = producer.send_many("t", values, [b"%d" % n for n in range(1000)] if keyed else None)
    batches = sealed(producer._accumulator)
    assert max(batch.size for batch in batches) <= 4000
    assert len(batches) < 60
    assert sorted(value for batch in batches for value in batch.values) == values
    assert group.accepted() == 1000


@pytest.mark.slow
def test_any_number_of_partitions_share_the_buffer() -> None:
    accumulator = an_accumulator(Clock(), buffer_bytes=64 << 20)
    for number in range(5000):
        topic = f"t{number}"
        with accumulator.lock:
            accumulator.batches_of(topic)
        accumulator.set_partitions(topic, 1, LIMIT)
        accumulator.append(topic, b"x" * 100, None, None, None, (), None, block=0)
        assert not accumulator.sealed, "none is sealed for another's sake"
    assert len(accumulator.incomplete) == 5000
    assert accumulator.free_bytes >= 0
    assert [batch.reserved_bytes for batch in list(accumulator.incomplete)[:16]] == [1 << 19] * 16, (
        "few take whole batches"
    )
