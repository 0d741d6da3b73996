"""Removes the server's copies of erased records: from memory at once, and then from the table.

A waiting message is only an offset, so the log leaves it out. A retained message is a copy, and may be older than its
topic's start. Its offset tells whether an erasure reaches it. That offset has no leader epoch, because a server whose
log has diverged starts again, and applies the erasures before it reads on.

The table `_mqtt` has such copies too, also in the earlier values of its keys. So after each erasure, the server makes a
*checkpoint*, which saves all changed keys of the snapshot, and then has the table compacted. Only then does the
snapshot name the erasure as done. The *followers* here are the server's readers of its partitions, and no replicas.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from math import inf

from msgspec.structs import replace

from zbroker.client.runner import Signal
from zbroker.errors import ZBrokerError
from zbroker.gateways.mqtt.messages import ERASED, Message
from zbroker.gateways.mqtt.sessions.parts import Parts
from zbroker.gateways.mqtt.sessions.session import Session
from zbroker.gateways.mqtt.store.directory import Directory
from zbroker.gateways.mqtt.store.requests import TOPIC_GONE
from zbroker.protocol.erasures import Rules, erasures_after, last_erasure_id, rules_for
from zbroker.protocol.messages import CompactTopic, Erasure
from zbroker.shared.refused_topics import refused_topic

PAUSE_S = 0.05
CATCH_UP_S = 5.0
"""How long the followers get to apply the records that they had before the erasure."""

_ByTopic = Mapping[str, Sequence[Erasure]]


class Erasing:
    """Follows the erasures of the topics from which the server has messages."""

    def __init__(self, parts: Parts, directory: Directory) -> None:
        self._parts = parts
        self._directory = directory
        self._requests = parts.log.requests
        self._left_memory = dict(parts.erasure_ids)
        self._live: dict[str, list[Erasure]] = {}
        """The erasures that came while followers may have had their records in hand."""
        self._changed = Signal(parts.host)

    async def on_loaded(self) -> None:
        """Applies the erasures that the snapshot lacks. Call it before any record is read."""
        partitions = {message.origin[0] for message in self._parts.retained.messages.values()}
        names = {partition.rpartition("/")[0] for partition in (*partitions, *self._parts.log.partitions) if partition}
        self._directory.other_names = names
        if names.difference(self._directory.erasures):
            await self._directory.until_refreshed()
        self._remove(self._take_new())

    def on_directory_changed(self) -> None:
        """Removes newly erased records from memory."""
        new = self._take_new()
        self._remove(new)
        for topic, erasures in new.items():
            self._live.setdefault(topic, []).extend(erasures)

    async def run(self, checkpoint: Callable[[], None]) -> None:
        """Saves the snapshot after each erasure, and has its earlier values compacted away."""
        parts = self._parts
        while True:
            await self._changed.until(lambda: parts.erasure_ids != self._left_memory)
            reached = dict(self._left_memory)
            live, self._live = self._live, {}
            await self._until_applied(live)
            self._remove(live)
            checkpoint()
            while parts.saver.has_checkpoint:
                await self._requests.tasks.sleep(PAUSE_S)
            await self._compact_table()
            parts.erasure_ids = reached  # only now, so that a successor repeats what was not finished
            checkpoint()

    def _take_new(self) -> _ByTopic:
        new = {}
        for topic, erasures in self._directory.erasures.items():
            unknown = erasures_after(erasures, self._left_memory.get(topic, ""))
            if unknown := erasures if unknown is None else unknown:
                new[topic] = unknown
                self._left_memory[topic] = last_erasure_id(erasures)
                self._changed.notify()
        return new

    async def _until_applied(self, erasures: _ByTopic) -> None:
        deadline = self._parts.clock.now() + CATCH_UP_S
        for writer, follower in list(self._parts.log.partitions.values()):
            rules = rules_for(erasures.get(writer.partition.topic, ()), writer.partition.partition)
            end = min(max((rule.end for rule in rules), default=0), inf if follower.end is None else follower.end)
            while follower.offset < end and self._parts.clock.now() < deadline:
                await self._requests.tasks.sleep(PAUSE_S)

    def _remove(self, erasures: _ByTopic) -> None:
        if not erasures:
            return
        parts = self._parts

        @cache
        def rules_at(partition: str) -> Rules:
            topic, _, number = partition.rpartition("/")
            return rules_for(map(_with_first_ends, erasures.get(topic, ())), int(number))

        def is_erased(message: Message) -> bool:
            partition, offset = message.origin
            if not partition:  # an earlier version has saved it
                topic = parts.log.routing.topic_of[message.topic]
                partition = f"{refused_topic(topic) if message.is_refused_will else topic}/0"
            return rules_at(partition).erases(offset, -1, message.timestamp, message.topic)

        for message in list(filter(is_erased, parts.retained.messages.values())):
            parts.retained.discard(message.topic)
        for session in (*parts.presence.sessions.values(), *parts.subscriptions.shares.values()):
            self._remove_from(session, is_erased)

    def _remove_from(self, session: Session, is_erased: Callable[[Message], bool]) -> None:
        session.backlog.unload_where(is_erased)
        for cursor in session.retained_cursors.values():
            if (page := cursor.messages) is not None:
                page.messages = [message for message in page.messages if not is_erased(message)]
                page.replaced = {topic: message for topic, message in page.replaced.items() if not is_erased(message)}
        for packet_id, delivery in list(session.in_flight.items()):
            if delivery.content is not None and delivery.content.topic and is_erased(delivery.content):
                session.in_flight[packet_id] = replace(delivery, content=ERASED)
                session.content_bytes += ERASED.size - delivery.content.size
                self._parts.changes.save_soon(session)

    async def _compact_table(self) -> None:
        """Has the table compacted. It may have earlier values of an erased key, whatever is retained now."""
        table = self._parts.saver.writer.partition
        end = await self._requests.reader(table).offsets()
        request = CompactTopic(
            name=table.topic, topic_id=table.topic_id, erasure_id=self._parts.host.new_token(),
            ends=((end.offset, end.leader_epoch),),
        )  # fmt: skip
        try:
            await self._requests.ask(request)
        except TOPIC_GONE:
            raise
        except ZBrokerError as error:
            sentence = f"erased MQTT messages may stay in the files of {table.topic} until it is compacted: {error}"
            self._parts.events.log("mqtt_snapshot", table.topic, sentence)


def _with_first_ends(erasure: Erasure) -> Erasure:
    """Returns an erasure with the ends that it had before a restore. The snapshot may be from before it, too."""
    if erasure.made_in is None:
        return erasure
    return replace(erasure, ends=tuple((end, -1) for end in erasure.made_in.end_offsets))
