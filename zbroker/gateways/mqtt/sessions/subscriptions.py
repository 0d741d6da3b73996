"""Adds and removes subscriptions, and keeps the members of shared subscriptions.

A SUBSCRIBE is checked against the user's rights, and against the limits on the number and the memory of all
subscriptions. At a limit, sessions that have been absent for a week are given up first. If a persistent session's
subscriptions change, the answer waits until they are saved, so that a fail-over cannot undo them.

An ordinary subscription is entered in the `Tree`, which matches MQTT topics with filters. For `$share/NAME/FILTER`, the
tree has one `Share` for each user instead: a session of its own, which passes each message to one of its members. It
exists while it has members, and has the highest QoS and the longest expiry among them.
"""

from __future__ import annotations

from collections.abc import Callable

from zbroker.gateways.mqtt.events import Events, shown
from zbroker.gateways.mqtt.holdings import Holder, Holdings, culprit_in, described
from zbroker.gateways.mqtt.limits import Limits
from zbroker.gateways.mqtt.sessions.backlog import RETAINED_SLOT, Backlog
from zbroker.gateways.mqtt.sessions.changes import Changes
from zbroker.gateways.mqtt.sessions.session import RetainedCursor, Session, Share, Subscription
from zbroker.gateways.mqtt.sessions.tree import Tree
from zbroker.gateways.mqtt.snapshot import owner_in, share_key
from zbroker.gateways.mqtt.store.log import Log
from zbroker.gateways.mqtt.wire import encoding
from zbroker.gateways.mqtt.wire.decoding import (
    NO_LOCAL,
    QOS_BITS,
    RETAIN_HANDLING_BITS,
    RETAINED_IF_NEW,
    RETAINED_NEVER,
    Subscribe,
    is_shared,
    without_share,
)
from zbroker.gateways.mqtt.wire.reasons import Reason, Refusal
from zbroker.shared.mqtt.routes import STATE_TOPIC
from zbroker.shared.security.rights import forbidden

SUBSCRIPTION_BYTES = 24
"""About what a subscription takes in the snapshot, beside its filter."""
ENTRY_BYTES, LEVEL_BYTES, SHARE_BYTES = 150, 370, 2500
"""About the memory of a subscription, of a level in the tree, and of a shared subscription, beside their filters."""


class Subscriptions:
    """The subscriptions of all sessions.

    Attributes:
        shares: the shared subscriptions, by key.
        counts: the subscriptions of each holder.
        sizes: the memory that each holder's subscriptions would take if they shared nothing with others.
        give_up_abandoned: see `Admission`.
    """

    def __init__(self, tree: Tree, log: Log, changes: Changes, events: Events, limits: Limits) -> None:
        self.counts = Holdings()
        self.sizes = Holdings()
        self.shares: dict[bytes, Share] = {}
        self.give_up_abandoned: Callable[[Holdings, str], bool] = lambda _holdings, _problem: False
        self._size = 0
        self._tree = tree
        self._log = log
        self._changes = changes
        self._events = events
        self._limits = limits

    @property
    def count(self) -> int:
        """How many subscriptions there are."""
        return self.counts.total

    @property
    def size(self) -> int:
        """About the bytes of memory that all subscriptions take."""
        return self._size + LEVEL_BYTES * self._tree.level_count + SHARE_BYTES * len(self.shares)

    def on_subscribe(self, session: Session, request: Subscribe) -> None:
        """Answers a SUBSCRIBE. The retained messages wait in the session's backlog."""
        assert session.link is not None
        has_backlog = session.backlog.refs or session.backlog.behind
        applied = self._log.applied()
        starts = applied if has_backlog else None
        identifiers = (request.identifier,) if request.identifier else ()
        reasons = []
        has_changed = False
        for topic_filter, options in request.filters:
            former = session.subscriptions.get(topic_filter)
            reasons.append(self._refusal(session, topic_filter) or options & QOS_BITS)
            if reasons[-1] >= Reason.FAILURE:
                continue
            subscription = Subscription(options, identifiers, starts if former is None else former.starts)
            if subscription != former:
                self.add(session, topic_filter, subscription)
                has_changed = True
            handling = options & RETAIN_HANDLING_BITS
            if not (is_shared(topic_filter) or handling == RETAINED_NEVER or (handling == RETAINED_IF_NEW and former)):
                self.add_retained_cursor(session, topic_filter, RetainedCursor(b"", applied))
        packet = encoding.suback(session.link.version, request.packet_id, reasons)
        self._answer(session, packet, has_changed, list(session.shares.values()))

    def on_unsubscribe(self, session: Session, packet_id: int, filters: list[bytes]) -> None:
        """Answers an UNSUBSCRIBE."""
        assert session.link is not None
        reasons = []
        for topic_filter in filters:
            reasons.append(Reason.SUCCESS if topic_filter in session.subscriptions else Reason.NO_SUBSCRIPTION)
            if topic_filter in session.subscriptions:
                self._remove(session, topic_filter)
        self._answer(
            session, encoding.unsuback(session.link.version, packet_id, reasons), Reason.SUCCESS in reasons, []
        )

    def _answer(self, session: Session, packet: bytes, has_changed: bool, shares: list[Share]) -> None:
        assert session.link is not None
        if len(packet) > session.link.packet_max:
            raise Refusal(Reason.TOO_LARGE, "the answer for so many filters exceeds the client's Maximum Packet Size")
        if has_changed:
            self._changes.send_when_saved(session, packet, *shares)
        else:
            self._changes.save_soon(session)
            session.link.send(packet)

    def _refusal(self, session: Session, topic_filter: bytes) -> Reason | None:
        plain = without_share(topic_filter).decode()
        key = session.key if plain.encode() == topic_filter else share_key(session.account.user.name, topic_filter)
        if not session.account.may_get_some(plain, key):
            self._on_forbidden(session, plain)
            return Reason.NOT_AUTHORIZED
        if topic_filter in session.subscriptions or not (problem := self._exceeded_limit(session, topic_filter)):
            return None
        self._events.log("mqtt_limit", session.key, f"{session} cannot subscribe to {shown(topic_filter)}: {problem}")
        return Reason.QUOTA_EXCEEDED

    def _on_forbidden(self, session: Session, topic_filter: str) -> None:
        assert session.link is not None
        name = session.account.user.name
        if topic_filter.startswith("$SYS"):  # many tools ask for it, and a right would bring them nothing
            return
        session.link.was_forbidden = True
        self._events.log("forbidden", (name, topic_filter), f"forbidden: {forbidden(name, 'subscribe', topic_filter)}")

    def _make_room(self, topic_filter: bytes) -> None:
        """Gives up abandoned sessions while a further subscription would exceed a limit."""
        limits = self._limits
        while self.count >= limits.subscriptions:
            if not self.give_up_abandoned(self.counts, f"the server has {limits.subscriptions:,} subscriptions"):
                break
        while self.size + _size_of(topic_filter) > limits.subscription_bytes:
            if not self.give_up_abandoned(self.sizes, f"subscriptions take {limits.subscription_bytes >> 20} MiB"):
                break

    def _exceeded_limit(self, session: Session, topic_filter: bytes) -> str:
        limits = self._limits
        if topic_filter.count(b"/") >= limits.filter_levels:
            return f"a filter has at most {limits.filter_levels} levels"
        if session.filter_bytes + len(topic_filter) > self._changes.saver.writer.record_max // 4:
            return f"its filters have a quarter of the max_batch of the topic {STATE_TOPIC}; use wildcards"
        self._make_room(topic_filter)
        if not self.counts.admits(session.holder, 1, limits.subscriptions):
            culprit = described(culprit_in(self.counts))
            return f"the MQTT server has {limits.subscriptions:,} subscriptions, and {culprit} holds most"
        if not self.sizes.admits(session.holder, _size_of(topic_filter), limits.subscription_bytes, self.size):
            culprit = described(culprit_in(self.sizes) or session.holder)
            return f"all subscriptions take {limits.subscription_bytes >> 20} MiB of memory, and {culprit} holds most"
        return ""

    def add(self, session: Session, topic_filter: bytes, subscription: Subscription) -> None:
        """Adds or replaces a subscription."""
        if (former := session.subscriptions.get(topic_filter)) is not None:
            self._count(session, topic_filter, former, -1)
        self._count(session, topic_filter, subscription, 1)
        session.subscriptions[topic_filter] = subscription
        if not is_shared(topic_filter):
            self._tree.add(topic_filter, session, subscription)
            return
        key = share_key(session.account.user.name, topic_filter)
        share = self.shares.get(key) or self.shares.setdefault(key, Share(key, session.account, session.holder[1]))
        session.shares[topic_filter] = share
        share.members[session] = subscription
        self._update(share, session)

    def add_retained_cursor(self, session: Session, topic_filter: bytes, cursor: RetainedCursor) -> None:
        """Has a subscription get its retained messages, behind the messages that wait already."""
        if topic_filter not in session.retained_cursors:
            session.backlog.refs.append(RETAINED_SLOT)
        session.retained_cursors[topic_filter] = cursor
        session.is_waiting = True

    def remove_all(self, session: Session) -> None:
        """Removes the subscriptions of a session that ends."""
        session.retained_cursors.clear()
        for topic_filter in list(session.subscriptions):
            self._remove(session, topic_filter)

    def hand_over(self, session: Session, holder: Holder) -> None:
        """Charges another holder with a session and its subscriptions."""
        if holder != session.holder:
            size = sum(map(_size_of, session.subscriptions))
            for one, sign in ((session.holder, -1), (holder, 1)):
                self.counts.add(one, sign * len(session.subscriptions))
                self.sizes.add(one, sign * size)
            session.holder = holder

    def on_presence(self, session: Session) -> None:
        """Notes that a session's client has come or left."""
        for share in session.shares.values():
            self._update(share, session)

    def _remove(self, session: Session, topic_filter: bytes) -> None:
        self._count(session, topic_filter, session.subscriptions.pop(topic_filter), -1)
        if session.retained_cursors.pop(topic_filter, None) is not None:
            session.backlog.refs.remove(RETAINED_SLOT)
        if (share := session.shares.pop(topic_filter, None)) is None:
            self._tree.remove(topic_filter, session)
        else:
            del share.members[session]
            self._update(share, session)

    def _count(self, session: Session, topic_filter: bytes, subscription: Subscription, sign: int) -> None:
        self.counts.add(session.holder, sign)
        self.sizes.add(session.holder, sign * _size_of(topic_filter))
        self._size += sign * (ENTRY_BYTES + 2 * len(topic_filter))  # the tree has the levels once more
        session.filter_bytes += sign * (SUBSCRIPTION_BYTES + len(topic_filter))
        session.no_local_count += sign * bool(subscription.options & NO_LOCAL)

    def _update(self, share: Share, member: Session) -> None:
        """Brings a shared subscription in line with a member that has changed."""
        if member in share.online:
            share.online.remove(member)
        if member in share.members and member.link is not None:
            if not share.online:
                share.live_from = self._log.applied()
            share.online.append(member)
        if not share.online:
            share.backlog.unload()
        topic_filter = without_share(owner_in(share.key)[1])
        if share.members:
            qos = max(subscription.options & QOS_BITS for subscription in share.members.values())
            self._tree.add(topic_filter, share, Subscription(qos))
        else:
            self._tree.remove(topic_filter, share)
            share.backlog = Backlog()
            del self.shares[share.key]
        share.expiry = max((session.expiry for session in share.members), default=0)
        self._changes.track(share)


def _size_of(topic_filter: bytes) -> int:
    """Returns the most memory that a subscription takes."""
    levels = topic_filter.count(b"/") + 1
    return ENTRY_BYTES + 2 * len(topic_filter) + LEVEL_BYTES * levels + SHARE_BYTES * is_shared(topic_filter)
