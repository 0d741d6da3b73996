"""Encodes the active server's sessions, retained messages and positions as values of the snapshot.

`store.saver` decides when a key is written, and calls this for its value. `restoring` does the reverse after a
fail-over.
"""

from __future__ import annotations

from itertools import groupby
from operator import itemgetter

from zbroker.gateways.mqtt import snapshot
from zbroker.gateways.mqtt.holdings import Holder
from zbroker.gateways.mqtt.messages import Message
from zbroker.gateways.mqtt.sessions.backlog import RETAINED_SLOT
from zbroker.gateways.mqtt.sessions.parts import Parts
from zbroker.gateways.mqtt.sessions.session import Delivery, Session, Share, Subscription
from zbroker.gateways.mqtt.snapshot import (
    FORMAT,
    RETAINED_PREFIX,
    Offsets,
    Positions,
    SavedDelivery,
    SavedMessage,
    SavedSession,
    SavedSubscription,
)
from zbroker.shared.mqtt.routes import routed_topics
from zbroker.shared.refused_topics import original_topic


def encode_value(parts: Parts, key: bytes) -> bytes | None:
    """Returns the present value of a session's or a retained message's key; None if it has none."""
    if key.startswith(RETAINED_PREFIX):
        if (message := parts.retained.messages.get(key.removeprefix(RETAINED_PREFIX))) is None:
            return None
        holder = parts.retained.owners.holder_of(message.topic)
        return snapshot.encode(_saved_message(message, holder if holder[0] else None))
    session = parts.changes.saved.get(key)
    return None if session is None else snapshot.encode(_saved_session(parts, session))


def positions_of(parts: Parts) -> Positions:
    """Returns the present positions of the partitions that are routed, or belong to an era of former routes."""
    routing = parts.log.routing
    topics = routed_topics(routing.routes)
    positions = {}
    topic_ids = {}
    for name, (writer, follower) in parts.log.partitions.items():
        if original_topic(writer.partition.topic) in topics or any(name in era.ends for era in routing.eras):
            position = follower.position
            positions[name] = position.offset, position.fingerprint, position.since
            topic_ids[writer.partition.topic] = writer.partition.topic_id
    time = parts.clock.now() + parts.time_offset
    return Positions(
        format=FORMAT, positions=positions, routes=routing.routes, eras=routing.eras, time=time, topic_ids=topic_ids,
        erasures=dict(parts.erasure_ids),
    )  # fmt: skip


def _saved_message(message: Message, holder: Holder | None = None) -> SavedMessage:
    partition, offset = message.origin
    return SavedMessage(
        format=FORMAT, timestamp=message.timestamp, payload=message.payload, headers=message.headers,
        is_refused_will=message.is_refused_will, holder=holder, place=partition, offset=offset,
    )  # fmt: skip


def _saved_session(parts: Parts, session: Session) -> SavedSession:
    saved = SavedSession(
        format=FORMAT, expiry=session.expiry, keep_alive=session.keep_alive, will=session.will,
        time=parts.clock.now() + parts.time_offset, host=session.holder[1], connected_at=session.connected_at,
    )  # fmt: skip
    if session.absent_since is not None:
        saved.absent_since = session.absent_since + parts.time_offset
    if not session.expiry:
        return saved
    saved.token = session.token
    oldest = _oldest_waiting(session)
    saved.subscriptions = [_saved_subscription(session, oldest, *entry) for entry in session.subscriptions.items()]
    saved.received = list(session.received)
    saved.written = parts.log.written()
    # A member's messages with QoS 1 go back at a fail-over, so the shared subscription saves them.
    saved.in_flight = [_saved_delivery(*entry) for entry in session.in_flight.items() if not _is_lent(parts, entry[1])]
    saved.last_packet_id = session.last_packet_id
    lent = session.lent if isinstance(session, Share) else ()
    refs = [*lent, *(ref for ref in session.backlog.refs if ref != RETAINED_SLOT)]
    saved.backlog = [(partition, [offset for _, offset in run]) for partition, run in groupby(refs, itemgetter(0))]
    saved.behind = session.backlog.behind
    saved.positions = parts.log.applied()
    return saved


def _is_lent(parts: Parts, delivery: Delivery) -> bool:
    share = parts.subscriptions.shares.get(delivery.lender)
    return share is not None and delivery.ref in share.lent


def _oldest_waiting(session: Session) -> Offsets:
    return session.backlog.behind | dict(ref for ref in reversed(session.backlog.refs) if ref != RETAINED_SLOT)


def _saved_subscription(
    session: Session, oldest: Offsets, topic_filter: bytes, subscription: Subscription
) -> SavedSubscription:
    cursor = session.retained_cursors.get(topic_filter)
    starts = subscription.starts
    if starts is not None:  # a start matters only where an older message waits
        starts = {
            partition: starts[partition] for partition, offset in oldest.items() if offset < starts.get(partition, 0)
        } or None
    identifier = subscription.identifiers[0] if subscription.identifiers else 0
    return SavedSubscription(topic_filter, subscription.options, identifier, starts, cursor.after if cursor else None)


def _saved_delivery(packet_id: int, delivery: Delivery) -> SavedDelivery:
    content = delivery.content
    retained = None if content is None else (content.topic, _saved_message(content))
    return SavedDelivery(packet_id, delivery.qos, delivery.retain, delivery.identifiers, *delivery.ref, retained)
