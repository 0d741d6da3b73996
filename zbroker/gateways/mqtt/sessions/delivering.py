"""Delivers committed records to the sessions that subscribe to their MQTT topics.

A connected client with room gets a message at once. Otherwise the message goes into the session's backlog, which is
drained when the client has room again. The order is kept: a session first gets its unacknowledged messages again, then
its backlog, and only then new messages as they come.

A session's `link` is its client's connection, and None while the client is absent. A client has *room* if its link has
few unsent bytes and, for QoS 1 and 2, fewer unacknowledged messages than its `window`. A `Form` is a message encoded
for sending, which subscribers with equal options share.

A backlog lists only partitions and offsets (`refs`), and the messages are loaded from the log when they are due. The
list is limited. With a limit of 2, messages at the offsets 10, 14, 15 and 20 leave 10 and 14 *listed*, and 15 in
`behind`, from where the session later reads the log itself. Messages with QoS 0 are not kept for an absent client. For
a slow client, they are listed as `overflow`, and dropped beyond a limit of bytes. `RETAINED_SLOT` stands in the list
for the retained messages of a new subscription, which `Listing` finds step by step.

A `Share` is a shared subscription, with a backlog of its own. It *lends* each message with QoS 1 to one member, and
gets it back if that member leaves without acknowledging it.

A record is delivered only if it lies in the topic to which its key is routed, or is a refused will. Otherwise the right
to write any one topic would be enough to send commands to all devices. After `turn_deliveries` deliveries, further new
records wait for the next turn, so that a large fan-out does not stop the server's heartbeats.
"""

from __future__ import annotations

from math import inf

from zbroker.client.records import Record
from zbroker.gateways.mqtt.clock import RunClock
from zbroker.gateways.mqtt.events import shown
from zbroker.gateways.mqtt.limits import Limits
from zbroker.gateways.mqtt.messages import CLIENT, ERASED, NO_REF, Message, Ref, message_of
from zbroker.gateways.mqtt.sessions.backlog import RETAINED_SLOT
from zbroker.gateways.mqtt.sessions.changes import Changes
from zbroker.gateways.mqtt.sessions.history import History, sent_at
from zbroker.gateways.mqtt.sessions.listing import Listing
from zbroker.gateways.mqtt.sessions.loading import Loading
from zbroker.gateways.mqtt.sessions.retained import Retained
from zbroker.gateways.mqtt.sessions.sending import Form, Sending, delivery_of
from zbroker.gateways.mqtt.sessions.session import Delivery, RetainedCursor, Session, Share, Subscription
from zbroker.gateways.mqtt.sessions.tree import Targets, Tree
from zbroker.gateways.mqtt.store.log import Log
from zbroker.gateways.mqtt.wire.decoding import QOS_BITS
from zbroker.shared.mqtt.routes import DEFAULT_TOPIC
from zbroker.shared.refused_topics import original_topic


class Delivering:
    """Matches records with sessions, and drains the backlogs."""

    def __init__(
        self, log: Log, tree: Tree, retained: Retained, sending: Sending, changes: Changes, history: History,
        clock: RunClock, limits: Limits,
    ) -> None:  # fmt: skip
        self._host = log.requests.tasks.host
        self._events = log.requests.events
        self._routing = log.routing
        self._tree = tree
        self._retained = retained
        self._sending = sending
        self._changes = changes
        self._history = history
        self._limits = limits
        self._loading = Loading(log, tree, changes, limits, self.drain)
        self._listing = Listing(log.requests, clock, retained, self.drain)
        self._deliveries = 0
        """Of this turn of the event loop."""

    # New messages ---

    def on_records(self, partition: str, records: list[Record], is_own: bool) -> int:
        """Applies committed records of one batch, as far as they fit into this turn. Returns how many.

        `is_own` says that an MQTT server has written the batch, and not another producer.
        """
        topic_of = self._routing.at(partition, records[0].offset)
        targets_of = self._tree.targets
        deliveries_max = self._limits.turn_deliveries
        for index, record in enumerate(records):
            topic = topic_of[record.key]
            if not topic:
                continue
            targets = targets_of[record.key]
            if not (targets or record.headers):
                continue
            if self._deliveries >= deliveries_max:
                return index
            if not self._deliveries and targets:
                self._host.call_later(0, self._begin_turn)
            self._deliveries += len(targets)
            if len(targets) == 1 and topic == record.topic and not record.headers:
                (session,) = targets
                if self._sending.send_simple(session, targets[session], partition, record):
                    continue
            message = message_of(partition, record, topic, is_own)
            # Whoever may write one topic must not reach all devices.
            if topic != record.topic and not message.is_refused_will:
                if topic != DEFAULT_TOPIC and not is_own and targets and record.topic == original_topic(record.topic):
                    self._on_misrouted(record, topic)
                continue
            if message.retain:
                self._retain(message, targets)
            if targets and not self._has_expired(message):
                self._fan_out(message, targets)
        return len(records)

    def _retain(self, message: Message, targets: Targets) -> None:
        if targets:
            self._listing.before_replacing(message.topic, targets)
        if not message.payload:
            # The time is kept so that a connection which has waited for long cannot bring back an older value.
            self._history.clears.note(message.topic, sent_at(message.timestamp, message.headers))
        self._retained.apply(message)

    def _on_misrouted(self, record: Record, topic: str) -> None:
        """Reports a record that has subscribers, but was written to another topic than its key is routed to.

        The caller leaves out keys that go to the default topic, since those may be ordinary keys, not MQTT topics.
        """
        sentence = (
            f"a record for {shown(record.key)} in the topic {record.topic} reaches no MQTT subscriber; write it to "
            f"the topic {topic}, to which that key is routed"
        )
        self._events.on_dropped("misrouted", (record.topic, topic), sentence)

    def _begin_turn(self) -> None:
        self._deliveries = 0

    def _fan_out(self, message: Message, targets: Targets) -> None:
        forms: dict[tuple[int, int, tuple[int, ...]], Form] = {}
        sending = self._sending
        sender = message.sender
        for session, subscription in targets.items():
            if sender is not None and sender == session.token:  # its own message, which No Local may exclude
                if (remote := self._tree.match(session, message)) is None:
                    continue
                subscription = remote
            link = session.link
            if link is None or session.is_waiting:
                self._queue(session, message, subscription)
                continue
            if link.unsent >= link.unsent_max:
                link.flush()  # a large batch must not count against a client that keeps up
            needs_window = message.qos and subscription.options & QOS_BITS
            if link.unsent >= link.unsent_max or (needs_window and len(session.in_flight) >= link.window):
                self._queue(session, message, subscription)
                continue
            key = link.version, subscription.options, subscription.identifiers
            if (form := forms.get(key)) is None:
                form = forms[key] = sending.form_of(message, delivery_of(message, subscription), link.version)
            sending.send(session, message, form)

    def _queue(self, session: Session, message: Message, subscription: Subscription) -> None:
        partition, offset = message.ref
        if session.known_below is not None and offset < session.known_below.get(partition, 0):
            return  # a take-over reads the log again, and the snapshot already accounts for this message
        backlog = session.backlog
        is_online = session.is_online
        has_qos = message.qos and subscription.options & QOS_BITS
        if partition in backlog.behind or not (has_qos or is_online):
            return  # the session will read it from the log, or it has QoS 0 and the client is absent
        if has_qos or not _overflows(session):
            is_listed = backlog.add(message.ref, self._limits.backlog)
        elif not (is_listed := backlog.add_overflow(message, self._limits.unsent_bytes)):
            self._events.on_dropped("slow_client", session.key, f"{session} reads too slowly, and misses QoS 0")
            return
        if is_listed and is_online and backlog.loaded_bytes < self._limits.unsent_bytes:
            backlog.keep(message.ref, message)
        session.is_waiting = True
        if session.expiry:
            # A successor would find the message in the log, so saving the session can wait for the next checkpoint.
            self._changes.saver.lagging[session.key] = None
        if is_online and isinstance(session, Share):
            self.drain(session)

    def _has_expired(self, message: Message) -> bool:
        if message.expiry is None or not message.has_expired(self._host.wall_clock()):
            return False
        self._events.dropped["expired"] += 1
        return True

    # Waiting messages ---

    def drain(self, session: Session) -> None:
        """Sends what waits for a session or a shared subscription, as far as there is room."""
        while session.is_waiting and not session.backlog.is_loading and self._step(session):
            pass
        for share in session.shares.values():
            if share.is_waiting:
                self.drain(share)

    def _step(self, session: Session) -> bool:
        """Does the next piece of a session's work. Returns False if that has to wait."""
        backlog = session.backlog
        taker = _next_member(session) if isinstance(session, Share) else session
        if taker is None or not _has_room(taker):
            return False
        if session.to_repeat:
            return self._repeat(session, next(iter(session.to_repeat)))
        if not backlog.refs:
            if backlog.behind:
                self._loading.read_on(session)
            else:
                session.is_waiting = False
                backlog.unload()
            return False
        ref = backlog.refs[0]
        if ref == RETAINED_SLOT:
            return self._send_retained(session)
        if not self._is_loaded(session, ref):
            return False
        backlog.refs.popleft()
        self._changes.save_soon(session)
        if (message := backlog.take(ref)) is not None:
            self._send_waiting(session, taker, message)
        return True

    def _is_loaded(self, session: Session, ref: Ref) -> bool:
        if ref not in session.backlog.loaded:
            self._loading.load(session, ref)
        return ref in session.backlog.loaded

    def _repeat(self, session: Session, packet_id: int) -> bool:
        delivery = session.in_flight[packet_id]
        if delivery.content is None and not self._is_loaded(session, delivery.ref):
            return False
        message = delivery.content or session.backlog.take(delivery.ref)
        is_allowed = message is not None and message.topic != ERASED.topic and self._is_allowed(session, message)
        self._sending.repeat(session, packet_id, message if is_allowed else None)
        return True

    def _is_allowed(self, session: Session, message: Message) -> bool:
        if session.account.may("subscribe", message.topic, session.key):
            return True
        sentence = f"forbidden: {session} has lost the right to a waiting message for {shown(message.topic)}"
        self._events.on_dropped("forbidden", session.key, sentence)
        return False

    def _send_waiting(self, session: Session, taker: Session, message: Message) -> None:
        subscription = self._tree.match(session, message) if self._is_allowed(session, message) else None
        if subscription is None or self._has_expired(message):
            return
        partition, offset = message.ref
        if not delivery_of(message, subscription).qos and offset < session.live_from.get(partition, 0):
            return  # it may have been sent on an earlier connection
        share = session if isinstance(session, Share) else None
        if share is None:
            delivery = delivery_of(message, subscription)
        else:
            delivery = delivery_of(message, share.members[taker], share.key)
            share.online.rotate(-1)
        if self._send(taker, message, delivery, share) and share is not None and delivery.lender:
            share.lent[message.ref] = None

    def _send_retained(self, session: Session) -> bool:
        topic_filter, cursor = next(iter(session.retained_cursors.items()))
        if (page := self._listing.next_page(session, topic_filter, cursor)) is None:
            return False
        if not page.messages:
            del session.retained_cursors[topic_filter]
            session.backlog.refs.popleft()
            self._changes.save_soon(session)
            return True
        # Unacknowledged retained messages are saved whole in the session's record, and may take only a part of it.
        if session.content_bytes > self._changes.saver.writer.record_max // 16:
            return False
        message = self._listing.take(page)
        cursor.after = message.topic
        self._changes.save_soon(session)
        subscription = session.subscriptions[topic_filter]
        qos = min(message.qos, subscription.options & QOS_BITS)
        may_get = session.account.may("subscribe", message.topic, session.key)
        is_due = may_get and not _comes_as_new(session, cursor, message, qos)
        if is_due and not _is_echo(session, message) and not self._has_expired(message):
            self._send(session, message, Delivery(NO_REF, qos, True, subscription.identifiers, message))
        return True

    def _send(self, session: Session, message: Message, delivery: Delivery, share: Share | None = None) -> bool:
        assert session.link is not None
        form = self._sending.form_of(message, delivery, session.link.version)
        return self._sending.send(session, message, form, share)


def _comes_as_new(session: Session, cursor: RetainedCursor, message: Message, qos: int) -> bool:
    """Returns whether a retained message is newer than its subscription, and so waits in the backlog anyway."""
    partition, offset = message.ref
    return offset >= cursor.ends.get(partition, inf) and (qos > 0 or offset >= session.live_from.get(partition, 0))


def _is_echo(session: Session, message: Message) -> bool:
    """Returns whether the client is a Mosquitto bridge that has published a retained message itself.

    The message is not sent back, since it could replace a newer value in that Mosquitto broker.
    """
    return session.link is not None and session.link.is_bridge and (CLIENT, session.token) in message.headers


def _overflows(session: Session) -> bool:
    """Returns whether a message with QoS 0 waits because its client reads more slowly than messages come."""
    link = session.link
    return link is not None and not session.retained_cursors and (not link.has_room or bool(session.backlog.overflow))


def _has_room(session: Session) -> bool:
    link = session.link
    return link is not None and link.has_room and len(session.in_flight) - len(session.to_repeat) < link.window


def _next_member(share: Share) -> Session | None:
    """Returns the first connected member that has room, and makes it the first in line."""
    for _ in range(len(share.online)):
        if _has_room(share.online[0]) and not share.online[0].to_repeat:
            return share.online[0]
        share.online.rotate(-1)
    return None
