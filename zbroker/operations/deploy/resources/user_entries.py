"""Reads users and their rights from a command's options or from YAML, and describes how two lists of users differ.

People may write `app` as a short form for all the rights that a stream app needs on its own group and internal topics.
This module also decides which users get a key file, and which need a password for MQTT.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from zbroker.base.text import command_line
from zbroker.errors import ZBrokerError

if TYPE_CHECKING:
    from zbroker.node.config.yaml import YamlValue
    from zbroker.protocol.messages import User

_APP_RIGHTS = ("read", "write", "manage", "group")
_LISTS = (*_APP_RIGHTS, "app", "publish", "subscribe")


def expand_apps(given: Mapping[str, Iterable[str]]) -> dict[str, list[str]]:
    """Returns rights in which each `app` is replaced by the rights on its group and its internal topics."""
    rights = {right: list(given.get(right, ())) for right in _LISTS}
    for app in rights.pop("app"):
        from zbroker.streams.topology import check_app_name, internal_topic

        for right in _APP_RIGHTS:
            rights[right].append(app if right == "group" else internal_topic(check_app_name(app), "*"))
    return rights


def read_users(section: YamlValue) -> list[User]:
    """Returns the users in a mapping of names to rights. They have no keys. Raises `ConfigError`."""
    from zbroker.client.admin.user_operations import new_user

    users = []
    for name, (place, entry) in section.entries("a mapping of user names to their rights").items():
        fields = {}
        if not entry.is_nothing:
            fields = entry.fields((*_LISTS, "admin", "rate"), expected="rights, such as {read: [orders]}")
        is_admin = "admin" in fields and fields.pop("admin").flag()
        rate = fields.pop("rate").text("a rate such as 1MiB/s") if "rate" in fields else None
        names = {
            right: [one.text("a name") for one in items.elements("a list of names")] for right, items in fields.items()
        }
        try:
            users.append(new_user(name, is_admin, expand_apps(names), rate))
        except ZBrokerError as error:
            place.fail(str(error))
    return users


def needs_key(wanted: User, present: User | None) -> bool:
    """Returns whether a user gets a key file without asking for one. A user that has only MQTT has no use for it."""
    from msgspec.structs import replace

    from zbroker.shared.security.rights import has_only_mqtt

    return not has_only_mqtt(replace(wanted, password_hash=present.password_hash) if present else wanted)


def password_advice(wanted: Iterable[User], present: Mapping[str, User]) -> list[str]:
    """Returns a sentence for each user that gets its first right for MQTT, and has no password."""
    from zbroker.shared.security.rights import uses_mqtt

    return [
        f"{user.name} needs a password for MQTT: run `{command_line('user password', user.name)}`"
        for user in wanted
        if uses_mqtt(user) and not (user.name in present and uses_mqtt(present[user.name]))
    ]


def user_differences(old: Iterable[User], new: Iterable[User]) -> list[str]:
    """Returns a line for each user or right that is added (+) or removed (-)."""
    from zbroker.shared.security.rights import grants_of

    before, after = (
        {f"{one.name}: {line}" for one in users for line in ("(user)", *grants_of(one))} for users in (old, new)
    )
    return [f"{'+' if line in after else '-'} {line}" for line in sorted(before ^ after)]
