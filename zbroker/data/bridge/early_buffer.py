"""Keeps a source's messages from the start of a bridge until a node has described the topic.

After a power cut, a bridge may start before its cluster. A publisher keeps nothing for a subscriber that is not
listening, so the bridge listens while it waits for a node, and holds these *early* messages in memory with their times
of arrival. `EarlyBuffer` does that for an MQTT source. A `sub:` source has its own queue, and shares only the functions
here.

Nothing can be sent before a node has described the topic, because the bridge's writer is built from that description.
These messages have nothing to do with a view's early records.
"""

from __future__ import annotations

from collections import deque
from time import monotonic, time
from typing import TYPE_CHECKING, Literal, NamedTuple

from zbroker.base.text import format_count
from zbroker.client.producer.producer import BUFFER_BYTES

if TYPE_CHECKING:
    from zbroker.client.records import Headers
    from zbroker.data.bridge.endpoint import BridgeRun

MESSAGE_OVERHEAD = 200
"""Bytes that Python needs for a message besides its content."""
ENDED_EARLY = "the bridge has ended before its last messages were stored"

KeptBy = Literal["unkept", "session", "retained"]
"""Says whether the MQTT broker from which the bridge reads can deliver a message again.

- "unkept": it has QoS 0, so the buffer has the only copy.
- "session": it has a higher QoS. If the bridge has a session at that broker from an earlier run, the session has the
  message too.
- "retained": the broker has stored it as its MQTT topic's last value.

`mqtt.source` uses this to avoid storing a message twice, and to decide whether a message that finds no room is lost.
"""


def size_of(key: bytes | None, value: bytes | None, headers: Headers) -> int:
    """Returns about how many bytes of memory a message takes."""
    size = MESSAGE_OVERHEAD + len(key or b"") + len(value or b"")
    for _, content in headers:
        size += MESSAGE_OVERHEAD + len(content or b"")
    return size


def timestamp_of(arrived_at: float) -> int:
    """Returns a monotonic time in milliseconds since the epoch, by the clock as it is now."""
    age = monotonic() - arrived_at
    return max(0, int((time() - age) * 1000))


def drop_waiting(job: BridgeRun, count: int) -> None:
    """Counts messages that a bridge still holds at its end as dropped, and says so."""
    if count:
        job.note_dropped(count, ENDED_EARLY)
        job.warn(f"dropped {format_count(count, 'message')} that had waited for {job.settings.sink}")


class EarlyMessage(NamedTuple):
    """A message that has arrived before any node has answered."""

    key: bytes | None
    value: bytes
    headers: Headers
    arrived_at: float
    """A monotonic time, since the clock of a machine that has just started may be set meanwhile."""
    kept_by: KeptBy

    @property
    def timestamp(self) -> int:
        """The time of arrival in milliseconds since the epoch, by the clock as it is now."""
        return timestamp_of(self.arrived_at)


class EarlyBuffer:
    """Early messages in the order of their arrival. The buffer has the size of a producer's.

    `add` does not enforce that size. The caller checks `is_full`, and leaves further messages out.
    """

    def __init__(self, job: BridgeRun) -> None:
        self.messages: deque[EarlyMessage] = deque()
        self._job = job
        self._bytes = 0

    @property
    def is_full(self) -> bool:
        return self._bytes >= BUFFER_BYTES

    def add(self, key: bytes | None, value: bytes, headers: Headers = (), kept_by: KeptBy = "unkept") -> None:
        # The bridge now holds a message, so a stop has to give it time to store that.
        self._job.is_ready = True
        self.messages.append(EarlyMessage(key, value, headers, monotonic(), kept_by))
        self._bytes += size_of(key, value, headers)

    def give_up(self) -> None:
        """Counts the remaining messages as dropped, and says so."""
        drop_waiting(self._job, len(self.messages))
        self.messages.clear()
