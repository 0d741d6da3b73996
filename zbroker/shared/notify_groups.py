"""Recognizes the helper groups that `zbroker notify` keeps beside the group of its `--group`. Pure.

For `--group notify`, they are `notify.followed`, and groups such as `notify.d85eac21471b` that end in 12 hexadecimal
digits. Users know only the name that they gave, so `named_group` leads from a helper back to that name.
"""

from __future__ import annotations

import re
from collections.abc import Container

from zbroker.shared.topics import NOTIFY_FOLLOWED_SUFFIX

HELPER = re.compile(rf"(.+)(?:{re.escape(NOTIFY_FOLLOWED_SUFFIX)}|\.[0-9a-f]{{12}})", re.DOTALL)
"""Such a group's name. It begins with the `--group`."""


def named_group(name: str, names: Container[str]) -> str:
    """Returns the `--group` of `zbroker notify` that a group helps, or else the group itself.

    >>> [named_group(f"{one}.d85eac21471b", {"notify", "notify.followed"}) for one in ("notify", "app")]
    ['notify', 'app.d85eac21471b']
    """
    found = HELPER.fullmatch(name)
    return found[1] if found and found[1] + NOTIFY_FOLLOWED_SUFFIX in names and found[1] in names else name
