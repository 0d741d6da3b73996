"""Writes the changed keys of the snapshot into the table `_mqtt`, each as soon as it is needed.

Saving every change at once would cost a write for each message. So callers choose among three urgencies:

- `save_now` is for a state that a client is about to be promised, as by a SUBACK. It is saved in the next round.
- `changed` has the keys that are saved within about a second.
- `lagging` has the keys whose changes a successor could rebuild from the log. They wait for the next checkpoint.

A *checkpoint* here saves all these keys, and then the key `positions`, which says from where a successor reads the log.
A *round* is one set of writes, and the next round begins only when it is committed.

A value is encoded when it is written, so many changes cost one write. Keys that wait are written in the order of their
arrival. So `positions`, which a checkpoint adds last, follows all keys that had changed before it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import islice

from zbroker.client.records import Record
from zbroker.client.runner import Signal
from zbroker.errors import MessageTooLarge, ZBrokerError
from zbroker.gateways.mqtt.events import shown
from zbroker.gateways.mqtt.messages import record_size
from zbroker.gateways.mqtt.snapshot import POSITIONS_KEY, SHARE_PREFIX
from zbroker.gateways.mqtt.store.reading import fetch
from zbroker.gateways.mqtt.store.requests import Requests
from zbroker.gateways.mqtt.store.writer import Write, Writer
from zbroker.protocol.messages import ProduceReply

ROUND_KEYS = 500
ROUND_BYTES = 1 << 20
"""What a round takes of the keys that nobody waits for. Encoding more would hold up the clients."""


class Saver:
    """The writer of the table.

    Attributes:
        changed: the keys to save within a second.
        lagging: the keys whose changes a successor would find in the log. They are saved at the next checkpoint.
        encode: returns the present value of a key; None if it has none.
        on_size: takes a key, and the bytes with which it is saved.
    """

    def __init__(self, requests: Requests, writer: Writer, stored: Mapping[bytes, bytes]) -> None:
        self.writer = writer
        self.changed: dict[bytes, None] = {}
        self.lagging: dict[bytes, None] = {}
        self.encode: Callable[[bytes], bytes | None] = lambda _key: None
        self.on_size: Callable[[bytes, int], None] = lambda _key, _size: None
        self._requests = requests
        self._host = requests.tasks.host
        self._events = requests.events
        self._stored: dict[bytes, int] = {}
        for key, value in stored.items():
            self._note_size(key, record_size(key, value, ()))
        self._urgent: dict[bytes, None] = {}
        self._due: dict[bytes, None] = {}
        self._waiting: list[Callable[[], None]] = []
        self._positions: bytes | None = None
        self._given: dict[bytes, bytes] = {}
        self._read_up_to = writer.end
        """All records of others below this offset are known."""
        self._uncommitted = 0
        self._is_writing = False
        self._signal = Signal(self._host)
        writer.batch_bytes = 4 * ROUND_BYTES
        writer.on_committed = self._on_committed
        writer.on_refused = self._on_refused

    @property
    def has_checkpoint(self) -> bool:
        """Whether a checkpoint is still being written."""
        return POSITIONS_KEY in self._due

    def is_stored(self, key: bytes) -> bool:
        """Returns whether the table may have a value for a key."""
        return key in self._stored

    def size_of(self, key: bytes) -> int:
        """Returns about the bytes of a key and its value in the table."""
        return self._stored.get(key, 0)

    def keys_with(self, prefix: bytes) -> list[bytes]:
        """Returns the stored keys that begin with a prefix."""
        return [key for key in self._stored if key.startswith(prefix)]

    def put(self, key: bytes, value: bytes | None) -> None:
        """Saves a value that `encode` does not know, in the next round. None removes the key."""
        if value is None:
            self._given.pop(key, None)
        else:
            self._given[key] = value
        self.save_now(key)

    async def read_foreign(self) -> list[Record]:
        """Returns the next records that others have written into the table, perhaps with some of the server."""
        first = self._read_up_to
        chunk = await fetch(self._requests, self.writer.partition, first, wait=False)
        self._read_up_to = max(self._read_up_to, chunk.reply.next_offset)
        return [record for records, _ in chunk.runs(first, self._events) for record in records]

    def save_now(self, key: bytes, on_saved: Callable[[], None] | None = None) -> None:
        """Saves a key in the next round. The callbacks are called in the order of these calls."""
        self._urgent[key] = None
        if on_saved is not None:
            self._waiting.append(on_saved)
        self._signal.notify()

    def save_changed(self) -> None:
        """Begins to save the changed keys."""
        self._due |= self.changed
        self.changed.clear()
        self._signal.notify()

    def checkpoint(self, positions: bytes) -> None:
        """Begins to save all keys that have changed in any way, and then the positions at which that was so."""
        self.save_changed()
        self._due |= self.lagging
        self.lagging.clear()
        self._due.pop(POSITIONS_KEY, None)
        self._due[POSITIONS_KEY] = None
        self._positions = positions

    async def until_saved(self) -> None:
        """Waits until all that was begun is committed."""
        await self._signal.until(lambda: not (self._urgent or self._due or self._is_writing))

    async def run(self) -> None:
        """Writes one round after the other."""
        while True:
            await self._signal.until(lambda: self._urgent or self._due)
            self._is_writing = True
            waiting, self._waiting = self._waiting, []
            writes = self._take_round()
            self._uncommitted = len(writes)
            for write in writes:
                self._note_size(write.key, write.size)
                self.writer.append(write)
            await self._signal.until(lambda: not self._uncommitted)
            for write in writes:
                if write.value is None:
                    self._note_size(write.key, 0)
            self._is_writing = False
            for on_saved in waiting:
                on_saved()
            self._signal.notify()

    def _note_size(self, key: bytes, size: int) -> None:
        self._stored.pop(key, None)
        if size:
            self._stored[key] = size
        self.on_size(key, size)

    def _take_round(self) -> list[Write]:
        # If a round needs two batches, a member is saved before its shared subscription. No message is then lost.
        urgent = sorted(self._urgent, key=lambda key: key.startswith(SHARE_PREFIX))
        writes = [write for key in urgent if (write := self._take(key)) is not None]
        size = 0
        for key in list(islice(self._due, ROUND_KEYS)):
            if (write := self._take(key)) is not None:
                writes.append(write)
                size += write.size
            if size > ROUND_BYTES:
                break
        return writes

    def _take(self, key: bytes) -> Write | None:
        for keys in (self._urgent, self._due, self.changed, self.lagging):
            keys.pop(key, None)
        value = self._positions if key == POSITIONS_KEY else self._given.get(key) or self.encode(key)
        if value is None and key not in self._stored:
            return None
        write = Write(self._host.wall_clock(), key, value, (), record_size(key, value, ()))
        return write if write.size <= self.writer.record_max or self._give_up(write) else None

    def _give_up(self, write: Write) -> bool:
        """Turns a value that is too large into a tombstone. Returns whether that has to be written, and can be.

        An older value would lack the messages below the next `positions`, and its session would not learn of that.
        """
        sentence = (
            f"{shown(write.key)} has {write.size:,} bytes, and would not outlast a fail-over of the MQTT server; "
            f"raise max_batch of the topic {self.writer.partition.topic}"
        )
        if write.key == POSITIONS_KEY:
            raise MessageTooLarge(sentence)
        self._events.log("mqtt_limit", write.key, sentence)
        write.value = None
        write.size = record_size(write.key, None, ())
        return write.key in self._stored and write.size <= self.writer.record_max

    def _on_committed(self, writes: list[Write], reply: ProduceReply) -> None:
        if reply.base_offset <= self._read_up_to:
            self._read_up_to = max(self._read_up_to, reply.base_offset + len(writes))
        self._uncommitted -= len(writes)
        self._signal.notify()

    def _on_refused(self, write: Write, error: ZBrokerError) -> None:
        if not isinstance(error, MessageTooLarge):
            raise error
        if self._give_up(write):
            self.writer.append(write)
        else:
            self._uncommitted -= 1
            self._signal.notify()
