"""Tracks the subscribers of a `pub:` sink, and grants their subscriptions, except those of certain recorders.

A *recorder* is a bridge that stores a publisher's messages in a topic. It names that topic in a special subscription,
its *mark*. A recorder gets nothing if it would store the messages in the topic that they come from, or old messages
among a device's live ones. Other recorders are served, but a replay first says so, and leaves time to stop it.

A subscriber's `granted` prefixes are those whose messages the socket sends to it.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from time import monotonic

import zmq

from zbroker.base.zmq_calls import NOBLOCK, POLLIN, poll
from zbroker.data.bridge.endpoint import BridgeRun, Stopped
from zbroker.data.bridge.zeromq.recorder_marks import MARK, describe_recordings, is_recorder_of, records_a_device
from zbroker.data.bridge.zeromq.sockets import BridgeSocket, property_of

SUBSCRIBE = b"\1"
CANCEL = b"\0"
NOTICE_S = 10.0
"""How long a replay waits before a recorder gets it, since single records cannot be deleted."""


@dataclass
class Subscriber:
    """One connection's subscriptions.

    Attributes:
        joined_at: the monotonic time of the first subscription.
        granted: the prefixes whose messages the socket sends to it.
        is_new: whether the sink has yet to send it anything.
        announced: the topics of which the bridge has said that this subscriber records them.
    """

    joined_at: float
    is_proxy: bool = False
    prefixes: set[bytes] = field(default_factory=set)
    marks: set[bytes] = field(default_factory=set)
    granted: set[bytes] = field(default_factory=set)
    is_new: bool = True
    announced: set[str] = field(default_factory=set)


class Subscribers:
    """The peers of an XPUB with `XPUB_MANUAL`, on which a grant is for the peer whose event was received last."""

    def __init__(self, job: BridgeRun, own: BridgeSocket, cluster_id: str) -> None:
        self._job = job
        self._own = own
        self._cluster_id = cluster_id
        self._by_connection: dict[object, Subscriber] = {}

    @property
    def readers(self) -> list[Subscriber]:
        """The subscribers that get messages, as of the last `update`."""
        return [one for one in self._by_connection.values() if one.granted]

    @property
    def has_recording_proxy(self) -> bool:
        """Whether a proxy gets nothing, because it would pass the messages on to a recorder that must not get them."""
        return any(one.is_proxy and self._is_left_out(one) for one in self._by_connection.values())

    def update(self) -> list[bytes]:
        """Takes note of who has come and gone. Returns the prefixes that readers have just subscribed to."""
        subscribed = []
        while poll([(self._own.socket, POLLIN)], 0):
            event = self._own.socket.recv(NOBLOCK, copy=False)
            subscriber = self._on_event(event)
            if subscriber is not None and event.bytes.startswith(SUBSCRIBE):
                subscribed.append((subscriber, event.bytes[1:]))
        for gone in self._by_connection.keys() - self._own.connections().values():
            del self._by_connection[gone]
        if subscribed:
            self._announce_left_out()
            self._announce_recorders()
        return [prefix for subscriber, prefix in subscribed if prefix in subscriber.granted]

    def _announce_left_out(self) -> None:
        """Says which other topics' recorders get nothing, since somebody may have meant them to."""
        settings = self._job.settings
        for subscriber in self._by_connection.values():
            if self._is_own_recorder(subscriber) or not self._is_left_out(subscriber):
                continue
            for name in self._take_unannounced(subscriber):
                self._job.say(
                    f"the recorder of {name} gets nothing from {settings.sink}, because it has recorded a device "
                    f"there; to store the replay of {settings.source}, use a new recorder"
                )

    def _take_unannounced(self, subscriber: Subscriber) -> list[str]:
        """Returns the names of the topics that a subscriber records, each only once."""
        recordings = describe_recordings(self._cluster_id, subscriber.marks)
        names = [name for topic, name in recordings.items() if topic not in subscriber.announced]
        subscriber.announced.update(recordings)
        return names

    def _announce_recorders(self) -> None:
        """Says in which topics the readers store the messages. A replay then leaves time to stop it.

        A recorder that has yet to hear its device looks the same as one that is meant to get them. So it is served, and
        this is no warning.
        """
        job = self._job
        settings = job.settings
        waits = settings.is_replay and not (job.messages or job.stopping.is_set())
        stop = f"stop this bridge within {NOTICE_S:.0f} s" if waits else "stop this bridge"
        names = [name for reader in self.readers for name in self._take_unannounced(reader)]
        for name in names:
            job.say(
                f"a recorder subscribes to {settings.sink}, and stores the messages of {settings.source} in "
                f"{name} as new records; if they do not belong there, {stop}, and check its address"
            )
        if names and waits:
            if job.stopping.wait(NOTICE_S):
                raise Stopped
            self.update()  # programs that have subscribed meanwhile would miss the first messages

    def _on_event(self, event: zmq.Frame) -> Subscriber | None:
        """Applies a subscription or its end, and returns whose it is."""
        action, prefix = event.bytes[:1], event.bytes[1:]
        descriptor = property_of(event, "__fd")
        if not descriptor:  # the end of a connection, or a transport that does not name its peers
            return self._on_unnamed(prefix) if action == SUBSCRIBE else None
        connection = self._own.connections().get(int(descriptor))
        if connection is None or action not in (SUBSCRIBE, CANCEL):
            return None
        is_proxy = property_of(event, "Socket-Type") == "XSUB"
        subscriber = self._by_connection.setdefault(connection, Subscriber(monotonic(), is_proxy))
        subscriptions = subscriber.marks if prefix.startswith(MARK) else subscriber.prefixes
        if action == SUBSCRIBE:
            subscriptions.add(prefix)
        else:
            subscriptions.discard(prefix)
        self._grant(subscriber)
        return subscriber

    def _on_unnamed(self, prefix: bytes) -> Subscriber | None:
        """Grants a subscription that may be that of any connection."""
        self._own.socket.subscribe(prefix)
        subscriber = None
        for connection in self._own.connections().values():
            subscriber = self._by_connection.setdefault(connection, Subscriber(monotonic()))
            subscriber.granted.add(prefix)
        return subscriber

    def _grant(self, subscriber: Subscriber) -> None:
        wanted = set() if self._is_left_out(subscriber) else subscriber.prefixes.copy()
        for prefix in sorted(wanted - subscriber.granted):
            self._own.socket.subscribe(prefix)
        for prefix in sorted(subscriber.granted - wanted):
            self._own.socket.unsubscribe(prefix)
        subscriber.granted = wanted

    def _is_left_out(self, subscriber: Subscriber) -> bool:
        """Returns whether a subscriber would store the messages in their own topic, or old ones among a device's."""
        settings = self._job.settings
        is_past = settings.is_replay and not settings.becomes_live
        return self._is_own_recorder(subscriber) or (is_past and records_a_device(self._cluster_id, subscriber.marks))

    def _is_own_recorder(self, subscriber: Subscriber) -> bool:
        return is_recorder_of(self._job.settings.source.address, self._cluster_id, subscriber.marks)
