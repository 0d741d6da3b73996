"""Leaves the groups that only do bookkeeping out of the console's page "Flow". Pure.

That page draws each group as a reader of its topics. But a load's group only stores a checkpoint. And `zbroker notify
--group NAME` keeps further groups beside `NAME`, one for each URL to which it sends, and `NAME.followed`. If these were
drawn, one command would appear as several readers.
"""

from __future__ import annotations

from collections.abc import Sequence

from zbroker.client.part_names import NOTIFY
from zbroker.client.records import GroupDescription
from zbroker.shared.lag import LOAD_PREFIX
from zbroker.shared.notify_groups import HELPER
from zbroker.shared.topics import NOTIFY_FOLLOWED_SUFFIX


def without_helper_groups(groups: Sequence[GroupDescription]) -> list[GroupDescription]:
    """Leaves out the groups of loads, and each URL's group and `NAME.followed` of `zbroker notify`.

    A load reads nothing. The group of notify's `--group` has the offsets of the slowest URL.
    """
    names = {group.name for group in groups}
    # A stopped command has no members that would tell.
    notifiers = {group.name for group in groups if is_notifier(group) or group.name + NOTIFY_FOLLOWED_SUFFIX in names}
    return [group for group in groups if not (group.name.startswith(LOAD_PREFIX) or _is_helper(group, notifiers))]


def is_notifier(group: GroupDescription) -> bool:
    """Returns whether `zbroker notify` is a member of a group."""
    return any(member.client == NOTIFY for member in group.members)


def _is_helper(group: GroupDescription, notifiers: set[str]) -> bool:
    found = HELPER.fullmatch(group.name)
    return found is not None and found[1] in notifiers and (is_notifier(group) or not group.members)
