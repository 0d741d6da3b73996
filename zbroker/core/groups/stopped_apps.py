"""Decides which stream apps are *missing*: they were started by hand, and have ended although nobody meant them to.

A node restarts an app that runs as a service, but nothing restarts one that was started in a shell and has died, as in
a reboot. The finding `app_without_workers` names such an app if it has unread input.

Only a worker knows how it was started and stopped. A worker that was started by hand commits its offsets with the note
`BY_HAND_NOTE`, and changes the note when it is stopped on purpose. The offsets outlast a reboot.
"""

from __future__ import annotations

from zbroker.core.groups.abandoned_groups import ABANDONED_AFTER_MS
from zbroker.core.groups.expiry import last_used
from zbroker.core.groups.state import Group
from zbroker.shared.lag import BY_HAND_NOTE
from zbroker.shared.topics import DAY

GIVEN_UP_AFTER_MS = 7 * DAY
"""An app that nobody has started again for so long is taken for an experiment."""


def is_missing(group: Group, run_time: int) -> bool:
    """Returns whether an app's group should have a worker, and has had none for longer than a restart takes."""
    used_at = last_used(group)
    if used_at is None or not ABANDONED_AFTER_MS <= run_time - used_at < GIVEN_UP_AFTER_MS:
        return False
    # A worker that is stopped on purpose changes only the metadata of its own tasks.
    metadata = {value.metadata for positions in group.offsets.values() for value in positions.values()}
    return metadata == {BY_HAND_NOTE}
