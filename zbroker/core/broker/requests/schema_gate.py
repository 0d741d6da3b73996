"""Checks the values in a produced batch against the topic's JSON Schema, before the leader appends the batch.

A record that does not fit is called a *misfit* here. Misfits are counted for the finding `schema_violations`. If the
schema's mode is `refuse`, the whole batch is refused too, with the indexes of its misfits.

The check runs on the node's loop, and can take long. A small batch whose values all fit passes at once. Any other batch
is checked by a `Job`, an iterator that works in small steps and yields the cost of each. Only that path refuses a batch
or counts its misfits. The repetition of a batch that is stored already is neither refused nor counted.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Generator, Iterator
from itertools import accumulate
from operator import length_hint
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from zbroker.core.broker.backlog import BATCH_US, ITEM_US, Job
from zbroker.core.broker.client_activity import ClientActivity
from zbroker.core.broker.health.schema_violations import SchemaViolations
from zbroker.core.broker.interfaces import RequestContext
from zbroker.core.broker.partitions.partition import Partition
from zbroker.errors import Conflict, InvalidRecord, InvalidSchema, MessageTooLarge, ProducerFenced, ZBrokerError
from zbroker.protocol.batch import BatchHeader, read_header, validate_batch
from zbroker.protocol.compacted_batch import ValueRecord, iter_value_records
from zbroker.protocol.frames import Frame
from zbroker.protocol.messages import TopicSchema
from zbroker.protocol.violation import Violation

if TYPE_CHECKING:
    from zbroker.shared.schemas.checker import Checker

AT_ONCE_US = 5_000
"""The most that a batch may cost at worst to be checked in its turn."""
STEP_RECORDS = 1024
MISFITS_MAX = 100_000
"""The check of a batch ends after about so many misfits. A few hundred compressed bytes can hold a million."""


class _Misfits:
    """The records of a batch that do not fit, and the key and the cause of the first."""

    def __init__(self) -> None:
        self.indexes: list[int] = []
        self.key: bytes | None = None
        self.violation = Violation("", "")


class SchemaGate:
    """Checks the batches for the topics of one node. Partitions with the same schema share a `Checker`."""

    def __init__(self, violations: SchemaViolations, clients: ClientActivity) -> None:
        self._violations = violations
        self._clients = clients
        self._checkers: WeakValueDictionary[TopicSchema, Checker] = WeakValueDictionary()

    def passes_at_once(self, partition: Partition, batch: Frame) -> bool:
        """Returns whether a batch is small, and all its values fit. If not, the batch needs `check`."""
        checker = partition.checker
        if checker is None:
            return False
        try:
            header = read_header(batch)
            if header.uncompressed_size * checker.byte_us > AT_ONCE_US:
                return False
            return not any(checker.misfits(_values_of(records)) for records in iter_value_records(batch, header))
        except ZBrokerError:
            return False

    def check(self, to: RequestContext, partition: Partition, batch: Frame, max_length: int) -> Job:
        """Checks a batch in steps, and counts its misfits. Raises `InvalidRecord` if the topic refuses them."""
        schema = partition.schema
        if schema is None:
            return
        try:
            header = validate_batch(batch, max_length=max_length)
        except MessageTooLarge:
            if _is_settled(partition, read_header(batch)):
                return
            raise
        misfits = _Misfits()
        try:
            yield from _timed(self._find_misfits(partition, schema, batch, header, misfits), partition.clock)
        except (InvalidRecord, InvalidSchema) as error:
            # The records are malformed, or another version of the library has accepted the schema.
            misfits.indexes = list(range(min(header.span, MISFITS_MAX)))
            misfits.violation = Violation("", f"the batch cannot be checked: {str(error)[:300]}")
        if not misfits.indexes or _is_settled(partition, header):
            return
        writer = self._clients.describe_one(to.client, to.principal.name)
        self._violations.add(partition, schema, writer, len(misfits.indexes), misfits.key, misfits.violation)
        if schema.mode == "refuse":
            raise _refusal(partition.topic, misfits)

    def _find_misfits(
        self, partition: Partition, schema: TopicSchema, batch: Frame, header: BatchHeader, misfits: _Misfits
    ) -> Job:
        checker = yield from self._compile(partition, schema)
        first: ValueRecord | None = None
        done = 0
        for records in iter_value_records(batch, header):
            values = _values_of(records)
            yield BATCH_US
            for start, end in _slices(values, checker.step_bytes):
                found = checker.misfits(values[start:end])
                if found:
                    first = first or records[start + found[0]]
                    misfits.indexes += [done + start + index for index in found]
                yield (end - start) * ITEM_US
            done += len(records)
            if len(misfits.indexes) >= MISFITS_MAX:
                break
        if first is not None and first.value is not None:
            misfits.key = first.key
            misfits.violation = checker.explain(first.value) or misfits.violation
            yield BATCH_US

    def _compile(self, partition: Partition, schema: TopicSchema) -> Generator[int, None, Checker]:
        checker = self._checkers.get(schema)
        if checker is None:
            from zbroker.shared.schemas.checker import Checker  # a node without schemas never imports it

            checker = Checker(schema, is_node=True)
            self._checkers[schema] = checker
            yield BATCH_US
        if partition.schema == schema:
            partition.checker = checker
        return checker


def check_replaceable(partition: Partition, batch: Frame, replaced: tuple[int, int]) -> None:
    """Raises `Conflict` if the records that a batch repeats are in the log. `replaced` is `Produce.replaces`."""
    header = read_header(batch)
    last = partition.log.producers.last_written(header.producer_id)
    if last is not None and last >= replaced and last[0] < header.producer_epoch:
        raise Conflict("an earlier attempt, which the schema had refused, has reached the log since")


def _values_of(records: list[ValueRecord | None]) -> list[bytes | None]:
    return [None if record is None else record.value for record in records]


def _slices(values: list[bytes | None], limit: int) -> Iterator[tuple[int, int]]:
    """Yields the start and the end of each run of values within a limit of bytes, or of a single larger value."""
    ends = list(accumulate(map(length_hint, values), initial=0))  # a tombstone counts as 0
    start = 0
    while start < len(values):
        end = max(start + 1, bisect_right(ends, ends[start] + limit) - 1)
        end = min(end, start + STEP_RECORDS)
        yield start, end
        start = end


def _timed(steps: Job, clock: Callable[[], int]) -> Job:
    """Yields what each step has taken, or its estimate if that is more. The worst case is 100 times the usual one."""
    began = clock()
    for estimate in steps:
        yield max(estimate, clock() - began)
        began = clock()


def _is_settled(partition: Partition, header: BatchHeader) -> bool:
    """Returns whether the log is past a batch's sequence, so that the batch is answered and never appended."""
    try:
        return partition.log.producers.check(header) is not None
    except ProducerFenced:
        return True
    except ZBrokerError as error:
        return bool(error.details.get("expected", -1) > header.base_sequence)


def _refusal(topic: str, misfits: _Misfits) -> InvalidRecord:
    count = len(misfits.indexes)
    subject = "a record does not fit" if count == 1 else f"{count:,} records of the batch do not fit"
    return InvalidRecord(
        f"{subject} the schema of topic {topic!r}: {misfits.violation}",
        reason="schema",
        indexes=misfits.indexes,
        field=misfits.violation.field,
        cause=misfits.violation.cause,
    )
