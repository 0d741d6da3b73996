"""Turns one client's PUBLISH packets into records, and acknowledges each once its record is committed.

Acknowledgements leave in the order in which the messages came. The session remembers the packet ids of messages with
QoS 2, so that a repeated one is not stored again. A *simple* message has QoS 1 and no flags or properties, and takes a
shorter path.

A partition's writer pauses between batches, to save flushes. That would slow down a client that sends each message only
after the last acknowledgement. So a client earns *credit* by sending promptly after each acknowledgement, and with
enough credit its messages skip the pause.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from zbroker.gateways.mqtt.events import shown
from zbroker.gateways.mqtt.limits import Limits
from zbroker.gateways.mqtt.messages import CLIENT, PACKET, RECORD_BYTES, headers_of, record_size, value_of
from zbroker.gateways.mqtt.sessions.changes import Changes
from zbroker.gateways.mqtt.sessions.denials import Denials
from zbroker.gateways.mqtt.sessions.link import Link
from zbroker.gateways.mqtt.sessions.session import Session
from zbroker.gateways.mqtt.store.log import Log
from zbroker.gateways.mqtt.store.writer import Write, Writer
from zbroker.gateways.mqtt.wire import encoding
from zbroker.gateways.mqtt.wire.decoding import MQTT_5, PUBACK, PUBCOMP, PUBREC, Publish
from zbroker.gateways.mqtt.wire.properties import Property
from zbroker.gateways.mqtt.wire.reasons import Reason, Refusal, protocol_error

PROMPT_MS = 5
"""A client earns credit by sending sooner than this after its last acknowledgement, and loses it by sending later."""
URGENT_CREDIT_MS = 200
"""The credit from which a client's messages skip the writer's pause.

Earning it takes at least 40 messages in a row, so a device that reports a few values at a time causes no further
batches.
"""
CREDIT_MAX_MS = 400
_ACK_KINDS = {1: PUBACK, 2: PUBREC}
_PUBACK_HEAD = b"\x40\x02"


class Publishing:
    """The messages of one connection.

    Attributes:
        unacknowledged: in the order of their arrival, which is also that of their acknowledgements.
        on_progress: called once, when the next of them is acknowledged.
    """

    __slots__ = (
        "_acknowledged_at", "_aliases", "_changes", "_credit_ms", "_denials", "_limits", "_link", "_log", "_session",
        "on_progress", "unacknowledged",
    )  # fmt: skip

    def __init__(
        self, log: Log, changes: Changes, denials: Denials, limits: Limits, session: Session, link: Link
    ) -> None:
        self.unacknowledged: deque[Write] = deque()
        self.on_progress: Callable[[], None] | None = None
        self._log = log
        self._changes = changes
        self._denials = denials
        self._limits = limits
        self._session = session
        self._link = link
        self._aliases: dict[int, bytes] = {}
        self._acknowledged_at = 0
        self._credit_ms = 0

    def on_publish(self, packet: Publish, now: int) -> None:
        """Has a message stored, unless it is a repetition. Raises `Refusal`."""
        session = self._session
        if packet.properties and Property.TOPIC_ALIAS in packet.properties:
            packet.topic = self._resolve_alias(packet.properties[Property.TOPIC_ALIAS], packet.topic)
        if packet.qos == 2 and self._answer_repetition(packet.packet_id):
            return
        if not session.account.may("publish", packet.topic, session.key):
            self._refuse(packet, now)
            return
        write = self._write_of(packet, now)
        writer = self._log.writer_of[packet.topic]
        if write.size > writer.record_max:
            raise Refusal(
                Reason.TOO_LARGE,
                f"a message for {shown(packet.topic)} has {write.size:,} bytes, and the topic {writer.partition.topic} "
                f"takes {writer.record_max:,} (max_batch)",
            )
        self._await_receipt(packet, write)
        self._append(writer, write)
        if packet.retain or 2 * self._log.size > self._limits.uncommitted_bytes:
            self._log.origins.note(write, session.holder, is_retained=packet.retain)

    def take_simple(self, data: bytes, start: int, end: int, now: int) -> bool:
        """Has a simple message stored, from its packet's body. Returns False if the general path has to decide.

        That path also takes every packet that is malformed, forbidden or near a limit.
        """
        if end - start < 2:
            return False
        id_at = start + 2 + (data[start] << 8 | data[start + 1])
        payload_at = id_at + 2
        packet_id = data[id_at:payload_at]
        if self._link.version == MQTT_5:
            if payload_at >= end or data[payload_at]:  # the length of its properties
                return False
            payload_at += 1
        topic = data[start + 2 : id_at]
        log = self._log
        if payload_at > end or packet_id == b"\0\0" or not log.routing.topic_of[topic]:
            return False
        session = self._session
        writer = log.writer_of[topic]
        size = RECORD_BYTES + len(topic) + end - payload_at
        if (
            session.no_local_count or session.account.user.rate or size > writer.record_max
            or len(self.unacknowledged) >= self._limits.uncommitted_messages
            or 2 * (log.size + size) > self._limits.uncommitted_bytes
            or not session.account.may("publish", topic, session.key)
        ):  # fmt: skip
            return False
        self._append(writer, Write(now, topic, data[payload_at:end], (), size, self._on_done, _PUBACK_HEAD + packet_id))
        return True

    def on_release(self, packet_id: int) -> None:
        """Answers a PUBREL. After PUBCOMP, the client uses the packet id for a new message."""
        if packet_id in self._session.received:
            del self._session.received[packet_id]
            self._changes.send_when_saved(self._session, encoding.ack(PUBCOMP, packet_id))
        else:
            self._link.send(encoding.ack(PUBCOMP, packet_id, Reason.UNKNOWN_PACKET_ID, self._link.version))

    def _append(self, writer: Writer, write: Write) -> None:
        """Has a message written, without the writer's pause if the client only waits for its acknowledgements."""
        credit_ms = self._credit_ms + PROMPT_MS - (write.timestamp - self._acknowledged_at)
        if self.unacknowledged or credit_ms < 0:
            credit_ms = 0
        elif credit_ms >= URGENT_CREDIT_MS and not writer.is_urgent:
            writer.skip_pause()
        if credit_ms <= CREDIT_MAX_MS:
            self._credit_ms = credit_ms
        self.unacknowledged.append(write)
        self._log.append(writer, write, self._session.key)

    def _write_of(self, packet: Publish, now: int) -> Write:
        session = self._session
        qos = packet.qos
        ack = encoding.ack(_ACK_KINDS[qos], packet.packet_id) if qos else b""
        headers = headers_of(packet)
        if qos == 2 and session.expiry:  # so storing the message and remembering its id are one write
            headers += (CLIENT, session.token), (PACKET, b"%d" % packet.packet_id)
        elif session.no_local_count:
            headers += ((CLIENT, session.token),)
        value = value_of(packet)
        return Write(now, packet.topic, value, headers, record_size(packet.topic, value, headers), self._on_done, ack)

    def _resolve_alias(self, alias: int, topic: bytes) -> bytes:
        if not 1 <= alias <= self._limits.topic_aliases:
            raise Refusal(
                Reason.INVALID_ALIAS, f"found the topic alias {alias}, expected 1 to {self._limits.topic_aliases}"
            )
        if topic:
            self._aliases[alias] = topic
        elif alias not in self._aliases:
            raise protocol_error(f"the topic alias {alias} was not set on this connection")
        else:
            self._session.account.charge(len(self._aliases[alias]))
        return self._aliases[alias]

    def _answer_repetition(self, packet_id: int) -> bool:
        """Acknowledges a message with QoS 2 if the session has it already [MQTT-4.3.3-10]. Returns whether it has."""
        if packet_id in self._session.received:
            self._acknowledge_in_turn(encoding.ack(PUBREC, packet_id))
            return True
        first = self._session.arriving.get(packet_id)
        if first is None:
            return False
        first.on_done = self._on_done  # it may have come on an earlier connection
        self.unacknowledged.append(first)
        return True

    def _refuse(self, packet: Publish, now: int) -> None:
        """Answers a forbidden message. MQTT 3 has only an acknowledgement, for which the message has to be stored."""
        if packet.qos and self._link.version != MQTT_5:
            write = self._write_of(packet, now)
            self._await_receipt(packet, write)
            self.unacknowledged.append(write)
            self._denials.keep(self._session, write)
            return
        self._denials.drop(self._session, packet.topic)
        if packet.qos:
            kind = _ACK_KINDS[packet.qos]
            self._acknowledge_in_turn(encoding.ack(kind, packet.packet_id, Reason.NOT_AUTHORIZED, self._link.version))

    def _await_receipt(self, packet: Publish, write: Write) -> None:
        """Has the session remember a message with QoS 2, so that it recognises a repetition."""
        if packet.qos == 2:
            self._session.arriving[packet.packet_id] = write
            write.on_commit = partial(self._on_stored, packet.packet_id)

    def _acknowledge_in_turn(self, ack: bytes) -> None:
        answer = Write(0, b"", None, (), 0, ack=ack, is_done=True)
        self.unacknowledged.append(answer)
        self._on_done(answer)

    def _on_stored(self, packet_id: int) -> None:
        del self._session.arriving[packet_id]
        self._session.received[packet_id] = None
        self._changes.save_soon(self._session)

    def _on_done(self, done: Write) -> None:
        if done.error:
            arriving = self._session.arriving
            self._session.arriving = {packet_id: one for packet_id, one in arriving.items() if one is not done}
        waiting = self.unacknowledged
        link = self._link
        while waiting and waiting[0].is_done and link.is_open:
            write = waiting.popleft()
            if write.error:
                link.end(Refusal(Reason.TOO_LARGE, f"a message for {shown(write.key)} was refused: {write.error}"))
            elif write.ack:
                link.send_ahead(write.ack)
                self._acknowledged_at = self._log.acknowledged_at
        if self.on_progress is not None:
            on_progress, self.on_progress = self.on_progress, None
            on_progress()
