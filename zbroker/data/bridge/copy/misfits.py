"""Sets aside the records that do not fit the schema of a copy's sink, before any later record is copied.

Here a *copy* is a bridge from topic to topic, and a *misfit* is a record that the sink's schema refuses. After a
restart, such a bridge goes on behind the last record that it finds in the sink. If a later record got there before the
misfit was stored in the topic for errors, a kill would lose the misfit. So the bridge checks the records against the
schema itself, and waits until the misfits are stored. A record that the leader refuses all the same is remembered, and
set aside when the bridge reads it again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from operator import attrgetter

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.producer.delivery import Delivery
from zbroker.client.records import Record
from zbroker.data.bridge.set_aside.refused_messages import RefusedMessages
from zbroker.errors import InvalidRecord, InvalidSchema, UnknownTopic, ZBrokerError, is_schema_refusal
from zbroker.protocol import messages
from zbroker.shared.schemas.checker import Checker, checker_of

_Identity = tuple[str, int, int, int]
_identity_of = attrgetter("topic", "partition", "offset", "timestamp")
"""With the timestamp, since a source that is created again has other records at the same offsets."""


class CopyMisfits:
    """The misfits among the records that a copy is not yet done with.

    Attributes:
        aside: the misfits that were set aside.
    """

    def __init__(self, admin: BatchClient, refused: RefusedMessages) -> None:
        self.aside: set[_Identity] = set()
        self._admin = admin
        self._refused = refused
        self._sinks: dict[str, messages.Topic] = {}
        self._refusals: dict[_Identity, ZBrokerError] = {}
        """What a leader has refused. Its library may judge a value otherwise than the bridge's."""

    def set_sink(self, source: str, sink: messages.Topic) -> None:
        """Sets the description of a source topic's sink."""
        self._sinks[source] = sink

    def set_aside(self, records: Sequence[Record], is_left_out: Callable[[Record], bool]) -> bool:
        """Sets the misfits among some records aside. Returns whether all misfits so far are dropped or stored."""
        if self._refusals or any(sink.schema for sink in self._sinks.values()):
            for record, error in self._misfits(records):
                if not self.is_aside(record) and not is_left_out(record):
                    self._refused.add(error, self._sinks[record.topic].name, record)
                    self.aside.add(_identity_of(record))
        return self._refused.wait()

    def is_aside(self, record: Record) -> bool:
        """Returns whether a record is not to be copied."""
        return _identity_of(record) in self.aside

    def note_refusals(self, records: Sequence[Record], deliveries: Sequence[Delivery | None]) -> None:
        """Remembers which of the records that were sent the leader has refused. All deliveries are done."""
        for record, delivery in zip(records, deliveries, strict=False):
            error = None if delivery is None else delivery.exception()
            if error is not None and is_schema_refusal(error):
                self._refusals[_identity_of(record)] = error

    def forget(self, done: Sequence[Record]) -> None:
        """Forgets the records that the copy is done with."""
        if self.aside:
            self.aside.difference_update(map(_identity_of, done))

    def close(self) -> None:
        """Gives up what is not stored. The next bridge finds those records again."""
        self._refused.close()

    def _misfits(self, records: Sequence[Record]) -> Iterator[tuple[Record, ZBrokerError]]:
        for source, run in groupby(records, attrgetter("topic")):
            own = list(run)
            errors = self._check(source, own)
            if errors:
                self._refresh(source)  # the schema may have been loosened
                errors = self._check(source, own)
            if self._refusals:
                for index, record in enumerate(own):
                    if refusal := self._refusals.pop(_identity_of(record), None):
                        errors.setdefault(index, refusal)
            yield from ((own[index], errors[index]) for index in sorted(errors))

    def _check(self, source: str, records: list[Record]) -> dict[int, ZBrokerError]:
        """Returns the errors of one source topic's misfits, by index."""
        sink = self._sinks[source]
        checker = refusing_checker(sink)
        if checker is None:
            return {}
        sentence = f"the record does not fit the schema of topic {sink.name!r}"
        return {
            index: InvalidRecord(f"{sentence}: {checker.explain(records[index].value or b'')}", reason="schema")
            for index in checker.misfits([record.value for record in records])
        }

    def _refresh(self, source: str) -> None:
        sink = self._sinks[source]
        try:
            self._sinks[source] = find_topic(self._admin, sink.name)
        except UnknownTopic:  # the producer notices that, too
            self._sinks[source] = messages.Topic(name=sink.name)


def refusing_checker(sink: messages.Topic) -> Checker | None:
    """Returns the checker of a topic's schema, if that refuses misfits."""
    if sink.schema is None or sink.schema.mode != "refuse":
        return None
    try:
        return checker_of(sink.schema)
    except InvalidSchema:  # a newer version has accepted the schema, so only the leader can check
        return None
