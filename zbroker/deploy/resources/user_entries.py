"""Users and their rights as people write them, in options and in YAML."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from zbroker.errors import ZBrokerError

if TYPE_CHECKING:
    from zbroker.config.yaml import YamlValue
    from zbroker.protocol.messages import User

_LISTS = ("read", "write", "manage", "group", "app")


def expand_apps(given: Mapping[str, Iterable[str]]) -> dict[str, list[str]]:
    """Returns rights in which each `app` is replaced by the rights on its group and its internal topics."""
    rights = {right: list(given.get(right, ())) for right in _LISTS}
    for app in rights.pop("app"):
        from zbroker.streams.topology import check_app_name, internal_topic

        for right, names in rights.items():
            names.append(app if right == "group" else internal_topic(check_app_name(app), "*"))
    return rights


def read_users(section: YamlValue) -> list[User]:
    """Returns the users in a mapping of names to rights. They have no keys. Raises `ConfigError`."""
    from zbroker.client.admin.user_operations import new_user

    users = []
    for name, (place, entry) in section.entries("a mapping of user names to their rights").items():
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


def user_differences(old: Iterable[User], new: Iterable[User]) -> list[str]:
    """Returns a line for each user or right that is added (+) or removed (-)."""
    from zbroker.security.rights import grants_of

    before, after = (
        {f"{one.name}: {line}" for one in users for line in ("(user)", *grants_of(one))} for users in (old, new)
    )
    return [f"{'+' if line in after else '-'} {line}" for line in sorted(before ^ after)]
