"""The rights of zbroker's users as Kafka's ACLs. They can be listed here, and `zbroker user` changes them."""

from __future__ import annotations

from collections.abc import Iterator

from zbroker.errors import Forbidden, ZBrokerError
from zbroker.gateways.kafka.errors import Code, KafkaError, failure
from zbroker.gateways.kafka.gateway import Session
from zbroker.gateways.kafka.pacing import paced
from zbroker.gateways.kafka.wire import Fields, Message
from zbroker.protocol import messages

ANY = 1
TOPIC, GROUP, CLUSTER, TRANSACTIONAL_ID = 2, 3, 4, 5
MATCH, LITERAL, PREFIXED = 2, 3, 4
ALL, READ, WRITE, CREATE, DELETE, ALTER, DESCRIBE, CLUSTER_ACTION = range(2, 10)
DESCRIBE_CONFIGS, ALTER_CONFIGS, IDEMPOTENT_WRITE = range(10, 13)
ALLOW = 3

RIGHTS = (
    ("read", TOPIC, (READ, DESCRIBE_CONFIGS)),
    ("write", TOPIC, (WRITE, DESCRIBE_CONFIGS)),
    ("manage", TOPIC, (CREATE, DELETE, ALTER, ALTER_CONFIGS)),
    ("group", GROUP, (READ, DELETE)),
    ("group", TRANSACTIONAL_ID, (WRITE,)),
)
"""The types of resource and the operations for each of zbroker's rights."""
OPERATIONS = {
    TOPIC: (READ, WRITE, CREATE, DELETE, ALTER, DESCRIBE, DESCRIBE_CONFIGS, ALTER_CONFIGS),
    GROUP: (READ, DELETE, DESCRIBE, DESCRIBE_CONFIGS, ALTER_CONFIGS),
    CLUSTER: (CREATE, ALTER, DESCRIBE, CLUSTER_ACTION, DESCRIBE_CONFIGS, ALTER_CONFIGS, IDEMPOTENT_WRITE),
}
OPERATIONS_OMITTED = -1 << 31

Resource = tuple[int, str, int]
"""Type, name and type of pattern."""


def authorized_operations(session: Session, kind: int, is_wanted: bool) -> int:
    """Returns a bit for each operation that the client is known to be allowed.

    With keys, only the nodes know the user's rights. `OPERATIONS_OMITTED` would crash kafka-python, which always asks.
    """
    if not is_wanted:
        return OPERATIONS_OMITTED
    operations = (DESCRIBE,) if session.gateway.settings.key else OPERATIONS[kind]
    return sum(1 << each for each in operations)


async def describe_acls(session: Session, request: Message) -> Fields:
    if not session.gateway.settings.key:
        return failure(KafkaError(Code.SECURITY_DISABLED, "the cluster has no keys, so everybody may do everything"))
    try:
        users = (await session.client.ask(messages.DescribeUsers())).users
    except Forbidden as error:
        return failure(KafkaError(Code.CLUSTER_AUTHORIZATION_FAILED, str(error)))
    except ZBrokerError as error:
        return failure(error)
    if request.host_filter not in (None, "*") or request.permission_type not in (ANY, ALLOW):
        return {}
    found: dict[Resource, dict[tuple[str, int], None]] = {}
    named = [user for user in users if request.principal_filter in (None, f"User:{user.name}")]
    async for name, resource, operation in paced((user.name, *acl) for user in named for acl in _acls_of(user)):
        if request.operation in (ANY, operation) and _matches(request, *resource):
            found.setdefault(resource, {})[name, operation] = None
    return {
        "resources": [
            {
                "resource_type": kind,
                "resource_name": name,
                "pattern_type": pattern,
                "acls": [
                    {"principal": f"User:{user}", "host": "*", "operation": operation, "permission_type": ALLOW}
                    for user, operation in acls
                ],
            }
            async for (kind, name, pattern), acls in paced(found.items())
        ]
    }


def _acls_of(user: messages.User) -> Iterator[tuple[Resource, int]]:
    if user.admin:
        for kind, name in ((CLUSTER, "kafka-cluster"), (TOPIC, "*"), (GROUP, "*"), (TRANSACTIONAL_ID, "*")):
            yield (kind, name, LITERAL), ALL
    for right, kind, operations in RIGHTS:
        for grant in getattr(user, right):
            resource = (kind, grant[:-1], PREFIXED) if grant[1:].endswith("*") else (kind, grant, LITERAL)
            yield from ((resource, operation) for operation in operations)


def _matches(request: Message, kind: int, name: str, pattern: int) -> bool:
    wanted, wanted_pattern = request.resource_name_filter, request.pattern_type_filter
    if request.resource_type_filter not in (ANY, kind) or wanted_pattern not in (ANY, MATCH, pattern):
        return False
    if wanted in (None, name):
        return True
    return wanted_pattern == MATCH and bool(wanted.startswith(name) if pattern == PREFIXED else name == "*")
