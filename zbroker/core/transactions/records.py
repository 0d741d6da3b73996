"""Encodes and decodes the records of `__transactions`, from which a new coordinator loads its state.

A record's key is a transactional id. Its value is the id's whole state as MessagePack, so only the newest record of
each id is needed. A tombstone says that the id has expired. `coordinator` decides what is written.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from zbroker.errors import UnsupportedVersion
from zbroker.protocol.batch import DECODE_ERRORS, EncodedRecord
from zbroker.protocol.messages import TransactionState
from zbroker.protocol.peer_messages import GROUP, Marker, Target
from zbroker.shared.topics import TRANSACTIONS_TOPIC

Producer = tuple[int, int]
"""A producer id and an epoch."""
Cause = Literal["init", "end", "timeout", "operator"]


class Transaction(msgspec.Struct, frozen=True, omit_defaults=True):
    """A transactional id, and its present or last transaction.

    Attributes:
        producer: the producer id and epoch that may use the transactional id now.
        timeout: ms that a transaction may be open.
        former: the producer id and epoch before the last change, by which a repeated or late request is recognised.
            None if a new instance of the producer has taken over.
        cause: why the epoch last changed.
        request_ids: the ids of the latest `InitProducerId` requests, the newest last.
        number: counts the id's transactions, for as long as the id is known.
        started, updated: the cluster's run time when the transaction was opened, and when this record was made; ms.
        partitions: the partitions that were added to the transaction, by topic id. Each gets a marker.
        groups: the groups whose offsets were added. Each gets a marker too.
        marker: the outcome of the last transaction that was decided.
        decided_for: the producer id and epoch that wrote that transaction.
        may_be_partial: all nodes have crashed since the producer's last init or end, so a part of its transaction may
            be lost.
    """

    producer: Producer
    timeout: int
    former: Producer | None = None
    cause: Cause = "init"
    request_ids: tuple[str, ...] = ()
    state: TransactionState = "idle"
    number: int = 0
    started: int = 0
    updated: int = 0
    partitions: dict[str, list[int]] = {}
    groups: list[str] = []
    marker: Marker | None = None
    decided_for: Producer | None = None
    may_be_partial: bool = False

    @property
    def is_ending(self) -> bool:
        """Whether its markers are under way."""
        return self.state in ("committing", "aborting")

    def has(self, target: Target) -> bool:
        """Whether a partition or a group was added."""
        name, number = target
        return name in self.groups if number == GROUP else number in self.partitions.get(name, ())

    def targets(self) -> list[Target]:
        """All that was added."""
        partitions = [(topic_id, number) for topic_id, numbers in self.partitions.items() for number in numbers]
        return partitions + [(group, GROUP) for group in self.groups]


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Transaction).decode


def encode(name: str, transaction: Transaction | None) -> EncodedRecord:
    """The record as it stands in a batch; None: the id has expired."""
    return 0, name.encode(), None if transaction is None else _encode(transaction), ()


def decode(key: bytes | None, value: bytes | None) -> tuple[str, Transaction | None]:
    """The transactional id and its value.

    Raises:
        UnsupportedVersion: it is of a form that this version does not know.
    """
    try:
        return (key or b"").decode(), None if value is None else _decode(value)
    except DECODE_ERRORS as error:
        raise UnsupportedVersion(
            f"{TRANSACTIONS_TOPIC} has a record that this version does not understand ({error}); start the version "
            "that wrote it, or a newer one"
        ) from None
