"""One connection to a broker of MQTT 5.

Version 5 is needed for three things: a broker says when it refuses a message, it sends retained messages only to a new
subscription, and a client chooses how many messages may wait for its acknowledgement.

Each connection has a paho client of its own, which the bridge's thread drives. So no acknowledgement of one connection
can reach the next, where the same number may stand for another message.

Paho's keep-alive is not used, since it gives up a connection whose ping waits behind a large message. Here a broker is
given up only when an answer is due and nothing moves in either direction.
"""

from __future__ import annotations

import os
import socket
import ssl
from collections.abc import Callable
from math import inf
from time import monotonic
from typing import Any

from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion, MQTTProtocolVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode

from zbroker.base.system.readiness import wait_until_ready
from zbroker.base.tcp_progress import TcpProgress
from zbroker.base.wait_reasons import Reason, reason_in
from zbroker.data.bridge.endpoint import TICK_S, Away, BridgeError, BridgeRun
from zbroker.data.bridge.reasons import place_of
from zbroker.data.bridge.settings import End, parse_mqtt

USER_VARIABLE, PASSWORD_VARIABLE = "ZBROKER_MQTT_USER", "ZBROKER_MQTT_PASSWORD"
KEEP_ALIVE_S = 120
"""What the broker is told. It is long, since a broker may count only whole packets as a sign of life."""
PING_INTERVAL_S = 15.0
"""Also the least time that a ping's answer may take without any progress."""
SESSION_EXPIRY_S = 0xFFFF_FFFF
"""MQTT's number for a session that never expires. The broker collects messages however long the bridge is away."""
WINDOW = 1000
"""The most messages that wait for an acknowledgement, in each direction."""

_PASSING = ("Server unavailable", "Server busy", "Quota exceeded", "Connection rate exceeded", "Unspecified error")
_CERTIFICATE_NOT_YET_VALID = 9
"""OpenSSL's `X509_V_ERR_CERT_NOT_YET_VALID`."""


class Connection:
    """One connection to a broker. Whatever raises `Away` has closed it.

    Args:
        session: the client id of a session that outlasts the connection; empty for none.

    Attributes:
        had_session: whether the broker still knew the client's id.
        limits: the properties with which the broker has accepted the connection.
        farewell: the reason that the broker has given for ending the connection; empty if it has given none.
        opened_at: a monotonic time.
    """

    def __init__(
        self, job: BridgeRun, end: End, session: str = "", on_message: Callable[..., None] | None = None
    ) -> None:
        self._job = job
        self._end = end
        self.had_session = False
        self.limits: Properties | None = None
        self.farewell = ""
        self._answer: ReasonCode | None = None
        self.client = Client(CallbackAPIVersion.VERSION2, session, protocol=MQTTProtocolVersion.MQTTv5, manual_ack=True)
        self.client.on_connect = self._on_connect
        self.client.on_disconnect = self._on_disconnect
        self.client.on_message = on_message
        self._connect(session)
        self._socket: Any = self.client.socket()
        if not isinstance(self._socket, socket.socket):
            raise self._why_closed()
        # Or small packets would wait for a delayed acknowledgement.
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._progress = TcpProgress(self._socket.fileno())
        self.opened_at = monotonic()
        self._used_at = self.opened_at
        """When the socket last gave or took bytes. It is all that is known of progress on some systems."""
        self._ping_at = inf
        self._unanswered_since = inf
        self.wait_for(lambda: self._answer is not None)
        self._ping_interval = min(PING_INTERVAL_S, getattr(self.limits, "ServerKeepAlive", 0) or inf)
        self._ping_at = monotonic() + self._ping_interval

    def _connect(self, session: str) -> None:
        client = self.client
        address = parse_mqtt(self._end.address)
        client.connect_timeout = self._job.settings.timeout
        client.max_inflight_messages = 0
        if user := address.user or os.environ.get(USER_VARIABLE):
            client.username_pw_set(user, address.password or os.environ.get(PASSWORD_VARIABLE))
        if address.tls:
            client.tls_set_context(ssl.create_default_context())
        wishes = Properties(PacketTypes.CONNECT)  # type: ignore[no-untyped-call]
        wishes.ReceiveMaximum = WINDOW
        if session:
            wishes.SessionExpiryInterval = SESSION_EXPIRY_S
        try:
            client.connect(address.host, address.port, KEEP_ALIVE_S, clean_start=not session, properties=wishes)
        except ssl.SSLCertVerificationError as error:
            if error.verify_code == _CERTIFICATE_NOT_YET_VALID:
                sentence = f"the certificate of {self._end} is not valid yet; this clock may not be set"
                raise Away(sentence, Reason("certificate", place_of(self._end))) from None
            raise BridgeError(
                f"the certificate of {self._end} is not trusted: {error.verify_message}; "
                "name the file of its authority in SSL_CERT_FILE"
            ) from None
        except OSError as error:
            reason = reason_in(str(error), place_of(self._end), "no_connection")
            raise Away(f"{self._end} cannot be reached: {error.strerror or error}", reason) from None

    def _on_connect(self, _client: Client, _data: Any, flags: Any, answer: ReasonCode, limits: Any) -> None:
        self.had_session = flags.session_present
        self._answer = answer
        self.limits = limits

    def _on_disconnect(self, _client: Client, _data: Any, flags: Any, reason: ReasonCode, _properties: Any) -> None:
        if flags.is_disconnect_packet_from_server:
            self.farewell = str(reason)

    def turn(self, timeout: float) -> bool:
        """Reads what arrives within the time, up to the end of a packet, and writes what is due. True if it read."""
        client = self.client
        if client.socket() is None:
            raise self._lost()
        readable = isinstance(self._socket, ssl.SSLSocket) and self._socket.pending() > 0
        writable = False
        if not readable:
            writers = [self._socket] if client.want_write() else []
            readers, writers = wait_until_ready([self._socket], writers, timeout)
            readable = bool(readers)
            writable = bool(writers)
        if (readable and client.loop_read()) or (client.want_write() and client.loop_write()):
            raise self._lost()
        now = monotonic()
        if readable:
            self._unanswered_since = inf
        if readable or writable:
            self._used_at = now
        elif self._unanswered_since < now:
            self._check_silence(self._unanswered_since, max(PING_INTERVAL_S, self._job.settings.timeout))
        if now >= self._ping_at:
            self._ping_at = now + self._ping_interval
            self._unanswered_since = min(self._unanswered_since, now)
            client._send_pingreq()  # paho has no public call for it
        return readable

    def read_waiting(self) -> None:
        """Reads the packets that have arrived, at most a window of them."""
        for _ in range(WINDOW):
            if not self.turn(0):
                return

    @property
    def moved_at(self) -> float:
        """The monotonic time at which the connection last carried more than pings, in either direction."""
        self._progress.update(monotonic())
        return max(self._progress.sent_at, self._progress.received_at)

    def _check_silence(self, asked_at: float, limit: float) -> None:
        now = monotonic()
        if now >= max(asked_at, self._used_at) + limit and now >= self.moved_at + limit:
            self.close()
            raise Away(f"{self._end} does not answer", Reason("no_answer", place_of(self._end)))

    def wait_for(self, answered: Callable[[], object]) -> None:
        """Waits for an answer. Raises `Away` when nothing has moved for the job's timeout."""
        asked_at = monotonic()
        while not answered():
            if not self.turn(TICK_S):
                self._check_silence(asked_at, self._job.settings.timeout)
            self._job.note_progress(self.moved_at)

    def unsubscribe(self, topic_filter: str) -> None:
        """Ends a subscription. Returns once all that the broker has sent before is read."""
        answered: list[int] = []
        self.client.on_unsubscribe = lambda _client, _data, number, *_: answered.append(number)
        _, asked = self.client.unsubscribe(topic_filter)
        self.wait_for(lambda: asked in answered)

    def _lost(self) -> Away | BridgeError:
        self.close()
        return self._why_closed()

    def _why_closed(self) -> Away | BridgeError:
        if self._answer is None or not self._answer.is_failure:
            reason = f" ({self.farewell})" if self.farewell else ""
            return Away(f"the connection to {self._end} has ended{reason}", Reason("closed", place_of(self._end)))
        refusal = f"{self._end} refuses the connection: {self._answer}"
        if str(self._answer) in _PASSING:
            return Away(refusal, Reason("not_ready", place_of(self._end)))
        if "protocol" in str(self._answer):
            return BridgeError(f"{refusal}; the bridge needs a broker with MQTT 5")
        return BridgeError(
            f"{refusal}; give a user and a password in the URL, or in {USER_VARIABLE} and {PASSWORD_VARIABLE}"
        )

    def end_session(self) -> None:
        """Closes the connection, and has the broker forget its session."""
        wishes = Properties(PacketTypes.DISCONNECT)  # type: ignore[no-untyped-call]
        wishes.SessionExpiryInterval = 0
        self.client.disconnect(ReasonCode(PacketTypes.DISCONNECT, "Normal disconnection"), wishes)
        self._socket.close()

    def close(self) -> None:
        self.client.disconnect()
        self._socket.close()
