"""Tells the groups that loads and `zbroker notify` keep for themselves from the readers in the flow. Pure."""

from __future__ import annotations

import re
from collections.abc import Container, Sequence

from zbroker.client.part_names import NOTIFY
from zbroker.client.records import GroupDescription
from zbroker.shared.lag import LOAD_PREFIX
from zbroker.shared.topics import NOTIFY_FOLLOWED_SUFFIX

_HELPER = re.compile(rf"(.+)(?:{re.escape(NOTIFY_FOLLOWED_SUFFIX)}|\.[0-9a-f]{{12}})", re.DOTALL)


def without_helper_groups(groups: Sequence[GroupDescription]) -> list[GroupDescription]:
    """Leaves out the groups of loads, and each URL's group and `NAME.followed` of `zbroker notify`.

    A load reads nothing. The group of notify's `--group` has the offsets of the slowest URL.
    """
    names = {group.name for group in groups}
    # A stopped command has no members that would tell.
    notifiers = {group.name for group in groups if is_notifier(group) or group.name + NOTIFY_FOLLOWED_SUFFIX in names}
    return [group for group in groups if not (group.name.startswith(LOAD_PREFIX) or _is_helper(group, notifiers))]


def named_group(name: str, names: Container[str]) -> str:
    """Returns the `--group` of `zbroker notify` that a group helps, or else the group itself.

    >>> [named_group(f"{one}.d85eac21471b", {"notify", "notify.followed"}) for one in ("notify", "app")]
    ['notify', 'app.d85eac21471b']
    """
    found = _HELPER.fullmatch(name)
    return found[1] if found and found[1] + NOTIFY_FOLLOWED_SUFFIX in names and found[1] in names else name


def is_notifier(group: GroupDescription) -> bool:
    """Returns whether `zbroker notify` is a member of a group."""
    return any(member.client == NOTIFY for member in group.members)


def _is_helper(group: GroupDescription, notifiers: set[str]) -> bool:
    found = _HELPER.fullmatch(group.name)
    return found is not None and found[1] in notifiers and (is_notifier(group) or not group.members)
