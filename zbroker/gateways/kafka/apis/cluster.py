"""Answers the requests with which a Kafka client begins: Metadata, DescribeCluster, and the two of a SASL login.

The metadata name gateways as the brokers. A partition's leader is the gateway of the node that leads it, or a stand-in
for that gateway; see `brokers`. If the client and the setting `auto_create` both allow it, Metadata also creates the
missing topics.

Only a cluster with keys has logins, and only by the mechanism PLAIN. After a refused login, the connection is closed.
"""

from __future__ import annotations

import contextlib
import secrets

from zbroker.errors import Forbidden, TopicExists, UnknownTopic, ZBrokerError
from zbroker.gateways.kafka.apis.acls import CLUSTER, TOPIC, authorized_operations
from zbroker.gateways.kafka.brokers import Brokers
from zbroker.gateways.kafka.errors import Code, KafkaError, failure
from zbroker.gateways.kafka.gateway import Session
from zbroker.gateways.kafka.pacing import paced
from zbroker.gateways.kafka.wire import Fields, Message
from zbroker.protocol import messages

AUTO_CREATE_MAX = 20
"""Topics that one request creates. The client asks again for the others."""
BROKER_ENDPOINTS, CONTROLLER_ENDPOINTS = 1, 2


async def metadata(session: Session, request: Message) -> Fields:
    client = session.client
    unknown: dict[str, ZBrokerError] = {}
    topics: list[Fields] = []
    if request.topics is None or (session.version == 0 and not request.topics):
        with contextlib.suppress(ZBrokerError):  # the last metadata are better than none
            await client.refresh()
        names = list(client.topics)
    else:
        names, topics = await _names_asked_for(session, request.topics)
        unknown = await client.look_up(names)
        if request.allow_auto_topic_creation and any(isinstance(error, UnknownTopic) for error in unknown.values()):
            await _auto_create(session, unknown)
    brokers = session.gateway.monitor.brokers
    down = {node.name for node in client.metadata.nodes if not node.alive}
    allowed = {
        "topic_authorized_operations": authorized_operations(
            session, TOPIC, request.include_topic_authorized_operations
        )
    }
    async for name in paced(names):
        try:
            topic = client.find(name, unknown)
            partitions = [_describe_partition(partition, brokers, down) for partition in topic.partitions]
            topics.append({"name": name, "topic_id": topic.topic_id, "partitions": partitions, **allowed})
        except ZBrokerError as error:
            error.__traceback__ = None  # it is kept in `unknown`, and would keep frames until a long collection
            topics.append({"name": name, **allowed, **failure(error, Code.LEADER_NOT_AVAILABLE)})
    return {**_describe_brokers(session, request), "topics": topics}


async def _names_asked_for(session: Session, wanted: list[Message]) -> tuple[list[str], list[Fields]]:
    """The names, and the responses for ids that no topic has."""
    ids = {topic.topic_id: None for topic in wanted if topic.topic_id}
    by_id = {topic_id: name for topic_id, name in session.client.topic_names.items() if topic_id in ids}
    names = [topic.name or "" async for topic in paced(wanted) if not topic.topic_id] + list(by_id.values())
    missing = [
        {"error_code": Code.UNKNOWN_TOPIC_ID, "topic_id": topic_id}
        async for topic_id in paced(ids)
        if topic_id not in by_id
    ]
    return list(dict.fromkeys(names)), missing


async def _auto_create(session: Session, unknown: dict[str, ZBrokerError]) -> None:
    partitions = session.gateway.settings.auto_create
    names = [name for name, error in unknown.items() if isinstance(error, UnknownTopic)][:AUTO_CREATE_MAX]
    if not partitions:
        advice = "run `zbroker topic create`, or set auto_create, unless a view will create it"
        session.warn("unknown_topic", f"there is no topic {names[0]!r}; {advice}")
        return
    for name in names:
        create = messages.CreateTopic(name=name, request_id=secrets.token_hex(16), settings={"partitions": partitions})
        try:
            await session.client.ask(create)
        except (TopicExists, Forbidden):
            continue  # another client was faster, or may create it later
        except ZBrokerError as error:
            session.warn("auto_create", f"topic {name!r} cannot be created: {error}")
            break
    with contextlib.suppress(ZBrokerError):
        await session.client.refresh()


def _describe_partition(partition: messages.Partition, brokers: Brokers, down: set[str]) -> Fields:
    """The leader epoch stays -1: clients would ignore the leaders of a topic that was created again."""
    ids = brokers.ids
    return {
        "error_code": Code.NONE if partition.leader else Code.LEADER_NOT_AVAILABLE,
        "partition_index": partition.partition,
        "leader_id": brokers.for_node(partition.leader).node_id if partition.leader else -1,
        "replica_nodes": [ids[name] for name in partition.replicas if name in ids],
        "isr_nodes": [ids[name] for name in partition.isr if name in ids],
        "offline_replicas": [ids[name] for name in partition.replicas if name in down and name in ids],
    }


def _describe_brokers(session: Session, request: Message) -> Fields:
    brokers, found = session.gateway.monitor.brokers, session.client.metadata
    return {
        "brokers": [{**broker._asdict(), "broker_id": broker.node_id} for broker in brokers.live.values()],
        "cluster_id": found.cluster_id,
        "controller_id": brokers.for_node(found.controller or "").node_id,
        "cluster_authorized_operations": authorized_operations(
            session, CLUSTER, request.include_cluster_authorized_operations
        ),
    }


async def describe_cluster(session: Session, request: Message) -> Fields:
    if request.endpoint_type not in (BROKER_ENDPOINTS, CONTROLLER_ENDPOINTS):
        return failure(KafkaError(Code.UNSUPPORTED_ENDPOINT_TYPE, f"there is no endpoint type {request.endpoint_type}"))
    if request.endpoint_type == CONTROLLER_ENDPOINTS:
        return failure(KafkaError(Code.MISMATCHED_ENDPOINT_TYPE, "this is a broker's endpoint; use bootstrap.servers"))
    return _describe_brokers(session, request)


async def sasl_handshake(session: Session, request: Message) -> Fields:
    code = Code.NONE
    if not session.gateway.settings.key:
        code, session.closing = Code.ILLEGAL_SASL_STATE, "the cluster has no keys; use a security.protocol without SASL"
    elif session.has_mechanism:
        code, session.closing = Code.ILLEGAL_SASL_STATE, "it has begun a second login"
    elif request.mechanism != "PLAIN":
        code, session.closing = Code.UNSUPPORTED_SASL_MECHANISM, "it has to use sasl.mechanism=PLAIN"
    session.has_mechanism = True
    session.sends_bare_token = session.version == 0
    return {"error_code": code, "mechanisms": ["PLAIN"] if session.gateway.settings.key else []}


async def sasl_authenticate(session: Session, request: Message) -> Fields:
    try:
        if not session.has_mechanism or session.login is not None:
            raise KafkaError(Code.ILLEGAL_SASL_STATE, "SaslAuthenticate comes once, after SaslHandshake")
        session.login = await session.gateway.logins.log_in(request.auth_bytes, session.host)
    except KafkaError as error:
        session.closing = str(error)
        return failure(error)
    return {}
