"""Keeps a standby's copy of the table `_mqtt`, and writes the claim with which the server becomes the active one.

From the copy, a standby learns which server is active, and it already has the snapshot when it takes over. The claim is
written by compare-and-set on the key `server`, with the next generation as its producer epoch. That fences the former
server, so it cannot save over its successor's state. If the table has diverged from the copy, or compaction has removed
tombstones that the copy has not seen, the table is read again from its start.

It uses no `TableReader`, which stops at damaged records. A server has to start without them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from zbroker.client.partition_reader import NamedPartition
from zbroker.errors import Conflict, Diverged, OffsetOutOfRange
from zbroker.gateways.mqtt import snapshot
from zbroker.gateways.mqtt.snapshot import SERVER_KEY, Claim
from zbroker.gateways.mqtt.store.reading import Chunk, fetch
from zbroker.gateways.mqtt.store.requests import Requests
from zbroker.gateways.mqtt.tasks import FailOver
from zbroker.protocol.batch import encode_batch
from zbroker.protocol.messages import InitProducerId

if TYPE_CHECKING:
    from zbroker.shared.mqtt.settings import MqttSettings


class Table:
    """The table's values, as they are stored.

    Attributes:
        claim: the value of `server`. `on_claim` is called when it has changed.
        former: the claim that this server's claim has replaced.
    """

    def __init__(self, requests: Requests, partition: NamedPartition, on_claim: Callable[[Claim | None], None]) -> None:
        self.partition = partition
        self.values: dict[bytes, bytes] = {}
        self.claim: Claim | None = None
        self.former: Claim | None = None
        self.offset = 0
        self._requests = requests
        self._on_claim = on_claim
        self._epoch = -1
        self._tombstones_removed_below = 0

    async def follow(self) -> None:
        """Keeps the copy up to date."""
        while True:
            await self._read(wait=True)

    async def take(self, settings: MqttSettings) -> Claim:
        """Writes this server's claim, which fences all other writers, and reads up to it. Returns the claim."""
        token = self._requests.tasks.host.new_token()
        while True:
            while not (await self._read(wait=False)).is_last:
                pass
            self.former = self.claim
            claim = await self._new_claim(settings, token)
            try:
                offset = await self._write(claim)
            except Conflict:
                continue
            while self.offset <= offset:
                await self._read(wait=True)
            # Two claims of one generation have the same sequence, so the second passes for a duplicate of the first.
            if snapshot.decode(self.values.get(SERVER_KEY), Claim) != claim:
                raise FailOver("another server has taken over at the same time")
            return claim

    async def _new_claim(self, settings: MqttSettings, token: str) -> Claim:
        former = self.former
        if former is not None and former.topic_id == self.partition.topic_id:
            producer_id = former.producer_id
        else:  # a restored cluster gives the former id to somebody else
            producer_id = (await self._requests.ask(InitProducerId())).producer_id
        return Claim(
            format=snapshot.FORMAT, node=settings.node, port=settings.listen.port if settings.listen else 0,
            tls_port=settings.tls_listen.port if settings.tls_listen else 0, producer_id=producer_id,
            generation=1 if former is None else former.generation + 1, token=token, topic_id=self.partition.topic_id,
        )  # fmt: skip

    async def _write(self, claim: Claim) -> int:
        """Returns the offset of the claim. Raises `Conflict` if `server` may have changed since it was read."""
        now = self._requests.tasks.host.wall_clock()
        rows = [(0, SERVER_KEY, snapshot.encode(claim), ())]
        batch = encode_batch(rows, base_timestamp=now, max_timestamp=now, with_crc=False)
        # By key, because a predecessor that still saves sessions would otherwise win every time.
        writer = self._requests.writer(self.partition, claim)
        return (await writer.append(batch, expected_end_offset=self.offset, by_key=True)).base_offset

    async def _read(self, *, wait: bool) -> Chunk:
        while True:
            try:
                chunk = await fetch(self._requests, self.partition, self.offset, wait=wait, epoch=self._epoch)
            except (OffsetOutOfRange, Diverged):
                self._forget()
                continue
            removed_below = chunk.reply.tombstones_removed_below
            has_missed_tombstones = removed_below > max(self._tombstones_removed_below, self.offset) and self.values
            self._tombstones_removed_below = max(removed_below, self._tombstones_removed_below)
            if not has_missed_tombstones:
                self._apply(chunk)
                return chunk
            self._forget()

    def _forget(self) -> None:
        self.values.clear()
        self.offset = 0
        self._epoch = -1

    def _apply(self, chunk: Chunk) -> None:
        events = self._requests.events
        if chunk.gap is not None and chunk.gap.reason == "damaged":
            sentence = f"{chunk.gap.describe(self.partition.name)}; MQTT sessions and retained messages may be missing"
            events.log("mqtt_gap", self.partition, sentence)
        for records, _ in chunk.runs(self.offset, events):
            for record in records:
                if record.value is None:
                    self.values.pop(record.key, None)
                else:
                    self.values[record.key] = record.value
        if chunk.reply.next_offset > self.offset:
            self.offset = chunk.reply.next_offset
            self._epoch = chunk.reply.last_fetched_epoch
        if chunk.is_last and (claim := snapshot.decode(self.values.get(SERVER_KEY), Claim)) != self.claim:
            self.claim = claim
            self._on_claim(claim)
