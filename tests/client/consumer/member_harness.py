"""One member's cores in one thread, with time by hand and every answer of the coordinator written down by the test."""

from __future__ import annotations

import itertools
from typing import Any, TypeVar

from zbroker.base.units import Address
from zbroker.client.consumer.consumer_coordinator import ConsumerCoordinator
from zbroker.client.consumer.consumer_settings import (
    ConsumerSettings,
    GroupSettings,
    StartPosition,
)
from zbroker.client.consumer.fetcher import Fetcher
from zbroker.client.consumer.offset_committer import OffsetAndEpoch
from zbroker.client.consumer.subscription import BatchInHand, SubscriptionState
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import InFlightRequest, NetworkClient
from zbroker.client.records import Record, TopicPartition
from zbroker.errors import ZBrokerError
from zbroker.protocol import messages

Kind = TypeVar("Kind", bound=messages.Message)

HERE, THERE = Address("127.0.0.1", 5550), Address("127.0.0.1", 5560)
NODES = {"n1": HERE, "n2": THERE}
TOPIC = "t"
PARTITIONS = 6


def topic_id(name: str = TOPIC) -> str:
    return f"{name:0>32}"


def tp(number: int, topic: str = TOPIC) -> TopicPartition:
    return TopicPartition(topic, number)


class MemberHarness:
    """A member, of whose requests nothing is answered unless the test does.

    Args:
        callbacks: whether the application wants to hear of what is assigned and revoked.
    """

    def __init__(
        self, *, callbacks: bool = False, start: StartPosition = "earliest", until_end: bool = False, **settings: Any
    ) -> None:  # fmt: skip
        self.now = 100.0
        self.network = NetworkClient()
        self.metadata = MetadataCache((HERE,), self.network, lambda: 0.0)
        consuming = ConsumerSettings(
            topics=(TOPIC,), partitions=None, start=start, starts={}, on_out_of_range="earliest",
            fetch_bytes=1000, buffer_bytes=10_000, request_timeout=10.0, until_end=until_end, grouped=True,
        )  # fmt: skip
        self.subscription = SubscriptionState(grouped=True, has_on_assigned=callbacks, has_on_revoked=callbacks)
        self.fetcher = Fetcher(consuming, self.network, self.metadata, self.subscription, lambda: 0.0)
        ids = (f"m{number}" for number in itertools.count(1))
        self.coordinator = ConsumerCoordinator(
            GroupSettings(group="g", topics=(TOPIC,), **settings), self.fetcher, self.subscription,
            self.metadata, lambda: 0.0, lambda: next(ids),
        )  # fmt: skip
        self.fetcher.begin(self.now)
        self.answered: set[int] = set()
        self.wanted: float | None = None

    # Time and messages ---

    def step(self, seconds: float = 0.0) -> None:
        """Time passes, and everything that is due is done."""
        self.now += seconds
        self.network.expire_requests(self.now)
        wanted = [
            self.coordinator.step(self.now),
            self.fetcher.step(self.now),
            self.metadata.step(self.now),
        ]
        self.wanted = min((due for due in wanted if due is not None), default=None)
        self.network.take_effects()

    def pending(self, kind: type[Kind]) -> list[InFlightRequest]:
        """Requests under way, the oldest first."""
        calls = sorted(self.network.requests.values(), key=lambda call: call.id)
        return [call for call in calls if isinstance(call.message, kind)]

    def asked(self, kind: type[Kind]) -> Kind:
        """The only request of its kind that is under way."""
        (call,) = self.pending(kind)
        assert isinstance(call.message, kind)
        return call.message

    def answer(self, kind: type[Kind], reply: Any, *, which: int = 0, body: bytes = b"") -> Kind:
        """Answers a request under way, with a reply or an error, and lets the member go on."""
        call = self.pending(kind)[which]
        self.reply(call, reply, body)
        assert isinstance(call.message, kind)
        return call.message

    def reply(self, call: InFlightRequest, reply: Any, body: bytes = b"") -> None:
        """An answer to a request, which may be one that nobody waits for any more."""
        if isinstance(reply, ZBrokerError):
            self.network._remove(call.id)
            call.on_complete(call, reply, None, self.now)
        else:
            reply.id = call.id
            self.network.on_reply(call.address, reply, body, self.now)
        self.step()

    def lose(self, address: Address = HERE) -> None:
        """The connection to a node is lost."""
        self.network.on_disconnect(address, "lost", self.now)
        self.step()

    # What the cluster says ---

    def answer_metadata(self, *, partitions: int = PARTITIONS, dead: str = "", topic: str = TOPIC) -> None:
        """Answers the question for metadata, as soon as it is asked."""
        for _ in range(100):
            if self.pending(messages.Metadata):
                break
            self.step(0.05)
        self.answer(messages.Metadata, messages.MetadataReply(
            cluster_id="c", metadata_offset=self.metadata.version + 1, controller="n1",
            nodes=[
                messages.Node(name=name, host=at.host, port=at.port, alive=name != dead)
                for name, at in NODES.items()
            ],
            topics=[messages.Topic(
                name=topic, topic_id=topic_id(topic),
                partitions=[
                    messages.Partition(partition=n, leader="n1", leader_epoch=1) for n in range(partitions)
                ],
            )],
        ))  # fmt: skip

    def answer_coordinator(self, name: str = "n1") -> None:
        """The coordinator is found."""
        at = NODES[name]
        self.answer(
            messages.FindCoordinator,
            messages.FindCoordinatorReply(node=name, host=at.host, port=at.port, leader_epoch=1),
        )

    def answer_heartbeat(self, epoch: int, *numbers: int, news: bool = True, which: int = 0) -> messages.GroupHeartbeat:
        """Answers a heartbeat: these partitions may be read."""
        assignment = None
        if news:
            assignment = [messages.TopicPartitions(topic_id=topic_id(), topic=TOPIC, partitions=sorted(numbers))]
        reply = messages.GroupHeartbeatReply(member_epoch=epoch, group_epoch=epoch, assignment=assignment)
        return self.answer(messages.GroupHeartbeat, reply, which=which)

    def answer_offsets(self, found: dict[int, int] | None = None) -> messages.FetchOffsets:
        """Answers the question for committed positions."""
        asked = self.asked(messages.FetchOffsets)
        numbers = [n for one in asked.partitions or [] for n in one.partitions]
        self.answer(messages.FetchOffsets, messages.FetchOffsetsReply(offsets=[
            messages.GroupOffset(
                topic_id=topic_id(), topic=TOPIC, partition=n, offset=(found or {}).get(n, -1), leader_epoch=1
            )
            for n in numbers
        ]))  # fmt: skip
        if self.pending(messages.FetchOffsets):  # before it starts at "latest", a member asks for all offsets
            self.answer(messages.FetchOffsets, messages.FetchOffsetsReply())
        return asked

    def join(self, *numbers: int, **committed: int) -> None:
        """A member that reads these partitions, each from offset 5 on."""
        self.coordinator.join(self.now)
        self.step()
        self.answer_metadata()
        self.answer_coordinator()
        self.answer_heartbeat(1, *numbers)
        if numbers:
            self.answer_offsets(dict.fromkeys(numbers, 5))

    # The application ---

    def take_record(self, number: int, *, iterate: bool = False) -> bool:
        """The application is handed a record of a partition, by an iteration perhaps; False where it gets none."""
        at, subscription = tp(number), self.subscription
        partition = subscription.get(at)
        if partition is None:
            return False
        offset = 5 if partition.position is None else partition.position.offset
        record = Record(TOPIC, number, offset, 0, None, b"", ())
        batch = subscription.take_in_hand(
            BatchInHand(at, partition, [record], OffsetAndEpoch(offset + 1, 1), partition.fetch_position),
            self.now,
            iterate=iterate,
        )
        return batch is not None and next(batch.cursor) is record

    def handed_out(self, offsets: dict[int, int]) -> None:
        """The application has been handed more, up to these offsets."""
        self.subscription.finish_batch()
        for number, offset in offsets.items():
            self.subscription.set_position(tp(number), offset)

    def call(self, handed_out: dict[int, int] | None = None) -> None:
        """The application calls, having been handed records up to these offsets; it hears what there is."""
        self.handed_out(handed_out or {})
        self.subscription.next_call()
        while (event := self.subscription.events.next()) is not None:
            self.subscription.events.begin(event)
            if event.kind == "revoked":
                self.subscription.release(event.partitions)
                self.coordinator.on_released(event.partitions)
        self.step()

    def answer_commit(self, *refused: messages.GroupOffset) -> dict[int, int]:
        """Answers the commit under way; tells what it was of."""
        asked = self.asked(messages.CommitOffsets)
        self.answer(messages.CommitOffsets, messages.CommitOffsetsReply(refused=list(refused)))
        return {one.partition: one.offset for one in asked.offsets}

    @property
    def fetched(self) -> set[int]:
        """Partitions that are being read."""
        return {one.partition for one in self.fetcher.partitions}

    @property
    def owned(self) -> set[int]:
        """Partitions that may be handed out."""
        return {one.partition for one in self.subscription.assignment()}


def announced_owned(beat: messages.GroupHeartbeat) -> set[int] | None:
    """What a heartbeat says is owned."""
    if beat.owned is None:
        return None
    return {n for one in beat.owned for n in one.partitions}
