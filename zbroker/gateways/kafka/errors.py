"""Kafka's error codes, and which of them stands for an error of zbroker.

Kafka's clients decide by the code alone whether they repeat a request, look for another broker, or give up. The code
that makes them repeat depends on the type of the request. So callers pass it as `temporary`, and it is used for the
errors that may pass and have no code of their own. `COORDINATOR_NOT_AVAILABLE` replaces even such an error's own code,
with a few exceptions; see `code_of`.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any

from zbroker.errors import UnsupportedVersion, ZBrokerError


class Code(IntEnum):
    """The codes that the gateway answers with, under Kafka's names."""

    UNKNOWN_SERVER_ERROR = -1
    NONE = 0
    OFFSET_OUT_OF_RANGE = 1
    CORRUPT_MESSAGE = 2
    UNKNOWN_TOPIC_OR_PARTITION = 3
    LEADER_NOT_AVAILABLE = 5
    NOT_LEADER_OR_FOLLOWER = 6
    REQUEST_TIMED_OUT = 7
    MESSAGE_TOO_LARGE = 10
    OFFSET_METADATA_TOO_LARGE = 12
    COORDINATOR_LOAD_IN_PROGRESS = 14
    COORDINATOR_NOT_AVAILABLE = 15
    NOT_COORDINATOR = 16
    INVALID_TOPIC_EXCEPTION = 17
    NOT_ENOUGH_REPLICAS = 19
    NOT_ENOUGH_REPLICAS_AFTER_APPEND = 20
    INVALID_REQUIRED_ACKS = 21
    ILLEGAL_GENERATION = 22
    INCONSISTENT_GROUP_PROTOCOL = 23
    INVALID_GROUP_ID = 24
    UNKNOWN_MEMBER_ID = 25
    INVALID_SESSION_TIMEOUT = 26
    REBALANCE_IN_PROGRESS = 27
    TOPIC_AUTHORIZATION_FAILED = 29
    GROUP_AUTHORIZATION_FAILED = 30
    CLUSTER_AUTHORIZATION_FAILED = 31
    INVALID_TIMESTAMP = 32
    UNSUPPORTED_SASL_MECHANISM = 33
    ILLEGAL_SASL_STATE = 34
    UNSUPPORTED_VERSION = 35
    TOPIC_ALREADY_EXISTS = 36
    INVALID_PARTITIONS = 37
    INVALID_REPLICATION_FACTOR = 38
    INVALID_REPLICA_ASSIGNMENT = 39
    INVALID_CONFIG = 40
    INVALID_REQUEST = 42
    POLICY_VIOLATION = 44
    OUT_OF_ORDER_SEQUENCE_NUMBER = 45
    INVALID_PRODUCER_EPOCH = 47
    INVALID_TXN_STATE = 48
    INVALID_PRODUCER_ID_MAPPING = 49
    INVALID_TRANSACTION_TIMEOUT = 50
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53
    SECURITY_DISABLED = 54
    OPERATION_NOT_ATTEMPTED = 55
    KAFKA_STORAGE_ERROR = 56
    SASL_AUTHENTICATION_FAILED = 58
    UNKNOWN_PRODUCER_ID = 59
    NON_EMPTY_GROUP = 68
    GROUP_ID_NOT_FOUND = 69
    FETCH_SESSION_ID_NOT_FOUND = 70
    UNSUPPORTED_COMPRESSION_TYPE = 76
    MEMBER_ID_REQUIRED = 79
    GROUP_MAX_SIZE_REACHED = 81
    FENCED_INSTANCE_ID = 82
    GROUP_SUBSCRIBED_TO_TOPIC = 86
    INVALID_RECORD = 87
    UNSTABLE_OFFSET_COMMIT = 88
    PRODUCER_FENCED = 90
    UNKNOWN_TOPIC_ID = 100
    TRANSACTIONAL_ID_NOT_FOUND = 105
    FENCED_MEMBER_EPOCH = 110
    UNRELEASED_INSTANCE_ID = 111
    UNSUPPORTED_ASSIGNOR = 112
    STALE_MEMBER_EPOCH = 113
    MISMATCHED_ENDPOINT_TYPE = 114
    UNSUPPORTED_ENDPOINT_TYPE = 115
    TRANSACTION_ABORTABLE = 120
    INVALID_RECORD_STATE = 121
    SHARE_SESSION_NOT_FOUND = 122
    INVALID_SHARE_SESSION_EPOCH = 123
    INVALID_REGULAR_EXPRESSION = 128


class KafkaError(Exception):
    """The gateway's own refusal. `fields` go into the response beside the code and the sentence."""

    def __init__(self, code: Code, message: str = "", **fields: Any) -> None:
        super().__init__(message or code.name)
        self.code = code
        self.fields = fields


class CloseConnection(Exception):
    """Kafka's protocol has no response for this case. The sentence goes to the log."""


Refusal = KafkaError | ZBrokerError
REFUSALS = (KafkaError, ZBrokerError)
MESSAGE_MAX = 1000
VERSION_ADVICE = (
    'set the Kafka version of the client to 3.0.0: `kafka_version = "3.0.0"` in Telegraf\'s input, `version` in its '
    "output and in Beats, `Config.Version` in Sarama, `api_version` in kafka-python. librdkafka needs "
    "`api.version.request=true`. Upgrade a client that has no such setting"
)
"""For clients that choose their requests by a setting, and not by what the gateway offers."""

CODES = {
    "corrupt_batch": Code.CORRUPT_MESSAGE,
    "damaged": Code.CORRUPT_MESSAGE,
    "disk_full": Code.KAFKA_STORAGE_ERROR,
    "forbidden": Code.TOPIC_AUTHORIZATION_FAILED,
    "group_not_empty": Code.NON_EMPTY_GROUP,
    "invalid_batch": Code.INVALID_RECORD,
    "invalid_record": Code.INVALID_RECORD,
    "invalid_request": Code.INVALID_REQUEST,
    "invalid_setting": Code.INVALID_CONFIG,
    "invalid_timestamp": Code.INVALID_TIMESTAMP,
    "invalid_topic": Code.INVALID_TOPIC_EXCEPTION,
    "invalid_transaction_state": Code.INVALID_TXN_STATE,
    "limit_reached": Code.KAFKA_STORAGE_ERROR,
    "malformed": Code.INVALID_REQUEST,
    "member_fenced": Code.UNKNOWN_MEMBER_ID,
    "not_owned": Code.STALE_MEMBER_EPOCH,
    "offset_out_of_range": Code.OFFSET_OUT_OF_RANGE,
    "out_of_order_sequence": Code.OUT_OF_ORDER_SEQUENCE_NUMBER,
    "producer_fenced": Code.INVALID_PRODUCER_EPOCH,
    "stale_member_epoch": Code.STALE_MEMBER_EPOCH,
    "too_large": Code.MESSAGE_TOO_LARGE,
    "topic_changed": Code.UNKNOWN_TOPIC_OR_PARTITION,
    "topic_exists": Code.TOPIC_ALREADY_EXISTS,
    "transaction_aborted": Code.INVALID_PRODUCER_EPOCH,  # as Kafka says after a timeout; Streams recovers from it
    "unknown_group": Code.GROUP_ID_NOT_FOUND,
    "unknown_partition": Code.UNKNOWN_TOPIC_OR_PARTITION,
    "unknown_producer": Code.UNKNOWN_PRODUCER_ID,
    "unknown_queue": Code.GROUP_ID_NOT_FOUND,
    "unknown_topic": Code.UNKNOWN_TOPIC_OR_PARTITION,
    "unknown_transaction": Code.INVALID_PRODUCER_ID_MAPPING,
    "unsupported_attribute": Code.UNSUPPORTED_COMPRESSION_TYPE,
}
_SETTING_CODES = {"partitions": Code.INVALID_PARTITIONS, "replicas": Code.INVALID_REPLICATION_FACTOR}


def code_of(error: Refusal, temporary: Code) -> Code:
    """Kafka's code for an error. `temporary` is the code on which clients repeat this type of request."""
    if isinstance(error, KafkaError):
        return error.code
    if error.details.get("right") == "group":
        return Code.GROUP_AUTHORIZATION_FAILED
    if error.details.get("setting") in _SETTING_CODES:
        return _SETTING_CODES[error.details["setting"]]
    if error.retriable and temporary == Code.COORDINATOR_NOT_AVAILABLE and error.code != "stale_member_epoch":
        return temporary  # any other code, such as that for a full disk, would end a consumer
    return CODES.get(error.code, temporary if error.retriable else Code.UNKNOWN_SERVER_ERROR)


def failure(error: Refusal, temporary: Code = Code.REQUEST_TIMED_OUT) -> dict[str, Any]:
    """The fields by which a response reports an error."""
    more = error.fields if isinstance(error, KafkaError) else {}
    return {"error_code": code_of(error, temporary), "error_message": str(error)[:MESSAGE_MAX], **more}


def group_failure(error: Refusal) -> dict[str, Any]:
    """Returns the fields by which the response of a group's coordinator reports an error."""
    return failure(error, Code.COORDINATOR_NOT_AVAILABLE)


def transaction_failure(
    error: Refusal, transactional_id: str, temporary: Code = Code.COORDINATOR_NOT_AVAILABLE
) -> dict[str, Any]:
    """Returns the fields by which the response to a request in a transaction reports an error.

    Java, librdkafka and franz-go all repeat the request on the code `temporary`. So that code stands for every unknown
    outcome: on another code, a client may report a commit as failed although it was made.
    """
    fields = failure(error, temporary)
    if isinstance(error, KafkaError):
        return fields
    is_forbidden = (error.details.get("right"), error.details.get("name")) == ("group", transactional_id)
    if is_forbidden or isinstance(error, UnsupportedVersion):  # librdkafka repeats on other codes
        fields["error_code"] = Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    if error.outcome_unknown or fields["error_code"] == Code.UNKNOWN_SERVER_ERROR:
        fields["error_code"] = temporary
    return fields
