"""Stores messages that their user had no right to publish, in a topic that only administrators read.

Before MQTT 5, a server cannot refuse a single message with QoS 1 or 2. It can only acknowledge it, and nothing
acknowledged may be lost. A forbidden will is stored here too, since its client is gone. Other forbidden messages are
dropped, and do not come here. The topic is created at the first such message. If it cannot take a message, the write
ends with an error, and the message is not acknowledged.

The server never reads that topic, so nothing in it can reach a subscriber. A message may be stored twice.
"""

from __future__ import annotations

from collections.abc import Callable

from zbroker.client.partition_reader import NamedPartition
from zbroker.client.runner import RETRY_PAUSE_S, Task
from zbroker.errors import ZBrokerError
from zbroker.gateways.mqtt.store.directory import settings_of
from zbroker.gateways.mqtt.store.refused import provide_topic
from zbroker.gateways.mqtt.store.requests import TOPIC_GONE, Requests
from zbroker.gateways.mqtt.store.writer import Write, Writer
from zbroker.protocol.messages import InitProducerId
from zbroker.shared.mqtt.routes import FORBIDDEN_SIZE
from zbroker.shared.refused_topics import with_room
from zbroker.shared.topics import FORBIDDEN_TOPIC

PATIENCE_S = 10.0
"""A message that waits for so long fails, since the acknowledgements of its client's later messages wait behind it."""


class ForbiddenLog:
    """The writer of the topic for forbidden messages.

    Args:
        max_batch: returns the largest `max_batch` of the routed topics.
        on_done: takes the messages that are committed, or have an `error`.
    """

    def __init__(
        self, requests: Requests, new_writer: Callable[[NamedPartition, int], Writer], max_batch: Callable[[], int],
        on_done: Callable[[list[Write]], None],
    ) -> None:  # fmt: skip
        self._requests = requests
        self._tasks = requests.tasks
        self._new_writer = new_writer
        self._max_batch = max_batch
        self._on_done = on_done
        self._waiting: dict[Write, float] = {}
        """The uncommitted messages, each with the time of its arrival."""
        self._writer: Writer | None = None
        self._task: Task | None = None

    def append(self, write: Write) -> None:
        """Has a message written."""
        self._waiting[write] = self._tasks.host.clock()
        if self._writer is not None:
            self._writer.append(write)
        elif self._task is None:
            self._task = self._tasks.spawn(self._run())

    def on_tick(self) -> None:
        """Gives the waiting messages up if the topic takes nothing."""
        oldest = next(iter(self._waiting.values()), None)
        if oldest is not None and self._task is not None and self._tasks.host.clock() >= oldest + PATIENCE_S:
            self._tasks.cancel(self._task)
            self._give_up(f"it has taken nothing for {PATIENCE_S:.0f} s")

    async def _run(self) -> None:
        while True:
            try:
                writer = self._writer = await self._open()
                for write in self._waiting:
                    writer.append(write)
                await writer.run()
            except TOPIC_GONE:  # an administrator has deleted it, or a node has yet to hear of it
                self._writer = None
                await self._tasks.sleep(RETRY_PAUSE_S)
            except ZBrokerError as error:
                self._give_up(str(error))
                return

    async def _open(self) -> Writer:
        choices = with_room({"retention_size": FORBIDDEN_SIZE}, self._max_batch())
        topic = await provide_topic(self._requests, FORBIDDEN_TOPIC, choices)
        # With the id of an earlier writer, a new batch might pass for a repetition of one of that writer's.
        producer = await self._requests.ask(InitProducerId())
        writer = self._new_writer(NamedPartition.of(topic, 0), producer.producer_id)
        writer.max_batch = settings_of(topic).max_batch
        writer.on_committed = lambda writes, _reply: self._on_committed(writes)
        writer.on_refused = lambda write, error: self._fail([write], str(error))
        return writer

    def _on_committed(self, writes: list[Write]) -> None:
        for write in writes:
            del self._waiting[write]
            if write.on_commit is not None:
                write.on_commit()
        self._on_done(writes)

    def _give_up(self, cause: str) -> None:
        self._task = self._writer = None
        self._fail(list(self._waiting), cause)

    def _fail(self, writes: list[Write], cause: str) -> None:
        for write in writes:
            del self._waiting[write]
            write.error = f"it is forbidden, and the topic {FORBIDDEN_TOPIC} cannot keep it: {cause}"
        self._on_done(writes)
