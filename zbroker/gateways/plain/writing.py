"""The requests `ticket` and `produce`.

A ticket's counter is the producer epoch of its batches. So a leader recognises a repeated request, whichever port has
sent it, and fences a late copy. The records of a request for one partition are stored or refused together.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from zbroker.client.admin.operations import ask
from zbroker.client.network.network_client import ReplyOrError
from zbroker.client.network.routed_request import with_known_outcome
from zbroker.client.periods import stamps_records
from zbroker.client.producer.partitioner import partition_of
from zbroker.client.records import Record
from zbroker.core.broker.throttle import REQUEST_BYTES
from zbroker.errors import (
    Conflict,
    Diverged,
    InvalidRecord,
    MessageTooLarge,
    OutOfOrderSequence,
    ProducerFenced,
    TopicChanged,
    ZBrokerError,
)
from zbroker.gateways.plain.appends import (
    PRODUCE_TIMEOUT_MS,
    Appended,
    Combiner,
    append_with_ticket,
    describe_wait,
    exceeded_rate,
)
from zbroker.gateways.plain.client import UserClient
from zbroker.gateways.plain.leaders import check_elected
from zbroker.gateways.plain.reads import Reader
from zbroker.gateways.plain.replies import Frames, is_final, warning
from zbroker.gateways.plain.requests import NewTicket, Produce, Request, Row
from zbroker.gateways.plain.tokens import COUNTER_MAX, WRITTEN_MAX, Ticket, format_token
from zbroker.gateways.reading.reading import fetch_next
from zbroker.protocol.messages import InitProducerId, InitProducerIdReply, ProduceReply, Topic
from zbroker.protocol.restored_writers import FIRST_UNIQUE_ID

INDEXES_SHOWN = 10
_USED = "this ticket was used for other records; send the ticket of the last reply, and get a new ticket at each start"
_CHANGED = (
    "the ticket is from another cluster, or from before the topic was restored or created again; if this request was "
    "a repetition, its records may be stored twice"
)

Outcome = int | ZBrokerError
"""The offset of a batch's first record, or why there is none."""


class Writing:
    """Writes for all users. `own` compares duplicates: it has the port's key, and reads behind open transactions."""

    def __init__(self, own: UserClient) -> None:
        self._own = own
        self._combiner = Combiner()
        self._sent: dict[int, dict[int, Appended]] = {}
        """The batches of each open request, by the request's `id`."""

    async def ticket(self, client: UserClient, request: NewTicket) -> Frames:
        """Answers `ticket`."""
        topic = await client.look_up(request.topic, "write")
        return [b"ok", format_token(await _new_ticket(client, topic, request.is_long))]

    async def produce(self, client: UserClient, request: Produce) -> Frames:
        """Answers `produce`."""
        sent = self._sent[id(request)] = {}
        try:
            if request.ticket is None:
                return await self._produce_combined(client, request, sent)
            return await self._produce_once(client, request.ticket, request.rows, sent)
        finally:
            del self._sent[id(request)]

    def cause_of_wait(self, request: Request) -> str:
        """Returns why a write is still open. Empty if that is not known, and for other requests."""
        return describe_wait(request.topic, self._sent.get(id(request), {})) if isinstance(request, Produce) else ""

    async def _produce_combined(self, client: UserClient, request: Produce, sent: dict[int, Appended]) -> Frames:
        topic = await client.topic(request.topic, "write")
        rows = request.rows
        shares = _shares(rows, len(topic.partitions), self._combiner.turn)
        check_elected(topic, shares)  # else each repetition would store the records of the other partitions
        size = request.size // len(shares)
        sent |= {
            number: self._combiner.append(client, topic, number, [rows[index] for index in indexes], size)
            for number, indexes in shares.items()
        }
        outcomes = {number: _outcome(await future) for number, future in sent.items()}
        if len(outcomes) > 1:
            outcomes = refuse_beyond_rate(outcomes, request.size)
        return produce_reply(topic.name.encode(), shares, outcomes)

    async def _produce_once(
        self, client: UserClient, ticket: Ticket, rows: Sequence[Row], sent: dict[int, Appended]
    ) -> Frames:
        topic = await client.topic(ticket.topic, "write", partial(_fits, ticket, client))
        has_changed = not _fits(ticket, client, topic)
        if has_changed:
            ticket = await _carried_over(ticket, client, topic)
        if ticket.counter == COUNTER_MAX:
            following = await _new_ticket(client, topic, ticket.is_long)
        else:
            following = replace(ticket, counter=ticket.counter + 1, partitions=len(topic.partitions))
        shares = _shares(rows, ticket.partitions, ticket.producer_id)
        check_elected(topic, shares)
        batches = {number: [rows[index] for index in indexes] for number, indexes in shares.items()}
        replies = await append_with_ticket(client, topic, batches, ticket, sent)
        outcomes: dict[int, Outcome] = {}
        written = dict(ticket.written)
        lost: dict[int, int] = {}
        for number, reply in replies.items():
            if isinstance(reply, ProduceReply) and reply.duplicate:
                outcomes[number] = await self._compare(topic, number, reply.base_offset, batches[number])
            elif isinstance(reply, InvalidRecord | MessageTooLarge):  # a leader never refuses a batch that it has
                outcomes[number] = with_known_outcome(reply)
            else:
                outcomes[number] = _outcome(reply)
            if isinstance(reply, ProduceReply):
                last = written.pop(number, None)
                if last is not None and await self._has_lost(topic, number, last, reply):
                    lost[number] = last[0] - 1
                written[number] = reply.base_offset + len(batches[number]), reply.leader_epoch
        following = replace(following, written=dict(list(written.items())[-WRITTEN_MAX:]))
        notice = TopicChanged(_CHANGED) if has_changed else _loss(topic, lost)
        return produce_reply(format_token(following), shares, outcomes, notice)

    async def _has_lost(self, topic: Topic, partition: int, last: tuple[int, int], reply: ProduceReply) -> bool:
        """Returns whether a partition is known to lack the writer's previous batch."""
        end, epoch = last
        if reply.base_offset < end:
            return True
        if reply.leader_epoch == epoch:
            return False
        try:
            return await Reader(self._own, topic, partition).has_lost(end, epoch)
        except ZBrokerError as error:
            if not is_final(error):
                raise
            return False  # a port on a device may lack the right to read, and a new leader alone is no loss

    async def _compare(self, topic: Topic, partition: int, first: int, rows: Sequence[Row]) -> Outcome:
        """Returns the outcome of a duplicate. Its leader has compared only the number of records."""
        offset = first
        end = first + len(rows)
        stored: list[Record] = []
        cause = "they were deleted, compacted or damaged since"
        try:
            while offset < end:
                chunk = (await fetch_next(self._own, topic, partition, offset, 1)).decode()
                stored += [record for record in chunk.records if record.offset < end]
                offset = chunk.next_offset
        except ZBrokerError as error:
            if not is_final(error):
                return error
            cause = str(error)
        has_own_times = not stamps_records(topic)
        for record in stored:
            timestamp, *content = rows[record.offset - first]
            is_other_time = has_own_times and timestamp not in (None, record.timestamp)
            if is_other_time or content != [record.key, record.value, tuple(record.headers)]:
                return Conflict(_USED)
        if len(stored) == len(rows):
            return first
        return Conflict(
            f"records with this ticket were stored before, and cannot be compared ({cause}); unless the ticket was "
            "used for other records, these records are stored once",
            outcome_unknown=True,
        )


async def _new_ticket(client: UserClient, topic: Topic, is_long: bool) -> Ticket:
    reply = await client.run(ask(InitProducerId(), InitProducerIdReply))
    return Ticket(topic.name, topic.topic_id, client.cluster_id, len(topic.partitions), reply.producer_id, 0, is_long)


async def _carried_over(ticket: Ticket, client: UserClient, topic: Topic) -> Ticket:
    """Returns a ticket for a topic's successor. Every port finds the same, so a repeated request is stored once."""
    if ticket.producer_id < FIRST_UNIQUE_ID:  # it may be another writer's here
        return await _new_ticket(client, topic, ticket.is_long)
    count = len(topic.partitions)
    return replace(ticket, topic_id=topic.topic_id, cluster_id=client.cluster_id, partitions=count, written={})


def _loss(topic: Topic, lost: Mapping[int, int]) -> Diverged | None:
    """Returns the notice of lost records, given a lost offset of each partition."""
    if not lost:
        return None
    places = ", ".join(f"offset {offset} of {topic.name}/{number}" for number, offset in sorted(lost.items()))
    return Diverged(
        f"the cluster has lost earlier records of this writer, at least {places}, as after a start from an old disk "
        "image; see `zbroker cluster status`"
    )


def _fits(ticket: Ticket, client: UserClient, topic: Topic) -> bool:
    has_same_ids = ticket.topic_id == topic.topic_id and ticket.cluster_id == client.cluster_id
    return has_same_ids and ticket.partitions <= len(topic.partitions)


def _shares(rows: Sequence[Row], partitions: int, spread: int) -> dict[int, list[int]]:
    """Returns the indexes of each partition's records. `spread` chooses the partition for records without a key."""
    shares = defaultdict(list)
    for index, (_, key, _, _) in enumerate(rows):
        shares[spread % partitions if key is None else partition_of(key, partitions)].append(index)
    return shares


def _outcome(reply: ReplyOrError) -> Outcome:
    if isinstance(reply, ProduceReply):
        return reply.base_offset
    assert isinstance(reply, ZBrokerError)
    return Conflict(_USED) if isinstance(reply, ProducerFenced | OutOfOrderSequence) else reply


def refuse_beyond_rate(outcomes: dict[int, Outcome], size: int) -> dict[int, Outcome]:
    """Returns the outcomes of a request without a ticket, with final refusals if its user's rate is too low for it.

    After `again`, each repetition would store some of the batches once more, and never all batches.
    """
    rate = max(map(exceeded_rate, outcomes.values()))
    cost = max(size, REQUEST_BYTES * len(outcomes))
    wait_s = PRODUCE_TIMEOUT_MS / 2 / 1000
    is_partly_stored = any(isinstance(outcome, int) for outcome in outcomes.values())
    if not is_partly_stored or cost <= rate * wait_s:
        return outcomes
    advice = "write with a ticket, or send fewer records in a request"
    return {
        number: MessageTooLarge(f"{outcome}; {advice}") if exceeded_rate(outcome) else outcome
        for number, outcome in outcomes.items()
    }


def produce_reply(
    token: bytes,
    shares: Mapping[int, Sequence[int]],
    outcomes: Mapping[int, Outcome],
    notice: ZBrokerError | None = None,
) -> Frames:
    """Returns the reply for the outcomes of a request's batches. Raises the error for `again` or `error`."""
    errors = {number: outcome for number, outcome in outcomes.items() if isinstance(outcome, ZBrokerError)}
    if errors:
        return _incomplete_reply(token, shares, errors, [] if notice is None else [str(notice)])
    if notice is not None:
        return warning(token, notice.code, f"the records are stored, but {notice}")
    places = [b""] * sum(map(len, shares.values()))
    for number, first in outcomes.items():
        assert isinstance(first, int)
        for offset, index in enumerate(shares[number], first):
            places[index] = b"%d %d" % (number, offset)
    return [b"ok", token, *places]


def _incomplete_reply(
    token: bytes, shares: Mapping[int, Sequence[int]], errors: Mapping[int, ZBrokerError], notes: list[str]
) -> Frames:
    for error in errors.values():
        if not is_final(error):
            raise error
    refused = [number for number, error in errors.items() if not error.outcome_unknown]
    doubted = [number for number, error in errors.items() if error.outcome_unknown]
    if doubted:
        indexes = sorted(index for number in doubted for index in shares[number])
        notes = [f"the outcome of {_listed(indexes)} is not known: {errors[doubted[0]]}", *notes]
    if not refused:
        return warning(token, "outcome_unknown", "; ".join(notes))
    error = errors[refused[0]]
    cause = str(error)
    if misfits := error.details.get("indexes"):
        cause += f"; correct {_listed([shares[refused[0]][index] for index in misfits])}"
    if len(refused) == len(shares):
        raise type(error)(cause)
    indexes = sorted(index for number in refused for index in shares[number])
    sentence = "; ".join([f"stored all but {_listed(indexes)}: {cause}", *notes])
    return [*warning(token, error.code, sentence), " ".join(map(str, indexes)).encode()]


def _listed(indexes: Sequence[int]) -> str:
    if len(indexes) == 1:
        return f"the record at index {indexes[0]}"
    more = f" and {len(indexes) - INDEXES_SHOWN} more" if len(indexes) > INDEXES_SHOWN else ""
    return f"the records at indexes {', '.join(map(str, indexes[:INDEXES_SHOWN]))}{more}"
