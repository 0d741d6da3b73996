"""The messages that wait for one session: a list of offsets, and behind it a position in each partition."""

from __future__ import annotations

from collections import deque

from zbroker.mqtt.messages import NO_REF, Message, Ref
from zbroker.mqtt.snapshot import Offsets

RETAINED_TURN = NO_REF
"""Stands in the list for the retained messages of a new subscription, which follow the older messages."""


class Backlog:
    """One session's waiting messages.

    Attributes:
        behind: from these offsets on, messages are not listed. The session reads them from the log itself.
        loaded: the content of some listed or unacknowledged messages; None for a record that is gone.
        is_loading: whether the session waits for more content.
    """

    __slots__ = ("behind", "is_loading", "loaded", "loaded_bytes", "refs")

    def __init__(self) -> None:
        self.refs: deque[Ref] = deque()
        self.behind: Offsets = {}
        self.loaded: dict[Ref, Message | None] = {}
        self.loaded_bytes = 0
        self.is_loading = False

    def add(self, ref: Ref, limit: int) -> bool:
        """Adds the next message of a partition. Returns whether it is listed."""
        place, offset = ref
        if place not in self.behind and len(self.refs) >= limit:
            self.behind[place] = offset
        if place in self.behind:
            return False
        self.refs.append(ref)
        return True

    def keep(self, ref: Ref, message: Message | None) -> None:
        """Keeps a message's content until it is taken."""
        if ref not in self.loaded:
            self.loaded[ref] = message
            self.loaded_bytes += message.size if message else 0

    def take(self, ref: Ref) -> Message | None:
        """Returns the content of a message that is loaded, and forgets it."""
        message = self.loaded.pop(ref)
        self.loaded_bytes -= message.size if message else 0
        return message

    def unload(self) -> None:
        """Forgets all content."""
        self.loaded.clear()
        self.loaded_bytes = 0
