"""MQTT 5 as a source and as a sink, with QoS 1.

Version 5 is needed for three things: a broker says when it refuses a message, it sends retained messages only to a new
subscription, and a client chooses how many messages may wait for its acknowledgement.

Each connection has a paho client of its own, which the bridge's thread drives. So no acknowledgement of one connection
can reach the next, where the same number may stand for another message.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import select
import socket
import ssl
from collections import deque
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Any

from paho.mqtt.client import Client, MQTTMessage
from paho.mqtt.enums import CallbackAPIVersion, MQTTErrorCode, MQTTProtocolVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode
from paho.mqtt.subscribeoptions import SubscribeOptions

from zbroker import Delivery, Record
from zbroker.bridge.endpoint import TICK_S, Away, BridgeError, Job, Sink, Source
from zbroker.bridge.settings import End, parse_mqtt
from zbroker.bridge.topic_writer import TopicWriter
from zbroker.errors import MessageTooLarge, WaitTimedOut, ZBrokerError

USER_VARIABLE, PASSWORD_VARIABLE = "ZBROKER_MQTT_USER", "ZBROKER_MQTT_PASSWORD"
KEEP_ALIVE_S = 15
SESSION_EXPIRY_S = 7 * 86_400
"""How long the broker collects messages for a bridge that is away."""
WINDOW = 1000
"""The most messages that wait for an acknowledgement, in each direction."""
TOPIC_BYTES_MAX = 65_535
PACKET_OVERHEAD = 10
"""The most bytes of a PUBLISH besides its topic and payload."""

_PASSING = ("Server unavailable", "Server busy", "Quota exceeded", "Connection rate exceeded", "Unspecified error")
_PLANE_ENDS = "".join(chr(plane << 16 | last) for plane in range(17) for last in (0xFFFE, 0xFFFF))
_NOT_IN_A_TOPIC = re.compile(f"[+#\0-\x1f\x7f-\x9f\ufdd0-\ufdef{_PLANE_ENDS}]")


class Connection:
    """One connection to a broker. Whatever raises `Away` has closed it.

    Attributes:
        had_session: whether the broker still knew the client's id.
        limits: the properties with which the broker has accepted the connection.
    """

    def __init__(self, job: Job, end: End, client_id: str = "", on_message: Callable[..., None] | None = None) -> None:
        address = parse_mqtt(end.address)
        self._job, self._end = job, end
        self.had_session = False
        self.limits: Properties | None = None
        self._answer: ReasonCode | None = None
        self._farewell = ""
        self.client = client = Client(
            CallbackAPIVersion.VERSION2, client_id, protocol=MQTTProtocolVersion.MQTTv5, manual_ack=True
        )
        client.on_connect, client.on_disconnect, client.on_message = self._on_connect, self._on_disconnect, on_message
        client.connect_timeout = job.settings.timeout
        client.max_inflight_messages = 0
        if user := address.user or os.environ.get(USER_VARIABLE):
            client.username_pw_set(user, address.password or os.environ.get(PASSWORD_VARIABLE))
        if address.tls:
            client.tls_set_context(ssl.create_default_context())
        wishes = Properties(PacketTypes.CONNECT)  # type: ignore[no-untyped-call]
        if client_id:
            wishes.SessionExpiryInterval, wishes.ReceiveMaximum = SESSION_EXPIRY_S, WINDOW
        try:
            client.connect(address.host, address.port, KEEP_ALIVE_S, clean_start=not client_id, properties=wishes)
        except ssl.SSLCertVerificationError as error:
            raise BridgeError(
                f"the certificate of {end} is not trusted: {error.verify_message}; "
                "name the file of its authority in SSL_CERT_FILE"
            ) from None
        except OSError as error:
            raise Away(f"{end} cannot be reached: {error.strerror or error}") from None
        self._socket: Any = client.socket()
        if isinstance(self._socket, socket.socket):  # or small packets would wait for a delayed acknowledgement
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.wait_for(lambda: self._answer is not None)

    def _on_connect(self, _client: Client, _data: Any, flags: Any, answer: ReasonCode, limits: Any) -> None:
        self.had_session, self._answer, self.limits = flags.session_present, answer, limits

    def _on_disconnect(self, _client: Client, _data: Any, flags: Any, reason: ReasonCode, _properties: Any) -> None:
        self._farewell = f" ({reason})" if flags.is_disconnect_packet_from_server else ""

    def turn(self, timeout: float) -> bool:
        """Reads at least one packet if there is one within the time, and writes what is due. True if there was one."""
        client, readable = self.client, False
        if client.socket() is not None:
            readable = isinstance(self._socket, ssl.SSLSocket) and self._socket.pending() > 0
            writers = [self._socket] if client.want_write() else []
            readable = readable or bool(select.select([self._socket], writers, [], timeout)[0])
        failed = (readable and client.loop_read()) or (client.want_write() and client.loop_write())
        if failed or client.loop_misc() != MQTTErrorCode.MQTT_ERR_SUCCESS:
            self.close()
            raise self._why_closed()
        return readable

    def _why_closed(self) -> Away | BridgeError:
        if self._answer is None or not self._answer.is_failure:
            return Away(f"the connection to {self._end} has ended{self._farewell}")
        refusal = f"{self._end} refuses the connection: {self._answer}"
        if str(self._answer) in _PASSING:
            return Away(refusal)
        if "protocol" in str(self._answer):
            return BridgeError(f"{refusal}; the bridge needs a broker with MQTT 5")
        return BridgeError(
            f"{refusal}; give a user and a password in the URL, or in {USER_VARIABLE} and {PASSWORD_VARIABLE}"
        )

    def wait_for(self, answered: Callable[[], object]) -> None:
        deadline = monotonic() + self._job.time_left
        while not answered():
            if monotonic() >= deadline:
                self.close()
                raise Away(f"{self._end} does not answer")
            self.turn(TICK_S)

    def close(self) -> None:
        self.client.disconnect()
        if self._socket is not None:
            self._socket.close()


class MqttSource(Source):
    """A message is acknowledged once its record is committed. Until then the broker keeps it."""

    def __init__(self, job: Job, writer: TopicWriter, cluster_id: str) -> None:
        self._job = job
        self._writer = writer
        self._filter = parse_mqtt(job.settings.source.address).topic
        # The same bridge has the same id on every machine, in the 23 letters and digits that each broker takes.
        name = f"{cluster_id} {job.settings.sink.address} {self._filter}"
        self._client_id = f"zbroker{hashlib.sha256(name.encode()).hexdigest()[:16]}"
        self._connection: Connection | None = None
        self._has_subscribed = False
        self._unacknowledged: deque[tuple[int, Delivery | ZBrokerError]] = deque()

    def open(self) -> None:
        source = self._job.settings.source
        self._unacknowledged.clear()  # the broker sends them again
        connection = Connection(self._job, source, self._client_id, self._on_message)
        if self._has_subscribed and not connection.had_session:
            self._job.warn(f"{source} has forgotten the bridge's session, and with it the messages that were waiting")
        answers: list[ReasonCode] = []
        connection.client.on_subscribe = lambda _client, _data, _number, codes, _properties: answers.extend(codes)
        only_if_new = SubscribeOptions.RETAIN_SEND_IF_NEW_SUB
        connection.client.subscribe(self._filter, options=SubscribeOptions(qos=1, retainHandling=only_if_new))
        connection.wait_for(lambda: answers)
        self._connection, self._has_subscribed = connection, True
        if answers[0].is_failure:
            raise BridgeError(f"{source} refuses the subscription: {answers[0]}")
        if answers[0].value == 0:
            self._job.warn(f"{source} grants only QoS 0, so messages are lost whenever the bridge is away")

    def _on_message(self, _client: Client, _data: Any, message: MQTTMessage) -> None:
        outcome = self._writer.send(message.topic.encode(), bytes(message.payload))
        if message.qos:
            self._unacknowledged.append((message.mid, outcome))

    def step(self) -> None:
        if self._connection is None:
            self.open()
            return
        try:
            if self._connection.turn(0 if self._unacknowledged else TICK_S):
                self._receive(self._connection)
            self._acknowledge(self._connection)
        except Away:
            self._connection = None
            raise

    def _receive(self, connection: Connection) -> None:
        for _ in range(WINDOW):
            if not connection.turn(0):
                return

    def _acknowledge(self, connection: Connection) -> None:
        """In the order of arrival, as MQTT demands. Waits a tick for the first one."""
        waiting, timeout = self._unacknowledged, TICK_S
        with contextlib.suppress(WaitTimedOut):
            while waiting:
                number, outcome = waiting[0]
                error = outcome.exception(timeout) if isinstance(outcome, Delivery) else None
                if error is not None and not isinstance(error, MessageTooLarge):
                    raise error
                connection.client.ack(number, 1)
                waiting.popleft()
                timeout = 0

    def finish(self) -> None:
        connection = self._connection
        with contextlib.suppress(Away):
            if connection is not None:
                self._receive(connection)
        self._writer.flush()
        with contextlib.suppress(Away):
            if connection is not None:
                self._acknowledge(connection)
                # A socket that is closed with unread messages is reset, and the broker may miss the acknowledgements.
                connection.client.on_message = None
                confirmed: list[object] = []
                connection.client.on_unsubscribe = lambda *_: confirmed.append(True)
                connection.client.unsubscribe(self._client_id)  # no subscription: only its answer matters
                connection.wait_for(lambda: confirmed)

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()


def _place(record: Record) -> str:
    return f"offset {record.offset} of {record.topic}/{record.partition}"


class MqttSink(Sink):
    """A record is done with once the broker has acknowledged it."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._template = parse_mqtt(job.settings.sink.address).topic
        self._connection: Connection | None = None
        self._sent: deque[int | str] = deque()
        """For each record in flight: the number of its message, or why it has none."""
        self._answers: dict[int, ReasonCode] = {}
        self._suspects = 0
        """How many records go one at a time, since a connection ended while they were in flight. A broker may end it
        for a message that it dislikes, and those before that one would be repeated at each attempt."""

    def open(self, _topics: Sequence[str]) -> None:
        self._connection = Connection(self._job, self._job.settings.sink)
        self._connection.client.on_publish = self._on_publish
        if getattr(self._connection.limits, "MaximumQoS", 1) == 0:
            self.close()
            raise BridgeError(
                f"{self._job.settings.sink} takes only QoS 0; the bridge needs a broker that allows QoS 1"
            )

    def _on_publish(self, _client: Client, _data: Any, number: int, answer: ReasonCode, _properties: Any) -> None:
        self._answers[number] = answer

    def write(self, records: Sequence[Record]) -> int:
        if self._connection is None:
            self.open(())
        assert self._connection is not None
        window = min(WINDOW, getattr(self._connection.limits, "ReceiveMaximum", WINDOW))
        for record in records[len(self._sent) : 1 if self._suspects else window]:
            self._sent.append(self._publish(self._connection, record))
        sent = len(self._sent)
        try:
            self._turn(TICK_S if isinstance(self._sent[0], int) else 0)
        except Away:
            if self._suspects:
                self._job.warn_seldom(
                    "suspect",
                    f"{self._job.settings.sink} has ended the connection at {_place(records[0])}; if that goes on, "
                    "the broker's log may say what it has against that message's topic or size",
                )
            self._suspects = max(self._suspects, sent)
            raise
        done = 0
        while self._sent and (isinstance(first := self._sent[0], str) or first in self._answers):
            place = _place(records[done])
            if isinstance(first, str):
                self._job.drop(f"{place} {first}")
            elif (answer := self._answers[first]).is_failure:
                if done:
                    break  # those before it are done with
                raise BridgeError(f"{self._job.settings.sink} refuses {place}: {answer}")
            else:
                del self._answers[first]
                self._job.messages += 1
            self._sent.popleft()
            done += 1
        self.in_flight, self._suspects = len(self._sent), max(0, self._suspects - done)
        return done

    def _publish(self, connection: Connection, record: Record) -> int | str:
        topic, payload = self._template.replace("{topic}", record.topic), record.value or b""
        if "{key}" in topic:
            if not record.key:
                return "has no key"
            try:
                topic = topic.replace("{key}", record.key.decode())
            except UnicodeDecodeError:
                return "has a key that is no text"
        size = len(topic.encode())
        # A broker would end the connection at each attempt.
        if _NOT_IN_A_TOPIC.search(topic) or size > TOPIC_BYTES_MAX:
            return f"has a key that makes no MQTT topic: {topic[:80]!r}"
        limit = getattr(connection.limits, "MaximumPacketSize", None)
        if limit is not None and size + len(payload) + PACKET_OVERHEAD > limit:
            return f"is larger than the {limit} bytes that the broker takes"
        return connection.client.publish(topic, payload, qos=1).mid

    def _turn(self, timeout: float) -> None:
        assert self._connection is not None
        try:
            self._connection.turn(timeout)
        except Away:
            self.close()
            raise

    def idle(self) -> None:
        if self._connection is not None:
            self._turn(0)

    def close(self) -> bool:
        if self._connection is not None:
            self._connection.close()
        self._connection, self.in_flight = None, 0
        self._sent.clear()
        self._answers.clear()
        return True
