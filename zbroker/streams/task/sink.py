"""Collects the outputs of one transaction of a task, and encodes them as record batches for each partition.

The outputs are the stage's results, and the late and failed records for their topics. A record's key chooses its
partition. If the stage ends in `.key()`, its results go to a repartition topic, for the next stage. Each record there
has the event's whole `Origin` as its value, so that errors can still name the input record. Each batch there has a
serial number, by which the next stage drops repeats, and may end with a marker that carries the watermark.

The sink sends nothing. The task commits the batches first, and delivers them afterwards. A committed output that its
topic refuses would stop the task for good, since it cannot be computed again. So everything for which a topic would
refuse a record is checked here, before the commit: its size, its timestamp, the topic's schema, and a missing key in a
compacted topic. A fault raises `EventsFailed` for the event that has caused it, which can then be set aside like any
event that fails.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import repeat
from typing import Any

import msgspec

from zbroker.client.producer.partitioner import crc32
from zbroker.client.records import Headers
from zbroker.client.serializers import ToBytes
from zbroker.errors import InvalidRecord, MessageTooLarge, SerializationError
from zbroker.formats.row_versions import NULL_KEY
from zbroker.protocol import messages
from zbroker.protocol.batch import HEADER_SIZE, PayloadRecord, encode_batch
from zbroker.protocol.timestamps import TIMESTAMP_MAX
from zbroker.shared.schemas.checker import checker_of
from zbroker.shared.schemas.encodings import check_encoding, contradicts, protobuf_mismatch
from zbroker.streams.codec import Partial, new_packer, unpack
from zbroker.streams.events import NO_TIME, Events, EventsFailed, Origin, apply
from zbroker.streams.state_store import KEPT_RECORD_MAX
from zbroker.streams.step_graph import has_windows, last_steps
from zbroker.streams.task.causes import describe_error
from zbroker.streams.task.failed_records import (
    APP,
    ERROR,
    PIPELINE,
    RETRY,
    TRUNCATED,
    InputEvent,
    ReturnAddress,
    place_headers,
)
from zbroker.streams.task.outbox import Outputs
from zbroker.streams.task.partition import max_batch
from zbroker.streams.task.progress import FORMAT, Progress
from zbroker.streams.task.watermarks import Marker
from zbroker.streams.topology import Stage, is_app_topic
from zbroker.streams.values import all_to_json
from zbroker.streams.values import to_json as to_json

RECORD_OVERHEAD = 32
"""What a record counts in `Sink.size` besides its value."""
ERROR_TEXT_MAX = 500
SERIAL_HEADER = "serial"
"""The header of the last record of each batch in a repartition topic. Its value is a `Serial`."""

_encode = msgspec.msgpack.Encoder().encode


class Serial(msgspec.Struct, array_like=True):
    """A batch's sender, number and format. Versions before 0.5.0 wrote two items."""

    task: int
    number: int
    format: int = 2


class Sink:
    """The records of a transaction, by topic and partition.

    Attributes:
        size: about how many bytes they have.
        written: how many of them are results.
    """

    def __init__(self, stage: Stage, task: int, topics: Mapping[str, messages.Topic], progress: Progress) -> None:
        self._progress = progress
        self.size = self.written = 0
        self._stage = stage
        self._output = stage.output
        self._task = task
        self._topics = topics
        self._limits = {name: max_batch(topic) for name, topic in topics.items()}
        self._sends_bytes = all(source.topic in stage.pipeline.decoders() for source in stage.pipeline.sources)
        """Whether the next stage knows how to decode an input's bytes."""
        self._has_windows = has_windows(*last_steps(stage))
        self._rows: dict[str, list[list[Any]]] = {}
        """For each partition, `PayloadRecord`s with absolute times."""
        self._origins: list[tuple[list[PayloadRecord], Sequence[Origin]]] = []

    def write(self, events: Events) -> None:
        """Takes the stage's results."""
        if self._output is None:
            error = InvalidRecord("the function has a result, and no topic for it; name one with to=")
            raise EventsFailed({events.origins[0]: error})
        self.written += len(events)
        if self._stage.repartitions:
            self._add(self._output, events, list(map(_encode, self._origins_to_send(events))), None)
        else:
            serialize = self._serializer_for(self._output)
            values = all_to_json(events.values) if serialize is to_json else None
            if self._stage.pipeline.table:
                serialize = partial(_unless_withdrawn, serialize)
            values = values or apply(serialize, events.values, events.origins)
            if self._has_windows:
                events = msgspec.structs.replace(events, times=events.timestamps())
            self._add(self._output, events, values, events.headers or [origin.headers for origin in events.origins])

    def _serializer_for(self, topic: str) -> ToBytes:
        """Returns the pipeline's serializer, with a check if its encoding contradicts the topic's schema."""
        pipeline = self._stage.pipeline
        schema = self._topics[topic].schema
        mismatch = protobuf_mismatch(pipeline.encoding, schema)
        if not mismatch and not contradicts(pipeline.encoding, schema):
            return pipeline.serialize

        def serialize(result: Any) -> bytes | None:
            value = pipeline.serialize(result)
            if type(result) is not bytes:  # the application has encoded such a result itself
                if mismatch and value is not None:
                    raise SerializationError(f"the result cannot go to topic {topic}: {mismatch}")
                check_encoding(value, pipeline.encoding, schema, "serializer")
            return value

        return serialize

    def _origins_to_send(self, events: Events) -> list[Origin]:
        replace, origins = msgspec.structs.replace, events.origins
        watermarks = events.watermarks or repeat(NO_TIME)
        if not (events.unchanged and self._sends_bytes):
            rows = zip(origins, apply(new_packer(), events.values, origins), watermarks, strict=False)
            return [
                replace(origin, value=value, packed=True, watermark=mark, number=number)
                for number, (origin, value, mark) in enumerate(rows)
            ]
        if events.watermarks is None:
            return origins
        return [replace(origin, watermark=mark) for origin, mark in zip(origins, watermarks, strict=True)]

    def write_late(self, topic: str, events: Events) -> None:
        """Takes late events. An input record that no operator has changed keeps its bytes."""
        if self._stage.pipeline.is_temporary:
            return
        values = [
            origin.value if events.unchanged and not origin.packed else _readable(value)
            for origin, value in zip(events.origins, events.values, strict=True)
        ]
        self._add(topic, events, values, [place_headers(origin) for origin in events.origins])

    def write_failed(self, topic: str, origin: Origin, value: Any, error: Exception, event: InputEvent | None) -> None:
        """Takes an event that has raised an exception.

        Args:
            value: counts where the origin has none.
            event: what a retry gives to the task; None if there can be no retry.
        """
        if self._stage.pipeline.is_temporary:  # it would write the event again at each start
            return
        if value is None:
            value = _unpacked(origin.value) if origin.packed and origin.value else origin.value
        if type(value) is Partial:  # it no longer has its records, and the error says so
            value = None
        text = describe_error(origin, error, ERROR_TEXT_MAX).encode(errors="replace")
        pipeline = self._stage.pipeline
        headers = (
            *place_headers(origin),
            (ERROR, text),
            (APP, pipeline.app.encode()),
            (PIPELINE, pipeline.name.encode()),
        )
        encoded = _readable(value)
        room = max(0, min(self._limits[topic], KEPT_RECORD_MAX) - len(_encode((origin.key, headers))) - 2 * HEADER_SIZE)
        address = (RETRY, msgspec.json.encode(self._return_address(event)))
        if encoded is not None and len(encoded) > room:
            headers, encoded = (*headers, (TRUNCATED, b"%d" % len(encoded))), encoded[:room]
        elif len(encoded or b"") + len(_encode(address)) <= room:
            headers = (*headers, address)
        self._add(topic, Events([origin.key], [value], [origin.timestamp], [origin]), [encoded], [headers])

    def _return_address(self, event: InputEvent | None) -> ReturnAddress:
        address = ReturnAddress(self._stage.name, self._task, self._progress.life)
        if event is not None and is_app_topic(event.input):
            address.event = _encode(event)
        elif event is not None:
            address.input = event.input
            address.times = (event.origin.timestamp, event.origin.append_time)
        return address

    def write_marker(self, marker: Marker, *, to_all: bool) -> None:
        """Puts a marker behind the records of the repartition topic: in all partitions, or in those with records."""
        for rows in self._partitions(str(self._output)):
            if rows or to_all:
                rows.append(PayloadRecord(0, None, _encode(marker), ()))

    def _partitions(self, topic: str) -> list[list[Any]]:
        if topic not in self._rows:
            self._rows[topic] = [[] for _ in self._topics[topic].partitions]
        return self._rows[topic]

    def _add(self, topic: str, events: Events, values: list[Any], headers: list[Headers] | None) -> None:
        keys, partitions = events.keys, self._partitions(topic)
        if self._topics[topic].settings["cleanup"] != "delete" and None in keys:
            error = InvalidRecord(f"topic {topic} is compacted, and the result has no key")
            raise EventsFailed({events.origins[keys.index(None)]: error})
        if NULL_KEY in keys and not self._needs_keys(topic):
            keys = [None if key == NULL_KEY else key for key in keys]
        self._check_schema(topic, values, events.origins)
        rows = list(map(PayloadRecord, events.times, keys, values, headers or repeat(())))
        self._origins.append((rows, events.origins))
        self.size += sum(map(len, filter(None, values))) + RECORD_OVERHEAD * len(rows)
        count, own = len(partitions), self._task
        if count == 1:
            partitions[0] += rows
            return
        for key, row in zip(keys, rows, strict=True):
            partitions[(own if key is None else crc32(key)) % count].append(row)

    def _needs_keys(self, topic: str) -> bool:
        """Returns whether `NULL_KEY`, the key under which null keys are grouped, has to stay a key in a topic."""
        is_grouped = topic == self._output and (self._stage.repartitions or bool(self._stage.pipeline.table))
        return is_grouped or self._topics[topic].settings["cleanup"] != "delete"

    def _check_schema(self, topic: str, values: list[Any], origins: Sequence[Origin]) -> None:
        """Raises `EventsFailed` for the first value that the topic's schema would refuse."""
        schema = self._topics[topic].schema
        if schema is None or schema.mode != "refuse":
            return
        checker = checker_of(schema)
        if misfits := checker.misfits(values):
            sentence = f"the result does not fit the schema of topic {topic}: {checker.explain(values[misfits[0]])}"
            raise EventsFailed({origins[misfits[0]]: InvalidRecord(sentence, reason="schema")})

    def take(self) -> Outputs:
        """The transaction's batches. Raises `EventsFailed` for a record that is too large for its topic."""
        outputs = {
            f"{topic}/{number}": self._batches(topic, rows, [row.timestamp_delta for row in rows])
            for topic, partitions in self._rows.items()
            for number, rows in enumerate(partitions)
            if rows
        }
        self.clear()
        return outputs

    def clear(self) -> None:
        """Forgets the transaction."""
        self._rows, self._origins, self.size, self.written = {}, [], 0, 0

    def _batches(self, topic: str, rows: list[Any], times: list[int]) -> list[bytearray]:
        """Returns a partition's records as batches, which are halved until they fit into the topic's `max_batch`."""
        base, latest, limit = times[0], max(times), self._limits[topic]
        for row, time in zip(rows, times, strict=True):
            row.timestamp_delta = time - base
        if self._stage.repartitions and topic == self._output:
            self._progress.serial += 1
            rows[-1].headers = ((SERIAL_HEADER, _encode(Serial(self._task, self._progress.serial, FORMAT))),)
        batch = encode_batch(rows, base_timestamp=base, max_timestamp=latest, with_crc=False)
        if len(batch) <= limit and base >= 0 and latest <= TIMESTAMP_MAX:
            return [batch]
        if middle := len(rows) // 2:
            return self._batches(topic, rows[:middle], times[:middle]) + self._batches(
                topic, rows[middle:], times[middle:]
            )
        origin = next(
            origin
            for added, origins in self._origins
            for row, origin in zip(added, origins, strict=True)
            if row is rows[0]
        )
        if len(batch) <= limit:
            raise EventsFailed({origin: InvalidRecord(f"the result has the time {base}, which no record can have")})
        sentence = f"the result has {len(batch)} bytes, and topic {topic} takes {limit} (max_batch)"
        raise EventsFailed({origin: MessageTooLarge(sentence)})


def _unless_withdrawn(serialize: ToBytes, value: Any) -> bytes | None:
    return None if value is None else serialize(value)


def _unpacked(packed: bytes) -> Any:
    try:
        return unpack(packed)
    except Exception:  # this may be the very error for which the event is set aside
        return packed


def _readable(value: Any) -> bytes | None:
    try:
        return to_json(value)
    except (TypeError, ValueError, RecursionError):
        return ascii(value).encode()
