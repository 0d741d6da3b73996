"""Asks the nodes which topics a user may read. No answer is kept, so a revoked right ends access at once.

The SQL port keeps copies of topics, and could answer a query from them without any fetch. So in a cluster with keys,
each query first sends a fetch for each of its topics, at an offset that no log has. A node checks the right first, so
`OffsetOutOfRange` means that the user may read the topic.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from zbroker.client.admin import operations
from zbroker.client.admin.admin import run_operation
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.requests import AdminRequest
from zbroker.client.partition_reader import NamedPartition
from zbroker.client.records import TopicPartition
from zbroker.errors import OffsetOutOfRange, ZBrokerError
from zbroker.protocol import messages

_BEHIND_ALL_OFFSETS = 2**62


class Rights:
    """One user's view of the cluster. Thread-safe."""

    def __init__(self, client: BatchClient) -> None:
        self._client = client
        self._metadata = messages.MetadataReply()

    def topics(self) -> dict[str, messages.Topic]:
        """Returns the topics for which the user has any right. Raises `KeyRefused` if the key was removed."""
        brief = run_operation(self._client, partial(operations.metadata, []))
        known = self._metadata
        if (brief.cluster_id, brief.metadata_offset) != (known.cluster_id, known.metadata_offset):
            known = self._client.metadata()
            self._metadata = known
        return {topic.name: topic for topic in known.topics if topic.error is None}

    def refusals(self, topics: Iterable[messages.Topic]) -> dict[str, ZBrokerError]:
        """Returns an error for each topic of which no node confirms that the user may read it.

        Only a fetch needs the right `read`. A user who may write can ask for a topic's ends too.
        """
        if not self._metadata.user:
            return {}
        probes = {topic.name: _probe(topic) for topic in topics}
        outcomes = zip(probes, self._client.ask_all(list(probes.values())), strict=True)
        errors = {name: outcome for name, outcome in outcomes if isinstance(outcome, ZBrokerError)}
        return {name: error for name, error in errors.items() if not isinstance(error, OffsetOutOfRange)}


def _probe(topic: messages.Topic) -> AdminRequest:
    number = next((one.partition for one in topic.partitions if one.leader is not None), 0)
    return AdminRequest(NamedPartition.of(topic, number).probe(_BEHIND_ALL_OFFSETS), TopicPartition(topic.name, number))
