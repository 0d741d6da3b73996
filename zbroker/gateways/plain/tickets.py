"""Gives out the *tickets* with which a writer at the plain port can repeat a request without storing it twice.

A ticket is a token with a producer id and a counter, which is the producer epoch of the request's batches. So a leader
recognizes a repeated request, whichever port has sent it. The client sends its ticket with a write, and gets the next
one in the reply. If the topic is restored or created again, the ticket is carried over to the new topic.
"""

from __future__ import annotations

from msgspec.structs import replace

from zbroker.client.admin.operations import ask
from zbroker.gateways.plain.client import UserClient
from zbroker.gateways.plain.tokens import COUNTER_MAX, Ticket
from zbroker.protocol.messages import InitProducerId, InitProducerIdReply, Topic
from zbroker.protocol.restored_writers import FIRST_UNIQUE_ID


async def new_ticket(client: UserClient, topic: Topic, is_long: bool) -> Ticket:
    """Returns a writer's first ticket."""
    producer_id = await _new_producer_id(client)
    return Ticket(topic.name, topic.topic_id, client.cluster_id, len(topic.partitions), producer_id, 0, is_long)


async def next_ticket(client: UserClient, ticket: Ticket) -> Ticket:
    """Returns the ticket for a writer's next request."""
    if ticket.counter == COUNTER_MAX:
        return replace(ticket, producer_id=await _new_producer_id(client), counter=0)
    return replace(ticket, counter=ticket.counter + 1)


def fits(ticket: Ticket, client: UserClient, topic: Topic) -> bool:
    """Returns whether a ticket is for a topic as it is now."""
    has_same_ids = ticket.topic_id == topic.topic_id and ticket.cluster_id == client.cluster_id
    return has_same_ids and ticket.partitions <= len(topic.partitions)


async def carried_over(ticket: Ticket, client: UserClient, topic: Topic) -> Ticket:
    """Returns a ticket for a topic's successor. Every port finds the same, so a repeated request is stored once."""
    if ticket.producer_id < FIRST_UNIQUE_ID:  # it may be another writer's here
        return await new_ticket(client, topic, ticket.is_long)
    count = len(topic.partitions)
    return replace(ticket, topic_id=topic.topic_id, cluster_id=client.cluster_id, partitions=count, written={})


async def _new_producer_id(client: UserClient) -> int:
    return (await client.run(ask(InitProducerId(), InitProducerIdReply))).producer_id
