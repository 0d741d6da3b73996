"""Keeps the messages that wait for one session, because its client is absent or reads slowly.

The messages are records in the log, so the backlog only lists their partitions and offsets, in the order of delivery.
The list has a limit. Once it is full, the backlog remembers for each partition only the first offset that is not
listed, and the session later reads the log from there. So an absent client takes little memory, however much it misses.

With a limit of 2, the messages at the offsets 10, 14, 15 and 20 of `readings/0` leave 10 and 14 in `refs`, and 15 in
`behind`. While a partition is in `behind`, `add` lists none of its messages, so they stay in order.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import msgspec

from zbroker.gateways.mqtt.messages import NO_REF, Message, Ref
from zbroker.gateways.mqtt.snapshot import Offsets

RETAINED_SLOT = NO_REF
"""Stands in the list for the retained messages of a new subscription, which follow the older messages."""
ENTRY_BYTES = 64
"""About the memory of an entry in the list."""
LARGE_MESSAGES = 16
"""So many messages with QoS 0 may wait for a full link, however large they are."""


class Page(msgspec.Struct):
    """The retained messages that one step of a search has found for a new subscription, and where the search goes on.

    Attributes:
        after: the search goes on behind this MQTT topic; None at its end.
        version: that of the metadata when the search began.
        messages: those that were found and not sent yet, the next one last.
        replaced: by MQTT topic, the messages that newer ones have replaced since the search began.
    """

    after: bytes | None
    version: int
    messages: list[Message] = []
    replaced: dict[bytes, Message] = {}


class Backlog:
    """One session's waiting messages.

    Attributes:
        behind: from these offsets on, messages are not listed. The session reads them from the log itself.
        loaded: the content of some listed or unacknowledged messages; None for a record that is gone.
        is_loading: whether the session waits for more content.
        overflow: the listed messages with QoS 0 that have met a full link, each with its weight in bytes. They have a
            limit of their own, and wait only for this connection.
    """

    __slots__ = ("behind", "is_loading", "loaded", "loaded_bytes", "overflow", "overflow_bytes", "refs")

    def __init__(self) -> None:
        self.refs: deque[Ref] = deque()
        self.behind: Offsets = {}
        self.loaded: dict[Ref, Message | None] = {}
        self.loaded_bytes = 0
        self.is_loading = False
        self.overflow: dict[Ref, int] = {}
        self.overflow_bytes = 0

    def add(self, ref: Ref, limit: int) -> bool:
        """Adds the next message of a partition. Returns whether it is listed."""
        partition, offset = ref
        if partition not in self.behind and len(self.refs) - len(self.overflow) >= limit:
            self.behind[partition] = offset
        if partition in self.behind:
            return False
        self.refs.append(ref)
        return True

    def add_overflow(self, message: Message, bytes_max: int) -> bool:
        """Lists a message with QoS 0 unless too many wait already. Returns whether it is listed."""
        if self.overflow_bytes >= bytes_max:
            return False
        weight = self.overflow[message.ref] = min(ENTRY_BYTES + message.size, bytes_max // LARGE_MESSAGES)
        self.overflow_bytes += weight
        self.refs.append(message.ref)
        return True

    def keep(self, ref: Ref, message: Message | None) -> None:
        """Keeps a message's content until it is taken."""
        if ref not in self.loaded:
            self.loaded[ref] = message
            self.loaded_bytes += message.size if message else 0

    def take(self, ref: Ref) -> Message | None:
        """Returns the content of a message that is loaded, and forgets it."""
        self.overflow_bytes -= self.overflow.pop(ref, 0)
        message = self.loaded.pop(ref)
        self.loaded_bytes -= message.size if message else 0
        return message

    def unload_where(self, is_in_doubt: Callable[[Message], bool]) -> None:
        """Forgets the content of some messages, so that it is read from the log again."""
        for ref, message in list(self.loaded.items()):
            if message is not None and is_in_doubt(message):
                del self.loaded[ref]
                self.loaded_bytes -= message.size

    def unload(self) -> None:
        """Forgets all content, and the overflow."""
        if self.overflow:
            self.refs = deque(ref for ref in self.refs if ref not in self.overflow)
            self.overflow.clear()
            self.overflow_bytes = 0
        self.loaded.clear()
        self.loaded_bytes = 0
