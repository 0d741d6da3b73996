"""Gives a bridge the facts about its consumers and producers that their public API does not offer.

A bridge has to know whether a connection was lost, whether a partition is read to its end, and whether a batch is still
moving over a slow link. The functions that read a client's private attributes for this are gathered here, so that a
change of the client affects one module of the bridges.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

from zbroker.client.admin import operations
from zbroker.client.admin.admin import Admin, run_operation
from zbroker.client.base_client import BaseClient
from zbroker.client.consumer.consumer import Consumer
from zbroker.client.producer.producer import Producer
from zbroker.client.records import TopicPartition
from zbroker.protocol.erasures import last_erasure_id
from zbroker.protocol.messages import Followed, Produce


def cluster_id_of(admin: Admin) -> str:
    """Asks a node for the id of its cluster, which needs no right."""
    return run_operation(admin, lambda: operations.metadata([])).cluster_id


def disconnects(client: BaseClient) -> int:
    """Returns how many connections a client has lost. After each, a node may be back from an old disk image."""
    return client._connection.handler.network.disconnects


def read_positions(consumer: Consumer) -> dict[TopicPartition, int]:
    """Returns how far a consumer has read each partition.

    `Consumer.position` does not tell that. Once a consumer with `until` has ended, it returns at most the offset of the
    first record that was too new for it, where a later consumer has to start, even if it has read further.
    """
    return consumer._collector.positions()


def known_erasures(consumer: Consumer) -> dict[str, str]:
    """Returns the id of the last erasure that a consumer knows in each topic. That costs no request."""
    views = list(consumer._fetcher.context.metadata.topics.values())
    return {view.name: last_erasure_id(view.erasures) for view in views}


def refresh_metadata(consumer: Consumer) -> None:
    """Has a consumer request its metadata soon."""
    consumer._connection.post(consumer._fetcher.context.metadata.request_refresh)


def commit_with(member: Consumer, states: Mapping[TopicPartition, Followed]) -> None:
    """Has a member's next commits say how far its copy has followed the erasures."""
    member._group_for_commit()._coordinator.committer.followed = dict(states)


def unread_partitions(consumer: Consumer) -> list[TopicPartition]:
    """Returns the partitions that have records before their end which no poll has returned, or may have some."""
    fetchers = consumer._fetcher.partitions.copy()
    positions = read_positions(consumer)
    unread = []
    for tp in consumer.assignment():
        fetcher = fetchers.get(tp)
        if fetcher is None or tp not in positions:
            unread.append(tp)
        elif fetcher.end_offset is not None:
            if positions[tp] < fetcher.end_offset:
                unread.append(tp)
        elif fetcher.merger.leader_epoch < 0 or positions[tp] < fetcher.merger.high_watermark:
            unread.append(tp)
    return unread


class Upload:
    """The progress of a producer's batches on their way to the nodes."""

    def __init__(self, producer: Producer) -> None:
        self._connection = producer._connection
        self._stall_reason = producer._accumulator.stall_reason
        self._moved_at = -inf
        self.refusal = ""
        """Why a partition takes no records, as of the last measurement of `moved_at`."""

    @property
    def moved_at(self) -> float:
        """The monotonic time at which a batch last moved.

        Only the producer's thread can measure it. So each call asks for a measurement, and returns the previous one.
        """
        self._connection.post(self._measure)
        return self._moved_at

    def _measure(self, now: float) -> None:
        self.refusal = self._stall_reason()
        network = self._connection.handler.network
        for address in {one.address for one in network.requests.values() if isinstance(one.message, Produce)}:
            self._moved_at = max(self._moved_at, network.link_progress(address, now).sent_at)
