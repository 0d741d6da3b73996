"""Every request that the gateway offers. Clients use what is offered, and do without the rest."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from zbroker.gateways.kafka.apis import (
    acls,
    cluster,
    configs,
    fetch,
    groups,
    inventory,
    list_offsets,
    membership,
    offsets,
    produce,
    share_fetch,
    share_groups,
    topics,
    transaction_admin,
    transactions,
)
from zbroker.gateways.kafka.gateway import Session
from zbroker.gateways.kafka.wire import Fields, Message, schema

PRODUCE, API_VERSIONS = 0, 18


class Api(NamedTuple):
    """One type of request. `handle` returns the response's fields; that of Produce, a function that waits for them."""

    name: str
    min_version: int
    max_version: int
    handle: Callable[[Session, Message], Awaitable[Any]]
    needs_login: bool = True


def offered() -> Fields:
    """The response to ApiVersions."""
    feature = {"name": "transaction.version"}
    return {
        "api_keys": [{"api_key": key, **api._asdict()} for key, api in APIS.items()],
        "supported_features": [{**feature, "min_version": 2, "max_version": 2}],
        "finalized_features": [{**feature, "min_version_level": 2, "max_version_level": 2}],
        "finalized_features_epoch": 1,
    }


def load_schemas() -> None:
    """Raises `ConfigError` if a schema is missing, so that the start fails, and not some client's request."""
    for api in APIS.values():
        schema(f"{api.name}Request")
        schema(f"{api.name}Response")
    schema("ConsumerProtocolSubscription")
    schema("ConsumerProtocolAssignment")


async def _api_versions(session: Session, request: Message) -> Fields:
    software = f"{request.client_software_name} {request.client_software_version}"
    session.software = request.client_software_name[:255]
    session.is_librdkafka = "rdkafka" in software or "confluent-kafka" in software
    return offered()


APIS = {
    # Versions 0 to 2 are refused. Unless they are offered, librdkafka before 2.11.1 does not compress (KAFKA-18659).
    PRODUCE: Api("Produce", 0, 12, produce.produce),
    1: Api("Fetch", 4, 12, fetch.fetch),
    2: Api("ListOffsets", 1, 7, list_offsets.list_offsets),
    3: Api("Metadata", 0, 12, cluster.metadata),
    # Sarama 1.40 sends version 1, and version 0 of DescribeConfigs, whatever is offered.
    8: Api("OffsetCommit", 1, 9, offsets.offset_commit),
    9: Api("OffsetFetch", 1, 9, offsets.offset_fetch),
    10: Api("FindCoordinator", 0, 4, membership.find_coordinator),
    11: Api("JoinGroup", 0, 9, membership.join_group),
    12: Api("Heartbeat", 0, 4, membership.heartbeat),
    13: Api("LeaveGroup", 0, 5, membership.leave_group),
    14: Api("SyncGroup", 0, 5, membership.sync_group),
    15: Api("DescribeGroups", 0, 5, groups.describe_groups),
    16: Api("ListGroups", 0, 5, groups.list_groups),
    17: Api("SaslHandshake", 0, 1, cluster.sasl_handshake, needs_login=False),
    API_VERSIONS: Api("ApiVersions", 0, 4, _api_versions, needs_login=False),
    19: Api("CreateTopics", 2, 7, topics.create_topics),
    20: Api("DeleteTopics", 1, 6, topics.delete_topics),
    21: Api("DeleteRecords", 0, 2, topics.delete_records),
    22: Api("InitProducerId", 0, 5, transactions.init_producer_id),
    24: Api("AddPartitionsToTxn", 0, 3, transactions.add_partitions_to_txn),
    25: Api("AddOffsetsToTxn", 0, 4, transactions.add_offsets_to_txn),
    26: Api("EndTxn", 0, 5, transactions.end_txn),
    27: Api("WriteTxnMarkers", 1, 1, transaction_admin.write_txn_markers),
    28: Api("TxnOffsetCommit", 0, 5, offsets.txn_offset_commit),
    29: Api("DescribeAcls", 1, 3, acls.describe_acls),
    32: Api("DescribeConfigs", 0, 4, configs.describe_configs),
    33: Api("AlterConfigs", 0, 2, configs.alter_configs),
    35: Api("DescribeLogDirs", 1, 4, inventory.describe_log_dirs),
    36: Api("SaslAuthenticate", 0, 2, cluster.sasl_authenticate, needs_login=False),
    37: Api("CreatePartitions", 0, 3, topics.create_partitions),
    42: Api("DeleteGroups", 0, 2, groups.delete_groups),
    44: Api("IncrementalAlterConfigs", 0, 1, configs.incremental_alter_configs),
    46: Api("ListPartitionReassignments", 0, 0, inventory.list_partition_reassignments),
    47: Api("OffsetDelete", 0, 0, offsets.offset_delete),
    60: Api("DescribeCluster", 0, 1, cluster.describe_cluster),
    61: Api("DescribeProducers", 0, 0, transaction_admin.describe_producers),
    65: Api("DescribeTransactions", 0, 0, transaction_admin.describe_transactions),
    66: Api("ListTransactions", 0, 1, transaction_admin.list_transactions),
    68: Api("ConsumerGroupHeartbeat", 0, 1, membership.consumer_group_heartbeat),
    69: Api("ConsumerGroupDescribe", 0, 1, groups.consumer_group_describe),
    76: Api("ShareGroupHeartbeat", 1, 1, share_groups.share_group_heartbeat),
    78: Api("ShareFetch", 1, 2, share_fetch.share_fetch),
    79: Api("ShareAcknowledge", 1, 2, share_fetch.share_acknowledge),
}
"""By API key."""
