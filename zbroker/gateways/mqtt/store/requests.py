"""Sends requests to the cluster until they are answered.

The MQTT server has to outlast a fail-over of the cluster's leaders, so its requests have no deadline. An error that may
pass is logged, and the request is sent again. A missing or replaced topic is raised at once, since the caller has to
deal with that.
"""

from __future__ import annotations

from math import inf
from typing import Any

from zbroker.client.partition_reader import NamedPartition, PartitionReader
from zbroker.client.partition_writer import PartitionWriter
from zbroker.errors import TopicChanged, UnknownPartition, UnknownTopic, ZBrokerError
from zbroker.gateways.mqtt.events import Events
from zbroker.gateways.mqtt.interfaces import Level
from zbroker.gateways.mqtt.snapshot import Claim
from zbroker.gateways.mqtt.tasks import Tasks
from zbroker.protocol import messages
from zbroker.protocol.batch import Buffer

FETCH_BYTES = 512 << 10
PRODUCE_TIMEOUT_MS = 3000
WARN_AFTER_S = 20.0
"""From a request's first failure. A fail-over ends sooner."""
TOPIC_GONE = (UnknownTopic, UnknownPartition, TopicChanged)


class Requests:
    """The way to the cluster.

    Attributes:
        problem: why a request is being repeated; empty after an answer.
        followed_version: the version of the metadata that the server has acted on.
        erasure_ids: by topic id, the last erasure that is known. No fetch returns its records.
    """

    def __init__(self, tasks: Tasks, events: Events) -> None:
        self.tasks = tasks
        self.events = events
        self.problem = ""
        self.followed_version = -1
        self.erasure_ids: dict[str, str] = {}

    def has_followed(self, version: int) -> bool:
        """Returns whether the server has acted on a version of the metadata. Old disk images bring lower versions."""
        return self.followed_version >= min(version, self.tasks.host.metadata_version())

    async def exchange(self, message: messages.Request, body: Buffer | None = None) -> tuple[Any, Buffer | None]:
        """Returns a request's reply, and the frame behind it. Raises the errors that a retry cannot mend."""
        warn_at = inf

        def may_retry(error: ZBrokerError) -> bool:
            nonlocal warn_at
            if isinstance(error, TOPIC_GONE):
                return False
            now, self.problem = self.tasks.host.clock(), str(error)
            warn_at = min(warn_at, now + WARN_AFTER_S)
            level: Level = "warning" if now >= warn_at else "info"
            self.events.log("mqtt_waits", error.code, f"the MQTT server waits for the cluster: {error}", level)
            return True

        answer = await self.tasks.send_until_answered(message, body, may_retry)
        self.problem = ""
        return answer

    def reader(self, partition: NamedPartition, isolation: messages.Isolation = "committed") -> PartitionReader:
        """Returns the reader of a partition."""
        return PartitionReader(
            self.exchange, partition, size=FETCH_BYTES, isolation=isolation,
            last_erasure=lambda: self.erasure_ids.get(partition.topic_id, ""),
        )  # fmt: skip

    def writer(self, partition: NamedPartition, claim: Claim, sequence: int = 0) -> PartitionWriter:
        """Returns a writer whose producer epoch is a server's generation, so that a successor fences it."""
        return PartitionWriter(
            self.exchange, partition, PRODUCE_TIMEOUT_MS, claim.producer_id, claim.generation, sequence
        )

    async def ask(self, message: messages.Request) -> Any:
        """Returns a request's reply. Raises as `exchange` does."""
        return (await self.exchange(message))[0]
