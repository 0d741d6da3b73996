"""Which requests only some nodes understand. Older nodes ignore unknown fields, so their `hello` is looked at first."""

from __future__ import annotations

from zbroker.errors import UnknownOperation, UnsupportedVersion
from zbroker.protocol import messages
from zbroker.shared.security.rights import uses_mqtt

_NAMED_IN_HELLO_AS = {
    "rates": "queues",
    "compare-and-set": "produce_if",
    "removing topics": "queue_changes",
    "measured ends": "schemas",
}
"""A feature without a name of its own there goes by the name of another feature of the same release."""


class NodeTooOld(UnsupportedVersion, UnknownOperation):
    """A node lacks the feature that a request needs. The request was not sent."""


def feature_of(message: messages.Request) -> str:
    """What a node has to know to take a request; empty if every node does."""
    if getattr(message, "transactional_id", "") or getattr(message, "transaction", ""):
        return "transactions"
    if isinstance(message, messages.AlterUsers) and (message.with_mqtt or any(map(uses_mqtt, message.users))):
        return "mqtt"
    if isinstance(message, messages.AlterUsers) and any(user.rate for user in message.users):
        return "rates"
    if isinstance(message, messages.DeclareQueue) and message.removed_topics:
        return "removing topics"
    if isinstance(message, messages.AlterTopic) and message.protobuf:
        return "protobuf"
    if isinstance(message, messages.AlterTopic) and (message.schema or message.remove_schema):
        return "schemas"
    if isinstance(message, messages.PurgeQueue):
        return "purge_queue"
    return "queues" if getattr(message, "queue", "") else _BY_OPERATION.get(type(message), "")


_BY_OPERATION = {messages.ProduceIf: "compare-and-set", messages.DescribeProducers: "transactions"}


def has_feature(hello: messages.HelloReply | None, feature: str) -> bool:
    """Whether a node is known to have a feature."""
    return hello is not None and _NAMED_IN_HELLO_AS.get(feature, feature) in hello.features


def too_old(node: str, feature: str) -> NodeTooOld:
    """The error for a node that lacks a feature."""
    return NodeTooOld(f"node {node} does not know {feature}; upgrade all nodes", nodes=[node])
