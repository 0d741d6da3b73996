"""Operations on users. Each reads the users, changes them, and begins again if somebody else was quicker."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

import msgspec
from msgspec.structs import replace

from zbroker.client.admin.operations import Operation, ask, metadata, new_request_id
from zbroker.errors import InvalidRequest, UsersChanged, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.frames import HEAD_MAX
from zbroker.protocol.messages import User
from zbroker.security.keys import KeyFile, KeyPair
from zbroker.security.rights import RIGHTS, check_user, may
from zbroker.topics import did_you_mean
from zbroker.units import Address, UnitError, parse_rate

Users = dict[str, User]
Grants = str | Iterable[str]


def new_user(name: str, admin: bool, rights: Mapping[str, Grants], rate: str | int | None = None) -> User:
    """A user without keys. Raises `InvalidRequest` if a right is unknown or malformed."""
    for right in rights.keys() - set(RIGHTS):
        raise InvalidRequest(f"there is no right {right!r}{did_you_mean(right, RIGHTS)}")
    grants = {
        right: (names,) if isinstance(names, str) else tuple(sorted(set(names))) for right, names in rights.items()
    }
    try:
        bytes_a_second = 0 if rate is None else parse_rate(rate)
    except UnitError as error:
        raise InvalidRequest(f"rate: {error}") from None
    check_user(user := User(name=name, admin=admin, rate=bytes_a_second, **grants))
    return user


def users() -> Operation[list[User]]:
    """See `Admin.users`."""
    return (yield from ask(messages.DescribeUsers(), messages.DescribeUsersReply)).users


def alter(change: Callable[[Users], Users]) -> Operation[Users]:
    """Replaces the users by a function of them. A change that does not fit into one request takes several."""
    while True:
        found = yield from ask(messages.DescribeUsers(), messages.DescribeUsersReply)
        before = {user.name: user for user in found.users}
        after = change(before)
        if after == before:
            return after
        request, room = messages.AlterUsers(version=found.version, request_id=new_request_id()), HEAD_MAX - 1000
        changed = [one for one in after.values() if before.get(one.name) != one]
        for item in sorted(before.keys() - after.keys()) + changed:
            room -= len(msgspec.msgpack.encode(item))
            if room < 0 and (request.users or request.removed):
                break
            if isinstance(item, str):
                request.removed.append(item)
            else:
                request.users.append(item)
        request.with_rates = any(one.name in before and before[one.name].rate for one in request.users)
        try:
            yield from ask(request, messages.AlterUsersReply)
        except UsersChanged:
            continue
        if room >= 0:
            return after


def _find(known: Users, name: str) -> User:
    if name not in known:
        raise InvalidRequest(f"there is no user {name!r}; see `zbroker user list`")
    return known[name]


def _update(name: str, change: Callable[[User], User]) -> Operation[User]:
    return (yield from alter(lambda known: known | {name: change(_find(known, name))}))[name]


def add_key(name: str, file: Path, new: User | None) -> Operation[User]:
    """Gives a user, or the `new` one, another key. The file is written first, so that no key is without one."""
    pair = KeyPair()

    def change(known: Users) -> Users:
        if name in known and pair.public in known[name].keys:
            return known
        if new is not None and name in known:
            raise InvalidRequest(f"user {name} exists; see `zbroker user allow` and `zbroker user rotate`")
        user = new or _find(known, name)
        return known | {name: replace(user, keys=(*user.keys, pair.public))}

    change({user.name: user for user in (yield from users())})
    cluster = yield from metadata([])
    KeyFile(file, name, pair, tuple(cluster.cluster_keys), _servers(cluster)).write()
    try:
        return (yield from alter(change))[name]
    except ZBrokerError as error:
        if not error.outcome_unknown:
            file.unlink(missing_ok=True)
        raise


def add_public_keys(keys: Mapping[str, str]) -> Operation[Users]:
    """See `BatchClient.add_public_keys`."""

    def change(known: Users) -> Users:
        lacking = [_find(known, name) for name, key in keys.items() if key not in _find(known, name).keys]
        return known | {user.name: replace(user, keys=(*user.keys, keys[user.name])) for user in lacking}

    return alter(change)


def refresh_key(key: KeyFile) -> Operation[None]:
    """See `Admin.refresh_key`."""
    if key.is_cluster_key:
        raise InvalidRequest(f"{key.path} is the cluster's own key file; only the files of users are refreshed")
    cluster = yield from metadata([])
    if not cluster.cluster_keys:
        raise InvalidRequest("this cluster has no keys")
    replace(key, cluster=tuple(cluster.cluster_keys), servers=_servers(cluster)).write(replace=True)


def _servers(cluster: messages.MetadataReply) -> str:
    return ",".join(str(Address(node.host, node.port)) for node in cluster.nodes)


def retire_keys(name: str) -> Operation[User]:
    """See `Admin.retire_keys`."""
    return _update(name, lambda user: replace(user, keys=user.keys[-1:]))


def allow(more: User, *, with_rate: bool = False) -> Operation[User]:
    """See `Admin.allow`."""

    def change(user: User) -> User:
        grants = {right: tuple(sorted({*getattr(user, right), *getattr(more, right)})) for right in RIGHTS}
        return replace(user, admin=user.admin or more.admin, rate=more.rate if with_rate else user.rate, **grants)

    return _update(more.name, change)


def deny(less: User) -> Operation[User]:
    """See `Admin.deny`."""
    taken = replace(less, admin=False)

    def change(user: User) -> User:
        grants = {right: tuple(one for one in getattr(user, right) if not may(taken, right, one)) for right in RIGHTS}
        left = replace(user, admin=user.admin and not less.admin, **grants)
        for right in RIGHTS:
            for name in getattr(less, right):
                if may(left, right, name):
                    by = "admin" if left.admin else ", ".join(grants[right])
                    raise InvalidRequest(
                        f"user {user.name} would keep the right {right} on {name} through a wider one ({by}); rights "
                        "have no exceptions, so allow the narrower ones that are needed in place of the wider one"
                    )
        return left

    return _update(less.name, change)


def remove_user(name: str) -> Operation[None]:
    """See `Admin.remove_user`."""
    _find({user.name: user for user in (yield from users())}, name)
    yield from alter(lambda known: {other: user for other, user in known.items() if other != name})


def apply_users(wanted: list[User]) -> Operation[None]:
    """See `Admin.apply_users`."""
    for user in wanted:
        check_user(user)
    yield from alter(
        lambda known: {one.name: replace(one, keys=known[one.name].keys if one.name in known else ()) for one in wanted}
    )
