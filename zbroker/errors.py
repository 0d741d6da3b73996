"""Every error that zbroker reports: its wire code, whether a retry can help, what a client should do.

The wire, the client, the command line and the configuration all use these classes. Each class has one
code. A node answers a failed request with the code, a sentence and details, and the client raises the
same class from them (`error_from_code`).

An error's hint says what a client should do:

========= ==========================================================================================
retry     send the same request again after a pause: the cause is temporary
refresh   fetch the metadata again, connect to the leader that they name, then retry
give_up   report the error: the request or its data are wrong, and a retry cannot help
========= ==========================================================================================
"""

from __future__ import annotations

import copy
from typing import Any, ClassVar, Literal

Hint = Literal["retry", "refresh", "give_up"]


class ZBrokerError(Exception):
    """The base class of all zbroker errors.

    Attributes:
        code: the wire code, stable across versions.
        hint: `"retry"`, `"refresh"` or `"give_up"`.
        retriable: whether sending the same request again can succeed.
        message: the error message, which says what is wrong and how to fix it.
        details: facts for programs, such as the range of offsets in the log; may be empty.
        outcome_unknown: True if the request may have taken effect although it failed.
    """

    code: ClassVar[str] = "internal"
    hint: Hint = "give_up"
    unknown_by_default: ClassVar[bool] = False

    def __init__(self, message: str = "", /, *, outcome_unknown: bool | None = None, **details: Any) -> None:
        super().__init__(message)
        self.message = message
        self.details = details
        self.outcome_unknown = self.unknown_by_default if outcome_unknown is None else outcome_unknown

    @property
    def retriable(self) -> bool:
        """Whether sending the same request again can succeed."""
        return self.hint != "give_up"

    def __str__(self) -> str:
        return self.message or self.__class__.__doc__ or self.code

    def __reduce__(self) -> tuple[Any, ...]:
        facts = (self.message, self.outcome_unknown, self.details, self.hint)
        return _unpickle, (type(self), *facts)


def _unpickle(
    kind: type[ZBrokerError],
    message: str,
    outcome_unknown: bool,
    details: dict[str, Any],
    hint: Hint,
) -> ZBrokerError:
    error = kind(message, outcome_unknown=outcome_unknown, **details)
    if hint != kind.hint:
        error.hint = hint
    return error


# What a node answers: the message itself ---


class InternalError(ZBrokerError):
    """The node met an unexpected state; its log has the details."""

    code = "internal"


class MalformedMessage(ZBrokerError):
    """The frames are not a message of this protocol; the error message names the field."""

    code = "malformed"


class UnknownOperation(ZBrokerError):
    """The node does not know the operation that the message's head names."""

    code = "unknown_operation"


class UnsupportedVersion(ZBrokerError):
    """The node supports none of the versions that the client offers, or the data are from a newer version."""

    code = "unsupported_version"


class MessageTooLarge(ZBrokerError):
    """A frame, a batch or a record is larger than the node's or the topic's limit."""

    code = "too_large"


class KeyRefused(ZBrokerError):
    """The client's key is missing, not wanted, unknown, or for another cluster; `details["reason"]` says which."""

    code = "key_refused"


class Forbidden(ZBrokerError):
    """The user lacks a right; the error message includes the command that grants it."""

    code = "forbidden"


class UsersChanged(ZBrokerError):
    """The users have changed since the version that the request names."""

    code = "users_changed"


class ClusterMismatch(ZBrokerError):
    """The node belongs to another cluster than the client expects."""

    code = "cluster_mismatch"


# What a node answers: batches and records ---


class CorruptBatch(ZBrokerError):
    """A batch's CRC-32C does not match its bytes: the batch was damaged on its way."""

    code = "corrupt_batch"
    hint = "retry"


class InvalidBatch(ZBrokerError):
    """A batch contradicts itself: a length, the span or the payload does not fit its header."""

    code = "invalid_batch"


class UnsupportedAttribute(ZBrokerError):
    """The node does not know the batch's compression type, or one of its critical attributes."""

    code = "unsupported_attribute"


class InvalidRecord(ZBrokerError):
    """A batch is malformed (skip the offsets `first` to `next`), or has records that a topic refuses (`reason`)."""

    code = "invalid_record"


def is_schema_refusal(error: ZBrokerError | None) -> bool:
    """Returns whether an error says that records do not fit their topic's schema."""
    return isinstance(error, InvalidRecord) and error.details.get("reason") == "schema"


class InvalidTimestamp(ZBrokerError):
    """A record's timestamp is not in milliseconds since the epoch: searches by time would go wrong."""

    code = "invalid_timestamp"


class DataDamaged(ZBrokerError):
    """Records on disk are damaged; details give the range `first` to `next` that cannot be read."""

    code = "damaged"


# What a node answers: topics and partitions ---


class InvalidTopic(ZBrokerError):
    """The topic's name breaks the naming rules, or the topic is internal."""

    code = "invalid_topic"


class InvalidSchema(ZBrokerError):
    """A schema is not a valid JSON Schema, is too costly to check, or does not fit the topic's recent records."""

    code = "invalid_schema"


class InvalidSetting(ZBrokerError):
    """A setting is unknown or out of range, or the cluster cannot fulfil it."""

    code = "invalid_setting"


class UnknownTopic(ZBrokerError):
    """There is no topic of that name or id. Topics are not created by using them."""

    code = "unknown_topic"
    hint = "refresh"


class UnknownPartition(ZBrokerError):
    """The topic has no partition of that number."""

    code = "unknown_partition"
    hint = "refresh"


class TopicExists(ZBrokerError):
    """A topic of that name exists, or one whose name differs only in case."""

    code = "topic_exists"


class TopicChanged(ZBrokerError):
    """The topic was deleted, or deleted and created again: the request's topic id is out of date."""

    code = "topic_changed"
    hint = "refresh"


class TopicRestoring(ZBrokerError):
    """A backup is being restored into the topic; reads and writes work once that is done."""

    code = "restoring"
    hint = "retry"


class NotLeader(ZBrokerError):
    """This node does not lead the partition; details may name the node that does."""

    code = "not_leader"
    hint = "refresh"


class StaleEpoch(ZBrokerError):
    """The request and the node have different leader epochs for the partition: one of them is behind."""

    code = "stale_epoch"
    hint = "refresh"


class NotEnoughReplicas(ZBrokerError):
    """Fewer in-sync replicas than `min_insync` have the record: it may be kept or lost."""

    code = "not_enough_replicas"
    hint = "retry"
    unknown_by_default = True


# What a node answers: reading ---


class OffsetOutOfRange(ZBrokerError):
    """The offset is outside the log; details give the log's range, `start` to `end`."""

    code = "offset_out_of_range"


class Diverged(ZBrokerError):
    """The log no longer holds the reader's last record; details give `epoch` and `end`."""

    code = "diverged"


# What a node answers: producing ---


class UnknownProducer(ZBrokerError):
    """The partition does not know this producer id, and the batch does not start at sequence 0."""

    code = "unknown_producer"


class OutOfOrderSequence(ZBrokerError):
    """The batch's sequence does not follow the producer's last one: an earlier batch is missing."""

    code = "out_of_order_sequence"


class ProducerFenced(ZBrokerError):
    """A newer epoch of the same producer has written: the older producer must stop."""

    code = "producer_fenced"


class InvalidRequest(ZBrokerError):
    """The request is well formed, but asks for something that is not allowed."""

    code = "invalid_request"


class Conflict(ZBrokerError):
    """A conditional write was refused: the log, or the key, is no longer as the writer expected."""

    code = "conflict"


# What a node answers: transactions ---


class TransactionAborted(ZBrokerError):
    """The transaction was aborted and had no effect; details give the `reason`. The producer can continue."""

    code = "transaction_aborted"


class InvalidTransactionState(ZBrokerError):
    """No transaction is open, the partition was not added to it, or it has ended with the opposite outcome."""

    code = "invalid_transaction_state"


class TransactionBusy(ZBrokerError):
    """The producer's previous transaction is still being ended."""

    code = "transaction_busy"
    hint = "retry"


class UnknownTransaction(ZBrokerError):
    """The coordinator does not know the transactional id with that producer id: it was never used, or has expired."""

    code = "unknown_transaction"


# What a node answers: groups and queues ---


class NotCoordinator(ZBrokerError):
    """This node does not coordinate the group, queue or transaction; details may name the node that does."""

    code = "not_coordinator"
    hint = "refresh"


class UnknownGroup(ZBrokerError):
    """There is no group of that name."""

    code = "unknown_group"


class UnknownQueue(ZBrokerError):
    """There is no queue of that name: it was never declared, or it was deleted."""

    code = "unknown_queue"


class GroupNotEmpty(ZBrokerError):
    """The group has members, and the request needs a group without any."""

    code = "group_not_empty"


class MemberFenced(ZBrokerError):
    """The member was removed: its session expired, or another took its name. Others may own its partitions."""

    code = "member_fenced"


class StaleMemberEpoch(ZBrokerError):
    """The member's epoch is out of date; its next heartbeat tells the member what it owns now."""

    code = "stale_member_epoch"
    hint = "retry"


class NotOwned(ZBrokerError):
    """The member does not own the partition, or no longer does, and cannot commit its offset."""

    code = "not_owned"


# What a node answers: its own state ---


class RequestTimedOut(ZBrokerError):
    """The node could not finish the request within the request's timeout."""

    code = "timed_out"
    hint = "retry"
    unknown_by_default = True


class DiskFull(ZBrokerError):
    """The node's disk is full: it serves reads and refuses writes until there is room."""

    code = "disk_full"
    hint = "retry"


class LimitReached(ZBrokerError):
    """The node has reached a limit, such as of file descriptors, or lacks a permission; the message says which."""

    code = "limit_reached"
    hint = "retry"


class StorageFailed(ZBrokerError):
    """The node's disk failed; the node is stopping."""

    code = "storage_failed"
    hint = "refresh"
    unknown_by_default = True


class NotReady(ZBrokerError):
    """The node is starting: it is still reading its logs."""

    code = "not_ready"
    hint = "retry"


class ShuttingDown(ZBrokerError):
    """The node is shutting down and takes no new requests."""

    code = "shutting_down"
    hint = "refresh"


class Overloaded(ZBrokerError):
    """Too many requests or bytes are in flight at the node, or too many clients are connected."""

    code = "overloaded"
    hint = "retry"


# What never crosses the wire ---


class ConfigError(ZBrokerError):
    """A configuration file or a setting on the command line is invalid; the error message says where."""

    code = "config"


class DataFolderError(ZBrokerError):
    """The data folder cannot be used: in use, of a newer version, of another node, not writable."""

    code = "data_folder"


class NameTaken(ZBrokerError):
    """Another running node of the cluster has the same name."""

    code = "name_taken"


class BackupError(ZBrokerError):
    """The backup folder cannot be used: it is damaged, in use, of another cluster, or not a backup."""

    code = "backup"


class AddressInUse(ZBrokerError):
    """Another process uses one of the node's ports."""

    code = "address_in_use"


class ServersUnreachable(ZBrokerError):
    """No server answered in time."""

    code = "unreachable"
    hint = "retry"


class DeliveryTimeout(ZBrokerError):
    """A record was not acknowledged within `delivery_timeout`."""

    code = "delivery_timeout"


class BufferFull(ZBrokerError):
    """The producer's buffer is full, and the producer is set to raise rather than wait."""

    code = "buffer_full"
    hint = "retry"


class ClientClosed(ZBrokerError):
    """The client was closed, or its process forked after it was used."""

    code = "closed"


class SerializationError(ZBrokerError):
    """A serializer or deserializer refused a key or a value."""

    code = "serialization"


class WaitTimedOut(ZBrokerError, TimeoutError):
    """A local wait (`result`, `flush`) timed out; the operation itself continues."""

    code = "wait_timed_out"
    hint = "retry"


class LeaseLost(ZBrokerError):
    """A lease has expired: a job's `ack` was refused because another worker has the job, or a table lock was lost."""

    code = "lease_lost"


class InvalidApp(ZBrokerError):
    """A stream app cannot start: its program is wrong, or does not fit its topics or its stored state."""

    code = "invalid_app"


class AppFailed(ZBrokerError):
    """A task of a stream app has stopped, for instance at a record that raised an exception. Nothing is lost."""

    code = "app_failed"


LOCAL_ERRORS: tuple[type[ZBrokerError], ...] = (
    ConfigError,
    DataFolderError,
    NameTaken,
    BackupError,
    AddressInUse,
    ServersUnreachable,
    DeliveryTimeout,
    BufferFull,
    ClientClosed,
    SerializationError,
    WaitTimedOut,
    LeaseLost,
    InvalidApp,
    AppFailed,
)
"""Errors that arise in the caller's own process. No node sends them."""

ERRORS_BY_CODE: dict[str, type[ZBrokerError]] = {
    kind.code: kind for kind in ZBrokerError.__subclasses__() if kind not in LOCAL_ERRORS
}
"""The errors that nodes answer with: wire code → class, in the order of this module."""


def clone_error(error: ZBrokerError) -> ZBrokerError:
    """A copy of the error, for one more thread to raise: each thread adds its traceback to its own copy."""
    clone = copy.copy(error)
    clone.__cause__ = error.__cause__
    return clone


def error_from_code(
    code: str,
    message: str,
    details: dict[str, Any],
    *,
    outcome_unknown: bool = False,
    hint: Hint | None = None,
) -> ZBrokerError:
    """Returns the exception for an error reply.

    A newer node may send a code that this version does not know. It becomes an `InternalError` with the code in its
    message and in `.details["code"]`, and with the hint that the node gave.

    >>> error_from_code("unknown_topic", "there is no topic 'x'", {}).retriable
    True
    """
    kind = ERRORS_BY_CODE.get(code)
    facts = {str(name): value for name, value in details.items()}
    facts.pop("outcome_unknown", None)
    if kind is not None:
        return kind(message, outcome_unknown=outcome_unknown, **facts)
    facts["code"] = code
    error = InternalError(f"{message} ({code})", outcome_unknown=outcome_unknown, **facts)
    if hint is not None:
        error.hint = hint
    return error


from_wire = error_from_code
"""The name of `error_from_code` in the first release."""
BY_CODE = ERRORS_BY_CODE
"""The name of `ERRORS_BY_CODE` in the first release."""
