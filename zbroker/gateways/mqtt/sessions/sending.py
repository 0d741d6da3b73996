"""Sends messages to a client as PUBLISH packets, and follows each until the client has acknowledged it.

A message with QoS 1 or 2 stays in the session's `in_flight` under its packet id, and is sent again after a
reconnection. The steps of QoS 2 leave only once the session is saved, so that a fail-over cannot deliver the message
twice. A shared subscription only *lends* a message with QoS 1 to a member, and gets it back if the member leaves
without acknowledging it.
"""

from __future__ import annotations

from collections.abc import Mapping
from struct import iter_unpack

from zbroker.client.records import Record
from zbroker.gateways.mqtt.events import Events, shown
from zbroker.gateways.mqtt.interfaces import Host
from zbroker.gateways.mqtt.messages import Message, properties_of
from zbroker.gateways.mqtt.sessions.changes import Changes
from zbroker.gateways.mqtt.sessions.session import RELEASED, Delivery, Session, Share, Subscription
from zbroker.gateways.mqtt.wire import encoding
from zbroker.gateways.mqtt.wire.decoding import (
    MQTT_5,
    PUBACK,
    PUBREC,
    PUBREL,
    QOS_BITS,
    RETAIN_AS_PUBLISHED,
    SIMPLE_PUBACK,
)
from zbroker.gateways.mqtt.wire.reasons import Reason, protocol_error

Form = tuple[bytes, bytes, Delivery]
"""A PUBLISH before and behind its packet id. It is encoded once for all subscribers that ask for the same."""


def delivery_of(message: Message, subscription: Subscription, lender: bytes = b"") -> Delivery:
    """Returns how a subscription gets a message that is not sent as a retained one."""
    granted = subscription.options & QOS_BITS
    qos = granted if granted < message.qos else message.qos
    retain = message.retain and bool(subscription.options & RETAIN_AS_PUBLISHED)  # [MQTT-3.3.1-12]
    # With QoS 2, no other member of a shared subscription may get the message later [MQTT-4.8.2-5].
    return Delivery(message.ref, qos, retain, subscription.identifiers, None, lender if qos == 1 else b"")


class Sending:
    """The packets of deliveries. Its callers see to it that a client has room."""

    def __init__(self, host: Host, changes: Changes, shares: Mapping[bytes, Share], events: Events) -> None:
        self._host = host
        self._changes = changes
        self._shares = shares
        self._events = events

    def form_of(self, message: Message, delivery: Delivery, version: int, is_repeated: bool = False) -> Form:
        """Encodes a PUBLISH."""
        properties = None
        if version == MQTT_5:
            has_any = message.headers or delivery.identifiers
            properties = properties_of(message, delivery.identifiers, self._host.wall_clock()) if has_any else b""
        head, tail = encoding.publish_parts(
            message.topic, message.payload, delivery.qos, delivery.retain, properties, is_repeated
        )
        return head, tail, delivery

    def send(self, session: Session, message: Message, form: Form, share: Share | None = None) -> bool:
        """Sends a message for the first time. Returns False if the client does not take its size."""
        link = session.link
        assert link is not None
        head, tail, delivery = form
        if not delivery.qos:
            packet = head + tail
        else:
            packet_id = session.new_packet_id()
            packet = b"".join((head, packet_id.to_bytes(2), tail))
        if len(packet) > link.packet_max:  # it is dropped, and counts as sent [MQTT-3.1.2-25]
            self._on_too_large(session, message, len(packet))
            return False
        self._events.delivered += 1
        if delivery.qos:
            session.in_flight[packet_id] = delivery
            if delivery.content is not None:
                session.content_bytes += message.size
            if session.expiry:
                self._changes.saver.changed[session.key] = None
        if delivery.qos == 2:  # or a successor would send the message under another packet id
            self._changes.send_when_saved(session, packet, *(() if share is None else (share,)))
        else:
            link.send(packet)
        return True

    def send_simple(self, session: Session, subscription: Subscription, partition: str, record: Record) -> bool:
        """Sends a record without headers to a client that has room. Returns False if the general path has to decide."""
        link = session.link
        if (
            link is None or session.is_waiting or subscription.identifiers or not subscription.options & QOS_BITS
            or link.unsent >= link.unsent_max or len(session.in_flight) >= link.window
        ):  # fmt: skip
            return False
        properties = b"" if link.version == MQTT_5 else None
        head, tail = encoding.publish_parts(record.key, record.value or b"", 1, False, properties)
        if len(head) + 2 + len(tail) > link.packet_max:
            return False
        packet_id = session.new_packet_id()
        session.in_flight[packet_id] = Delivery((partition, record.offset), 1)
        if session.expiry:
            self._changes.saver.changed[session.key] = None
        self._events.delivered += 1
        link.send(head + packet_id.to_bytes(2) + tail)
        return True

    def repeat(self, session: Session, packet_id: int, message: Message | None) -> None:
        """Sends a message again after a reconnection. None stands for one that cannot be sent any more."""
        link = session.link
        assert link is not None
        del session.to_repeat[packet_id]
        delivery = session.in_flight[packet_id]
        if message is not None:
            head, tail, _ = self.form_of(message, delivery, link.version, is_repeated=True)
            packet = head + packet_id.to_bytes(2) + tail
            if len(packet) <= link.packet_max:
                link.send(packet)
                return
            self._on_too_large(session, message, len(packet))
        self._settle(session, packet_id)
        if delivery.qos == 2:  # the client may hold the packet id, and would drop the next message with it
            self._release(session, packet_id)

    def on_connected(self, session: Session) -> None:
        """Repeats the PUBRELs of a session, and has its unacknowledged messages repeated."""
        assert session.link is not None
        session.to_repeat = {}
        for packet_id, delivery in session.in_flight.items():
            if delivery is RELEASED:
                session.link.send(encoding.ack(PUBREL, packet_id))
            else:
                session.to_repeat[packet_id] = None

    def on_ack(self, session: Session, kind: int, packet_id: int, reason: int) -> None:
        """Takes a PUBACK, PUBREC or PUBCOMP. Raises `Refusal` if it is not the next step of its message."""
        delivery = session.in_flight.get(packet_id)
        if delivery is None:
            if kind == PUBREC and reason < Reason.FAILURE:
                assert session.link is not None
                session.link.send(encoding.ack(PUBREL, packet_id, Reason.UNKNOWN_PACKET_ID, session.link.version))
            return
        if kind == PUBACK:
            is_expected = delivery.qos == 1
        else:
            is_expected = delivery is RELEASED or (kind == PUBREC and delivery.qos == 2)
        if not is_expected:
            raise protocol_error(f"the acknowledgement of packet {packet_id} does not fit that message's QoS")
        self._settle(session, packet_id)
        if kind == PUBREC and reason < Reason.FAILURE:  # a failure ends the delivery too [MQTT-4.4.0-2]
            self._release(session, packet_id)

    def take_simple_acks(self, session: Session, data: bytes, at: int) -> int:
        """Takes the PUBACKs from a position on that only end their deliveries. Returns how many bytes they have."""
        if session.to_repeat:
            return 0
        in_flight = session.in_flight
        before = len(in_flight)
        end = len(data) - (len(data) - at) % 4
        for first, length, packet_id in iter_unpack(">BBH", memoryview(data)[at:end]):
            if first != SIMPLE_PUBACK or length != 2 or (delivery := in_flight.get(packet_id)) is None:
                break
            if delivery.qos != 1 or delivery.content is not None or delivery.lender:
                break
            del in_flight[packet_id]
        if count := before - len(in_flight):
            self._changes.save_soon(session)
        return 4 * count

    def give_back(self, session: Session) -> list[Share]:
        """Gives a leaving member's unacknowledged messages of QoS 1 back. Returns their shared subscriptions."""
        lenders: dict[Share, None] = {}
        for packet_id, delivery in reversed(list(session.in_flight.items())):
            share = self._shares.get(delivery.lender)
            if share is not None and delivery.ref in share.lent:
                self._settle(session, packet_id)
                share.backlog.refs.appendleft(delivery.ref)
                share.is_waiting = True
                lenders[share] = None
        return list(lenders)

    def _settle(self, session: Session, packet_id: int) -> None:
        delivery = session.in_flight.pop(packet_id)
        if session.to_repeat:
            session.to_repeat.pop(packet_id, None)
        if delivery.content is not None:
            session.content_bytes -= delivery.content.size
        if delivery.lender and (share := self._shares.get(delivery.lender)) is not None:
            share.lent.pop(delivery.ref, None)
            self._changes.save_soon(share)
        if session.expiry:
            self._changes.saver.changed[session.key] = None

    def _release(self, session: Session, packet_id: int) -> None:
        session.in_flight[packet_id] = RELEASED
        self._changes.send_when_saved(session, encoding.ack(PUBREL, packet_id))

    def _on_too_large(self, session: Session, message: Message, size: int) -> None:
        assert session.link is not None
        sentence = (
            f"{session} does not get a message for {shown(message.topic)}: it has {size:,} bytes, and the client's "
            f"Maximum Packet Size is {session.link.packet_max:,}"
        )
        self._events.on_dropped("too_large", session.key, sentence)
