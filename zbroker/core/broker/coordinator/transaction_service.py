"""Routes requests about transactions on one node to the coordinator of their transactional id.

The id decides which partition of `__transactions` has its state, and that partition's leader coordinates it. Clients
send their requests to that node themselves. This module checks them against the metadata, and passes them to the shard.

Nodes have *questions* for a coordinator too. A leader asks whether a transaction is open before it appends its first
batch, and asks for the outcome of transactions that stay open for long. Such a question goes to the coordinator
wherever it is, and is repeated until it is answered or `GIVE_UP_MS` are over.

A `TransactionCoordinator` makes all decisions. A node without `__transactions` does not import that code.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from zbroker.base.units import format_duration
from zbroker.core.broker.backlog import BATCH_US
from zbroker.core.broker.cluster.controller_channel import ControllerChannel
from zbroker.core.broker.cluster.peer_connections import PeerConnections
from zbroker.core.broker.cluster.producer_ids import ProducerIds
from zbroker.core.broker.coordinator.service import CoordinatorService
from zbroker.core.broker.interfaces import BrokerSettings, OnChecked, ReportEvent, RequestContext
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.broker.partitions.replica_manager import ReplicaManager
from zbroker.core.broker.request_channel import RequestChannel
from zbroker.core.groups.records import partition_of
from zbroker.core.groups.validation import check_group
from zbroker.core.metadata.controller.topic_lifecycle import find_topic
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.errors import (
    InvalidRequest,
    NotReady,
    UnknownPartition,
    UnknownTopic,
    UnknownTransaction,
    ZBrokerError,
)
from zbroker.protocol import messages
from zbroker.protocol.frames import from_error_reply, to_error_reply
from zbroker.protocol.peer_messages import GROUP, AskCoordinator, CheckTransaction, CoordinatorAnswer, Question, Target
from zbroker.shared.topics import TRANSACTIONS_TOPIC, check_not_internal

if TYPE_CHECKING:
    from zbroker.core.broker.coordinator.transaction_shard import Decide, SendMarkers, TransactionShard
    from zbroker.core.transactions.coordinator import TransactionCoordinator
    from zbroker.core.transactions.records import Transaction

REPEAT_MS = 1000
"""How long a node waits for a coordinator's answer before it asks again."""
GIVE_UP_MS = 10_000

TransactionRequest = (
    messages.InitProducerId | messages.AddToTransaction | messages.EndTransaction
    | messages.DescribeTransaction | messages.AbortTransaction
)  # fmt: skip


class _Asked(msgspec.Struct):
    """A question that is not answered."""

    message: AskCoordinator
    on_answer: Callable[[Any, int], None]
    deadline: int
    repeat_at: int = 0
    node: str | None = None


class TransactionService(CoordinatorService["TransactionShard"]):
    """What one node does for transactions.

    Attributes:
        is_marker_missed: since the last sweep, a batch was refused because the transaction before it has no marker.
    """

    def __init__(
        self,
        settings: BrokerSettings,
        quorum: MetadataQuorum,
        controller_channel: ControllerChannel,
        replica_manager: ReplicaManager,
        *,
        request_channel: RequestChannel,
        peers: PeerConnections,
        producer_ids: ProducerIds,
        send_markers: SendMarkers,
        wall: Callable[[int], int],
        had_clean_shutdown: Callable[[], bool],
        report: ReportEvent,
    ) -> None:
        """
        Args:
            wall: the time since the epoch at a monotonic time; ms.
        """
        super().__init__(
            settings, quorum, replica_manager, request_channel, topic=TRANSACTIONS_TOPIC, kind="transaction",
            creates_with=controller_channel,
        )  # fmt: skip
        self._had_clean_shutdown = had_clean_shutdown
        self._controller_channel, self._peers, self._producer_ids = controller_channel, peers, producer_ids
        self._send_markers, self._wall, self._report = send_markers, wall, report
        self._asked: dict[int, _Asked] = {}
        self._number = self._now = 0
        self.is_marker_missed = False

    def attach_shard(self, partition: Partition) -> None:
        """A partition of `__transactions` is opened here."""
        from zbroker.core.broker.coordinator.transaction_shard import TransactionShard

        TransactionShard(
            partition, wall=self._wall, send_markers=self._send_markers, new_producer_id=self._producer_ids.take,
            on_loaded=self.complete_lookups, report=self._report,
            had_clean_shutdown=self._had_clean_shutdown,
        )  # fmt: skip

    # Clients ---

    def find_coordinator(self, to: RequestContext, request: messages.FindCoordinator, now: int, _wall: int) -> None:
        """Answers with the coordinator of a transactional id, once there is one."""
        _check_id(request.transactional_id)
        self._add_lookup(to, request.transactional_id, now)

    def handle(self, to: RequestContext, request: TransactionRequest, now: int, _wall: int) -> None:
        """Takes a request to the coordinator of its id, which answers it now or later."""
        name, respond = request.transactional_id, partial(self._request_channel.reply, to)
        _check_id(name)
        is_init = isinstance(request, messages.InitProducerId)
        if not is_init and TRANSACTIONS_TOPIC not in self._quorum.cluster_state.topic_ids:
            raise UnknownTransaction(f"there is no transactional id {name!r}: this cluster has never had one")
        decide = self._decision(request, spares_reserve=not to.principal.admin)
        shard = self._find_shard(name, now)

        def start(_: ZBrokerError | None) -> None:
            try:
                shard.handle(name, decide, respond, max(now, self._now, shard.partition.now))
            except ZBrokerError as error:
                respond(error)

        def on_caught_up(error: ZBrokerError | None) -> None:
            if error is None:
                start(None)
            else:
                respond(error)

        if is_init and name not in shard.transactions:
            self._producer_ids.when_available(start, now)
        elif isinstance(request, messages.EndTransaction) and self._lacks_topic(shard.transactions.get(name)):
            self._controller_channel.when_caught_up(on_caught_up, now)  # the topic may be new, and not deleted
        else:
            start(None)

    def _lacks_topic(self, transaction: Transaction | None) -> bool:
        """Returns whether an open transaction has a topic that is not in this node's metadata."""
        if transaction is None or transaction.state != "open":
            return False
        return not transaction.partitions.keys() <= self._quorum.cluster_state.topics.keys()

    def list_transactions(self, to: RequestContext, request: messages.ListTransactions, now: int, _wall: int) -> None:
        """Answers with a page of the transactional ids of one partition of `__transactions`."""

        def decide(coordinator: TransactionCoordinator) -> messages.Reply:
            names, following = coordinator.page(request)
            listed = [_describe(coordinator, name) for name in names]
            return messages.ListTransactionsReply(transactions=listed, next=following)

        self._shard_at(request.partition).handle("", decide, partial(self._request_channel.reply, to), now)

    def pause_commits(self, to: RequestContext, request: messages.PauseCommits, now: int, _wall: int) -> None:
        """Pauses or resumes the commits of one partition's ids."""
        respond = partial(self._request_channel.reply, to)
        self._shard_at(request.partition).pause_commits(respond, now, resume=request.resume)

    def _shard_at(self, number: int) -> TransactionShard:
        topic = self._quorum.cluster_state.topic_by_name(TRANSACTIONS_TOPIC)
        if topic is None:
            raise UnknownTopic(f"there is no topic {TRANSACTIONS_TOPIC}: this cluster has never had a transaction")
        if number >= len(topic.partitions):
            raise UnknownPartition(f"{TRANSACTIONS_TOPIC} has {len(topic.partitions)} partitions")
        return self._led_shard(topic, number, "the transactions")

    def _decision(self, request: TransactionRequest, *, spares_reserve: bool) -> Decide:
        """Checks a request against the settings and the metadata, and returns how a coordinator answers it."""
        name, longest = request.transactional_id, self._settings.max_transaction_timeout
        if isinstance(request, messages.InitProducerId) and not 0 < request.transaction_timeout <= longest:
            raise InvalidRequest(
                f"found a transaction timeout of {request.transaction_timeout / 1000:.10g} seconds, expected 1ms to "
                f"{format_duration(longest)} (cluster: max_transaction_timeout)",
                limit=longest,
            )
        targets = self._targets(request) if isinstance(request, messages.AddToTransaction) else []

        def decide(coordinator: TransactionCoordinator) -> messages.Reply:
            match request:
                case messages.InitProducerId():
                    producer_id, epoch = coordinator.init(request, spares_reserve=spares_reserve)
                    return messages.InitProducerIdReply(producer_id=producer_id, producer_epoch=epoch)
                case messages.AddToTransaction():
                    coordinator.add(name, (request.producer_id, request.producer_epoch), targets)
                    return messages.AddToTransactionReply()
                case messages.EndTransaction():
                    lacks_topic = self._lacks_topic(coordinator.transactions.get(name))
                    producer_id, epoch = coordinator.end(request, lacks_topic=lacks_topic)
                    return messages.EndTransactionReply(producer_id=producer_id, producer_epoch=epoch)
                case messages.AbortTransaction():
                    coordinator.abort(request)
                    return messages.AbortTransactionReply()
            found, topics = coordinator.find(name), self._quorum.cluster_state.topics
            described = _describe(coordinator, name)
            described.groups = sorted(found.groups)
            described.partitions = [
                messages.TopicPartitions(topic_id=topic_id, topic=topics[topic_id].name, partitions=sorted(numbers))
                for topic_id, numbers in found.partitions.items()
                if topic_id in topics
            ]
            return messages.DescribeTransactionReply(transaction=described)

        return decide

    def _targets(self, request: messages.AddToTransaction) -> list[Target]:
        targets = []
        for one in request.partitions:
            topic = find_topic(self._quorum.cluster_state, one.topic or None, one.topic_id or None)
            check_not_internal(topic.name)
            if (highest := max(one.partitions, default=0)) >= (count := len(topic.partitions)):
                raise UnknownPartition(f"topic {topic.name!r} has partitions 0 to {count - 1}, not {highest}")
            targets += [(topic.topic_id, number) for number in set(one.partitions)]
        for group in request.groups:
            check_group(group)
        return targets + [(group, GROUP) for group in request.groups]

    # This node's questions ---

    def check(self, question: CheckTransaction, on_answer: OnChecked, now: int) -> None:
        """Asks whether a first batch or a pending offset belongs to an open transaction, and calls back once.

        The answer is the lowest decision that can end the transaction. It is outdated once a marker with that decision,
        or a higher one, has arrived.
        """
        transactional_id = question.transactional_id

        def answered(answer: int | ZBrokerError, now: int) -> None:
            if isinstance(answer, ZBrokerError) and answer.retriable:  # the client must not look for another leader
                answer = NotReady(f"the coordinator of {transactional_id!r} cannot answer now: {answer}")
            backlog = self._request_channel.backlog

            def tell() -> None:
                on_answer(answer, later := max(now, backlog.now), self._wall(later))

            # One commit may answer a thousand questions, and each lets a batch in.
            backlog.call(b"questions of %d" % question.producer_id, tell, BATCH_US)

        def caught_up(error: ZBrokerError | None) -> None:
            topic, later = self._quorum.cluster_state.topic_by_name(TRANSACTIONS_TOPIC), max(now, self._now)
            if topic is None:
                answered(error or UnknownTransaction(f"no producer has started with {transactional_id!r}"), later)
            else:
                self.ask(partition_of(transactional_id, len(topic.partitions)), question, answered, later)

        if TRANSACTIONS_TOPIC in self._quorum.cluster_state.topic_ids:
            caught_up(None)
        else:
            self._controller_channel.when_caught_up(caught_up, now)

    def ask(self, partition: int, question: Question, on_answer: Callable[[Any, int], None], now: int) -> None:
        """Asks the leader of a partition of `__transactions`. `on_answer` gets its answer or an error, and the time."""
        self._number += 1
        message = AskCoordinator(number=self._number, partition=partition, question=question)
        asked = self._asked[self._number] = _Asked(message, on_answer, now + GIVE_UP_MS)
        self._send(asked, now)

    def _send(self, asked: _Asked, now: int) -> None:
        """Sends a question, unless the present coordinator has got it within `REPEAT_MS`."""
        topic = self._quorum.cluster_state.topic_by_name(TRANSACTIONS_TOPIC)
        node = None if topic is None else topic.partitions[asked.message.partition].leader
        if node is not None and (node != asked.node or now >= asked.repeat_at):
            asked.node, asked.repeat_at = node, now + REPEAT_MS
            if node == self._settings.node:
                self._serve(asked.message, self.on_answer, now)
            else:
                self._peers.send(node, asked.message)

    def on_answer(self, message: CoordinatorAnswer, now: int) -> None:
        """A coordinator answers."""
        if (asked := self._asked.pop(message.number, None)) is not None:
            asked.on_answer(message.answer if message.error is None else from_error_reply(message.error), now)

    def on_tick(self, now: int) -> None:
        """About every 100 ms."""
        self._now = now
        self.complete_lookups(now)
        for number, asked in list(self._asked.items()):
            if now < asked.deadline:
                self._send(asked, now)
            elif self._asked.pop(number, None) is not None:
                asked.on_answer(NotReady("it is silent; see `zbroker cluster status`"), now)

    # Other nodes' questions ---

    def on_question(self, sender: str, incarnation: int, message: AskCoordinator, now: int) -> None:
        """Another node asks."""

        def respond(answer: CoordinatorAnswer, _now: int) -> None:
            peer = self._peers.by_name.get(sender)
            if peer is not None and peer.incarnation == incarnation:  # the next one counts from 1 again
                self._peers.send(sender, answer)

        self._serve(message, respond, now)

    def _serve(self, message: AskCoordinator, respond: Callable[[CoordinatorAnswer, int], None], now: int) -> None:
        number, question = message.number, message.question

        def on_answer(answer: Any) -> None:
            later = now if shard is None else max(now, shard.partition.now)
            if isinstance(answer, ZBrokerError):
                respond(CoordinatorAnswer(number=number, error=to_error_reply(answer, 0)), later)
            else:
                respond(CoordinatorAnswer(number=number, answer=answer), later)

        shard = None
        try:
            shard = self._shard_at(message.partition)
            if isinstance(question, CheckTransaction):
                shard.handle(question.transactional_id, lambda each: each.check(question), on_answer, now)
            else:
                shard.handle("", lambda each: each.outcomes(question.unfinished), on_answer, now)
        except ZBrokerError as error:
            on_answer(NotReady(str(error)))


def _check_id(name: str) -> None:
    try:
        check_group(name)
    except InvalidRequest as error:
        raise InvalidRequest(str(error).replace("group name", "transactional id", 1)) from None


def _describe(coordinator: TransactionCoordinator, name: str) -> messages.TransactionInfo:
    found = coordinator.find(name)
    return messages.TransactionInfo(
        transactional_id=name, producer_id=found.producer[0], producer_epoch=found.producer[1], state=found.state,
        last_outcome="none" if found.marker is None else "committed" if found.marker.commit else "aborted",
        timeout=found.timeout, age=-1 if found.state == "idle" else max(0, coordinator.run_time - found.started),
    )  # fmt: skip
