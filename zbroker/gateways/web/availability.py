"""Finds out whether partitions can be read and written now, for `/health` and for a stream's event `status`.

A dashboard that gets no records has to know whether nothing happens or the cluster is down.

Metadata alone cannot tell: without a majority of the nodes, they keep naming dead leaders. So each leader is asked for
its partition's end, which it gives only after its in-sync replicas have answered.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Sequence
from functools import partial
from typing import Any, Literal, NamedTuple, TypeVar

from zbroker.client.admin.operations import ask
from zbroker.errors import Forbidden, UnknownTopic, ZBrokerError
from zbroker.gateways.reading.partitions import for_each
from zbroker.gateways.web.client import WebClient
from zbroker.protocol.messages import Metadata, MetadataReply, Topic

T = TypeVar("T")
Reason = Literal["unreachable", "unavailable", "catching_up", "unknown"]

ANSWER_S = 4.0
"""A cluster that takes longer to answer counts as not serving."""
SHARED_S = 1.0
"""For how long an answer also serves the user's other streams."""
DISK_FINDINGS = ("disk_full", "disk_stalled")
"""A leader with such a finding answers, but stores nothing. Only administrators get findings."""


def status_fields(reason: Reason | None) -> dict[str, object]:
    """Returns the fields that `/health` and the event `status` share."""
    return {"current": None if reason == "unknown" else reason is None, "reason": reason}


def takes_writes(topic: Topic, number: int) -> bool:
    """Returns whether the metadata allow writes to a partition."""
    partition = topic.partitions[number]
    return partition.leader is not None and len(partition.isr) >= int(topic.settings.get("min_insync", 1))


class Check(NamedTuple):
    """The result of a check. `reason` says why the partitions cannot serve, and is None if they can.

    `ends` then has their end offsets, by topic id and partition. A stream is up to date once it has reached them.
    """

    reason: Reason | None
    ends: dict[tuple[str, int], int]
    failing_views: Sequence[str] = ()


class Availability:
    """Asks the cluster for one user."""

    def __init__(self, client: WebClient) -> None:
        self._client = client
        self._answers: dict[Hashable, asyncio.Task[Any]] = {}

    async def check_cluster(
        self, metadata: MetadataReply, read_refusal: Callable[[Topic], Awaitable[Forbidden | None]]
    ) -> Reason | None:
        """Returns why the cluster cannot serve, or None. Partitions on the same nodes are checked only once."""
        topics = [topic for topic in metadata.topics if topic.error is None and not topic.restoring]
        samples = {}
        try:
            async with asyncio.timeout(ANSWER_S):
                for topic in topics:
                    for number, partition in enumerate(topic.partitions):
                        kind = (partition.leader, frozenset(partition.isr), takes_writes(topic, number))
                        if kind not in samples and not await read_refusal(topic):
                            samples[kind] = (topic, number)
        except TimeoutError:
            return "unavailable"
        reason = (await self.check(list(samples.values()))).reason
        return "unknown" if reason is None and metadata.user and not samples else reason

    async def check(self, partitions: Sequence[tuple[Topic, int]]) -> Check:
        """Checks partitions within `ANSWER_S`."""
        cluster = None
        ends = {}

        async def find_end(partition: tuple[Topic, int]) -> None:
            topic, number = partition
            place = (topic.topic_id, number)
            ends[place] = await self._shared(place, partial(self._end_of, topic, number))

        try:
            async with asyncio.timeout(ANSWER_S):
                cluster = await self._shared("cluster", self._describe)
                if has_outage(cluster, partitions):
                    return Check("unavailable", {})
                await for_each(partitions, find_end)
        except (TimeoutError, ZBrokerError):
            return Check("unreachable" if cluster is None else "unavailable", {})
        return Check(None, ends, cluster.failing_views)

    async def _describe(self) -> MetadataReply:
        return await self._client.run(ask(Metadata(topics=[], include_findings=True), MetadataReply))

    async def _end_of(self, topic: Topic, number: int) -> int:
        try:
            ends = await self._client.ends(topic, number)
        except (Forbidden, UnknownTopic):  # no outage; a stream reports these errors by itself
            return 0
        return max(ends.high_watermark, ends.replicated_end)  # records can wait behind an open transaction

    async def _shared(self, question: Hashable, call: Callable[[], Coroutine[Any, Any, T]]) -> T:
        if question not in self._answers:
            self._answers[question] = asyncio.create_task(call())
            self._answers[question].add_done_callback(partial(self._forget_soon, question))
        answer: T = await asyncio.shield(self._answers[question])
        return answer

    def _forget_soon(self, question: Hashable, task: asyncio.Task[Any]) -> None:
        has_failed = task.cancelled() or task.exception() is not None
        task.get_loop().call_later(0 if has_failed else SHARED_S, self._answers.pop, question)


def has_outage(cluster: MetadataReply, partitions: Sequence[tuple[Topic, int]]) -> bool:
    """Returns whether the cluster itself reports that one of the partitions cannot serve."""
    leaders = {topic.partitions[number].leader for topic, number in partitions}
    if any(finding.code in DISK_FINDINGS and finding.subject in leaders for finding in cluster.findings):
        return True
    return cluster.controller is None or not all(takes_writes(*partition) for partition in partitions)
