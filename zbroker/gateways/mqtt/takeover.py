"""Makes the server that the group has chosen the active one, with the state that its predecessor had.

1. It writes its claim into the table `_mqtt`, and fences the predecessor in each routed partition.
2. It checks the snapshot's positions against the partitions, which a restore or an old disk image may have changed.
3. It loads sessions and retained messages from the snapshot, and applies the erasures that came since.
4. It replays the records behind the snapshot's positions, so that sessions get the messages that the snapshot lacks.

The server accepts clients only afterwards.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from zbroker.client.lineage import Lineage
from zbroker.client.partition_reader import NamedPartition
from zbroker.client.records import Record
from zbroker.gateways.mqtt import snapshot
from zbroker.gateways.mqtt.clock import RunClock
from zbroker.gateways.mqtt.limits import Limits
from zbroker.gateways.mqtt.sessions.accounts import Accounts
from zbroker.gateways.mqtt.sessions.erasing import Erasing
from zbroker.gateways.mqtt.sessions.parts import Parts
from zbroker.gateways.mqtt.sessions.restoring import Restoring
from zbroker.gateways.mqtt.snapshot import FORMAT, POSITIONS_KEY, Claim, Era, Offsets, Positions
from zbroker.gateways.mqtt.store.directory import Directory, describe, settings_of
from zbroker.gateways.mqtt.store.log import Log, Partition
from zbroker.gateways.mqtt.store.reading import fetch
from zbroker.gateways.mqtt.store.refused import is_usable
from zbroker.gateways.mqtt.store.requests import Requests
from zbroker.gateways.mqtt.store.resumption import find_divergence
from zbroker.gateways.mqtt.store.routing import Routing
from zbroker.gateways.mqtt.store.saver import Saver
from zbroker.gateways.mqtt.store.table import Table
from zbroker.gateways.mqtt.store.writer import Writer
from zbroker.gateways.reading.positions import Position
from zbroker.protocol.messages import ReserveProducerId, Topic
from zbroker.shared.mqtt.routes import STATE_TOPIC, routed_topics
from zbroker.shared.refused_topics import original_topic, refused_topic
from zbroker.shared.topics import NAME_MAX

if TYPE_CHECKING:
    from zbroker.shared.mqtt.settings import MqttSettings


class TakeOver:
    """One take-over.

    Attributes:
        must_save: whether the snapshot has to be saved before the first client is accepted.
    """

    def __init__(
        self, requests: Requests, directory: Directory, table: Table, settings: MqttSettings, clock: RunClock,
        limits: Limits,
    ) -> None:  # fmt: skip
        self.must_save = False
        self._requests = requests
        self._tasks = requests.tasks
        self._directory = directory
        self._table = table
        self._settings = settings
        self._clock = clock
        self._limits = limits
        self._saved = Positions(format=FORMAT, positions={}, routes=settings.routes)
        self._ends: Offsets = {}
        """By partition: where the records of former servers end."""
        self._valid_below: Offsets = {}
        """By partition: up to where the snapshot's offsets still mean the same records."""
        self._topics_by_name: dict[str, Topic] = {}
        self._has_diverged = False

    async def run(self) -> tuple[Parts, Erasing]:
        """Returns the memory of the former server, and what removes erased records from it. Nothing of it runs yet."""
        table = self._table
        claim = await table.take(self._settings)
        if self._directory.has_keys:
            # The id is all that marks the server's batches, so no other user may write with it.
            await self._requests.ask(ReserveProducerId(producer_id=claim.producer_id))
        self._saved = snapshot.decode(table.values.get(POSITIONS_KEY), Positions) or self._saved
        topics = await self._topics()
        self._topics_by_name = {topic.name: topic for topic in topics}
        log = Log(self._requests, claim, Routing(self._settings.routes), topics)
        await self._tasks.side_by_side(partial(self._open, partition) for partition in log.partitions.values())
        self._set_routing(log)
        is_restored = table.former is not None and table.former.producer_id != claim.producer_id
        parts = self._new_parts(log, claim)
        restoring = Restoring(parts, self._valid_below, has_history=not (is_restored or self._has_diverged))
        await restoring.load(table.values)
        table.values.clear()
        parts.erasure_ids = dict(self._saved.erasures)
        erasing = Erasing(parts, self._directory)
        await erasing.on_loaded()
        # In order, so that an added partition follows those from which it has taken keys.
        for partition in log.partitions.values():
            await self._replay(parts, restoring, partition)
        log.routing.forget_eras(restoring.oldest_offsets())
        restoring.finish(self._saved.time)
        self.must_save |= is_restored or self._has_diverged
        return parts, erasing

    async def _topics(self) -> list[Topic]:
        """Returns the routed topics, those that may still have waiting messages, and those with refused messages."""
        routed = routed_topics(self._settings.routes)
        saved = {_topic_in(partition) for partition in self._saved.positions}
        refused = {refused_topic(name) for name in (*routed, *saved) if name == original_topic(name)}
        others = {name for name in (saved | refused).difference(routed) if len(name) <= NAME_MAX}
        found = (await describe(self._requests, others)).topics
        return [*(self._directory.topics[name] for name in routed), *filter(is_usable, found)]

    async def _open(self, partition: Partition) -> None:
        """Fences a partition, and finds where to read on."""
        writer, follower = partition
        name = writer.partition.name
        topic = original_topic(writer.partition.topic)  # its refused messages may have got a topic since the last save
        saved = self._saved
        was_routed = topic in routed_topics(saved.routes) and any(_topic_in(one) == topic for one in saved.positions)
        if was_routed or topic in routed_topics(self._settings.routes):
            await writer.fence()
            end = writer.end
        else:
            end = writer.end = await writer.find_end()
        position, valid_below = await self._resume(writer.partition, end)
        if not was_routed and topic in routed_topics(self._settings.routes):
            position = Position(end)
        elif not was_routed:
            end = min(end, max((era.ends.get(name, 0) for era in saved.eras), default=0))
        self.must_save |= name not in saved.positions
        self._ends[name] = end
        self._valid_below[name] = valid_below
        follower.begin_at(position)

    async def _resume(self, partition: NamedPartition, end: int) -> tuple[Position, int]:
        """Returns where to read on in a partition, and up to where the snapshot's offsets mean the same records."""
        position = Position(*self._saved.positions.get(partition.name, (0,)))
        saved_id = self._saved.topic_ids.get(partition.topic, partition.topic_id)
        self.must_save |= saved_id != partition.topic_id
        shared_end = Lineage(self._topics_by_name[partition.topic], partition.partition).shared_ends.get(saved_id)
        offset: int | None
        if shared_end is None:
            offset = 0
            cause = "belongs to a topic that was deleted and created again"
            if self._topics_by_name[partition.topic].restored_from:
                cause = "was restored from a backup of an earlier topic"
        elif position.offset > shared_end:
            offset = shared_end
            cause = f"was restored without its last records before offset {position.offset}"
        else:
            if (offset := await find_divergence(self._requests, partition, position, end)) is None:
                return position, min(end, shared_end)
            cause = f"has lost records before offset {position.offset}, as after a start from an old disk image"
        self._has_diverged = True
        sentence = f"{partition.name} {cause}; the MQTT server reads on at offset {offset}"
        self._requests.events.log("mqtt_gap", partition.name, sentence)
        return Position(offset), offset

    def _set_routing(self, log: Log) -> None:
        """Lets the former routes hold for all records before the fence."""
        saved = self._saved
        valid = self._valid_below
        eras = [
            Era(era.routes, {name: min(era.ends[name], end) for name, end in valid.items() if name in era.ends})
            for era in saved.eras
        ]
        if saved.routes != self._settings.routes:
            eras.append(Era(saved.routes, dict(self._ends)))
            self.must_save = True
        log.routing = Routing(self._settings.routes, eras)

    def _new_parts(self, log: Log, claim: Claim) -> Parts:
        table = self._table
        max_batch = settings_of(self._directory.topics[STATE_TOPIC]).max_batch
        writer = Writer(self._requests, table.partition, claim, max_batch, sequence=1)
        writer.end = table.offset
        accounts = Accounts(self._directory.users, has_keys=self._directory.has_keys)
        return Parts(log, Saver(self._requests, writer, table.values), accounts, self._clock, self._limits)

    async def _replay(self, parts: Parts, restoring: Restoring, partition: Partition) -> None:
        writer, follower = partition
        end = self._ends[writer.partition.name]

        def on_records(partition: str, records: list[Record], is_own: bool) -> int:
            count = parts.delivering.on_records(partition, records, is_own)
            if is_own and restoring.wants_receipts:
                restoring.note_receipts(partition, records[:count])
            return count

        follower.on_records = on_records
        await follower.catch_up(end)
        follower.on_records = parts.delivering.on_records
        follower.end = None if original_topic(writer.partition.topic) in routed_topics(self._settings.routes) else end
        # Behind an open transaction, the server's own records are committed all the same.
        offset = follower.offset
        while offset < end and restoring.wants_receipts:
            chunk = await fetch(self._requests, writer.partition, offset, isolation="uncommitted")
            for records, producer_id in chunk.runs(offset, parts.events):
                if producer_id == parts.log.claim.producer_id:
                    restoring.note_receipts(writer.partition.name, records)
            offset = max(offset, chunk.reply.next_offset)


def _topic_in(partition: str) -> str:
    return partition.rpartition("/")[0]
