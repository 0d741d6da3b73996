"""Checks requests to change the cluster's users or to reserve a producer id, and returns the metadata records.

Both decide who may do what in a cluster with keys. Nodes take batches with the *reserved* producer id only from
administrators. The MQTT server reserves its own id, which is all that marks its batches, so that no other user's batch
can pass for one of them. There is one such id at a time. Every function is pure.
"""

from __future__ import annotations

from msgspec.structs import replace

from zbroker.core.metadata.records import ProducerIdReserved, UsersAltered
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import InvalidRequest, UsersChanged
from zbroker.protocol.messages import AlterUsers, ReserveProducerId, User
from zbroker.shared.security.rights import MQTT_FIELDS, check_user

USERS_MAX = 10_000


def alter_users(state: ClusterState, request: AlterUsers) -> list[UsersAltered]:
    """Returns the record for a change of users; none if the change is made already.

    The request names the version that it is based on. So neither a second administrator nor a delayed retry can bring
    back a right that was taken away meanwhile.

    Raises:
        UsersChanged: the version is not the present one.
        InvalidRequest: a user is malformed, or two have the same key.
    """
    for user in request.users:
        check_user(user)
    # An older client drops the newer fields of each user that it reads and writes back.
    kept = (() if request.with_rates else ("rate",)) + (() if request.with_mqtt else MQTT_FIELDS)
    altered = (_keeping(kept, user, state.users.get(user.name, user)) for user in request.users)
    record = UsersAltered(tuple(altered), tuple(request.removed))
    users = record.applied_to(state.users)
    if users == state.users:
        return []
    if request.version != state.users_version:
        raise UsersChanged(f"the users are at version {state.users_version}, not {request.version}; read them again")
    keys = [key for user in users.values() for key in user.keys]
    if len(set(keys)) < len(keys):
        raise InvalidRequest("a key belongs to one user, and stands there once")
    if len(users) > USERS_MAX:
        raise InvalidRequest(f"a cluster has at most {USERS_MAX} users")
    return [record]


def reserve_producer_id(state: ClusterState, _node: str, request: ReserveProducerId) -> list[ProducerIdReserved]:
    """Returns the record that reserves a producer id; none if the id is reserved already."""
    if request.producer_id < 0:
        raise InvalidRequest("the request needs a producer id")
    return [] if request.producer_id == state.reserved_producer_id else [ProducerIdReserved(request.producer_id)]


def _keeping(fields: tuple[str, ...], new: User, old: User) -> User:
    """Returns the new user, with the old values in those of the fields that it leaves empty."""
    return replace(new, **{field: getattr(new, field) or getattr(old, field) for field in fields})
