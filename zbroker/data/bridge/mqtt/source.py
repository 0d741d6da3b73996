"""Implements the source `mqtt://`, which stores the messages of another MQTT broker in a topic.

The bridge has a lasting session at the broker, which keeps messages of QoS 1 while the bridge is away. The bridge
acknowledges a message of the session only once it is stored, set aside, or counted as dropped. So after a crash, the
broker sends the others again, and some may be stored twice.

The session's name comes from the cluster's id, so a bridge that starts before the cluster cannot use its session yet.
Until a node answers, a `StandIn` connection without a session listens instead, since the broker keeps no messages of
QoS 0. Its messages of QoS 1 should be in the session too. They are held as `Spares`, and stored only if the session
turns out to lack them.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections import Counter, deque
from math import inf
from time import monotonic
from typing import Any

from paho.mqtt.client import Client, MQTTMessage
from paho.mqtt.reasoncodes import ReasonCode
from paho.mqtt.subscribeoptions import SubscribeOptions

from zbroker.base.text import format_count
from zbroker.client.admin.admin import Admin
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.producer.delivery import Delivery
from zbroker.data.bridge.early_buffer import ENDED_EARLY, EarlyBuffer, KeptBy
from zbroker.data.bridge.endpoint import TICK_S, Away, BridgeError, BridgeRun
from zbroker.data.bridge.inbound.source import Source
from zbroker.data.bridge.inbound.topic_writer import TopicWriter
from zbroker.data.bridge.mqtt.circles import marks_as_headers
from zbroker.data.bridge.mqtt.connection import Connection
from zbroker.data.bridge.mqtt.redeliveries import Outcome, Redeliveries
from zbroker.data.bridge.mqtt.spares import Spares
from zbroker.data.bridge.set_aside.refused_messages import is_refusal
from zbroker.data.bridge.settings import parse_mqtt
from zbroker.errors import WaitTimedOut, ZBrokerError

STAND_IN_AFTER_S = 1.0
"""A cluster that runs answers sooner, and then no stand-in is needed."""
BACKLOG_PAUSE_S = 1.0
"""A broker that pauses for so long, and then answers a request with no message before it, has sent its backlog."""
SAVE_AFTER_S = 1.0
"""If a message is still unacknowledged after so long, the broker is made to save it; see `_have_broker_save`."""
BRIEF_S = 5.0
BRIEF_CONNECTIONS = 3
"""So many connections in a row that each end within `BRIEF_S` point to a second bridge. A broker may not say why."""


def session_name(cluster_id: str, topic: str, topic_filter: str) -> str:
    """Returns a bridge's client id: the same on every machine, in the 23 letters and digits that each broker takes."""
    digest = hashlib.sha256(f"{cluster_id} {topic} {topic_filter}".encode()).hexdigest()
    return f"zbroker{digest[:16]}"


def _is_unstored(delivery: Delivery) -> bool:
    """Returns whether a record has failed, other than by a refusal for which the writer sets it aside."""
    error = delivery.exception()
    return error is not None and not is_refusal(error)


def _kept_by(message: MQTTMessage) -> KeptBy:
    if message.retain:
        return "retained"
    return "session" if message.qos else "unkept"


def has_records(admin: Admin, topic: str) -> bool | None:
    """Returns whether a topic has ever had records, or None if a leader does not answer in time."""
    partitions = admin.describe_topic(topic).partitions
    if any(part.end_offset for part in partitions):
        return True
    unknown = [part.partition for part in partitions if part.end_offset is None]
    if not unknown:
        return False
    try:
        return any(admin.offsets(topic, "latest", unknown).values())  # this waits for an election
    except ZBrokerError:
        return None


def _subscribe(connection: Connection, topic_filter: str, *, wants_retained: bool) -> list[ReasonCode]:
    """Asks for a subscription, and returns the list that will get the broker's answer."""
    answers: list[ReasonCode] = []
    connection.client.on_subscribe = lambda _client, _data, _number, codes, _properties: answers.extend(codes)
    retained = SubscribeOptions.RETAIN_SEND_IF_NEW_SUB if wants_retained else SubscribeOptions.RETAIN_DO_NOT_SEND
    connection.client.subscribe(topic_filter, options=SubscribeOptions(qos=1, retainHandling=retained))
    return answers


class StandIn:
    """Listens without a session, and fills an `EarlyBuffer`.

    If the bridge turns out to have a session, the broker has kept the messages of QoS 1 there as well, and the retained
    messages are old. Then only the others are stored from the buffer, and those of QoS 1 become `Spares`.
    """

    def __init__(self, job: BridgeRun, topic_filter: str) -> None:
        self.buffer = EarlyBuffer(job)
        self.has_subscribed = False
        self._job = job
        self._filter = topic_filter
        self._connection: Connection | None = None
        self._begins_at = monotonic() + STAND_IN_AFTER_S
        # In a shared subscription it would take messages away from the session.
        self._is_possible = not topic_filter.startswith("$share/")
        self._overflow = 0
        """Messages that found the buffer full, and that a session would have."""

    def listen(self) -> bool:
        """See `Source.listen`."""
        if not self._is_possible or monotonic() < self._begins_at:
            return False
        try:
            if self._connection is None:
                self._open()
            elif self._connection.turn(TICK_S):
                self._connection.read_waiting()
        except Away:
            self._connection = None
            raise
        except BridgeError as error:  # the broker's rules may depend on the client id, and allow the session
            self.close()
            self._is_possible = False
            self._job.warn(f"messages of QoS 0 are lost until a node answers, since {error}")
        return True

    def _open(self) -> None:
        source = self._job.settings.source
        self._connection = connection = Connection(self._job, source, on_message=self._on_message)
        answers = _subscribe(connection, self._filter, wants_retained=not self.has_subscribed)
        connection.wait_for(lambda: answers)
        if answers[0].is_failure:
            raise BridgeError(f"{source} refuses the subscription: {answers[0]}")
        if not self.has_subscribed:
            self._job.say(f"the bridge listens to {source}, and keeps the messages until a node answers")
        self.has_subscribed = True

    def _on_message(self, client: Client, _data: Any, message: MQTTMessage) -> None:
        kept_by = _kept_by(message)
        if not self.buffer.is_full:
            self.buffer.add(message.topic.encode(), bytes(message.payload), marks_as_headers(message), kept_by)
        elif kept_by != "unkept":
            self._overflow += 1
        else:
            self._job.drop("the bridge's buffer is full, and no node has answered yet")
        client.ack(message.mid, message.qos)

    def finish(self, *, had_session: bool) -> Spares:
        """Stops listening. Leaves in the buffer what the session does not have, and returns what it should have."""
        if self._connection is not None:
            with contextlib.suppress(Away):
                self._connection.unsubscribe(self._filter)
        spares = Spares()
        if had_session:
            spares = Spares(one for one in self.buffer.messages if one.kept_by == "session")
            self.buffer.messages = deque(one for one in self.buffer.messages if one.kept_by == "unkept")
            self._overflow = 0
        self.close()
        return spares

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        if self._overflow:
            self._job.note_dropped(self._overflow, "the bridge's buffer was full before a node answered")
            messages = format_count(self._overflow, "message")
            self._job.warn(f"dropped {messages} that found the buffer full before a node answered")
            self._overflow = 0


class MqttSource(Source):
    """A message is acknowledged once its record is committed. Until then the broker keeps it."""

    _writer: TopicWriter
    _is_open = False

    def __init__(self, job: BridgeRun) -> None:
        self._job = job
        self._filter = parse_mqtt(job.settings.source.address).topic
        self._stand_in = StandIn(job, self._filter)
        self._spares = Spares()
        self._names: list[str] = []
        """The client ids under which the session is looked for. If it is not found, it begins under the last id."""
        self._topic_has_records: bool | None = None
        self._connection: Connection | None = None
        self._had_session: bool | None = None
        """What the broker said at the first connection."""
        self._has_subscribed = False
        self._answers: list[ReasonCode] = []
        self._brief_connections = 0
        self._save_at = inf
        self._unacknowledged: deque[tuple[MQTTMessage, Outcome]] = deque()
        self._redeliveries = Redeliveries()
        self._taken_over_at = 0.0
        self._unkept: deque[Delivery] = deque()
        """Records without an outcome whose messages the broker will not send again."""

    def listen(self) -> bool:
        return self._stand_in.listen()

    def ask_cluster(self, admin: Admin) -> None:
        topic = self._job.settings.sink.address
        cluster = admin.cluster()
        self._topic_has_records = has_records(admin, topic)
        # The session's name must survive a restore, so it uses the `origin`: the cluster's id before any restore. A
        # cluster that already had other topics keeps its own origin, and only the topic's ancestors name the first.
        origins = [ancestor.origin for ancestor in find_topic(admin, topic).ancestors]
        origin = next(filter(None, origins), cluster.origin)
        name = session_name(origin, topic, self._filter)
        self._names = [name]
        if cluster.id != origin:  # a bridge of version 0.4 names its session after the present id
            self._names += [session_name(cluster.id, topic, self._filter), name]

    def open(self, writer: TopicWriter) -> None:
        self._writer = writer
        self._is_open = True
        writer.full_warning = "further messages get late timestamps, and the broker may be dropping messages of QoS 0"

    def step(self) -> None:
        while self._unkept and self._unkept[0].done() and not _is_unstored(self._unkept[0]):
            self._unkept.popleft()
        try:
            if self._connection is None:
                self._connect()
                return
            if self._connection.turn(0 if self._unacknowledged else TICK_S):
                self._connection.read_waiting()
            self._acknowledge(self._connection)
            self._have_broker_save(self._connection)
            if self._spares:
                self._store_spares(self._connection)
            if monotonic() >= self._connection.opened_at + BRIEF_S:
                self._job.waits.on_success("away")
        except Away:
            self._look_for_rival()
            self._connection = None
            raise
        if self._answers:
            self._on_subscribed(self._answers.pop())

    # The session ---

    def _connect(self) -> None:
        self._redeliveries.expect(self._unacknowledged)
        self._unacknowledged.clear()
        self._connection = connection = self._find_session()
        if not connection.had_session:
            self._redeliveries.clear()
            self._warn_of_lost_session()
        if self._had_session is None:
            self._had_session = connection.had_session
            self._taken_over_at = monotonic()
        # The answer is not waited for: it comes behind the backlog, which must be acknowledged as it is stored.
        wants_retained = self._has_subscribed or not self._stand_in.has_subscribed
        self._answers = _subscribe(connection, self._filter, wants_retained=wants_retained)
        if connection.had_session:
            self._job.ready()
        elif self._stand_in.has_subscribed:
            connection.wait_for(lambda: self._answers)  # or messages would fall between the two subscriptions
        self._take_over()

    def _find_session(self) -> Connection:
        while True:
            connection = Connection(self._job, self._job.settings.source, self._names[0], self._on_message)
            if connection.had_session or len(self._names) == 1:
                del self._names[1:]
                return connection
            del self._names[0]
            connection.end_session()

    def _warn_of_lost_session(self) -> None:
        settings = self._job.settings
        if self._has_subscribed or self._had_session:
            self._job.warn(
                f"{settings.source} has forgotten the bridge's session, and with it the messages that were waiting"
            )
        elif self._had_session is None and self._topic_has_records is not False:
            has = "has" if self._topic_has_records else "may have"
            self._job.warn(
                f"{settings.source} has no session for this bridge, although {settings.sink} {has} records; if the "
                "bridge has run before, the messages since then are lost. See the broker's settings in "
                "docs/guides/mqtt-bridge.md"
            )

    def _on_subscribed(self, answer: ReasonCode) -> None:
        source = self._job.settings.source
        if answer.is_failure:
            raise BridgeError(f"{source} refuses the subscription: {answer}")
        if answer.value == 0:
            self._job.warn(f"{source} grants only QoS 0, so messages are lost whenever the bridge is away")
        self._has_subscribed = True
        self._job.ready()

    def _look_for_rival(self) -> None:
        """Warns if the connection that has just ended seems to be taken over by another bridge."""
        connection = self._connection
        if connection is None or monotonic() >= connection.opened_at + BRIEF_S:
            self._brief_connections = 0
        else:
            self._brief_connections += 1
        is_taken = connection is not None and connection.farewell == "Session taken over"
        if is_taken or self._brief_connections >= BRIEF_CONNECTIONS:
            self._job.warn_seldom(
                "rival",
                f"another bridge seems to use the same session at {self._job.settings.source}, so the two disconnect "
                "each other and store messages twice; run only one bridge for each filter and topic",
            )

    # Messages ---

    def _take_over(self) -> None:
        """Stores what the stand-in has received and the session has not."""
        if spares := self._stand_in.finish(had_session=bool(self._had_session)):
            self._spares = spares
        self._unkept.extend(self._writer.send_early(self._stand_in.buffer))

    def _store_spares(self, connection: Connection) -> None:
        """Stores the early messages that the session lacks, once its whole backlog has arrived."""
        has_paused = monotonic() >= self._spares.matched_at + BACKLOG_PAUSE_S
        if self._unacknowledged or (self._spares.has_caught_up and not has_paused):
            return
        connection.unsubscribe(self._names[0])  # no subscription: only its answer matters
        if self._unacknowledged:
            return
        self._spares.has_caught_up = True
        if not has_paused:
            return
        settings = self._job.settings
        is_checked = self._spares.discard_stored(settings, self._taken_over_at)
        messages = self._spares.take()
        if not messages:
            return
        count = format_count(len(messages), "message")
        problem = f"{settings.source} has dropped {count} from the bridge's session"
        if not is_checked:
            problem = (
                f"the session at {settings.source} lacks {count}, and the bridge cannot read {settings.sink} to see "
                "whether the broker dropped them or another bridge stored them"
            )
        self._job.warn(
            f"{problem}; the bridge stores them late, from its own buffer. See the broker's settings in "
            "docs/guides/mqtt-bridge.md"
        )
        self._stand_in.buffer.messages.extend(messages)
        self._unkept.extend(self._writer.send_early(self._stand_in.buffer))

    def _on_message(self, _client: Client, _data: Any, message: MQTTMessage) -> None:
        key = message.topic.encode()
        value = bytes(message.payload)
        outcome = self._redeliveries.take(message)
        is_new = outcome is None
        if outcome is None:
            outcome = self._writer.send(key, value, marks_as_headers(message))
        if message.qos:
            self._unacknowledged.append((message, outcome))
            self._save_at = min(self._save_at, monotonic() + SAVE_AFTER_S)
            if is_new and self._spares:
                self._spares.discard(key, value)
        elif isinstance(outcome, Delivery):
            self._unkept.append(outcome)

    def _acknowledge(self, connection: Connection) -> None:
        """In the order of arrival, as MQTT demands. Waits a tick for the first one."""
        waiting, timeout = self._unacknowledged, TICK_S
        with contextlib.suppress(WaitTimedOut):
            while waiting:
                message, outcome = waiting[0]
                error = outcome.exception(timeout) if isinstance(outcome, Delivery) else outcome
                if error is not None and not is_refusal(error):
                    raise error
                if error is not None and not self._writer.has_set_aside():
                    return
                connection.client.ack(message.mid, 1)
                waiting.popleft()
                timeout = 0

    def _have_broker_save(self, connection: Connection) -> None:
        """Makes Mosquitto save the messages that wait for the cluster, or a power cut would lose them.

        Its `autosave_on_changes` does not count a message that it has sent at once, but it counts any UNSUBSCRIBE.
        """
        if monotonic() >= self._save_at:
            self._save_at = inf
            if self._unacknowledged:
                connection.client.unsubscribe(self._names[0])

    def finish(self) -> None:
        self._take_over()
        connection = self._connection
        with contextlib.suppress(Away):
            if connection is not None:
                connection.read_waiting()
        self._writer.flush()
        with contextlib.suppress(Away):
            if connection is not None:
                self._acknowledge(connection)
                # A socket that is closed with unread messages is reset, and the broker may miss the acknowledgements.
                connection.client.on_message = lambda *_: None
                connection.unsubscribe(self._names[0])  # no subscription: only its answer matters

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._stand_in.close()
        early = self._stand_in.buffer
        may_be_kept = self._had_session is None and any(message.kept_by != "unkept" for message in early.messages)
        early.give_up()
        if may_be_kept:
            self._job.warn("if the bridge has run before, its session at the broker still has those of QoS 1")
        self._job.note_dropped(sum(1 for delivery in self._unkept if _is_unstored(delivery)), ENDED_EARLY)
        if self._is_open:
            refused = Counter((one.key, one.value) for one in self._writer.unstored_refused)
            # The broker sends those again that have no acknowledgement.
            refused.subtract((one.topic.encode(), bytes(one.payload)) for one, _ in self._unacknowledged)
            self._job.note_dropped((+refused).total(), ENDED_EARLY)
