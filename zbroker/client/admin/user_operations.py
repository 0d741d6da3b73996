"""Manages a cluster's users and their keys, passwords and rights, as operations of the admin client.

Every change is a compare-and-set (`alter`): it reads all users with their version, computes the new users, and sends
the differences. If somebody else has changed the users meanwhile, the cluster refuses that, and it begins again. Secret
keys and passwords are made here, and the cluster gets only public keys and hashes.
"""

from __future__ import annotations

import string
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from zbroker.base.units import Address, UnitError, parse_rate
from zbroker.client.admin.operations import Operation, ask, metadata, new_request_id
from zbroker.client.logger import log
from zbroker.errors import InvalidRequest, UsersChanged, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.frames import HEAD_MAX
from zbroker.protocol.messages import User
from zbroker.shared.security.keys import KeyFile, KeyPair
from zbroker.shared.security.passwords import SALT_SIZE, hash_password
from zbroker.shared.security.rights import ALL_RIGHTS, check_user, includes, literal_patterns, uses_mqtt
from zbroker.shared.topics import did_you_mean

Users = dict[str, User]
Grants = str | Iterable[str]

PASSWORD_LENGTH = 20
"""Some devices take only 30 characters."""
PASSWORD_BYTES_MAX = 65_535
GENERATED_ITERATIONS = 101
"""The hash's iterations for a generated password.

They are few, because nobody guesses such a password, and after a fail-over all devices log in at once.
"""
GIVEN_ITERATIONS = 1000


def new_user(name: str, admin: bool, rights: Mapping[str, Grants], rate: str | int | None = None) -> User:
    """A user without keys. Raises `InvalidRequest` if a right is unknown or malformed."""
    for right in rights.keys() - set(ALL_RIGHTS):
        raise InvalidRequest(f"there is no right {right!r}{did_you_mean(right, ALL_RIGHTS)}")
    grants: dict[str, Any] = {
        right: (names,) if isinstance(names, str) else tuple(sorted(set(names))) for right, names in rights.items()
    }
    try:
        bytes_a_second = 0 if rate is None else parse_rate(rate)
    except UnitError as error:
        raise InvalidRequest(f"rate: {error}") from None
    check_user(user := User(name=name, admin=admin, rate=bytes_a_second, **grants))
    return user


async def users() -> list[User]:
    """See `Admin.users`."""
    return (await ask(messages.DescribeUsers(), messages.DescribeUsersReply)).users


async def alter(change: Callable[[Users], Users]) -> Users:
    """Replaces the users by a function of them. A change that does not fit into one request takes several."""
    while True:
        found = await ask(messages.DescribeUsers(), messages.DescribeUsersReply)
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
        request.with_mqtt = any(one.name in before and uses_mqtt(before[one.name]) for one in request.users)
        try:
            await ask(request, messages.AlterUsersReply)
        except UsersChanged:
            continue
        for sentence in literal_patterns(request.users, before):
            log.warning("%s", sentence)
        if room >= 0:
            return after


def _find(known: Users, name: str) -> User:
    if name not in known:
        raise InvalidRequest(f"there is no user {name!r}; see `zbroker user list`")
    return known[name]


async def _update(name: str, change: Callable[[User], User]) -> User:
    return (await alter(lambda known: known | {name: change(_find(known, name))}))[name]


async def add_user(new: User, file: Path | None) -> User:
    """See `Admin.add_user`."""
    if file is not None:
        return await add_key(new.name, file, new)
    if any(user.name == new.name for user in (await users())):
        raise _exists(new.name)

    def change(known: Users) -> Users:
        if known.get(new.name, new) != new:
            raise _exists(new.name)
        return known | {new.name: new}

    return (await alter(change))[new.name]


def _exists(name: str) -> InvalidRequest:
    return InvalidRequest(f"user {name} exists; see `zbroker user allow` and `zbroker user rotate`")


async def set_password(name: str, password: str | None) -> str:
    """See `Admin.set_password`."""
    import secrets  # it loads OpenSSL, which most clients do without

    iterations = GIVEN_ITERATIONS
    if password is None:
        password = "".join(secrets.choice(string.ascii_letters + string.digits) for _ in range(PASSWORD_LENGTH))
        iterations = GENERATED_ITERATIONS
    encoded = password.encode(errors="surrogateescape")
    if not 0 < len(encoded) <= PASSWORD_BYTES_MAX:
        raise InvalidRequest(f"found a password of {len(encoded):,} bytes, expected 1 to {PASSWORD_BYTES_MAX:,}")
    password_hash = hash_password(encoded, secrets.token_bytes(SALT_SIZE), iterations)
    await _update(name, lambda user: replace(user, password_hash=password_hash))
    return password


async def import_passwords(hashes: Mapping[str, str]) -> list[User]:
    """See `Admin.import_passwords`."""
    imported = [User(name=name, password_hash=password_hash) for name, password_hash in hashes.items()]
    for user in imported:
        check_user(user)

    def change(known: Users) -> Users:
        return known | {
            one.name: replace(known.get(one.name, one), password_hash=one.password_hash) for one in imported
        }

    after = await alter(change)
    return [after[name] for name in sorted(hashes)]


async def add_key(name: str, file: Path, new: User | None) -> User:
    """Gives a user, or the `new` one, another key. The file is written first, so that no key is without one."""
    pair = KeyPair()

    def change(known: Users) -> Users:
        if name in known and pair.public in known[name].keys:
            return known
        if new is not None and name in known:
            raise _exists(name)
        user = new or _find(known, name)
        return known | {name: replace(user, keys=(*user.keys, pair.public))}

    change({user.name: user for user in (await users())})
    cluster = await metadata([])
    KeyFile(file, name, pair, tuple(cluster.cluster_keys), _servers(cluster)).write()
    try:
        return (await alter(change))[name]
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


async def refresh_key(key: KeyFile) -> None:
    """See `Admin.refresh_key`."""
    if key.is_cluster_key:
        raise InvalidRequest(f"{key.path} is the cluster's own key file; only the files of users are refreshed")
    cluster = await metadata([])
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
        grants = {right: tuple(sorted({*getattr(user, right), *getattr(more, right)})) for right in ALL_RIGHTS}
        return replace(user, admin=user.admin or more.admin, rate=more.rate if with_rate else user.rate, **grants)

    return _update(more.name, change)


def deny(less: User) -> Operation[User]:
    """See `Admin.deny`."""
    taken = replace(less, admin=False)

    def change(user: User) -> User:
        grants = {
            right: tuple(one for one in getattr(user, right) if not includes(taken, right, one)) for right in ALL_RIGHTS
        }
        left = replace(user, admin=user.admin and not less.admin, **grants)
        for right in ALL_RIGHTS:
            for name in getattr(less, right):
                if includes(left, right, name):
                    by = "admin" if left.admin else ", ".join(grants[right])
                    raise InvalidRequest(
                        f"user {user.name} would keep the right {right} on {name} through a wider one ({by}); rights "
                        "have no exceptions, so allow the narrower ones that are needed in place of the wider one"
                    )
        return left

    return _update(less.name, change)


async def remove_user(name: str) -> None:
    """See `Admin.remove_user`."""
    _find({user.name: user for user in (await users())}, name)
    await alter(lambda known: {other: user for other, user in known.items() if other != name})


async def apply_users(wanted: list[User]) -> None:
    """See `Admin.apply_users`."""
    for user in wanted:
        check_user(user)
    await alter(lambda known: {one.name: _with_secrets(one, known.get(one.name)) for one in wanted})


def _with_secrets(wanted: User, present: User | None) -> User:
    """Returns a user with the keys that it has in the cluster, and with the password, if it has one there."""
    if present is None:
        return replace(wanted, keys=())
    return replace(wanted, keys=present.keys, password_hash=present.password_hash or wanted.password_hash)
